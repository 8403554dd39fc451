"""The calls that make, settle and release reservations, and the calls that queued errands stand for.

A settlement or a release goes into the client's queue before anything is awaited, so a cancellation can't
lose it.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import logging
from collections.abc import Coroutine, Mapping
from decimal import Decimal
from functools import partial
from typing import Any, Final

import msgspec

from tallymark.answers.entitlements import Taken, granted
from tallymark.answers.failures import IngestError
from tallymark.answers.receipt import Receipt
from tallymark.cluster.features import AsyncFeatures
from tallymark.connections.account_numbers import Account
from tallymark.connections.amounts import (
    scaled,
)
from tallymark.events.sender import Flight
from tallymark.limits.reservations import SECONDS as RESERVED_SECONDS
from tallymark.limits.reservations import (
    Aggregations,
    AsyncReservation,
    Usage,
    amounts_of,
    check_settled,
    digest_of,
    held_id,
    held_or_refused,
    hold_event,
    name_of,
    usage_events,
    usage_of,
)
from tallymark.limits.signs_of_life import Connect, RunningBlock
from tallymark.limits.takeover_calls import AsyncTakeoverCalls
from tallymark.tracking.entries import (
    Errand,
    ModelSettlement,
    OneWithdrawal,
    Refund,
    Release,
    Settlement,
    ShareNote,
    Used,
    Withdrawal,
    plain_account,
    plain_text,
)
from tallymark.tracking.refusals import is_refusal
from tallymark.tracking.tracker import Tracker
from tallymark_framing.shields import shield
from tallymark_protocol.definitions.features import end_event, grants_metric, settlement_event
from tallymark_protocol.definitions.takeovers import (
    BLOCK_PREFIX,
    block_digest,
    ended_by_block,
    late_settlement_event,
)
from tallymark_protocol.errors import (
    AlreadyExistsError,
    InvalidRequestError,
    NotAllowedError,
    Reason,
    TallymarkError,
)
from tallymark_protocol.messages import (
    ModelCallSettle,
    ModelCallSettled,
    TakeWithdraw,
    TakeWithdrawOne,
    Withdrawn,
)
from tallymark_protocol.model import Event, EventId
from tallymark_protocol.periods.instants import SECOND_NS, to_ns

_log = logging.getLogger("tallymark")

_BRIEF_S: Final = 2.0  # for which a block's exit waits if its settlement doesn't depend on the wait
# After so long a settlement brings its own time: an outage may span the end of a month.
_LATE_NS: Final = SECOND_NS
_REFUSED_TIMES: Final = frozenset({Reason.PERIOD_SEALED, Reason.MONTH_LOST, Reason.TIME_IN_FUTURE})
_UNANSWERED_ATTEMPTS_MAX: Final = 10_000  # that a client remembers


class AsyncReservationCalls(AsyncTakeoverCalls):
    """The calls of `AsyncClient` that reserve."""

    features: AsyncFeatures
    _aggregations: Aggregations
    # A node queues nothing: its calls are held to their callers' rights, and its callers retry.
    _is_node: bool
    _is_closing: bool  # whether `close` was called
    _blocks: dict[AsyncReservation, None]  # the reservations whose blocks are running
    # By account, feature and id, the attempts whose blocks never began for lack of an answer. Each may have
    # its reservation, so the next block with that id takes the attempt over.
    _unanswered_attempts: dict[tuple[int | str, str, str], str]

    def _standby(self) -> Connect | None:
        """Return how a thread connects while a block stalls the client's loop; None if no block can."""
        raise NotImplementedError

    def reserve(
        self,
        account: Account,
        feature: str,
        amount: int | Decimal,
        *,
        id: EventId | None = None,  # noqa: A002 - as in `Event`
        seconds: float = RESERVED_SECONDS,
        properties: Mapping[str, str] | None = None,
        attempt: str | None = None,
        timeout: float | None = None,
    ) -> AsyncReservation:
        """Return a context manager that reserves an amount of a feature, and settles the usage on exit.

        Report the usage inside the block with `AsyncReservation.use`. The errors below are raised on entering
        the block. Its exit raises as `settle`. With an outbox, the exit waits only two seconds for the
        server, and raises nothing in an outage.

        A block with an `id` and no `attempt` shows the server that it lives. If its process dies, the next
        such block with that id takes the reservation over, and waits up to 15 seconds for that.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            amount: the most that the block expects to use, as in `grant`.
            id: the reservation's id; None generates an id. Only one block runs under an id, in all processes.
            seconds: how long until the reservation expires.
            properties: those of the usage, such as its member. Caps count the reservation by them.
            attempt: a text that all retries of this work share, if they may come from another client. Such
                retries are allowed and count once, so never run them at once.
            timeout: in seconds, for each request, including retries, and for the wait for a takeover.

        Raises:
            LimitReachedError: the account has less than `amount` left, after other reservations, or a cap
                refuses it.
            NotFoundError: no feature has this code.
            AlreadyExistsError: a reservation with this id has ended, belongs to another attempt that
                can't be taken over, or has different terms.
        """
        name = self._new_name() if id is None else id
        running: RunningBlock | None = None

        async def hold(own_timeout: float | None) -> Taken:
            nonlocal running
            self._ready()
            if not self._is_node:
                self._start_tracker()  # which settles the block if the loop or the process ends first
            whole, left_s = await self._reserved(
                feature, amount, timeout if own_timeout is None else own_timeout
            )
            key, own_attempt, unanswered = (plain_account(account), feature, name_of(name)), attempt, None
            if id is not None and attempt is None:  # no other block has a generated id
                unanswered = self._unanswered_attempts.pop(key, None)
                own_attempt = unanswered or BLOCK_PREFIX + self._new_name()
            event = hold_event(account, feature, whole, name, seconds, properties, own_attempt)
            sent: list[Flight] = []
            try:
                (answer,) = await self._take([event], left_s, sent)
            except BaseException as error:
                if unanswered is None and not any(flight.chunk.sent for flight in sent):
                    raise
                # After an error, a caller with its own id may ask again.
                if isinstance(error, asyncio.CancelledError) or (
                    id is None and isinstance(error, IngestError)
                ):
                    terms = {} if id is None else event.properties
                    self._release_unanswered(self._release_of(account, feature, name), terms)
                elif own_attempt is not None and attempt is None:
                    self._remember_unanswered(key, own_attempt)
                raise
            if own_attempt is None or attempt is not None:
                return held_or_refused(answer, feature)
            block = RunningBlock(*key, own_attempt)
            answer = await self._held_or_taken_over(
                block, event, answer, timeout if own_timeout is None else own_timeout
            )
            self._running.add(running := block, self._standby())
            return answer

        def settle(own: EventId | None, used: Usage, is_interrupted: bool) -> Coroutine[Any, Any, None]:
            if running is not None:
                self._running.remove(running)
            settlement = self._settlement_of(
                account, feature, self._new_name() if own is None else own, used, None
            )
            if running is not None:
                after = _code(running.name) if own is None else ""
                settlement = msgspec.structs.replace(settlement, attempt=running.attempt, after=after)
            return self._queue(settlement, timeout, is_block=True, is_interrupted=is_interrupted)

        return AsyncReservation(
            name, hold, settle, self._blocks, self._track_options.monotonic_ns, properties
        )

    async def hold(
        self,
        account: Account,
        feature: str,
        amount: int | Decimal,
        *,
        id: EventId,  # noqa: A002 - as in `Event`
        seconds: float = RESERVED_SECONDS,
        properties: Mapping[str, str] | None = None,
        attempt: str | None = None,
        timeout: float | None = None,
    ) -> Taken:
        """Reserve an amount without a context manager.

        Later, call `settle` or `release` with the same id, from any process. Returns a `Taken` whose
        `resets_at` is the reservation's expiry time. Arguments and errors are as for `reserve`.

        A call with the same `id` and `attempt` is a retry, and is allowed again. If two pieces of work can
        have one id, give each a new `attempt`, such as a UUID: only the first is then allowed.
        """
        whole, timeout = await self._reserved(feature, amount, timeout)
        event = hold_event(account, feature, whole, id, seconds, properties, attempt)
        (answer,) = await self._take([event], timeout, None)
        return held_or_refused(answer, feature)

    async def _reserved(
        self, feature: str, amount: int | Decimal, timeout: float | None
    ) -> tuple[int, float | None]:
        """Return a reservation's scaled amount, and the rest of the timeout. Less than a cent is usual."""
        if type(amount) is int:
            return amount, timeout
        return await scaled(self, feature, amount, timeout, warns=False)

    async def _held_or_taken_over(
        self, block: RunningBlock, hold: Event, answer: Taken, timeout: float | None
    ) -> Taken:
        """Return the answer to a block's request, or else to its takeover. Raises as `reserve`."""
        try:
            return held_or_refused(answer, block.feature)
        except AlreadyExistsError as error:
            refusal = error
        try:
            taken = await self._take_over(block, hold, timeout)
        except asyncio.CancelledError, IngestError:
            self._remember_unanswered(block[:3], block.attempt)
            raise
        if taken is None:
            raise refusal
        return held_or_refused(taken, block.feature)

    def _remember_unanswered(self, key: tuple[int | str, str, str], attempt: str) -> None:
        attempts = self._unanswered_attempts
        attempts.setdefault(key, attempt)
        if len(attempts) > _UNANSWERED_ATTEMPTS_MAX:
            del attempts[next(iter(attempts))]

    def _release_unanswered(self, release: Release, terms: Mapping[str, str]) -> None:
        plain = {plain_text(key): plain_text(text) for key, text in terms.items()}
        with contextlib.suppress(TallymarkError):  # the client is closed
            attempt = plain.get("attempt", "")
            errand = msgspec.structs.replace(release, is_unanswered=True, terms=plain, attempt=attempt)
            self._queue(errand, None).close()

    async def settle(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002 - of the reservation
        used: Mapping[str, int],
        *,
        properties: Mapping[str, str] | None = None,
        timestamp: dt.datetime | int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Atomically store a reservation's actual usage and end the reservation. The call is idempotent.

        The usage counts even if it exceeds the reserved amount, or if the reservation expired or never
        existed. It goes into the client's queue first, so it is also stored if the call is cancelled.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            id: the reservation's id.
            used: by metric code, the scaled integer value for a SUM metric, or the number of events for a
                COUNT metric.
            properties: the properties of the usage events, such as the model that determines the rate.
            timestamp: when the usage happened, as in `Event`; None means now.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: there is no such feature or metric.
            InvalidRequestError: a value is invalid for its metric.
            AlreadyExistsError: the reservation was already settled with different usage. This usage isn't
                stored.
            UnavailableError, OutcomeUnknownError: the settlement isn't stored yet. The client keeps trying,
                and calling again is safe.
        """
        self._ready()
        await self._queue(
            self._settlement_of(account, feature, id, usage_of(used, properties), timestamp), timeout
        )

    async def release(
        self,
        account: Account,
        feature: str,
        id: EventId,  # noqa: A002 - of the reservation
        *,
        timeout: float | None = None,
    ) -> None:
        """End a reservation without storing any usage. Does nothing if the reservation already ended.

        Raises:
            NotFoundError: no feature has this code.
            UnavailableError, OutcomeUnknownError: as for `settle`.
        """
        self._ready()
        await self._queue(self._release_of(account, feature, id), timeout)

    # ------------------------------------------------------------ on any thread

    def _new_name(self) -> str:
        return f"{self._rng.getrandbits(128):032x}"

    def _settlement_of(
        self,
        account: Account,
        feature: str,
        reservation: EventId,
        used: Usage,
        timestamp: dt.datetime | int | None,
    ) -> Settlement:
        amounts = [
            Used(_code(metric), value, {plain_text(key): plain_text(text) for key, text in properties})
            for metric, properties, value in amounts_of(used)
        ]
        now_ns, time_ns = self._track_options.wall_ns(), None if timestamp is None else to_ns(timestamp)
        return Settlement(
            now_ns, plain_account(account), _code(feature), _code(name_of(reservation)), amounts, time_ns
        )

    def _release_of(self, account: Account, feature: str, reservation: EventId) -> Release:
        now_ns = self._track_options.wall_ns()
        return Release(now_ns, plain_account(account), _code(feature), _code(name_of(reservation)))

    def _queue(
        self, errand: Errand, timeout: float | None, *, is_block: bool = False, is_interrupted: bool = False
    ) -> Coroutine[Any, Any, None]:
        """Queue an errand now, and return the caller's own attempt at it.

        The errand doesn't depend on that attempt.
        """
        if self._is_node:
            return self._run_errand(errand, timeout)
        tracker = self._start_tracker()
        try:
            payload = tracker.add(errand)
        except TallymarkError:
            return self._attempt_unqueued(errand, timeout, tracker)
        is_safe = is_interrupted or (is_block and self._track_options.outbox is not None)
        if is_safe and timeout is None:
            timeout = min(self._timeout, _BRIEF_S)
        return self._attempt(errand, timeout, tracker, payload, is_safe=is_safe, is_quiet=is_interrupted)

    def _attempt_unqueued(
        self, errand: Errand, timeout: float | None, tracker: Tracker
    ) -> Coroutine[Any, Any, None]:
        """Start an attempt that goes on if its caller is cancelled, and return the wait for it."""
        attempt = asyncio.run_coroutine_threadsafe(self._run_unqueued(errand, timeout), tracker.loop)

        async def wait() -> None:
            await shield(asyncio.wrap_future(attempt))

        return wait()

    # ------------------------------------------------------------ on the loop

    async def _run_unqueued(self, errand: Errand, timeout: float | None) -> None:
        try:
            await self._run_errand(errand, timeout)
        except TallymarkError as error:
            _log.error("the client's queue has no room for %s, which isn't stored: %s", errand, error)
            raise

    async def _attempt(
        self,
        errand: Errand,
        timeout: float | None,
        tracker: Tracker,
        payload: bytes,
        *,
        is_safe: bool,
        is_quiet: bool,
    ) -> None:
        """Carry out a queued errand, and tell the sender whether it has to.

        Args:
            errand: that is queued.
            timeout: of the attempt.
            tracker: has the errand.
            payload: of the errand.
            is_safe: whether an outage raises nothing.
            is_quiet: whether a refusal raises nothing either. The sender reports it then.
        """
        outcome = self._ready().create_future()
        tracker.claims[payload] = partial(shield, outcome)
        is_done = False
        try:
            await self._run_errand(errand, timeout)
            is_done = True
        except TallymarkError as error:
            is_told = is_refusal(error) and not is_quiet
            # In an outbox the errand may have to wait for a better key, which the sender finds out.
            is_done = is_told and not (isinstance(error, NotAllowedError) and self._track_options.outbox)
            if is_done:
                tracker.keep(errand, error)
            elif isinstance(error, IngestError):
                error.receipt.leave_open()
            if is_told or not is_safe:
                raise
        finally:
            outcome.set_result(is_done)
            if not is_done:
                tracker.hurry()

    async def _run_errand(self, errand: Errand, timeout: float | None) -> None:
        account = errand.account
        match errand:
            case Settlement():
                await self._store_settlement(errand, timeout)
            case ModelSettlement():
                await self._settle_model_call(errand, timeout)
            case Release():
                await self._store_release(errand, timeout)
            case ShareNote():
                for feature in await self.features.list(timeout=timeout):
                    if any(draw.metric == errand.metric for draw in feature.draws):
                        await self._store_release(Release(0, account, feature.code, errand.name), timeout)
            case Refund():
                await self._refund(account, errand.metric, errand.secret, timeout=timeout)
            case OneWithdrawal():
                await self._call(TakeWithdrawOne(errand.chunk, errand.position), Withdrawn, timeout)
            case Withdrawal():
                await self._call(TakeWithdraw(errand.chunk), Withdrawn, timeout)

    def _has_waited(self, errand: Errand) -> bool:
        """Return whether an errand's usage counts at the time when it was queued."""
        return (
            not self._is_node
            and not self._gateways.has_test_clock
            and self._track_options.wall_ns() - errand.tracked_ns > _LATE_NS
        )

    async def _settle_model_call(self, errand: ModelSettlement, timeout: float | None) -> None:
        deadline = self._deadline(timeout)
        await self._gateways.wait_up(deadline)  # an outage may span the end of a month
        ended_ns = errand.tracked_ns if self._has_waited(errand) else None
        call = ModelCallSettle(
            errand.account,
            errand.feature,
            errand.name,
            errand.properties,
            errand.terms,
            errand.response,
            errand.is_whole,
            ended_ns,
        )
        # No other call has this id, so an earlier attempt has settled it, by rates that have changed since.
        with contextlib.suppress(AlreadyExistsError):
            await self._call_new_until(call, ModelCallSettled, deadline)

    async def _events_of_settlement(
        self, settlement: Settlement, time_ns: int | None, timeout: float | None
    ) -> list[Event]:
        """Return a settlement's events. One record has them all, so the usage and the end count together."""
        account, feature, name = settlement.account, settlement.feature, settlement.name
        used: Usage = {
            (one.metric, tuple(sorted(one.properties.items()))): one.value for one in settlement.used
        }
        aggregations = (
            await self._aggregations.of([one.metric for one in settlement.used], timeout) if used else {}
        )
        first = settlement_event(account, feature, digest_of(used), id=f"{name}/settled")
        if settlement.after:
            first = late_settlement_event(first, held_id(settlement.after), settlement.attempt)
        return [
            first,
            *usage_events(account, used, aggregations, f"{feature}/{name}/settled", time_ns),
            self._end_event(settlement, settlement.after or name),
        ]

    def _end_event(self, errand: Settlement | Release, name: str) -> Event:
        """Return the event by which an errand ends the reservation with a name."""
        # All blocks of a reservation end it under one id. The first block that is stored there makes the
        # others' ends conflicts, so only its usage counts, also what it reports afterwards.
        end_id = f"{name}/ended" if block_digest(errand.attempt) else self._rng.getrandbits(128)
        end = end_event(errand.account, errand.feature, held_id(name), id=end_id)
        return ended_by_block(end, errand.attempt)

    async def _store_settlement(self, settlement: Settlement, timeout: float | None) -> None:
        if settlement.time_ns is None and self._has_waited(settlement):
            settlement = msgspec.structs.replace(settlement, time_ns=settlement.tracked_ns)
        events = await self._events_of_settlement(settlement, settlement.time_ns, timeout)
        await self._end_settlement(settlement, await self._store_together(events, timeout), timeout)

    async def _end_settlement(self, settlement: Settlement, receipt: Receipt, timeout: float | None) -> None:
        """Finish a settlement, given the receipt of its events. If the receipt is `ok`, nothing is left."""
        account, feature, name, time_ns = (
            settlement.account,
            settlement.feature,
            settlement.name,
            settlement.time_ns,
        )
        if time_ns == settlement.tracked_ns and any(one.reason in _REFUSED_TIMES for one in receipt.rejected):
            # The caller named no time. Usage that counts on arrival is better than usage that is lost.
            receipt = await self._store_together(
                await self._events_of_settlement(settlement, None, timeout), timeout
            )
        check_settled(receipt, feature)
        if not receipt.ok:
            # A repeat with another time is refused as a whole. The reservation still needs its end if it was
            # made after the first settlement.
            await self._store_release(Release(0, account, feature, name), timeout)

    async def _store_release(self, release: Release, timeout: float | None) -> None:
        account, feature, held = release.account, release.feature, held_id(release.name)
        if release.is_unanswered:
            # This event takes the reservation's id, so a late request for it is a conflict.
            await self._store_by_ids([end_event(account, feature, held, id=held)], timeout)
        if release.terms:
            # The id is taken, so this request reserves nothing. It is a duplicate only of its own attempt.
            request = Event(account, grants_metric(feature), 0, properties=release.terms, id=held)
            (answer,) = await self._take([request], timeout, None)
            if answer.reason is Reason.CONFLICT:
                return
        receipt = await self._store_by_ids([self._end_event(release, release.name)], timeout)
        if not receipt.conflicts and all(one.reason is not Reason.OTHER_ATTEMPT for one in receipt.rejected):
            granted(receipt, feature)


def _code(text: str) -> str:
    """Return a code or an id as a payload has it. Raises InvalidRequestError."""
    with contextlib.suppress(TypeError, UnicodeError):
        return plain_text(text)
    raise InvalidRequestError(f"a code or an id must be a valid string, not {text!r:.80}")
