"""Sets levels by converting each level to a change (a delta) of a time-weighted metric.

A level holds until the next level of the same account and dimension values, and other changes are added to
it. A late level therefore becomes two changes: one at its own time, and the opposite change at the next
level. A level equal to the current amount is stored as a change of 0, because it must end any earlier level
that arrives late.

A change carries its level as a property. If a backdated change arrives later, `restore` sets the level again.
A change's id contains the number of changes from which it was computed, so concurrent changes conflict.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
from collections import Counter
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.quotients import held_of
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import InvalidRequestError, Reason, UnavailableError, outcome_text
from tallymark_protocol.messages import (
    CallOrder,
    EventRecord,
    GroupValue,
    LevelSet,
    Stats,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.model import Event, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.calls.reads import ReadCalls
from tallymark_store.calls.single_changes.stored_events import StoredEvents
from tallymark_store.corrections.selection import id_text
from tallymark_store.engine.own_appends import OwnEvents
from tallymark_store.engine.store import Store
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.stale_levels import LEVEL, LevelsWatch
from tallymark_store.fold.level_cells import LEVEL_START, has_levels
from tallymark_store.fold.reads.account_totals import group_rows, period_cell_stats, running_amount
from tallymark_store.fold.rules import V12_PLANS_AND_BILLS
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.unreadable_months import check_change
from tallymark_store.wal import DamagedError

_ATTEMPTS_MAX: Final = 64  # retries while older SDKs set the same level concurrently
_MISSING_VALUE: Final = GroupValue(1)
# The id of a level's change: a hash that identifies the amount, the number of earlier changes, an attempt
# counter, and "ends" for the opposite change.
_ID: Final = re.compile(r"level (?P<name>[0-9a-f]{16}) [0-9]+\.[0-9]+(?P<ends> ends)?")


def is_level_change_id(event_id: str) -> bool:
    """Return whether an event id belongs to a change that was stored for a level."""
    return _ID.fullmatch(event_id) is not None


class Levels:
    """Sets levels in the partitions that a store leads."""

    def __init__(self, store: Store, reads: ReadCalls, own: OwnEvents) -> None:
        self._store = store
        self._reads = reads
        self._own_events = own

    async def set(self, partition: Partition, metric: MetricRecord, call: LevelSet) -> int:
        """Set a level, and return the difference from the previous amount.

        Raises:
            InvalidRequestError: the metric has no such level, or the time lies in a sealed period.
            UnavailableError: the leadership has ended, or others keep setting the same level.
        """
        if call.is_now:  # a future level would be missing from the next read, and undo the next event
            call = msgspec.structs.replace(call, time_ns=min(call.time_ns, self._now_ns(partition)))
        group, span = (
            _dimension_values(metric.schema, call.properties),
            self._amount_span(partition, metric, call.account_id, call.time_ns),
        )
        name = _amount_hash(span.start_ns, tuple(sorted(call.properties.items())))
        account, code = call.account_id, call.metric_code
        seen, attempt, properties = -1, 0, {**call.properties, LEVEL: str(call.level)}
        if (
            metric.uid not in partition.fold.bills.levels.metrics
            and partition.judged.rules.version >= V12_PLANS_AND_BILLS
        ):
            self._store.control_records.append_correction(partition, LevelsWatch(metric.uid))
        for _ in range(_ATTEMPTS_MAX):
            latest = None if group else self._count_and_amount_from_cells(partition, metric, call)
            count, amount = latest or await self._read_count_and_amount(partition, call, group, span)
            change = call.level - amount
            # The id may be in use although the count is unchanged, because corrections reduce the count.
            seen, attempt = count, attempt + 1 if count == seen else 0
            event_id = f"level {name} {seen}.{attempt}"
            events = [Event(account, code, change, call.time_ns, properties, id=event_id)]
            if (
                change
                and latest is None
                and (next_ns := await self._next_level_ns(partition, call, name, span))
            ):
                events.append(Event(account, code, -change, next_ns, call.properties, id=f"{event_id} ends"))
            if latest is None:  # the period may have been sealed during the reads
                self._amount_span(partition, metric, account, call.time_ns)
            refused = await self._own_events.store(partition, events, is_restricted=True)
            if len(refused) < len(events):
                return change
            for reason in refused.values():
                if reason.rejected and reason not in {Reason.CONFLICT, Reason.REFUSED_TOGETHER}:
                    raise InvalidRequestError(
                        f"the level can't be set: {outcome_text(reason)}", details={"reason": int(reason)}
                    )
        raise UnavailableError(f"concurrent calls keep setting the same level of {code!r}: try again")

    async def restore(self, partition: Partition, metric: MetricRecord, account: int, since_ns: int) -> None:
        """Store a compensating change at each level from `since_ns` on that a backdated change has shifted.

        Raises as `set`.
        """
        for span, properties, changes in await self._changes_by_amount(partition, metric, account, since_ns):
            name = _amount_hash(span.start_ns, tuple(sorted(properties.items())))
            levels = {
                one.event_time_ns: one
                for one, _ in changes
                if LEVEL in one.properties and is_level_change_id(id_text(one))
            }
            if not levels:
                continue
            code, first_ns = metric.schema.code, min(levels)
            call = LevelSet(account, code, 0, first_ns, properties, CallOrder())
            count, amount = await self._read_count_and_amount(
                partition, call, _dimension_values(metric.schema, properties), span
            )
            by_time: Counter[int] = Counter()
            for event, value in changes:
                by_time[event.event_time_ns] += value if event.event_time_ns > first_ns else 0
            for time_ns in sorted(by_time):
                amount += by_time[time_ns]
                level = int(levels[time_ns].properties[LEVEL]) if time_ns in levels else amount
                if level != amount:
                    event_id = f"level {name} {count}.{partition.log_end}"
                    change = Event(
                        account, code, level - amount, time_ns, {**properties, LEVEL: str(level)}, id=event_id
                    )
                    if await self._own_events.store(partition, [change], is_consequence=True):
                        break  # the change was rejected: the period is sealed
                    amount = level

    async def _changes_by_amount(
        self, partition: Partition, metric: MetricRecord, account: int, since_ns: int
    ) -> list[tuple[Period, dict[str, str], list[tuple[EventRecord, int]]]]:
        """Return each amount's time span, dimension values, and changes from `since_ns` on."""
        schema, schemas = metric.schema, partition.fold.schemas
        stored, times = StoredEvents(self._reads, partition.partition, account), (since_ns, TIME_END_NS)
        events = [(one, 1) for one in await stored.read(schema.code, times=times, corrected=False)]
        if not any(LEVEL in one.properties for one, _ in events):
            return []
        for part in schemas.parts_of(schemas.slot_of_uid(metric.uid)):
            if part.part.subtracts:
                events += [
                    (one, -1) for one in await stored.read(schemas.record(part.slot).schema.code, times=times)
                ]
        months = partition.judged.ledger.billings.months_of(account)
        found: dict[object, tuple[Period, dict[str, str], list[tuple[EventRecord, int]]]] = {}
        for event, sign in events:
            span = (
                months.period_at(schema, metric.zone, event.event_time_ns)
                if schema.ends_with_period
                else ALL_TIME
            )
            properties = {
                one.key: event.properties[one.key] for one in schema.filters if one.key in event.properties
            }
            key = span.start_ns, *properties.items()
            found.setdefault(key, (span, properties, []))[2].append((event, sign * int(event.value)))
        return [*found.values()]

    def _now_ns(self, partition: Partition) -> int:
        return partition.judged.stamp(self._store.clock.now_ns())

    def _amount_span(self, partition: Partition, metric: MetricRecord, account: int, time_ns: int) -> Period:
        """Return the time range whose changes add up to the amount at an instant.

        Raises InvalidRequestError if no level can be set at that instant.
        """
        schema, months = metric.schema, partition.judged.ledger.billings.months_of(account)
        if not 0 <= time_ns <= self._now_ns(partition) + limits.TIME_FUTURE_NS_MAX:
            raise InvalidRequestError(
                "the time of a level must be in 1970 or later, and at most an hour in the future"
            )
        check_change(partition, time_ns, "the level", [account])
        if schema.grace_seconds is not None and time_ns < months.open_since(
            schema, metric.zone, self._store.control_records.sealing_ns(partition)
        ):
            raise InvalidRequestError(
                "the level's time is in a sealed period: set the current level, without a time"
            )
        if schema.ends_with_period:
            return months.period_at(schema, metric.zone, time_ns)
        return ALL_TIME

    def _count_and_amount_from_cells(
        self, partition: Partition, metric: MetricRecord, call: LevelSet
    ) -> tuple[int, int] | None:
        """The fast path of `_read_count_and_amount`, from period cells alone.

        Returns None unless the metric has no parts and the level is later than all of its changes.
        """
        if not self._store.folding.catch_up(partition):
            return None
        fold = partition.fold
        slot = fold.schemas.slot_of_uid(metric.uid)
        if (
            slot < 0
            or fold.schemas.parts_of(slot)
            or fold.schemas.has_moved(slot)
            or call.account_id in fold.amounts_end
        ):
            return None
        carries_over = not metric.schema.ends_with_period
        try:
            found = running_amount(fold, call.account_id, slot, call.time_ns, carries_over=carries_over)
        except DamagedError:
            return None  # `_read_count_and_amount` meets the same damage, and handles it
        may_have_later_periods = found.end_ns <= self._now_ns(partition) + limits.TIME_FUTURE_NS_MAX
        if found.last_ns > call.time_ns or (carries_over and may_have_later_periods):
            return None
        return found.earlier_events + found.changes.events, found.opening + found.changes.sum

    async def _read_count_and_amount(
        self, partition: Partition, call: LevelSet, group: dict[str, GroupValue], span: Period
    ) -> tuple[int, int]:
        """Return the number of an amount's changes, and the amount at the level's time."""

        async def stats_in(start_ns: int, end_ns: int) -> Stats:
            asked = StoreTotals(
                partition.partition,
                call.metric_code,
                call.account_id,
                [(start_ns, end_ns)],
                group_by=[*group],
            )
            found = await self._reads.answer(asked)
            assert isinstance(found, TotalsResult), "the call asks for totals"
            return next((row.stats for row in found.rows if row.group == [*group.values()]), Stats())

        await self._store.wait_applied(partition)
        count = _count_in_level_cells(partition.fold, call, group)
        from_ns = span.start_ns
        if count is None:
            count = (await stats_in(span.start_ns, span.end_ns)).count
        else:  # any range gives the same amount, and a short range needs no earlier month
            from_ns = TIME_END_NS
        # A total's amount omits the changes with a time ahead of the store's clock. Those up to the level's
        # time are added separately.
        passed_ns = max(min(call.time_ns + 1, self._now_ns(partition)), span.start_ns)
        amount = (
            held_of((await stats_in(min(from_ns, passed_ns - 1), passed_ns)).held).amount
            if span.start_ns < passed_ns
            else 0
        )
        if passed_ns <= call.time_ns:
            amount += int128.from_bytes((await stats_in(passed_ns, call.time_ns + 1)).sum)
        return count, amount

    async def _next_level_ns(
        self, partition: Partition, call: LevelSet, name: str, span: Period
    ) -> int | None:
        """Return the time of the amount's next level after the call's level, or None."""
        events = StoredEvents(self._reads, partition.partition, call.account_id)
        later = await events.read(call.metric_code, times=(call.time_ns + 1, span.end_ns), corrected=False)
        times = [
            event.event_time_ns
            for event in later
            if (found := _ID.fullmatch(id_text(event)))
            and found["name"] == name
            and not found["ends"]
            # The name is a short hash, so other dimension values may collide with it.
            and event.properties == {**call.properties, LEVEL: event.properties.get(LEVEL)}
        ]
        return min(times, default=None)


def _count_in_level_cells(fold: Fold, call: LevelSet, group: dict[str, GroupValue]) -> int | None:
    """Return the number of an amount's changes from level cells, or None if they can't tell."""
    slot, count = fold.schemas.slot_of(call.metric_code), 0
    if slot < 0 or not has_levels(fold, slot):
        return None
    parts = [(own, -1 if part.subtracts else 1) for own, part in fold.schemas.parts_of(slot) if part.spans]
    for own, sign in [(slot, 1), *parts]:
        if not group:
            count += sign * (period_cell_stats(fold, call.account_id, own, LEVEL_START) or Stats()).count
            continue
        rows = group_rows(fold, call.account_id, own, (LEVEL_START, LEVEL_START), list(range(len(group))))
        if rows is None:
            return None
        count += sign * sum(row.stats.count for row in rows if row.group == [*group.values()])
    return count


@functools.lru_cache(4_096)
def _amount_hash(start_ns: int, properties: tuple[tuple[str, str], ...]) -> str:
    return hashlib.blake2b(json.dumps([start_ns, properties]).encode(), digest_size=8).hexdigest()


def _dimension_values(schema: MetricSchema, properties: dict[str, str]) -> dict[str, GroupValue]:
    """Return the dimension values whose level is set. Raises InvalidRequestError."""
    if not schema.aggregation.is_over_time:
        raise InvalidRequestError(
            f"the aggregation of {schema.code!r} is {schema.agg_type.name}: only TIME_SUM and TIME_AVERAGE "
            "metrics have levels"
        )
    group = {}
    for dimension in schema.filters:
        value = properties.get(dimension.key)
        if value is not None and dimension.values and value not in dimension.values:
            raise InvalidRequestError(
                f"the dimension {dimension.key!r} doesn't declare {value!r:.80}, so that value has no level "
                "of its own: declare it"
            )
        group[dimension.key] = _MISSING_VALUE if value is None else GroupValue(0, value)
    for key in properties:
        if key not in group:
            raise InvalidRequestError(
                f"{key!r:.80} is not a dimension of {schema.code!r}, so its values have no levels of their "
                "own: declare it, or leave it out"
            )
    return group
