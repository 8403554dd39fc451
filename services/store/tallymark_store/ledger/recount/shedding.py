"""Decides which shed months a recount replays, and which months it sheds (ADR 50). Read-only.

A recount starts at the last starting point before the change. It replays month records until it arrives at a
starting point that equals the stored one. The later records are then unaffected, so it skips to the starting
point in memory. Shedding is a recount that moves the starting point in memory forward.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from tallymark_protocol.limits import MONTH_NS_MAX
from tallymark_protocol.periods.bill_periods import month_bounds, month_number
from tallymark_protocol.periods.boundaries import DAY_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.features.versions import BEFORE_TRACKING, OWN_EVENTS
from tallymark_store.ledger.notes import LateSettlement, SealedMonth, note_time_ns
from tallymark_store.ledger.records import Shedding
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.ended_months import (
    EndedMonth,
    EndedMonths,
    Month,
    encode_ended_month,
    shed_record_month,
)
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.starting_points import (
    ORIGIN,
    ShedLoad,
    ShedSummary,
    StartingPoint,
    encode_summary,
)
from tallymark_store.ledger.storage.usage_rows import UsageRow

SHED_AGE_NS = 35 * DAY_NS  # how long after a UTC month's end its billing months are shed
NO_MONTH: Final = ORIGIN.month


class ReplayRange(NamedTuple):
    """The month records that one replay goes through."""

    start: StartingPoint
    records: Mapping[int, EndedMonth]  # by UTC month
    # The stored starting point of the next month record, at which the replay expects to arrive. None: the
    # range includes the last record, and the replay continues with the tables.
    expected_end: StartingPoint | None = None


def last_month_to_shed(now_ns: int) -> int:
    """Return the last UTC month that is old enough to be shed."""
    return month_number(now_ns - SHED_AGE_NS) - 1


def chains_to_shed(ledger: LedgerState, last_month: int) -> list[tuple[int, int]]:
    """Return the chains that have data to shed up to the UTC month `last_month`, by feature and account."""
    tables, end_ns, found = ledger.tables, month_bounds(last_month).end_ns, []
    ends, lasts = tables.months["end_ns"], tables.usages["last_ns"]
    months = tables.months[(ends > 0) & (ends <= end_ns)]
    # Old usage rows that belong to no month row, such as those of a staged load.
    usages = tables.usages[(lasts >= 0) & (lasts < end_ns - MONTH_NS_MAX)]
    for feature_index in sorted(ledger.versions.recount_starts):
        columns = [rows["account"][rows["feature"] == feature_index] for rows in (months, usages)]
        accounts = sorted_distinct(*columns)
        found += [(account, feature_index) for account in accounts.tolist()]
    return found


def outdated_shed_range(grants: AccountGrants, rows: Iterable[UsageRow]) -> Period | None:
    """Return the range of event time in which a chain's shed months are out of date; None if they aren't.

    `rows` are the chain's usage rows that aren't shed, among which are those of late events.
    """
    point = grants.shed.point
    if point == ORIGIN:
        return None
    times = [row.start_ns for row in rows if row.start_ns < point.time_ns and row.start_ns <= row.last_ns]
    for load in grants.shed.loads:
        if load.spans != grants.load_time_ranges(load.source):
            times += load.first_ns, load.last_ns
    if not grants.is_point_valid(point):
        return Period(min([point.time_ns, *times]), TIME_END_NS)
    return Period(min(times), max(times) + 1) if times else None


def months_to_load(grants: AccountGrants, changed: Period) -> range:
    """Return the UTC months whose records a recount may read."""
    first = 0 if changed.end_ns == TIME_END_NS else month_number(changed.start_ns) - 1
    return range(max(first, grants.shed.first_month), grants.shed.point.month + 1)


def replay_ranges(
    ended: EndedMonths, grants: AccountGrants, times: Period, *, beyond: int = 0
) -> Iterator[ReplayRange]:
    """Yield ever longer ranges of month records that cover `times`, for a replay to try in turn.

    The first range has `beyond` extra records. The last range has no `expected_end`, so it can't fail.
    """
    shed, read = grants.shed, dict[int, EndedMonth | None]()

    def records_from(first: int) -> Iterator[tuple[int, EndedMonth]]:
        for month in range(max(first, shed.first_month), shed.point.month + 1):
            if month not in read:
                read[month] = ended.record(grants.account, grants.feature_index, month)
            if (record := read[month]) is not None:
                yield month, record

    start = shed.point
    if times.start_ns < start.time_ns:
        first = shed_record_month(grants.month_at(max(times.start_ns, 0)).end_ns)
        start = next((record.start for _, record in records_from(first) if record.start), start)
    while start != ORIGIN and (times.start_ns < start.time_ns or not grants.is_point_valid(start)):
        earlier = ended.record(grants.account, grants.feature_index, start.month)
        if earlier is None or earlier.start is None:
            # Retention has deleted the earlier months, so this starting point has to be accepted as it is.
            start = replace(start, terms=grants.digest_before(start.time_ns))
            break
        start = earlier.start
    records: dict[int, EndedMonth] = {}
    skipped = beyond
    for month, record in records_from(start.month + 1):
        point = record.start
        if point is not None and point.terms is not None and point.time_ns >= times.end_ns and records:
            if not skipped:
                yield ReplayRange(start, dict(records), point)
                skipped = len(records)
            skipped -= 1
        records[month] = record
    yield ReplayRange(start, records)


def readable_range(
    ended: EndedMonths, account: int, feature_index: int, since_ns: int = -1
) -> tuple[ReplayRange, FileDamagedError | None]:
    """Return a chain's month records from an instant on, and the error of a damaged file among them.

    With an error, the range begins at the first starting point after that file.
    """
    point, records = ended.ledger.shed.of(account, feature_index).point, dict[int, EndedMonth]()
    found = ReplayRange(point, records)
    while point != ORIGIN and (since_ns < point.time_ns or point.terms is None):
        try:
            record = ended.record(account, feature_index, point.month)
        except FileDamagedError as error:
            return found, error
        if record is None or record.start is None:  # retention has deleted it
            break
        point, records = record.start, {point.month: record, **records}
        if point.terms is not None:
            found = ReplayRange(point, records)
    return found, None


def range_after_loss(ended: EndedMonths, grants: AccountGrants) -> ReplayRange:
    """Return the month records after a chain's last lost one. Their starting point stands as it is.

    Raises FileDamagedError if a later file is damaged, and may still be repaired.
    """
    found, error = readable_range(ended, grants.account, grants.feature_index)
    if error is not None and not error.is_lost:
        raise error
    return found._replace(start=replace(found.start, terms=grants.digest_before(found.start.time_ns)))


class ReplayResult(NamedTuple):
    """A replay's results for the months that were shed before it, or are shed by it."""

    # For each month record, the starting points before and after it.
    points: Sequence[tuple[StartingPoint, StartingPoint]]
    point: StartingPoint  # the new starting point in memory; month records after it get tombstones
    rows: Sequence[UsageRow]  # sorted by time, as are `months`
    months: Sequence[Month]
    notes: Sequence[SealedMonth | LateSettlement]


def build_shedding(grants: AccountGrants, replay_range: ReplayRange, replayed: ReplayResult) -> Shedding:
    """Return a chain's new summary, and those of its month records that change."""
    point, records = replayed.point, {}
    for start, end in replayed.points:
        if end.month <= point.month:
            low, high = -TIME_END_NS if start == ORIGIN else start.time_ns, end.time_ns
            rows, months = (
                [bisect_left(some, one, key=itemgetter(0)) for one in (low, high)]
                for some in (replayed.rows, replayed.months)
            )
            records[end.month] = EndedMonth.of(
                grants.feature_index,
                start,
                replayed.rows[slice(*rows)],
                replayed.months[slice(*months)],
                (note for note in replayed.notes if low <= note_time_ns(note) < high),
            )
    summary = _build_shed_summary(grants, replayed, min(records, default=point.month + 1))
    records |= {
        month: EndedMonth(grants.feature_index) for month in replay_range.records if month > point.month
    }
    return Shedding(
        encode_summary(summary),
        [
            (month, encode_ended_month(one))
            for month, one in records.items()
            if one != replay_range.records.get(month)
        ],
        [note for note in replayed.notes if point.time_ns <= note_time_ns(note) < grants.shed.point.time_ns],
    )


def _build_shed_summary(grants: AccountGrants, replayed: ReplayResult, first_month: int) -> ShedSummary:
    former, end_ns = grants.shed, replayed.point.time_ns
    rows = [row for row in replayed.rows if row.start_ns < end_ns]
    starts, lasts = [row.start_ns for row in rows[:1]], [row.last_ns for row in rows]
    if former.point != ORIGIN:
        first_month = min(first_month, former.first_month)
    if former.last_ns >= 0:
        starts.append(former.first_ns)
        lasts.append(min(former.last_ns, end_ns - 1))
    ranges = {load.source: [load.first_ns, min(load.last_ns, end_ns - 1)] for load in former.loads}
    for row in rows:
        if row.source not in {OWN_EVENTS, BEFORE_TRACKING}:
            ranges.setdefault(row.source, []).append(row.start_ns)
    settled = {
        *former.settled,
        *(note.used_ns for note in replayed.notes if isinstance(note, LateSettlement)),
    }
    return ShedSummary(
        replayed.point,
        first_month,
        min(starts, default=0),
        max(lasts, default=-1),
        [
            ShedLoad(source, min(times), max(times), grants.load_time_ranges(source))
            for source, times in sorted(ranges.items())
            if max(times) < end_ns and not grants.is_deleted(source)
        ],
        sorted(one for one in settled if one < end_ns),
    )
