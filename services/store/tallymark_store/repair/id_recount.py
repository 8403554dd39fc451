"""Counts a damaged file of event ids again, from the archive and the log.

Accepted events give their entries exactly, because the judge's own code hashes them. Renewals (`id_index`)
aren't archived. Each renewal adds to a file's count of entries, so a count that equals the number of accepted
ids rules them out, unless expired ids may have been left out of the file.

Otherwise any earlier id may have been renewed in the file's range, because repeats can keep an id alive for
any length of time. Every id since the partition's first offset is then renewed at the file's last offset,
except the ids that were accepted again later, which shows that they had expired.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_store.archive.lazy_arrow import pa
from tallymark_store.partition import legacy_rules
from tallymark_store.partition.dedup import DedupIndex
from tallymark_store.partition.dedup.id_file import ENTRY_DTYPE
from tallymark_store.partition.dedup.id_index import SHARD_COUNT
from tallymark_store.partition.event_ids import hash_event_ids
from tallymark_store.partition.partition import Partition
from tallymark_store.repair.errors import RecountImpossibleError
from tallymark_store.repair.event_batches import HASHED_COLUMNS, EventColumns
from tallymark_store.repair.raw_events import RawEvents

Entries = npt.NDArray[Any]

RENEWED_IDS_MAX: Final = 10_000_000  # each takes about 250 bytes of memory during the recount


class IdRecount(NamedTuple):
    """The content of a new id file."""

    entries: Entries  # unsorted, for `write_id_file`. If there are none, the checkpoint needs no file.
    note: str = ""  # for the operator, if ids are now remembered for longer than the damaged file said


def recount_ids(
    partition: Partition, events: RawEvents, *, start: int, end: int, count: int | None
) -> IdRecount:
    """Return the entries of a file that replaces the id file of the offsets [start, end).

    Args:
        partition: the replica, restored from its checkpoint. Its id files aren't read.
        events: the replica's raw events.
        start: the damaged file's first offset.
        end: its end offset.
        count: its number of entries; None if that isn't known.

    Raises:
        RecountImpossibleError: an id that the file had might be missing from the result.
        DiskError: a disk operation failed.
    """
    assert start < end <= partition.applied, "the checkpoint covers the file"
    floor = partition.committed_dedup_floor()
    if end <= floor:
        return IdRecount(np.empty(0, ENTRY_DTYPE))
    if not legacy_rules.renews_ids(partition.fold.rules, end - 1):
        return IdRecount(_newest(list(_accepted_ids(partition, events, max(start, floor), end))))
    if floor <= start and count is not None:
        accepted = _newest(list(_accepted_ids(partition, events, start, end)))
        if len(accepted) == count:
            return IdRecount(accepted)
    try:
        ids = _possibly_live_ids(partition, events, end)
    except RecountImpossibleError as error:
        raise RecountImpossibleError(
            f"repeated events may have renewed any earlier id, but {error}"
        ) from error
    note = (
        f"repeated events aren't archived, so all {len(ids)} event ids below offset {end} are remembered as "
        "if they had been repeated there: until that offset leaves the dedup window, an event that reuses "
        "one of these ids is a duplicate or a conflict, even if the id had expired"
    )
    return IdRecount(_renewed_at(ids, end - 1), note if len(ids) else "")


def _possibly_live_ids(partition: Partition, events: RawEvents, end: int) -> Entries:
    """Return the entry of each id whose last accepted event, in the whole log, lies below `end`."""
    parts, total = [], 0
    for part in _accepted_ids(partition, events, 0, end):
        parts.append(part)
        total += len(part)
        if total > RENEWED_IDS_MAX:
            raise RecountImpossibleError(f"there are more than {RENEWED_IDS_MAX:,}, too many to remember")
    ids = _newest(parts)
    is_live = np.ones(len(ids), np.bool_)
    # All live entries of an id must agree, so an id that a later event has taken over isn't renewed.
    keys = _keys(ids)
    for later in _accepted_ids(partition, events, end, partition.log_end) if len(ids) else ():
        wanted = _keys(later)
        rows = np.minimum(keys.searchsorted(wanted), len(keys) - 1)
        is_live[rows[keys[rows] == wanted]] = False
    live: Entries = ids[is_live]
    return live


def _accepted_ids(partition: Partition, events: RawEvents, start: int, end: int) -> Iterator[Entries]:
    """Yield the entries of the accepted events at the offsets [start, end), ascending and in batches."""
    schemas = partition.fold.schemas
    for whole in events.tables(start, end, HASHED_COLUMNS):
        # A metric that is newer than the checkpoint has no id in any file.
        uids = whole.column("metric_uid").to_numpy()
        is_new = (whole.column("offset").to_numpy() >= partition.applied) & ~np.isin(uids, schemas.uids)
        table = whole.filter(pa.array(~is_new))
        if not table.num_rows:
            continue
        _check_erased_events(partition, table)
        laid_out, verdicts = EventColumns(table, schemas), np.zeros(table.num_rows, np.uint8)
        ids = hash_event_ids(laid_out.data, laid_out.columns, laid_out.slots, schemas.arrays, verdicts)
        entries = np.empty(table.num_rows, ENTRY_DTYPE)
        entries["lo"], entries["hi"], entries["fingerprint"] = ids.keys_lo, ids.keys_hi, ids.fingerprints
        entries["offset"] = table.column("offset").to_numpy()
        yield entries[ids.wants != 0]


def _check_erased_events(partition: Partition, table: pa.Table) -> None:
    """Refuse events whose ids an erasure has removed, if the judge may still look those ids up.

    It rejects an erased account's events without a lookup, except those of a sender's report log.
    """
    schemas = partition.fold.schemas
    is_erased = partition.fold.erased.covers(
        table.column("account").to_numpy(), table.column("offset").to_numpy()
    )
    is_erased &= table.column("id").is_null().to_numpy()
    for uid in np.unique(table.column("metric_uid").to_numpy()[is_erased]).tolist():
        slot = schemas.slot_of_uid(uid)
        if slot >= 0 and kind_of(schemas.record(slot).schema.code) is MetricKind.SENT:
            raise RecountImpossibleError("an erasure has removed event ids of a sender's report log")


def _keys(entries: Entries) -> npt.NDArray[np.bytes_]:
    """Return each entry's 128-bit key as one value, which sorts by the low half and then the high half."""
    return np.column_stack((entries["lo"], entries["hi"])).astype(">u8").view("S16").reshape(-1)


def _newest(parts: list[Entries]) -> Entries:
    """Return the last entry of each key, sorted by key."""
    entries = np.concatenate([np.empty(0, ENTRY_DTYPE), *parts])[::-1]
    newest: Entries = entries[np.unique(_keys(entries), return_index=True)[1]]
    return newest


def _renewed_at(ids: Entries, offset: int) -> Entries:
    """Return the entries that remember these ids as if each had been repeated at `offset`."""
    index, earlier = DedupIndex(), ids[ids["offset"] < offset]
    index.reserve(2 * len(ids))
    index.load(ids[ids["offset"] == offset])
    index.renew(
        earlier["lo"], earlier["hi"], earlier["fingerprint"], np.full(len(earlier), offset), earlier["offset"]
    )
    return index.entries(0, offset, offset + 1, shards=SHARD_COUNT)
