"""An instance's part in following Stripe: it stores received signals, and becomes the owner if there is none.

A signal is in the coordinator before Stripe gets its response, so it outlasts a crash, and any instance may
receive it. In a separate copy, the owner does nothing until the pause ends, and the signals wait.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from tallymark import AsyncClient
from tallymark_api import limits
from tallymark_api.config import StripeConfig
from tallymark_api.stripe import records
from tallymark_api.stripe.changes import is_plain_renewal
from tallymark_api.stripe.disputes import DisputedCredits, disputed_credits
from tallymark_api.stripe.owner import Owner, SignalCatalog
from tallymark_api.stripe.records import Cursor, Debtor, Report
from tallymark_api.stripe.signals import event_in, subjects_of
from tallymark_api.stripe.unpaid_invoices import GAPS, debtors
from tallymark_protocol.errors import BackpressureError, InvalidRequestError, TallymarkError, UnavailableError
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.cluster.separate_copy import PAUSED, STRIPE_PAUSED
from tallymark_runtime.coordinator import Coordinator, Get, Put, absent
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

if TYPE_CHECKING:
    from tallymark_api.stripe.library import StripeReader

_log = logging.getLogger(__name__)

_LEASE_TTL_S: Final = 5.0
_POLL_S: Final = 1.0  # between two looks at whether there is an owner
_CATCH_UP_S: Final = 0.005
_IS_PAUSED: Final = f"the following of Stripe is paused: {PAUSED}"


class Status(NamedTuple):
    """How far Stripe is followed."""

    report: Report
    waiting: int  # the subjects that wait to be fetched
    is_comparing: bool  # whether the first comparison, or one that somebody asked for, is unfinished
    is_paused: bool = False  # whether the cluster is a separate copy that nobody has told to follow Stripe


class StripeFollower:
    """Follows Stripe. `start` it, `close` it."""

    def __init__(
        self,
        config: StripeConfig,
        reader: StripeReader,
        coordinator: Coordinator,
        clock: Clock,
        backup: BackupPort = NO_BACKUP,
    ) -> None:
        self._config = config
        self._reader = reader
        self._coordinator = coordinator
        self._clock = clock
        self._backup = backup
        self._signals = SignalCatalog(coordinator)
        self._owner: Owner | None = None  # while this instance is the owner
        self._client: AsyncClient | None = None  # from the start on
        self._task: asyncio.Task[None] | None = None

    def start(self, client: AsyncClient) -> None:
        """Begin to campaign for the ownership."""
        self._client = client
        self._task = asyncio.get_running_loop().create_task(self._campaign(client))

    async def close(self) -> None:
        """Stop, and hand the ownership over."""
        await stop_tasks(self._task)
        await self._signals.close()
        await self._reader.close()

    async def receive(self, body: bytes, signature: str) -> None:
        """Store the signals of a webhook's request.

        Raises:
            InvalidRequestError: Stripe hasn't signed the body, or the body is no event.
            BackpressureError, UnavailableError: the signal isn't stored; Stripe sends it again.
        """
        self._reader.check_signature(body, signature)
        event = event_in(body)
        if is_plain_renewal(event, upgraded_s=0):
            stored = await self._coordinator.get(records.CURSOR)
            if stored and is_plain_renewal(event, decode_value(Cursor, stored).upgraded_s):
                return
        keys = [records.signal_key(subject) for subject in subjects_of(event)]
        if keys and len(self._signals) >= limits.STRIPE_SIGNALS_MAX:
            raise BackpressureError("too many of Stripe's events wait: `tallymark check stripe` says why")
        if keys:
            await self._coordinator.txn([], [Put(key, b"") for key in keys])

    async def ask_for_comparison(self) -> None:
        """Have the owner compare everything. Raises UnavailableError, or InvalidRequestError if paused."""
        if await self._coordinator.get(STRIPE_PAUSED) is not None:
            raise InvalidRequestError(f"{_IS_PAUSED}; see `tallymark cluster resume-stripe --help`")
        await self._coordinator.put(records.COMPARISON, b"")

    async def status(self) -> Status:
        """Return the status. Raises UnavailableError."""
        read = await self._coordinator.txn(
            [], [Get(records.REPORT), Get(records.SIGNALS, is_prefix=True), Get(STRIPE_PAUSED)]
        )
        reports, signals, pauses = read.results
        is_asked = any(one.key == records.COMPARISON for one in signals)
        if pauses:
            return Status(Report(), len(signals) - is_asked, is_comparing=False, is_paused=True)
        report = decode_value(Report, reports[0]) if reports else Report()
        is_starting = not (report.compared_ns or report.error)
        return Status(report, len(signals) - is_asked, is_asked or is_starting)

    async def disputed_credits(self) -> list[DisputedCredits]:
        """Return the credits of open and lost disputes, without a call of Stripe. Raises TallymarkError."""
        if self._client is None:
            raise UnavailableError("the server is starting")
        return await disputed_credits(self._client, self._coordinator)

    async def debtors(self) -> tuple[list[Debtor], list[str]]:
        """Return the customers with unpaid invoices, and why some may be missing. Raises UnavailableError."""
        status = await self.status()
        gaps = [one.detail for one in status.report.mismatches if one in GAPS]
        if status.is_paused:
            gaps.append(_IS_PAUSED)
        return [*(await debtors(self._coordinator)).values()], gaps

    async def catch_up(self) -> None:
        """Wait until no signal waits and no read of events is due, or following fails or is paused.

        The caller bounds the time. Raises UnavailableError.
        """
        while (status := await self.status()).waiting and not (status.report.error or status.is_paused):  # noqa: ASYNC110
            await asyncio.sleep(_CATCH_UP_S)
        if self._owner is not None:
            await self._owner.catch_up()

    async def _campaign(self, client: AsyncClient) -> None:
        with suppress(TallymarkError):  # the catalog keeps trying
            await self._signals.start()
        while True:
            try:
                if self._backup.may_send:
                    async with self._backup.serving():
                        if await self._coordinator.get(records.OWNER) is None:
                            await self._own(client)
            except TallymarkError as error:
                _log.warning("can't follow Stripe: %s", error.message)
            except Exception:
                _log.exception("following Stripe failed with an internal error")
                await asyncio.sleep(_LEASE_TTL_S)
            await asyncio.sleep(_POLL_S)

    async def _own(self, client: AsyncClient) -> None:
        """Be the owner until the lease is lost, unless another instance is quicker."""
        keeper = LeaseKeeper(self._coordinator, self._clock, _LEASE_TTL_S)
        await keeper.grant()
        lease = keeper.lease
        try:
            if (
                await self._coordinator.txn([absent(records.OWNER)], [Put(records.OWNER, b"", lease)])
            ).succeeded:
                async with asyncio.TaskGroup() as tasks:
                    work = tasks.create_task(self._follow(client, keeper))
                    _log.warning("stopped following Stripe, as the lease is lost: %s", await keeper.keep())
                    work.cancel()
        finally:
            self._owner = None
            with suppress(TallymarkError, TimeoutError):  # then the lease runs out
                async with asyncio.timeout(_POLL_S):
                    await self._coordinator.lease_revoke(lease)

    async def _follow(self, client: AsyncClient, keeper: LeaseKeeper) -> None:
        """Wait for the end of a separate copy's pause, and then work until cancelled."""
        while True:
            with suppress(TallymarkError):  # if it lasts, the lease is lost too
                if await self._coordinator.get(STRIPE_PAUSED) is None:
                    break
            await asyncio.sleep(_POLL_S)
        self._owner = Owner(self._config, client, self._reader, self._signals, keeper, self._clock)
        await self._owner.run()
