"""Senders: report each hour's usage exactly once, to Stripe's billing meters or to any HTTPS endpoint.

`Senders` is one instance's part: it handles the calls about senders (`calls`), and runs some of the senders
(`runs`). A sender's report log (`report_log`, a metric) records what was reported, and arbitrates if two
instances run the same sender. Senders therefore need no owner keys: a hash assigns each sender to one of the
instances that may deliver to webhooks.

A run scans all accounts, and reports the usage that is due: to Stripe (`stripe`), or to another endpoint
(`cloudevents`). The sender also polls Stripe for reports that it rejected after accepting them, and for
billing periods, by which the sender lists the reports that are on no invoice (`invoicing`). Before it
reports a change of a closed bill, it claims the adjustment (`runs.carriers`).

`usage` reads usage and the report log, `outlets` posts reports, and `records` defines the coordinator's
records. The time spans to scan (`spans`) and the status figures (`tally`) are pure.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from tallymark_alerts.senders.customers import CustomerCatalog
from tallymark_alerts.senders.feedback import Progress
from tallymark_alerts.senders.metrics import corrections_of, metric_and_problem
from tallymark_alerts.senders.ports import Outlet, SenderUsage
from tallymark_alerts.senders.records import (
    Sender,
    State,
    sender_key,
    state_in,
    state_key,
    with_earlier_figures,
)
from tallymark_alerts.senders.runs.pace import ACCOUNTS_MAX
from tallymark_alerts.senders.runs.reporter import Reporter
from tallymark_alerts.webhooks.lookups import Lookups
from tallymark_protocol import limits
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import Message, SenderCall
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.release import VERSION
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.catalog import RecordCatalog
from tallymark_runtime.cluster.records import SENDERS
from tallymark_runtime.cluster.separate_copy import PAUSED
from tallymark_runtime.coordinator import Coordinator, KeyValue, Put, unchanged
from tallymark_runtime.server.handlers import Handlers, handles
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.loops import poll_until
from tallymark_runtime.system.stop_deadline import within_deadline
from tallymark_runtime.system.tasks import stop_tasks, wait_event

if TYPE_CHECKING:
    from tallymark import AsyncClient
    from tallymark_alerts.senders.cluster_client import ClusterClient
    from tallymark_alerts.senders.outlets import Turns

__all__ = ["Senders", "SendersConfig"]

_log = logging.getLogger(__name__)

_POLL_S: Final = 1.0  # between two checks of which senders fall to this instance
_FINISH_S: Final = 5.0  # how long reports under way may take when a sender is changed, or the instance stops
_NOTE_S: Final = 10.0  # between two writes of how far a sender is behind
_SAME_S: Final = 600.0  # between two writes while nothing changes


class SendersConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an instance's senders."""

    node_id: str
    allow_private: bool = False  # also send to addresses that aren't public
    interval_s: float = limits.SENDER_INTERVAL_S  # between two runs


class Senders:
    """An instance's senders. Call `start` first, and `close` while the cluster still answers.

    Args:
        config: the settings.
        coordinator: the cluster's coordinator.
        clock: the time.
        rng: for jitter.
        falls_here: returns whether this instance runs a sender.
        make_usage: creates a sender's usage reader; None: use a client of the cluster.
        make_outlet: creates the connection to a sender's endpoint; None: over HTTP.
        backup: the continuous backup, which must have each report's plan before the report is sent.

    Attributes:
        running: this instance's reporters, by sender.
        reports: how many reports endpoints have accepted from reporters that have ended, because their
            senders were changed or moved.
        failures: how many attempts of those reporters have failed.
        run_failures: how many runs failed with an error, or skipped what they couldn't read.
    """

    def __init__(
        self,
        config: SendersConfig,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        falls_here: Callable[[str], bool],
        *,
        make_usage: Callable[[str, Sender], Awaitable[SenderUsage]] | None = None,
        make_outlet: Callable[[str, Sender], Outlet] | None = None,
        backup: BackupPort = NO_BACKUP,
    ) -> None:
        self.running: dict[str, Reporter] = {}
        self.reports = 0
        self.failures = 0
        self.run_failures = 0
        self._config = config
        self._coordinator = coordinator
        self._clock = clock
        self._rng = rng
        self._falls_here = falls_here
        self._backup = backup
        self._client = _LazyClient(coordinator)
        self._make_usage = make_usage or self._cluster_usage
        self._make_outlet = make_outlet or _HttpOutlets(allow_private=config.allow_private)
        self._changed = asyncio.Event()
        self._senders = RecordCatalog(coordinator, SENDERS, Sender, self._changed.set)
        self._customers = CustomerCatalog(coordinator)
        self._handlers: Handlers | None = None
        # Each sender's task, with the stored record that the task was started for.
        self._tasks: dict[str, tuple[KeyValue, asyncio.Task[None]]] = {}
        self._main: asyncio.Task[None] | None = None
        self._requests = 0  # how often `catch_up` has asked all senders for a run
        self._requested = asyncio.Event()
        self._served: dict[str, int] = {}  # by sender, `_requests` when its last finished run began

    async def start(self) -> None:
        """Learn the senders, and begin to report."""
        await self._senders.start()
        await self._customers.start()
        self._main = asyncio.get_running_loop().create_task(self._run())

    async def finish(self) -> None:
        """End all runs while the cluster still answers, so that few reports stay open.

        `close` does it, too.
        """
        await stop_tasks(self._main)
        await self._end(list(self._tasks))

    async def close(self) -> None:
        """Stop. A report that stays open is sent again later, under the same identifier."""
        await self.finish()
        await self._client.close()
        await self._senders.close()
        await self._customers.close()

    async def catch_up(self, *, is_first: bool) -> int:
        """Run every sender now, on a cluster's only instance.

        Return when they should run again. Raises TallymarkError.
        """
        await self._senders.renew()
        await self._customers.renew()
        if not self._senders.records:
            return TIME_END_NS
        self._requests += 1
        requested, self._requested = self._requested, asyncio.Event()
        requested.set()
        self._changed.set()
        await poll_until(
            lambda: all(self._served.get(one) == self._requests for one in self._senders.records)
        )
        return min([TIME_END_NS, *(one.next_stop_ns(is_first=is_first) for one in self.running.values())])

    @handles
    async def answer(self, call: SenderCall) -> Message:
        """Answer a call about senders. The first call imports the handlers, which need the SDK."""
        if self._handlers is None:
            from tallymark_alerts.senders.calls import SenderCalls

            private = self._config.allow_private
            calls = SenderCalls(self._coordinator, self._client.get, self._clock, allow_private=private)
            self._handlers = Handlers(calls)
        answer = await self._handlers.answer(call)
        assert answer is not None, "each sender call has a handler"
        return answer

    async def _cluster_usage(self, sender_id: str, sender: Sender) -> SenderUsage:
        from tallymark_alerts.senders.usage_kinds import usage_of

        return usage_of(sender_id, sender, await self._client.get())

    # ------------------------------------------------------------ which senders

    async def _run(self) -> None:
        """Run exactly the senders that are assigned to this instance."""
        while True:
            self._changed.clear()
            await self._end([one for one, (item, _) in self._tasks.items() if self._own_item(one) != item])
            for sender_id, sender in sorted(self._senders.records.items()):
                item = self._own_item(sender_id)
                if item is not None and sender_id not in self._tasks:
                    self._tasks[sender_id] = item, asyncio.create_task(self._report(sender_id, item, sender))
            await wait_event(self._changed, _POLL_S)

    def _own_item(self, sender_id: str) -> KeyValue | None:
        """Return a sender's stored record; None if it was deleted, or this instance must not run it."""
        is_own = sender_id in self._senders.records and self._falls_here(sender_id) and self._backup.may_send
        return self._senders.item(sender_key(sender_id)) if is_own else None

    async def _end(self, sender_ids: Sequence[str]) -> None:
        """Stop the reporters of some senders."""
        tasks = [self._tasks.pop(sender_id)[1] for sender_id in sender_ids]
        reporters = {
            sender_id: self.running[sender_id] for sender_id in sender_ids if sender_id in self.running
        }
        for one in reporters.values():
            one.end()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(within_deadline(_FINISH_S)):
                    for one in reporters.values():
                        await one.idle.wait()
        finally:
            await stop_tasks(*tasks)
        for sender_id in reporters.keys() - self._senders.records.keys():
            try:
                await reporters[sender_id].claims.end()
            except TallymarkError as error:
                _log.warning(
                    "the deleted sender %s may have left unsent adjustments: %s", sender_id, error.message
                )

    # ------------------------------------------------------------ one sender

    async def _report(self, sender_id: str, item: KeyValue, sender: Sender) -> None:
        """Run a sender periodically until cancelled."""
        outlet = self._make_outlet(sender_id, sender)
        reporter: Reporter | None = None
        beside: list[asyncio.Task[None]] = []
        # Other paused senders still read from Stripe. A separate copy's key may be production's.
        is_silent = sender.paused == PAUSED
        try:
            while True:
                requests, requested = self._requests, self._requested
                try:
                    metric, problem = await metric_and_problem(self._coordinator, sender_id, sender)
                    if metric is not None and reporter is None:
                        known = state_in(await self._coordinator.get(state_key(sender_id)))
                        reporter = Reporter(
                            sender_id,
                            sender,
                            metric.zone,
                            await self._make_usage(sender_id, sender),
                            outlet,
                            self._customers,
                            self._clock,
                            self._rng,
                            Progress(
                                known.heard_ns or sender.start_ns,
                                known.invoices_ns or sender.start_ns,
                                known.pauses,
                            ),
                            backup=self._backup,
                        )
                        self.running[sender_id] = reporter
                        loop = asyncio.get_running_loop()
                        beside = [loop.create_task(self._note(sender_id, item, sender, reporter))]
                        if not is_silent:
                            beside.append(loop.create_task(self._follow(sender_id, reporter)))
                    if reporter is not None and not problem and not is_silent:
                        corrections = await corrections_of(self._coordinator, sender.metric_code)
                        tally = await reporter.run(corrections, sender_count=len(self._senders.records))
                        if skipped := tally.unreadable.error:
                            self.run_failures += 1
                            _log.warning("a run of the sender %s is incomplete: %s", sender_id, skipped)
                        reporter.trouble = ""
                        problem = reporter.stopped
                    if problem and not sender.paused:
                        await self._pause(item, sender, problem)
                except TallymarkError as error:
                    self.run_failures += 1
                    if reporter is not None:
                        reporter.trouble = error.message
                    _log.warning("a run of the sender %s failed: %s", sender_id, error.message)
                except Exception:
                    self.run_failures += 1
                    _log.exception("a run of the sender %s failed", sender_id)
                if reporter is not None and requests != self._served.get(sender_id, 0):
                    await self._write_state(sender_id, item, sender, reporter, State())
                self._served[sender_id] = requests
                await wait_event(requested, self._config.interval_s * (1 + 0.1 * self._rng.random()))
        finally:
            self._served.pop(sender_id, None)
            for task in beside:
                task.cancel()
            if reporter is not None:
                del self.running[sender_id]
                self.reports += reporter.reports
                self.failures += reporter.failures
            await outlet.close()

    async def _follow(self, sender_id: str, reporter: Reporter) -> None:
        """Follow what Stripe rejects later.

        A run with much to report takes long, and so does a search for rejected reports.
        """
        while True:
            try:
                await reporter.follow()
            except TallymarkError as error:
                _log.info(
                    "Stripe's rejections for the sender %s can't be read yet: %s", sender_id, error.message
                )
            except Exception:
                _log.exception("polling Stripe's rejections for the sender %s failed", sender_id)
            await asyncio.sleep(self._config.interval_s)

    async def _note(self, sender_id: str, item: KeyValue, sender: Sender, reporter: Reporter) -> None:
        """Periodically write how far a sender is behind. A run with much to report takes long."""
        written = State()
        while True:
            await asyncio.sleep(min(self._config.interval_s, _NOTE_S))
            written = await self._write_state(sender_id, item, sender, reporter, written)

    async def _write_state(
        self, sender_id: str, item: KeyValue, sender: Sender, reporter: Reporter, written: State
    ) -> State:
        """Write a sender's state to the coordinator, and return the state that the coordinator has.

        The write is skipped if `written` is recent and has the same figures.
        """
        if not reporter.tally.seen_ns and not reporter.trouble:
            return written
        try:
            state = await self._state_of(sender_id, sender, reporter)
            times = {name: getattr(written, name) for name in ("checked_ns", *Progress._fields)}
            is_same = msgspec.structs.replace(state, **times) == written
            if is_same and state.checked_ns - written.checked_ns < _SAME_S * 1e9:
                return written
            await self._coordinator.txn(
                [unchanged(item)], [Put(state_key(sender_id), msgspec.msgpack.encode(state))]
            )
        except TallymarkError as error:
            _log.info("the state of the sender %s isn't written yet: %s", sender_id, error.message)
            return written
        return state

    async def _state_of(self, sender_id: str, sender: Sender, reporter: Reporter) -> State:
        """Return a sender's state. Figures that no scan has read come from the stored state.

        Raises TallymarkError.
        """
        tally, owner = reporter.tally, self._config.node_id
        state = tally.state(sender_id, sender.ledger_uid, owner=owner)
        if not tally.seen_ns or tally.unreadable.has_missing_figures:
            stored = state_in(await self._coordinator.get(state_key(sender_id)))
            state = with_earlier_figures(state, stored) if tally.seen_ns else stored
        return msgspec.structs.replace(
            state,
            owner=owner,
            last_error=reporter.trouble or state.last_error,
            notes=reporter.notes,
            **reporter.progress._asdict(),
        )

    async def _pause(self, item: KeyValue, sender: Sender, problem: str) -> None:
        """Pause a sender that can't go on without a person."""
        _log.warning("the sender %s is paused: %s", item.key[len(SENDERS) :].decode(), problem)
        paused = msgspec.structs.replace(sender, paused=problem)
        await self._coordinator.txn([unchanged(item)], [Put(item.key, msgspec.msgpack.encode(paused))])


class _LazyClient:
    """The client of the cluster, whose code is loaded at the first use: most clusters have no senders."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._client: ClusterClient | None = None

    async def get(self) -> AsyncClient:
        """Return the connected client. Raises UnavailableError while there is no gateway."""
        if self._client is None:
            from tallymark_alerts.senders.cluster_client import ClusterClient

            self._client = ClusterClient(self._coordinator)
        return await self._client.get()

    async def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            await self._client.close()


class _HttpOutlets:
    """Creates HTTP connections to endpoints. The HTTP client is imported for the first connection."""

    def __init__(self, *, allow_private: bool) -> None:
        self._allow_private = allow_private
        self._lookups = Lookups()
        self._user_agent = f"tallymark/{VERSION}"
        self._turns: Turns | None = None

    def __call__(self, sender_id: str, sender: Sender) -> Outlet:
        """Return the way to a sender's endpoint."""
        from tallymark_alerts.senders.outlets import HttpOutlet, Turns
        from tallymark_alerts.webhooks.sender import HttpSender

        http = HttpSender(
            sender.url, self._lookups, allow_private=self._allow_private, connections=ACCOUNTS_MAX
        )
        self._turns = self._turns or Turns()
        return HttpOutlet(sender_id, sender, http, self._user_agent, self._turns)
