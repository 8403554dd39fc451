"""Retention of raw events: finds the expired events, and rewrites a file without them.

A metric's schema sets how many days its raw events are kept (`retain_raw_days`). An event is dropped once
both its event time and its append time are before the metric's cutoff. The cutoff advances in steps of a day
or of an eighth of the retention time, so a file is rewritten only a few times in total, not daily. The
horizon of the setting `retain_months` is a cutoff, too.

The current time is the partition's log time, or this node's clock if that is earlier, so a leader whose clock
ran ahead can't make other nodes drop events early. All replicas drop the same events in the same order, each
at its own pace. Until then a replica answers exactly; afterwards it refuses queries that need a dropped
event.

After a file is scanned, the manifest records for each metric when the next scan is due (`ArchiveFile.due`).
Retention doesn't open the file before then, regardless of rule changes and restarts.

The manifest permanently records the number and times of dropped events for each metric.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.periods.horizons import NO_HORIZONS, Horizons
from tallymark_store.archive.cut import write_selected_rows
from tallymark_store.archive.lazy_arrow import pa, pq
from tallymark_store.archive.manifest import ArchiveError, file_name
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.engine.disk_reserve import NO_RESERVE, DiskReserve
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.queries.scan.archived_files import ArchiveFile, Dropped

DAY_NS: Final = 86_400 * 10**9
STEPS: Final = 8  # the cutoff advances in about this many steps per retention time
DUE_MAX: Final = 64  # the most ranges of metrics in `ArchiveFile.due`
_FOREVER: Final = 2**63 - 1

Due = tuple[tuple[int, int, int], ...]  # as in `ArchiveFile`

Mask = npt.NDArray[np.bool_]


class Rule(NamedTuple):
    """Which events of one metric are dropped."""

    metric: str
    cutoff_ns: int  # an event is dropped if its event time and append time are both earlier


class ExpiryResult(NamedTuple):
    """The result of `drop_expired_events`."""

    file: ArchiveFile | None  # the file with the remaining events; None if no event remains
    dropped: tuple[Dropped, ...]  # empty: the file is unchanged
    due: Due = ()  # when the remaining events are due for another scan


def cutoff_ns(days: int, now_ns: int, day_ns: int) -> int:
    """Return the cutoff for events that are kept for `days` days, or 0 if none has expired yet."""
    step = max(days // STEPS, 1) * day_ns
    return max(now_ns // step * step - days * day_ns, 0)


def retention_rules(schemas: SchemaTable, now_ns: int, horizons: Horizons = NO_HORIZONS) -> dict[int, Rule]:
    """Return the retention rules as of `now_ns`, by metric uid."""
    found = {}
    for slot in range(schemas.count):
        record = schemas.record(slot)
        days = record.schema.retain_raw_days
        cutoff = max(
            0 if days is None else cutoff_ns(days, now_ns, DAY_NS), horizons.periods_ns(record.schema)
        )
        if cutoff > 0:
            found[record.uid] = Rule(record.schema.code, cutoff)
    return found


def may_have_expired_events(file: ArchiveFile, ruled: Mapping[int, Rule]) -> bool:
    """Return whether a file may have expired events, judging by its manifest entry."""
    if not file.due:
        return any(file.min_time_ns < rule.cutoff_ns for rule in ruled.values())
    uids = sorted(ruled)
    for first, last, due_ns in file.due:
        for uid in uids[bisect.bisect_left(uids, first) : bisect.bisect_right(uids, last)]:
            if due_ns < ruled[uid].cutoff_ns:
                return True
    return False


def coarsen_due_ranges(ranges: Iterable[tuple[int, int, int]]) -> Due:
    """Merge adjacent ranges of uids, keeping their earliest time, until at most DUE_MAX ranges remain."""
    known: dict[tuple[int, int], int] = {}
    for first, last, due_ns in ranges:
        known[first, last] = min(due_ns, known.get((first, last), _FOREVER))
    ordered = [(*bounds, known[bounds]) for bounds in sorted(known)]
    per_range = max(-(-len(ordered) // DUE_MAX), 1)
    return tuple(
        (part[0][0], max(last for _, last, _ in part), min(due_ns for _, _, due_ns in part))
        for part in (ordered[at : at + per_range] for at in range(0, len(ordered), per_range))
    )


def expired_row_mask(table: pa.Table, cutoffs: Mapping[int, int]) -> Mask:
    """Return a mask of the rows whose event time and append time are both before their metric's cutoff."""
    uids = np.array(sorted(cutoffs), np.uint64)
    bounds = np.array([cutoffs[uid] for uid in sorted(cutoffs)] or [0], np.int64)
    own = table.column("metric_uid").to_numpy()
    index = np.minimum(uids.searchsorted(own), len(bounds) - 1)
    is_ruled = (uids[index] == own) if len(uids) else np.zeros(len(own), np.bool_)
    bound = bounds[index]
    old: Mask = is_ruled & (table.column("time_ns").to_numpy() < bound)
    old &= table.column("append_time_ns").to_numpy() < bound
    return old


def drop_expired_events(
    source: StoredFile,
    ruled: Mapping[int, Rule],
    metadata: Mapping[str, str],
    check: Callable[[], None] = lambda: None,
    reserve: DiskReserve = NO_RESERVE,
    accounts: AccountNameLookup | None = None,
) -> ExpiryResult:
    """Rewrite a file without its expired events. No file is written if none or all have expired.

    The new file's content is durable.

    Raises:
        ArchiveDamagedError: the file is damaged.
        DiskFullError: the disk has no space for a second file of this size.
        DiskError: a disk operation failed.
    """
    cutoffs = {uid: rule.cutoff_ns for uid, rule in ruled.items()}
    disk, file = source.folder, source.listed
    with source.decoding():
        estimate = _due_by_statistics(source.footer())
        if not may_have_expired_events(msgspec.structs.replace(file, due=estimate), ruled):
            return ExpiryResult(file, (), estimate)
        opened = source.verified()  # verify first, because dropped events can't be restored
        check()
        masks: list[Mask] = []
        found: dict[int, Dropped] = {}
        earliest: dict[int, int] = {}
        for group in range(opened.num_row_groups):
            check()
            keys = opened.read_row_group(
                group, columns=["metric_uid", "time_ns", "append_time_ns", "offset"], use_threads=False
            )
            old = expired_row_mask(keys, cutoffs)
            masks.append(old)
            _count_dropped_events(found, keys.filter(pa.array(old)), ruled)
            _update_earliest_expiry(earliest, keys.filter(pa.array(~old)))
    dropped = tuple(found[uid] for uid in sorted(found))
    due = coarsen_due_ranges((uid, uid, due_ns) for uid, due_ns in earliest.items())
    gone = sum(item.events for item in dropped)
    if not gone:
        return ExpiryResult(file, (), due)
    if gone == file.rows:
        return ExpiryResult(None, dropped)
    name = file_name(file.start_offset, file.end_offset, file.rewritten + 1)
    reserve.check(disk, name, file.bytes)
    made = write_selected_rows(
        disk, file, opened, lambda group, _: ~masks[group], name, metadata, check, accounts
    )
    assert made is not None, "something is left"
    if made.rows != file.rows - gone:
        raise ArchiveError(f"{made.rows} of {file.rows} rows are left after dropping {gone}")
    left = msgspec.structs.replace(made, name=name, rewritten=file.rewritten + 1, due=due)
    return ExpiryResult(left, dropped, due)


def _due_by_statistics(footer: pq.FileMetaData) -> Due:
    """Estimate from a file's statistics when it is due for a scan. The estimate may be early, never late."""
    column_indexes = {footer.schema.column(at).path: at for at in range(footer.num_columns)}
    ranges = []
    for number in range(footer.num_row_groups):
        group = footer.row_group(number)
        columns = [
            group.column(column_indexes[name]).statistics
            for name in ("metric_uid", "time_ns", "append_time_ns")
        ]
        if any(column is None or not column.has_min_max for column in columns):
            return ((0, 2**64 - 1, -(2**63)),)
        uid, time, append = columns
        ranges.append((int(uid.min), int(uid.max), max(int(time.min), int(append.min))))
    return coarsen_due_ranges(ranges)


def _update_earliest_expiry(earliest: dict[int, int], left: pa.Table) -> None:
    """Update `earliest` with the first time at which each metric's remaining events can expire."""
    if not left.num_rows:
        return
    uids = left.column("metric_uid").to_numpy()
    later = np.maximum(left.column("time_ns").to_numpy(), left.column("append_time_ns").to_numpy())
    first = np.append(0, np.flatnonzero(np.diff(uids)) + 1)  # the rows are sorted by uid
    for uid, due_ns in zip(uids[first].tolist(), np.minimum.reduceat(later, first).tolist(), strict=True):
        earliest[uid] = min(due_ns, earliest.get(uid, _FOREVER))


def _count_dropped_events(found: dict[int, Dropped], old: pa.Table, ruled: Mapping[int, Rule]) -> None:
    if not old.num_rows:
        return
    uids = old.column("metric_uid").to_numpy()
    times, offsets = old.column("time_ns").to_numpy(), old.column("offset").to_numpy()
    edges = np.flatnonzero(np.diff(uids)) + 1  # the rows are sorted by uid
    for first, last in zip([0, *edges.tolist()], [*edges.tolist(), len(uids)], strict=True):
        uid = int(uids[first])
        item = Dropped(
            metric=ruled[uid].metric,
            metric_uid=uid,
            events=last - first,
            start_ns=int(times[first:last].min()),
            end_ns=int(times[first:last].max()) + 1,
            start_offset=int(offsets[first:last].min()),
            end_offset=int(offsets[first:last].max()) + 1,
            before_ns=ruled[uid].cutoff_ns,
        )
        found[uid] = item if uid not in found else found[uid].plus(item)
