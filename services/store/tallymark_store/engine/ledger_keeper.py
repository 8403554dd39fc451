"""Writes the records that the ledger needs from a leader: pending events, recounts and alert checks.

Pending events are the overage and the alerts that the ledger has computed, and that are not in the log yet.
They directly follow the record that causes them, so both are synced together.

A chain is one account's grants and usage of one feature. A late event can make a chain stale, and a stale
chain needs a recount. A few short recounts are written at once, a take or a read waits for the recounts that
it needs (`wait_recounted`), and `corrections.ledger_recounts` does the others in the background.

A record is applied without yielding to the event loop, so the windows that many accounts need renewed are
spread over several records (`ledger.reads.renewals`).

A timer writes whatever had to wait for disk space, for a metric or for a new leader, and whatever becomes due
with time alone. The timer runs only while this store leads a partition that tracks a feature's usage.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, islice
from typing import Final, NamedTuple

import numpy as np

from tallymark_core.layouts import LedgerCounters
from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.features import FeatureRecord, alerts_metric, overage_metric
from tallymark_protocol.errors import BackpressureError, ErrorCode, TallymarkError, UnavailableError
from tallymark_protocol.messages import UnadjustedChanges
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_runtime.catalogs.metrics import MetricCatalog
from tallymark_runtime.system.clock import Clock
from tallymark_store.engine.control_records import ControlRecords
from tallymark_store.engine.estimates import Estimates
from tallymark_store.engine.leader_clock import LeaderClock
from tallymark_store.engine.led_partitions import LedPartitions
from tallymark_store.engine.pace_watch import PaceWatch
from tallymark_store.engine.recharge_watch import RechargeWatch
from tallymark_store.fold.rules import V14_BUDGETS
from tallymark_store.fold.tables.cells import signed
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.decisions.alert_checks import due_alert_check
from tallymark_store.ledger.reads.renewals import split_alert_check
from tallymark_store.ledger.records import (
    AccountRecount,
    AlertCheck,
    DropPendingEvents,
    PaceAlerts,
    Recount,
    RefusalAlerts,
    Renewal,
    SetRecharges,
)
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.recounter import UnreadMonthsError, expected_work, recount_account
from tallymark_store.ledger.recount.shedding import NO_MONTH
from tallymark_store.ledger.storage.pending_events import metric_keys, rows_to_write
from tallymark_store.ledger.storage.usage_rows import UsageRow
from tallymark_store.ledger.updates.refusal_alerts import shortages_to_alert
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.pending_event_records import pending_event_record
from tallymark_store.partition.refusals import Refusal
from tallymark_store.partition.unreadable_events import check_changes_readable

_log = logging.getLogger(__name__)

POLL_S: Final = 1.0  # the interval of the timer
_BUSY_POLL_S: Final = 0.02  # the shorter interval after a poll that has written an alert check
_PENDING_EVENTS_MAX: Final = 16_384  # the most pending events in one record
RECOUNT_INTERVAL_S: Final = 1.0  # the least time between two recounts of a chain for late events
_EARLY_MAX: Final = 50  # the most early recounts (see `_early_recounts`) in RECOUNT_INTERVAL_S
_EARLY_WORK: Final = 2_000  # the most `Replay.work` of these early recounts, in all partitions together
_URGENT_MAX: Final = 200  # the most `Ledger.urgent_recounts` that are written directly after one record
_URGENT_WORK: Final = 3_000  # the most `Replay.work` of these urgent recounts: about a tenth of a second
_BRIEF_WORK: Final = 300  # the `Replay.work` that a take or a read may do without yielding the event loop
# The limit of `Replay.work` for each attempt of `wait_recounted`. It rises, because more late events may
# arrive whenever the caller yields the event loop.
_ATTEMPT_WORKS: Final = tuple(_BRIEF_WORK * factor for factor in (1, 2, 4, 16, 64, 256))
_COOLDOWN_FACTOR: Final = 4  # a chain's cooldown lasts this many times as long as its recount took
_COOLDOWN_S_MAX: Final = 2.0
_COOLDOWN_TEXT: Final = "late events keep an account with a long history waiting for its recount: try again"
_RETRY_MS: Final = 1  # short, as the clients' backoff already separates this account's takes from others

Chain = tuple[int, int]  # an account, and the index of a feature


class RecountProgress(NamedTuple):
    """The result of `LedgerKeeper.recount`: the work that it did, and the work that remains."""

    unmeasured: dict[Chain, Period]  # by chain: the range of event time whose raw events must be read
    rest: list[Chain]  # the chains that were skipped because the limit of work or of time was reached
    work: int  # the sum of `Replay.work`
    unread: dict[Chain, range]  # by chain: the UTC months whose month records must be loaded first


_NO_PROGRESS: Final = RecountProgress({}, [], 0, {})


class LedgerKeeper:
    """Writes the ledger's records in the partitions that a store leads.

    Attributes:
        recounts_due: is set when a chain may be stale. The background recounts wait for it.
        catch_up: performs long recounts. `LedgerRecounts` replaces the default with a method that yields the
            event loop and can read raw events.
    """

    def __init__(
        self,
        partitions: dict[int, Partition],
        catalog: MetricCatalog,
        *,
        led: LedPartitions,
        records: ControlRecords,
        estimates: Estimates,
        clock: Clock,
        leader_clock: LeaderClock,
    ) -> None:
        self.recounts_due = asyncio.Event()
        self.catch_up: Callable[[Partition, Sequence[Chain]], Awaitable[None]] = self._recount_blocking
        self.pace_watch = PaceWatch(self.led_partitions, self.write_alerts, estimates, clock)
        self.recharge_watch = RechargeWatch(self.write_alerts)
        self._partitions = partitions
        self._catalog = catalog
        self._led = led
        self._records = records
        self._clock = clock
        self._leader_clock = leader_clock
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self._recounted_s: dict[Chain, float] = {}  # the loop time of each chain's last recount, oldest first
        self._unfinished: set[Chain] = set()  # the keys of `_recounted_s` whose recount has to read files
        self._early_work = 0  # the `Replay.work` of early recounts since `_early_since_s`
        self._early_since_s = -math.inf
        self._cooldown_ends: dict[Chain, float] = {}  # on the event loop's clock
        self._unwritten_checks: dict[int, AlertCheck] = {}  # by partition: the rest of a split alert check

    def write_pending(self, partition: Partition, *, are_all_urgent: bool = False) -> None:
        """Write the urgent recounts and the pending events that a partition's last record has caused.

        Recounts that would block the event loop for long are left to the background or to `wait_recounted`.
        Records that can't be written now are left to the timer.
        """
        self._write_caused(
            partition, _take_urgent(partition, None if are_all_urgent else _URGENT_MAX), _URGENT_WORK
        )

    def write_after_events(self, partition: Partition, offset: int) -> RecountProgress | None:
        """Do as `write_pending` after the events at `offset`, and recount a few chains that they made stale.

        If the turn's time is over first, returns what the caller must pass to `finish_after_events`.
        """
        chains = _take_urgent(partition, _URGENT_MAX)
        if partition.judged.ledger.tables.counters.item(LedgerCounters.HAS_STALE):
            chains += self._early_recounts(partition, offset, chains)
        progress = self._write_caused(partition, chains, _URGENT_WORK, Turns().is_over if chains else None)
        return progress if progress.rest and progress.work < _URGENT_WORK else None

    async def finish_after_events(self, partition: Partition, begun: RecountProgress) -> None:
        """Write the rest of `write_after_events`, in steps. Raises TallymarkError if the leadership ends."""
        turns, chains, work = Turns(), begun.rest, _URGENT_WORK - begun.work
        while chains and work > 0:
            await turns.step()
            self.check_leading(partition)
            progress = self._write_caused(partition, chains, work, turns.is_over)
            chains, work = progress.rest, work - progress.work

    async def write_renewals(self, partition: Partition, renewals: Iterable[Renewal]) -> None:
        """Write renewals, in steps. The first step is in a later turn. Raises TallymarkError."""
        turns = Turns()
        await turns.pause()
        for renewal in renewals:
            self.check_leading(partition)
            self._records.append_ledger_change(partition, renewal)
            self.write_pending(partition)
            await turns.step()

    def _write_caused(
        self, partition: Partition, chains: list[Chain], work: int, is_over: Callable[[], bool] | None = None
    ) -> RecountProgress:
        ledger, progress = partition.judged.ledger, _NO_PROGRESS
        try:
            progress = self.recount(partition, chains, work=work, is_over=is_over)
            if chains:
                self._unfinished |= self._recounted_s.keys() & {*progress.unmeasured, *progress.unread}
        except TallymarkError as error:  # the log is full or has failed, or the leadership has ended
            _log.info("partition %d: writing overage and alerts is delayed: %s", partition.partition, error)
        if ledger.tables.counters[LedgerCounters.HAS_STALE]:
            self.recounts_due.set()
        return progress

    def write_alerts(self, partition: Partition, alerts: PaceAlerts | SetRecharges) -> None:
        """Write a record that may raise alerts, and its pending events. Raises TallymarkError."""
        self.check_leading(partition)
        self._records.append_ledger_change(partition, alerts)
        self.write_pending(partition)

    def write_refusal_alerts(self, partition: Partition, refused: Sequence[Refusal]) -> bool:
        """Write the alerts that the refusals of a partition's last record raise. Return whether any was due.

        An alert that can't be written now is left to the account's next refusal.
        """
        judged, end = partition.judged, partition.judged.end
        if judged.rules.version < V14_BUDGETS:
            return False
        due = [one.shortage for one in refused if one.shortage is not None]
        try:
            for _ in range(2):  # the first record may only renew a window that needs a recount
                if not (due := shortages_to_alert(judged.ledger, due, judged.last_append_ns)):
                    break
                self._records.append_ledger_change(partition, RefusalAlerts(due), judged.last_append_ns)
                self.write_pending(partition)
        except TallymarkError as error:  # the log is full or has failed
            _log.info("partition %d: the alert of a refusal is delayed: %s", partition.partition, error)
        return judged.end > end

    def recount_briefly(self, partition: Partition, chains: Sequence[Chain], work: int = _BRIEF_WORK) -> bool:
        """Recount the stale chains among `chains`, unless that needs more than `work`.

        Returns whether none of the chains is stale now. Raises TallymarkError if the log has no space or the
        leadership has ended.
        """
        ledger = partition.judged.ledger
        due = [chain for chain in chains if ledger.is_stale(*chain)]
        if not due:
            return True
        if any(total > work for total in accumulate(expected_work(ledger, *chain) for chain in due)):
            return False
        self.check_leading(partition)
        self.recount(partition, due)
        return not any(ledger.is_stale(*chain) for chain in due)

    async def wait_recounted(
        self, partition: Partition, chains: Sequence[Chain], *, waits_for_cooldown: bool = True
    ) -> None:
        """Wait until none of the chains is stale. That stays true until the caller's next `await`.

        After a long recount, its chain has a **cooldown**, so that an account with a constant stream of late
        events leaves most of the event loop's time to other accounts.

        Raises:
            BackpressureError: a chain is in its cooldown, and `waits_for_cooldown` is False.
            TallymarkError: the log has no space, the leadership has ended, or the chains keep becoming stale.
        """
        ledger, loop = partition.judged.ledger, asyncio.get_running_loop()
        for work in _ATTEMPT_WORKS:
            if self.recount_briefly(partition, chains, work):
                return
            while due := [chain for chain in chains if ledger.is_stale(*chain)]:
                if (
                    cooldown_s := max(self._cooldown_ends.get(chain, 0.0) for chain in due) - loop.time()
                ) <= 0:
                    break
                if not waits_for_cooldown:
                    raise BackpressureError(_COOLDOWN_TEXT, details={"retry_after_ms": _RETRY_MS})
                await asyncio.sleep(cooldown_s)
            long, began_s = [one for one in due if expected_work(ledger, *one) > _BRIEF_WORK], loop.time()
            await self.catch_up(partition, due)
            now_s = loop.time()
            self._cooldown_ends = {
                chain: end_s for chain, end_s in self._cooldown_ends.items() if end_s > now_s
            }
            self._cooldown_ends |= dict.fromkeys(
                long, now_s + min(_COOLDOWN_FACTOR * (now_s - began_s), _COOLDOWN_S_MAX)
            )
        raise UnavailableError("the account's past keeps changing while its balance is recounted: try again")

    def check_leading(self, partition: Partition) -> None:
        """Raise UnavailableError unless recounts may be written to this replica of a partition."""
        if self._led.leading(partition.partition) is not partition:
            raise UnavailableError("the partition's replica was replaced", code=ErrorCode.NOT_LEADER)

    async def _recount_blocking(self, partition: Partition, chains: Sequence[Chain]) -> None:
        self.check_leading(partition)
        self.recount(partition, chains, loaded=chains)

    def _early_recounts(self, partition: Partition, offset: int, urgent: Sequence[Chain]) -> list[Chain]:
        """Choose the **early** recounts: short recounts of chains that the record at `offset` has made stale.

        They are written at once, at most one per chain in RECOUNT_INTERVAL_S. The `urgent` chains are
        skipped: they are recounted anyway, for example after a void, and that recount must not use up the
        early recount for their next late event.
        """
        now_s, recent = asyncio.get_running_loop().time(), self._recounted_s
        while recent and next(iter(recent.values())) <= now_s - RECOUNT_INTERVAL_S:
            del recent[oldest := next(iter(recent))]
            self._unfinished.discard(oldest)
        if len(recent) >= _EARLY_MAX:
            return []
        grants = partition.judged.ledger.tables.stale_chains_since(offset)[: _EARLY_MAX - len(recent)]
        chains = zip(grants["account"].tolist(), grants["feature"].tolist(), strict=True)
        if self._early_since_s <= now_s - RECOUNT_INTERVAL_S:
            self._early_work, self._early_since_s = 0, now_s
        found = []
        for chain in chains:
            if chain in recent or chain in urgent:
                continue
            work = expected_work(partition.judged.ledger, *chain)
            if self._early_work + work <= _EARLY_WORK:
                self._early_work += work
                recent[chain] = now_s
                found.append(chain)
        return found

    def claim_for_background(self, chains: Sequence[Chain]) -> list[Chain]:
        """Return the chains that the background task may recount now; restart their RECOUNT_INTERVAL_S.

        An early recount that had to read files doesn't count: a steady stream of events would otherwise use
        each of the chain's turns, and its recount would never end.
        """
        now_s, recent = asyncio.get_running_loop().time(), self._recounted_s
        found = [
            chain
            for chain in chains
            if (chain in self._unfinished or recent.get(chain, -math.inf) <= now_s - RECOUNT_INTERVAL_S)
            and self._cooldown_ends.get(chain, -math.inf) <= now_s
        ]
        if len(found) < len(chains):
            self.recounts_due.set()
        self._unfinished.difference_update(found)
        for chain in found[:_EARLY_MAX]:
            recent.pop(chain, None)
            recent[chain] = now_s
        return found

    def recount(
        self,
        partition: Partition,
        chains: Sequence[Chain],
        measured: Mapping[int, Sequence[UsageRow]] = {},
        *,
        skips_measuring: bool = False,
        work: float = math.inf,
        is_over: Callable[[], bool] | None = None,
        least: int = 1,
        loaded: Container[Chain] = (),
        last_month: int = NO_MONTH,
    ) -> RecountProgress:
        """Recount the stale chains among `chains`, and write all pending events. Raises TallymarkError.

        No further recount begins once the total `Replay.work` has reached `work`, or once `least` recounts
        have begun and `is_over` returns True. Only the chains in `loaded` may read month records. With
        `last_month`, chains shed their months up to that month even if they aren't stale. `measured` (usage
        rows by account) and `skips_measuring` go to `recount_account`.
        """
        ledger, unmeasured = partition.judged.ledger, dict[Chain, Period]()
        ledger.sync_metrics(partition.judged.schemas)
        if last_month == NO_MONTH:
            due = [chain for chain in chains if ledger.is_stale(*chain)]
        else:
            due = [chain for chain in chains if chain[1] in ledger.versions.recount_starts]
        ended, unread = EndedMonths(ledger, partition.fold.month_records), dict[Chain, range]()
        rest: list[Chain] = []
        done = begun = 0
        damage: FileDamagedError | None = None
        for feature_index in sorted({feature_index for _, feature_index in due}):
            now_ns = partition.judged.stamp(self._leader_clock.wall_ns(partition.partition))
            sealed_ns = self.sealed_ns(partition, ledger.features[feature_index])
            found = []
            for account in (account for account, own in due if own == feature_index):
                if rest or done >= work or (is_over is not None and is_over() and begun >= least):
                    rest.append((account, feature_index))
                    continue
                begun += 1
                rows = measured.get(account, ())
                try:
                    one = recount_account(
                        ledger,
                        account,
                        feature_index,
                        now_ns,
                        sealed_ns,
                        rows,
                        skips_measuring=skips_measuring,
                        ended=ended if (account, feature_index) in loaded else None,
                        last_month=last_month,
                        skips_lost=self._records.may_go_without(partition),
                    )
                    _check_overage_readable(partition, feature_index, one.recount)
                except UnreadMonthsError as error:
                    unread[account, feature_index] = error.months
                    continue
                except FileDamagedError as error:
                    damage = error  # the chain stays stale, and the other chains are recounted first
                    continue
                done += one.work
                if one.lost_month != NO_MONTH:
                    self._records.append_unadjusted(partition, UnadjustedChanges(one.lost_month, [account]))
                if one.recount.shedding is not None or ledger.is_stale(account, feature_index):
                    found.append(one)
            if not found:
                continue
            change = Recount(ledger.features[feature_index].uid, [one.recount for one in found], sealed_ns)
            self._records.append_ledger_change(partition, change)
            unmeasured |= {
                (one.recount.account, feature_index): one.unmeasured for one in found if one.unmeasured
            }
        while ledger.features and ledger.pending_events and self._write_pending_events(partition):
            pass
        if damage is not None:
            raise damage
        return RecountProgress(unmeasured, rest, done, unread)

    def sealed_ns(self, partition: Partition, feature: FeatureRecord) -> int:
        """Return the time up to which a feature's ended months are sealed; 0 without a grace period."""
        records = (self._catalog.get(draw.metric) for draw in feature.feature.draws)
        graces = [
            one.schema.grace_seconds
            for one in records
            if one is not None and one.schema.grace_seconds is not None
        ]
        return self._records.sealing_ns(partition) - min(graces) * SECOND_NS if graces else 0

    def _write_pending_events(self, partition: Partition) -> bool:
        """Write one record of pending events. Return False if the catalog doesn't have their metric yet."""
        pending_events = partition.judged.ledger.pending_events
        waiting = pending_events.waiting[:_PENDING_EVENTS_MAX]
        end, rows = pending_events.written + len(waiting), rows_to_write(waiting)
        keys = metric_keys(rows)
        found = {key: self._pending_metric_code(partition, key) for key in sorted(set(keys.tolist()))}
        if None in found.values():
            return False
        codes = {key: code for key, code in found.items() if code}
        if len(codes) < len(found):
            rows = rows[np.isin(keys, list(codes))]
        if len(rows):
            now_ns = self._leader_clock.wall_ns(partition.partition)
            self._records.append_pending_events(
                partition, pending_event_record(partition, rows, codes, end, now_ns)
            )
        else:
            self._records.append_ledger_change(partition, DropPendingEvents(end))
        return True

    def _pending_metric_code(self, partition: Partition, key: int) -> str | None:
        """Return the metric code for a key from `metric_keys`, and write the schema if the log lacks it.

        Returns "" if the metric is deleted, and None if the catalog doesn't have it yet.
        """
        feature_index, is_alert = divmod(key, 2)
        feature, schemas, catalog = (
            partition.judged.ledger.features[feature_index],
            partition.judged.schemas,
            self._catalog,
        )
        assert feature.tracking_uids is not None, "only a feature that tracks usage has pending events"
        overage_uid, alerts_uid = feature.tracking_uids
        uid = alerts_uid if is_alert else overage_uid
        code = alerts_metric(feature.feature.code) if is_alert else overage_metric(feature.feature.code)
        if schemas.slot_of_uid(uid) < 0:
            record = catalog.get(code)
            if record is None or record.uid != uid:
                return "" if uid <= catalog.newest_uid else None
            self._records.append_schema(partition, record)
        return code if schemas.slot_of(code) == schemas.slot_of_uid(uid) else ""

    # ------------------------------------------------------------ the timer

    def start_timer(self, delay_s: float = POLL_S) -> None:
        """Start the timer, if it isn't running. Call it when this store leads a partition with features."""
        if self._timer is None and not self._is_closed:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._poll)

    def _poll(self) -> None:
        self._timer = None
        if self.led_partitions():
            self.pace_watch.start_if_due()
            is_busy = self.write_all_due_records()
            self.start_timer(POLL_S if not is_busy else 0.0 if self._unwritten_checks else _BUSY_POLL_S)

    def led_partitions(self) -> list[Partition]:
        """Return the partitions that this store leads, and that track the monthly usage of some feature."""
        return [
            partition
            for _, partition in sorted(self._partitions.items())
            if partition.epoch
            and partition.error is None
            and any(record.tracking_uids for record in partition.judged.ledger.features)
        ]

    def write_all_due_records(self) -> bool:
        """Write each partition's due records. Return True if more may be due, as after an alert check."""
        has_checked = False
        for partition in self.led_partitions():
            has_checked |= self._write_due_records(partition, is_first=not has_checked)
            if partition.judged.ledger.recharges.accounts and not self._led.refusal:
                with suppress(TallymarkError):  # this node's clock is off, so it writes no record
                    now_ns = partition.judged.stamp(self._leader_clock.wall_ns(partition.partition))
                    has_checked |= self.recharge_watch.write_due(partition, now_ns)
        return has_checked

    def _write_due_records(self, partition: Partition, *, is_first: bool) -> bool:
        """Write a partition's due alert check and pending events. Return whether there was an alert check."""
        ledger, now_ns = partition.judged.ledger, partition.judged.stamp(self._clock.now_ns())
        check = self._unwritten_checks.pop(partition.partition, None) or due_alert_check(ledger, now_ns)
        if self._led.refusal or (check is None and not ledger.has_work):
            return False
        try:
            self._led.leading(partition.partition)
            if check is not None:
                self._write_alert_check(partition, check, now_ns, is_first=is_first)
        except TallymarkError as error:  # the log is full or has failed, or the leadership has ended
            _log.info("partition %d: writing a review is delayed: %s", partition.partition, error)
            return False
        self.write_pending(partition)
        return check is not None

    def _write_alert_check(
        self, partition: Partition, check: AlertCheck, now_ns: int, *, is_first: bool
    ) -> None:
        """Write an alert check until the turn's time is over, and keep its rest for the next poll.

        The first check of a poll writes at least one record.
        """
        rest: AlertCheck | None = check
        while rest is not None and (not Turns().is_over() or (is_first and rest is check)):
            part, rest = split_alert_check(partition.judged.ledger, rest, now_ns)
            self._records.append_ledger_change(partition, part)
        if rest is not None:
            self._unwritten_checks[partition.partition] = rest

    def close(self) -> None:
        """Stop the timer."""
        self._is_closed = True
        self.pace_watch.close()
        if self._timer is not None:
            self._timer.cancel()


def _take_urgent(partition: Partition, most: int | None) -> list[Chain]:
    """Return the first of a partition's urgent recounts. All others cease to be urgent."""
    ledger = partition.judged.ledger
    urgent, ledger.urgent_recounts = ledger.urgent_recounts, {}
    return list(islice(urgent, most))


def _check_overage_readable(partition: Partition, feature_index: int, recount: AccountRecount) -> None:
    """Raise FileDamagedError if the overage that a recount changes belongs to cells in a damaged file."""
    uids = partition.judged.ledger.features[feature_index].tracking_uids
    if uids is not None and (recount.overage or recount.withheld):
        slots, account = map(partition.judged.schemas.slot_of_uid, uids), signed(recount.account)
        changes = zip(slots, (recount.overage, recount.withheld), strict=True)
        check_changes_readable(
            partition, [(slot, account, time_ns) for slot, own in changes for time_ns, _ in own]
        )
