"""The leader's work for tracking monthly usage and overage: stores postings and recounts, and starts the account reviews that are due.

Postings directly follow the record that causes them, so both are synced together. A timer writes whatever had
to wait for space, for a metric or for a new leader, and whatever becomes due with time alone. The timer runs
only while this store leads a partition with features.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from itertools import accumulate, islice
from typing import Final, NamedTuple

import numpy as np

from tallymark_core.layouts import LedgerCounters
from tallymark_protocol.definitions.features import FeatureRecord, alerts_metric, overage_metric
from tallymark_protocol.errors import BackpressureError, ErrorCode, TallymarkError, UnavailableError
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_runtime.catalogs.metrics import MetricCatalog
from tallymark_runtime.system.clock import Clock
from tallymark_store.engine.control_records import ControlRecords
from tallymark_store.engine.estimates import Estimates
from tallymark_store.engine.leader_clock import LeaderClock
from tallymark_store.engine.led_partitions import LedPartitions
from tallymark_store.engine.pace_watch import PaceWatch
from tallymark_store.ledger.decisions.alert_checks import due_alert_check
from tallymark_store.ledger.records import DropPendingEvents, PaceAlerts, Recount
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.recounter import UnreadMonthsError, expected_work, recount_account
from tallymark_store.ledger.recount.shedding import NO_MONTH
from tallymark_store.ledger.storage.pending_events import event_rows, metric_keys
from tallymark_store.ledger.storage.usage_rows import UsageRow
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.pending_event_records import pending_event_record

_log = logging.getLogger(__name__)

POLL_S: Final = 1.0  # between two polls for due work
_AGAIN_S: Final = 0.02  # after a look that has found something: more may be due
_PENDING_EVENTS_MAX: Final = 16_384  # postings in one record
RECOUNT_INTERVAL_S: Final = 1.0  # between two recounts that late events of one account cause
_EARLY_MAX: Final = 50  # in that time
_EARLY_WORK: Final = 2_000  # `Replay.work` of these recounts, in all partitions together
_URGENT_MAX: Final = 200  # recounts right behind one record
_URGENT_WORK: Final = 3_000  # `Replay.work` of these recounts: about a tenth of a second
_BRIEF_WORK: Final = 300  # `Replay.work` of the recounts that a take or a check makes without giving way
# The same in each attempt of `wait_exact`. It rises, since late events may arrive whenever a caller gives
# way.
_ATTEMPT_WORKS: Final = tuple(_BRIEF_WORK * factor for factor in (1, 2, 4, 16, 64, 256))
_COOLDOWN_FACTOR: Final = 4  # a chain rests for so many times as long as its recount took
_COOLDOWN_S_MAX: Final = 2.0
_COOLING_DOWN: Final = "late events keep an account with a long history waiting for its recount: try again"
_RETRY_MS: Final = 1  # the callers' own backoffs part the takes of other accounts from those of that account

Chain = tuple[int, int]  # an account, and the place of a feature


class Recounted(NamedTuple):
    """What some recounts have left to do."""

    unmeasured: dict[Chain, Period]  # the times that have to be measured
    rest: list[Chain]  # that weren't recounted
    work: int  # as in `Replay`
    unread: dict[Chain, range]  # the UTC months whose records have to be loaded first


class LedgerKeeper:
    """Tracks monthly usage and overage in the partitions that a store leads. Part of `store.Store`.

    Attributes:
        recounts_due: is set when some account may be due for a recount.
        catch_up: makes long recounts. `LedgerRecounts` puts its own here, which gives way and reads raw
            events.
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
        self.catch_up: Callable[[Partition, Sequence[Chain]], Awaitable[None]] = self._recount_at_once
        self.pace_watch = PaceWatch(self.led, self.write_alerts, estimates, clock)
        self._partitions = partitions
        self._catalog = catalog
        self._led = led
        self._records = records
        self._clock = clock
        self._leader_clock = leader_clock
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self._recounted_s: dict[Chain, float] = {}  # for late events, on the loop's clock; the oldest first
        self._early_work = 0  # of the recounts that late events have caused since the next field's instant
        self._early_since_s = -math.inf
        self._cooldown_ends: dict[Chain, float] = {}  # the ends of rests, on the loop's clock

    def write_pending(
        self, partition: Partition, offset: int | None = None, *, are_all_urgent: bool = False
    ) -> None:
        """Write the recounts that a partition's last record has made urgent, and store the postings as events. What can't be stored now waits.

        `offset` is that of the record if it has events. A few of their accounts are recounted at once as
        well. Recounts that would hold the loop for long are left to the background, or to `wait_exact`.
        """
        ledger = partition.judged.ledger
        urgent, ledger.urgent_recounts = (
            list(islice(ledger.urgent_recounts, None if are_all_urgent else _URGENT_MAX)),
            {},
        )
        if offset is not None and ledger.tables.counters.item(LedgerCounters.HAS_STALE):
            urgent += self._early(partition, offset, urgent)
        try:
            self.recount(partition, urgent, work=_URGENT_WORK)
        except TallymarkError as error:  # no room, no leadership, or a failed log
            _log.info("partition %d: writing overage and alerts is delayed: %s", partition.partition, error)
        if ledger.tables.counters[LedgerCounters.HAS_STALE]:
            self.recounts_due.set()

    def write_alerts(self, partition: Partition, alerts: PaceAlerts) -> None:
        """Write alerts on the pace, and store their postings. Raises TallymarkError."""
        self.check_leading(partition)
        self._records.append_ledger_change(partition, alerts)
        self.write_pending(partition)

    def recount_briefly(self, partition: Partition, chains: Sequence[Chain], work: int = _BRIEF_WORK) -> bool:
        """Write the due recounts of some chains, if they need at most some work.

        Return whether none is due now.

        Raises:
            TallymarkError: there is no room, or no leadership.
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

    async def wait_exact(
        self, partition: Partition, chains: Sequence[Chain], *, waits_for_cooldown: bool = True
    ) -> None:
        """Wait until no recount of some chains is due. That holds until the caller's next `await`.

        After a long recount, its chain **rests**: an account that makes recounts due all the time leaves most
        of the loop's time to the others.

        Raises:
            BackpressureError: a chain rests, and the caller may not wait for that.
            TallymarkError: there is no room or no leadership, or new recounts have kept becoming due.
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
                    raise BackpressureError(_COOLING_DOWN, details={"retry_after_ms": _RETRY_MS})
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

    async def _recount_at_once(self, partition: Partition, chains: Sequence[Chain]) -> None:
        self.check_leading(partition)
        self.recount(partition, chains, loaded=chains)

    def _early(self, partition: Partition, offset: int, urgent: Sequence[Chain]) -> list[Chain]:
        """Return the accounts of a record that are recounted ahead of the background: each one once a second, and only a few short ones.

        The `urgent` ones are left out. They are recounted anyway, as after a void, and that must not make
        their next late event wait.
        """
        now_s, recent = asyncio.get_running_loop().time(), self._recounted_s
        while recent and next(iter(recent.values())) <= now_s - RECOUNT_INTERVAL_S:
            del recent[next(iter(recent))]
        if len(recent) >= _EARLY_MAX:
            return []
        grants = partition.judged.ledger.tables.made_stale(offset)[: _EARLY_MAX - len(recent)]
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
        """Return the accounts that a pass in the background may recount now, and have their next late events wait for the next pass."""
        now_s, recent = asyncio.get_running_loop().time(), self._recounted_s
        found = [
            chain
            for chain in chains
            if recent.get(chain, -math.inf) <= now_s - RECOUNT_INTERVAL_S
            and self._cooldown_ends.get(chain, -math.inf) <= now_s
        ]
        if len(found) < len(chains):
            self.recounts_due.set()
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
        loaded: Container[Chain] = (),
        last_month: int = NO_MONTH,
    ) -> Recounted:
        """Recount those of some accounts' features that are due, and store all postings.

        No recount begins once their `Replay.work` has reached `work`. Only the recounts of the `loaded`
        chains read month records. The other arguments are those of `replay`; `measured` goes by account. With
        `last_month`, the chains shed their months though no recount is due. Raises TallymarkError.
        """
        ledger, unmeasured = partition.judged.ledger, dict[Chain, Period]()
        ledger.sync_metrics(partition.judged.schemas)
        if last_month == NO_MONTH:
            due = [chain for chain in chains if ledger.is_stale(*chain)]
        else:
            due = [chain for chain in chains if chain[1] in ledger.versions.recount_starts]
        ended, unread = EndedMonths(ledger, partition.fold.month_records), dict[Chain, range]()
        rest: list[Chain] = []
        done = 0
        for feature_index in sorted({feature_index for _, feature_index in due}):
            now_ns = partition.judged.stamp(self._leader_clock.wall_ns(partition.partition))
            sealed_ns = self.sealed_ns(partition, ledger.features[feature_index])
            found = []
            for account in (account for account, own in due if own == feature_index):
                if done >= work:
                    rest.append((account, feature_index))
                    continue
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
                    )
                except UnreadMonthsError as error:
                    unread[account, feature_index] = error.months
                    continue
                done += one.work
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
        return Recounted(unmeasured, rest, done, unread)

    def sealed_ns(self, partition: Partition, feature: FeatureRecord) -> int:
        """Return the instant before which the months of a feature end that the grace time of one of its metrics has closed."""
        records = (self._catalog.get(draw.metric) for draw in feature.feature.draws)
        graces = [
            one.schema.grace_seconds
            for one in records
            if one is not None and one.schema.grace_seconds is not None
        ]
        return self._records.sealing_ns(partition) - min(graces) * SECOND_NS if graces else 0

    def _write_pending_events(self, partition: Partition) -> bool:
        """Write one record. Return False where the catalog has yet to learn of a metric."""
        pending_events = partition.judged.ledger.pending_events
        waiting = pending_events.waiting[:_PENDING_EVENTS_MAX]
        end, rows = pending_events.written + len(waiting), event_rows(waiting)
        keys = metric_keys(rows)
        found = {key: self._code_of(partition, key) for key in sorted(set(keys.tolist()))}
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

    def _code_of(self, partition: Partition, key: int) -> str | None:
        """Return the code of the metric of some postings, which the log then has; "": it is deleted; None: it isn't known yet."""
        feature_index, is_alert = divmod(key, 2)
        feature, schemas, catalog = (
            partition.judged.ledger.features[feature_index],
            partition.judged.schemas,
            self._catalog,
        )
        assert feature.tracking_uids is not None, "only books have postings"
        uid = feature.tracking_uids[is_alert]
        code = alerts_metric(feature.feature.code) if is_alert else overage_metric(feature.feature.code)
        if schemas.slot_of_uid(uid) < 0:
            record = catalog.get(code)
            if record is None or record.uid != uid:
                return "" if uid <= catalog.newest_uid else None
            self._records.append_schema(partition, record)
        return code if schemas.slot_of(code) == schemas.slot_of_uid(uid) else ""

    # ------------------------------------------------------------ the timer

    def watch(self, delay_s: float = POLL_S) -> None:
        """Have the timer run: a partition with features is led here."""
        if self._timer is None and not self._is_closed:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._poll)

    def _poll(self) -> None:
        self._timer = None
        if self.led():
            self.pace_watch.start_if_due()
            self.watch(_AGAIN_S if self.write_due() else POLL_S)

    def led(self) -> list[Partition]:
        """Return the partitions that this store leads, and that track the monthly usage of some feature."""
        return [
            partition
            for _, partition in sorted(self._partitions.items())
            if partition.epoch
            and partition.error is None
            and any(record.tracking_uids for record in partition.judged.ledger.features)
        ]

    def write_due(self) -> bool:
        """Write what is due in each partition; return whether accounts were reviewed, so that more may be due."""
        # All have their turn.
        return any([self._write_due_in(partition) for partition in self.led()])  # noqa: C419

    def _write_due_in(self, partition: Partition) -> bool:
        """Write what is due in a partition; return whether accounts were reviewed."""
        ledger = partition.judged.ledger
        review = due_alert_check(ledger, partition.judged.stamp(self._clock.now_ns()))
        if review is None and not ledger.has_work:
            return False
        try:
            self._led.leading(partition.partition)
            if review is not None:
                self._records.append_ledger_change(partition, review)
        except TallymarkError as error:  # no room, no leadership, or a failed log
            _log.info("partition %d: writing a review is delayed: %s", partition.partition, error)
            return False
        self.write_pending(partition)
        return review is not None

    def close(self) -> None:
        """Stop the timer."""
        self._is_closed = True
        self.pace_watch.close()
        if self._timer is not None:
            self._timer.cancel()
