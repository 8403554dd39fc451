"""Finds the events and changes that need a damaged file, before the leader logs them.

A replica never skips a committed record, so a logged event whose cells can't be read would stop the
partition. An id that can't be looked up may be a duplicate. The leader therefore refuses the chunk of such an
event with a retriable error, and stores the payload's other chunks. If the file is lost, no retry would
help, so the judge rejects the event alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.chunks.layout import PLAIN
from tallymark_protocol.chunks.payload import C_EVENTS, C_ID_ENCODING
from tallymark_protocol.chunks.single_events import account_numbers
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.metrics.wanted_values import WantedValues, property_sets
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.event_ids import hash_event_ids
from tallymark_store.partition.judge import sealed_or_barred
from tallymark_store.partition.other_forms import OtherForms
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Ints, Unreadable
from tallymark_store.partition.unreadable_months import events_needing_months
from tallymark_store.wal.pages import Loadable, PageCheck


def find_unreadable(
    partition: Partition,
    payload: tuple[Bytes, Ints],
    slots: Ints,
    derived: Sequence[tuple[int, str]],
    append_ns: int,
    check: PageCheck | None,
) -> list[Unreadable]:
    """Return the events of a validated payload that need damaged bytes, in groups that may be empty.

    Cells and dimension values are always verified. Event ids are checked here only while an id file is
    known to be damaged: the judge verifies the blocks that it reads.

    Args:
        partition: a partition that this store leads.
        payload: the payload's bytes and columns.
        slots: the slots of its metrics.
        derived: pairs of an index in its metric table and the code of a derived metric.
        append_ns: the record's append time.
        check: is called with the parts of files before they are read, and may raise WouldWaitError.
    """
    judged = partition.judged
    found = [
        _with_unreadable_cells(partition, payload, slots, append_ns, check),
        _with_unreadable_values(partition, payload, slots, check),
        *events_needing_months(partition, payload, slots),
    ]
    for metric_index, code in derived:
        own = np.where(np.arange(len(slots)) == metric_index, judged.schemas.slot_of(code), -1)
        found.append(_with_unreadable_cells(partition, payload, own, append_ns, check))
        found.append(_with_unreadable_values(partition, payload, own, check))
        found += events_needing_months(partition, payload, own)
    data, columns = payload
    has_ids = bool(partition.damaged_files) and columns[C_ID_ENCODING] == PLAIN
    if not has_ids and not any(found):
        return []
    verdicts = np.zeros(int(columns[C_EVENTS]), dtype=np.uint8)
    core.judge_events(data, columns, slots, judged.schemas.arrays.native, append_ns, verdicts)
    # An event that is rejected anyway needs no cells.
    is_counted = verdicts == 0
    sealed = sealed_or_barred(partition, data, columns, slots, append_ns, verdicts, None)
    if sealed is not None:
        is_counted &= sealed == 0
    parts = [one._replace(events=one.events & is_counted) for one in found if one is not None]
    if has_ids:
        ids = hash_event_ids(data, columns, slots, judged.schemas.arrays, verdicts)
        forms = OtherForms.of(partition, data, columns, slots)
        floor = judged.times.floor(partition.index, append_ns)
        for file in judged.dedup.files:
            if file.name in partition.damaged_files and min(file.end, judged.dedup.spilled_end) > floor:
                events = np.zeros(len(verdicts), dtype=np.bool_)
                events[file.unreadable_keys(ids.keys_lo, ids.keys_hi, ids.wants)] = True
                if forms is not None:
                    wants = np.where(ids.wants != 0, forms.wants, np.uint8(0))
                    events[file.unreadable_keys(forms.keys_lo, forms.keys_hi, wants)] = True
                parts.append(Unreadable(events, file.damage("an event's id can't be checked")))
    return parts


def of_accounts(payload: tuple[Bytes, Ints], damaged: Mapping[int, FileDamagedError]) -> Unreadable:
    """Return all events of the accounts whose balances need a damaged file."""
    events = np.isin(account_numbers(*payload), np.array(list(damaged), dtype=np.uint64))
    return Unreadable(events, next(iter(damaged.values())))


def combined(parts: Iterable[Unreadable | None]) -> Unreadable | None:
    """Return the events of all parts, with the first part's error; None if there are no events."""
    found = [one for one in parts if one is not None and one.events.any()]
    return Unreadable(np.any([one.events for one in found], axis=0), found[0].error) if found else None


def check_changes_readable(partition: Partition, changes: Sequence[tuple[int, int, int]] | Ints) -> None:
    """Check that a control record's changes to cells can be applied, before the leader logs it.

    Each change is a metric's slot, an account as a signed word, and a time. Raises FileDamagedError.
    """
    state, judged = partition.fold.state, partition.judged
    if not state.spilled.files or not len(changes):
        return
    rows = np.array(changes, dtype=np.int64).reshape(-1, 3)
    rows = rows[(rows[:, 0] >= 0) & (rows[:, 0] < judged.schemas.count)]
    rows[:, 2] = rows[:, 2].clip(0, TIME_END_NS - 1)
    natives = judged.schemas.arrays.native, state.arrays.native, judged.ledger.billings.native
    if not core.are_changes_readable(rows, len(rows), *natives):
        raise state.spilled.damaged()


def _with_unreadable_cells(
    partition: Partition, payload: tuple[Bytes, Ints], slots: Ints, append_ns: int, check: PageCheck | None
) -> Unreadable | None:
    state, judged = partition.fold.state, partition.judged
    if not state.spilled.files:
        return None
    natives = judged.schemas.arrays.native, state.arrays.native, judged.ledger.billings.native
    wanted: list[Loadable] = []
    want: Callable[..., int] = core.list_event_reads
    partition.fold.group_lister.check(
        wanted.append, state.spilled, want, *payload, None, append_ns, slots, *natives
    )
    if not wanted:
        return None
    if check is not None:
        check(wanted[0])
    events = np.zeros(int(payload[1][C_EVENTS]), dtype=np.bool_)
    if not core.find_unreadable_events(*payload, append_ns, slots, *natives, events):
        return None
    error = state.spilled.damaged()
    # The core doesn't tell which event needs which file.
    is_rejected = error.is_lost and all(
        file.is_lost for file in state.spilled.files if file.name in partition.damaged_files
    )
    return Unreadable(events, error, is_rejected=is_rejected)


def _with_unreadable_values(
    partition: Partition, payload: tuple[Bytes, Ints], slots: Ints, check: PageCheck | None
) -> Unreadable | None:
    dimensions, schemas, (data, columns) = partition.fold.dimensions, partition.judged.schemas, payload
    if dimensions.file is None:
        return None
    wanted = WantedValues(dimensions, data, property_sets(schemas, payload, None, slots))
    if check is not None:
        check(wanted)
    if wanted.are_readable():
        return None
    wanted = WantedValues(dimensions, data, property_sets(schemas, payload, None, slots, skips_repeats=False))
    return Unreadable(wanted.unreadable_events(columns.item(C_EVENTS)), dimensions.file.failed_read())
