"""The judge: decides the verdict of each event, once, when the leader appends the event's payload.

`prepare_fresh` is the fast path. It handles a **fresh** payload, which is small and has only new chunks and
events, in one call to the core. `prepare` handles all other payloads; read it from top to bottom. Chunks are
checked first: a chunk that is already in the log gets its original response (`retried_chunks`). Events of
erased accounts are rejected (`erased_events`), and changes of amounts are moved out of sealed periods
(`sealed_changes`). Each event of a new chunk is then checked against its own fields and its metric's schema,
then by its event id and the id's other form (`other_forms`), and last by whether its period is sealed, its
month is lost (`unreadable_months`) or the store has no memory for it (`rations`). A resent event is therefore
reported as a duplicate even if its period was sealed in the meantime. The order of the checks is part of the
contract: a reason is reported only if all earlier checks passed.

A response may depend on an earlier event (a retried chunk, a duplicate). It then names the offset below which
everything must be committed before the response is sent.

The judge has no state other than the partition's, and reads no clock: every time limit derives from the
batch's append time.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Hashable
from typing import Final

import numpy as np

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.layout import (
    ABSENT,
    CHUNK_ENTRY_BYTES,
    COLUMN_ID,
    PAYLOAD_HEADER_BYTES,
    PLAIN,
    TIME_ABSENT,
)
from tallymark_protocol.chunks.payload import (
    C_EVENTS,
    C_ID_ENCODING,
    C_TIME_ENCODING,
    COLUMNS,
    OK,
)
from tallymark_protocol.chunks.single_events import metric_numbers, sent_times
from tallymark_protocol.errors import Reason
from tallymark_protocol.input_warnings import WarningCode
from tallymark_protocol.messages import Appended, ChunkOutcome
from tallymark_protocol.metric_kinds import AUDIT_CODE, MetricKind, kind_of
from tallymark_store.fold.metrics.schemas import PayloadMetrics
from tallymark_store.fold.rules import V15_LOST_MONTHS
from tallymark_store.partition import (
    atomic_chunks,
    erased_events,
    retried_chunks,
    sealed_changes,
)
from tallymark_store.partition.built_payloads import BuiltPayload
from tallymark_store.partition.chunk_table import (
    CHECKSUM_WORD,
    FIRST_SENT_WORD,
    PRODUCER_WORD,
    SEQUENCE_WORD,
    chunk_event_counts,
    chunk_words,
)
from tallymark_store.partition.corrected_voids import reject_corrected_voids
from tallymark_store.partition.dedup import LOOK_UP_ONLY, NEW, NOTHING_EXPIRED_NS, chunk_entries
from tallymark_store.partition.event_ids import EventIds, hash_event_ids
from tallymark_store.partition.event_warnings import with_warning
from tallymark_store.partition.legacy_rules import renews_ids
from tallymark_store.partition.other_forms import OtherForms
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import (
    NO_OFFSETS,
    Bytes,
    FoldItem,
    Ints,
    JudgedChunks,
    LoggedVerdicts,
    Prepared,
    Unreadable,
    Words,
    as_array,
    as_columns,
    unstored_events,
)
from tallymark_store.partition.rations.restrictions import Mask
from tallymark_store.partition.refusals import Refusal
from tallymark_store.partition.takes import (
    Remaining,
    build_append_response,
    judge_fitting_takes,
    judge_grants,
    judge_takes,
)
from tallymark_store.wal import PartitionIndex
from tallymark_store.wal.format import pack_batch_prefix
from tallymark_store.wal.pages import PageCheck

# The fields of a payload's header: event count, chunk count, encodings, metric count, size of metric codes.
_PAYLOAD_SIZES: Final = struct.Struct("<8xIIIH2xI")
_METRIC_COUNT: Final = slice(20, 22)  # the position of the metric count in a payload's header
_APPEND_CONTEXT: Final = struct.Struct("<6q")  # the `tm_append_context` that `core.judge_fresh_payload` needs
_WITH_UNUSUAL_VALUE: Final = 2  # a result of `core.judge_fresh_payload`

_ACCEPTED = int(Reason.ACCEPTED)
_PERIOD_SEALED = int(Reason.PERIOD_SEALED)
_ACCOUNT_ERASED = int(Reason.ACCOUNT_ERASED)
_MEMORY_FULL = int(Reason.MEMORY_FULL)
_MONTH_LOST = int(Reason.MONTH_LOST)

# The words of a chunk table's entry in the order in which `ProducerWindows.judge` expects them.
_JUDGED_WORDS = np.array([PRODUCER_WORD, SEQUENCE_WORD, CHECKSUM_WORD, FIRST_SENT_WORD])

# If log time is more than this ahead of the leader's clock, the age of chunks is judged by the clock.
_AHEAD_NS = 1_000_000_000
# The most that a chunk's first-sent time may be ahead of the leader's clock; `dedup.producer_windows`
# explains the bound.
_SENT_AHEAD_NS_MAX = limits.PRODUCER_RETENTION_NS - limits.CHUNK_RETRY_NS_MAX


def prepare_fresh(
    partition: Partition,
    index: PartitionIndex,
    payload: bytes,
    checksum: int,
    now_ns: int,
    remaining: list[Remaining] | None = None,
    *,
    are_cells_readable: bool = False,
) -> Prepared | None:
    """Judge a small payload whose chunks and events are all new, in one call to the core.

    The payload's chunks and event ids are remembered. For any other payload the result is None, nothing
    changes, and the caller uses `prepare`. `payload` need not be validated. If it has takes that the
    caller has allowed, `remaining` has the balances after them. Unless the caller has found that
    `are_cells_readable`, no event may need a cell file. The other arguments are those of `prepare`.
    """
    judged = partition.judged
    schemas = judged.schemas
    append_ns = max(now_ns, judged.last_append_ns)  # log time never decreases
    n, chunk_count, encodings, metric_count, metric_bytes = _PAYLOAD_SIZES.unpack_from(payload)
    table = PAYLOAD_HEADER_BYTES + CHUNK_ENTRY_BYTES * chunk_count
    metric_table = payload[_METRIC_COUNT] + payload[table : table + 4 * metric_count + metric_bytes]
    metrics = schemas.known_metrics.get(metric_table)
    if metrics is None or n > limits.FRESH_EVENTS_MAX or append_ns - now_ns > _AHEAD_NS:
        return None
    if judged.ledger.features and judged.ledger.has_grants(schemas, metrics.slots):
        return None
    if metrics.has_voids and partition.has_corrections:
        return None
    if judged.erased.end and _may_have_erased_account(partition, payload):
        return None
    floor = table_low = 0
    if encodings >> 4 * COLUMN_ID:  # the payload has an id column, or a text column
        floor, table_low = judged.times.floor(index, append_ns), judged.dedup.table_low
        if floor < judged.dedup.spilled_end:
            return None  # earlier ids may be in files, which the fast path can't read
    sealing_ns = judged.rules.sealing_ns(append_ns) if schemas.has_grace else append_ns
    base = index.log_end
    earliest_ns = judged.rules.announced.sealed_ns
    if partition.fold.state.spilled.files and not are_cells_readable:
        spilled_ns = partition.spilled_until_ns()
        if append_ns < spilled_ns:
            return None
        earliest_ns = max(earliest_ns, spilled_ns)
    context = _APPEND_CONTEXT.pack(base, append_ns, sealing_ns, earliest_ns, max(floor, table_low), table_low)
    judged_as = core.judge_fresh_payload(
        judged.native.address,
        metrics.native.address,
        context,
        judged.ledger.billings.address,
        payload,
        len(payload),
    )
    if not judged_as:
        return None
    end = base + n
    found = judged.found.words
    return Prepared(
        Appended(None, base) if remaining is None else build_append_response(None, base, remaining),
        end,
        False,
        FoldItem(end, base, append_ns, payload, bytes(found), None, None),
        (pack_batch_prefix(checksum, n, None, None), payload),
        found[-2],
        found[-1],
        stored=n,
        may_alert=metrics.thresholds > 0,
        has_unusual_value=judged_as == _WITH_UNUSUAL_VALUE,
    )


def _may_have_erased_account(partition: Partition, payload: bytes) -> bool:
    """Return whether a payload that isn't validated yet is malformed, or has an erased account's event."""
    data, columns = as_array(payload), np.empty(COLUMNS, dtype=np.int64)
    if core.validate_payload(data, len(data), 0, len(data), columns) != OK:
        return True
    return erased_events.has_erased_account(partition.judged.erased, data, columns)


def prepare(
    partition: Partition,
    index: PartitionIndex,
    payload: Bytes,
    columns: Ints,
    checksum: int,
    metrics: PayloadMetrics,
    now_ns: int,
    read_verdicts: Callable[[int], LoggedVerdicts],
    *,
    takes: bool = False,
    stores: bool = True,
    without_memory: Mask | None = None,
    unreadable: Unreadable | None = None,
    lost: Mask | None = None,
    check: PageCheck | None = None,
) -> Prepared:
    """Judge a validated payload, and build its record and its response.

    The new event ids are already in the dedup index afterwards. Call `remember` once the record is in the
    log's buffer. Call `roll_back` if the record can't be written, or if this function raises.

    Args:
        partition: a partition that this store leads.
        index: the index of the partition's log.
        payload: the gateway's bytes.
        columns: where the payload's columns lie.
        checksum: the payload's CRC-32C.
        metrics: the payload's metrics, looked up in the partition's schemas.
        now_ns: the leader's clock.
        read_verdicts: reads the verdicts of the record at a base offset from the log.
        takes: whether the events are takes, which are stored only if their account has enough left.
        stores: False for a dry run, which remembers nothing and only computes the response.
        without_memory: a mask of the events to reject because memory is nearly full, or None.
        unreadable: the events that need damaged files (`unreadable_events`). Their chunks are refused.
        lost: a mask of the events to reject because they need a lost file, or None.
        check: is called with the file blocks of event ids before they are read. If it raises, nothing is
            remembered.
    """
    erased = partition.judged.erased
    redacted = erased_events.redact_erased_events(erased, payload, columns) if erased.end else None
    if redacted is not None:
        payload, columns, checksum = redacted.built
    n = int(columns[C_EVENTS])
    slots = metrics.slots
    base = index.log_end
    append_ns = max(now_ns, partition.judged.last_append_ns)
    ledger = partition.judged.ledger
    has_grants = ledger.has_grants(partition.judged.schemas, slots)
    if has_grants:
        append_ns = partition.judged.strictly_later_stamp(now_ns)
    if partition.judged.schemas.sealed_carrying_slots:
        moved = _retime_sealed_changes(partition, index, payload, columns, slots, append_ns, check)
        if moved is not None:
            if lost is not None:
                lost = lost & (sent_times(payload, columns) == sent_times(moved.payload, moved.columns))
            payload, columns, checksum = moved
    barred = _barred_events(partition, n, without_memory, lost)
    if takes and stores and redacted is None and barred is None and unreadable is None:
        remaining = judge_fitting_takes(ledger, payload, columns, partition.judged.schemas, slots, append_ns)
        if remaining is not None:
            fresh = prepare_fresh(
                partition, index, payload.tobytes(), checksum, now_ns, remaining, are_cells_readable=True
            )
            if fresh is not None:
                return fresh
    chunks = chunk_words(payload, columns)
    counts = chunk_event_counts(chunks)
    firsts = counts.cumsum()  # the offset of each chunk's first event
    firsts += base - counts
    judged, new = judge_chunks(partition, chunks, base, append_ns, now_ns)
    if unreadable is not None:
        new -= retried_chunks.refuse_unreadable(judged, unreadable, firsts - base, base)
    verdicts = np.zeros(n, dtype=np.uint8)
    if redacted is not None:
        verdicts[redacted.is_erased] = _ACCOUNT_ERASED
    has_repeats = new != len(chunks)
    if has_repeats:
        retried_chunks.write_repeat_verdicts(verdicts, judged.verdicts, firsts - base, counts)
    if metrics.has_voids:
        reject_corrected_voids(partition, payload, columns, slots, verdicts)
    originals, stored = NO_OFFSETS, 0
    remaining_after: list[Remaining] = []
    refused: list[Refusal] = []
    forms = OtherForms.of(partition, payload, columns, slots)
    if takes:
        originals, stored, remaining_after = _judge_takes(
            partition,
            index,
            payload,
            columns,
            slots,
            append_ns,
            verdicts,
            barred,
            forms,
            check,
            refused,
        )
    elif new:

        def judge_new_events(found: Bytes, *, stores: bool) -> tuple[Ints, int]:
            if has_grants:
                schemas, rules = partition.judged.schemas, partition.judged.rules
                blocks = partition.living_blocks
                judge_grants(ledger, blocks, payload, columns, schemas, slots, append_ns, found, rules)
            return _judge_each_event(
                partition,
                index,
                payload,
                columns,
                slots,
                append_ns,
                found,
                barred,
                forms,
                stores=stores,
                check=check,
            )

        if atomic := atomic_chunks.new_atomic_chunks(chunks, judged.verdicts):
            atomic_chunks.reject_incomplete_chunks(
                atomic,
                firsts - base,
                counts,
                verdicts,
                lambda found: judge_new_events(found, stores=False),
            )
        originals, stored = judge_new_events(verdicts, stores=stores)
    has_unusual_value = core.has_unusual_value(
        payload, columns, slots, partition.judged.schemas.arrays.native
    )
    if stored == n:
        answer = build_append_response(None, base, remaining_after)
    elif not has_repeats:
        outcomes = [
            ChunkOutcome(first, unstored_events(verdicts, originals, first - base, count))
            for first, count in zip(firsts.tolist(), counts.tolist(), strict=True)
        ]
        answer = build_append_response(outcomes, base, remaining_after)
    else:
        found = LoggedVerdicts(base, verdicts, originals)
        stored_counts = retried_chunks.find_pre_move_retries(partition.judged, chunks, counts, judged)
        outcomes, earlier_end = retried_chunks.chunk_outcomes(
            partition.judged.outcomes, index, judged, firsts, counts, stored_counts, found, read_verdicts
        )
        if unreadable is not None:
            retried_chunks.name_damage(outcomes, judged, unreadable)
        answer = build_append_response(outcomes, base, remaining_after)
        if not new:
            return Prepared(answer, earlier_end, earlier_end > 0, has_unusual_value=has_unusual_value)
        is_new = judged.verdicts == NEW
        chunks, firsts = chunks[is_new], firsts[is_new]
    if forms is not None and forms.differs is not None:
        is_counted = forms.differs & (verdicts == _ACCEPTED)
        answer = with_warning(answer, WarningCode.ID_IN_TWO_FORMS, payload, columns, is_counted)
    low = high = append_ns
    if columns[C_TIME_ENCODING] != ABSENT:
        times = np.empty(2, dtype=np.int64)
        core.event_time_range(payload, columns, append_ns, verdicts, times)
        low, high = times.tolist()
    logged = None if stored == n else verdicts
    return Prepared(
        answer=answer,
        commit_offset=base + n,
        relies_on_commit=len(originals) > 0 or (has_repeats and retried_chunks.rely_on_earlier_chunk(judged)),
        record=[pack_batch_prefix(checksum, n, logged, originals), payload],
        min_time_ns=low,
        max_time_ns=high,
        item=FoldItem(base + n, base, append_ns, payload, columns, logged, None),
        chunks=chunk_entries(chunks, firsts, base, append_ns),
        originals=originals,
        stored=stored,
        may_alert=metrics.thresholds > 0,
        refused=refused,
        has_unusual_value=has_unusual_value,
    )


def _barred_events(
    partition: Partition, count: int, without_memory: Mask | None, lost: Mask | None
) -> Bytes | None:
    """Return the verdict that this store's state gives each new event, or 0; None if there is none."""
    if without_memory is None and lost is None:
        return None
    barred = np.zeros(count, dtype=np.uint8)
    if without_memory is not None:
        barred[without_memory] = _MEMORY_FULL
    if lost is not None:
        barred[lost] = _MONTH_LOST if partition.judged.rules.version >= V15_LOST_MONTHS else _PERIOD_SEALED
    return barred


def _retime_sealed_changes(
    partition: Partition,
    index: PartitionIndex,
    payload: Bytes,
    columns: Ints,
    slots: Ints,
    append_ns: int,
    check: PageCheck | None,
) -> BuiltPayload | None:
    judged = partition.judged

    def are_duplicates(data: Bytes, located: Ints, chosen: Mask) -> Mask:
        verdicts = np.where(chosen, _ACCEPTED, _PERIOD_SEALED).astype(np.uint8)
        if located[C_ID_ENCODING] == PLAIN:
            ids = hash_event_ids(data, located, slots, judged.schemas.arrays, verdicts)
            floor = judged.times.floor(index, append_ns)
            forms, base = OtherForms.of(partition, data, located, slots), index.log_end
            ids = ids.look_up_only()
            _look_up_ids(partition, ids, forms, verdicts, base=base, floor=floor, stores=False, check=check)
        found: Mask = verdicts == Reason.DUPLICATE
        return found

    sealing_ns = judged.rules.sealing_ns(append_ns)
    return sealed_changes.retime_sealed_changes(
        judged.schemas, judged.ledger.billings, payload, columns, slots, append_ns, sealing_ns, are_duplicates
    )


def remember(partition: Partition, prepared: Prepared) -> None:
    """Apply a prepared record to the judge's state, once the record is in the log's buffer."""
    item = prepared.item
    assert item is not None, "only a record is remembered"
    assert item.base_offset == partition.judged.end, "a leader judges at the log's end"
    partition.judged.end = item.end_offset
    partition.judged.last_append_ns = item.append_ns
    if len(prepared.chunks):
        partition.judged.windows.insert_slots(prepared.chunks)
    if partition.judged.ledger.features:
        partition.judged.apply_usage(
            as_array(item.data), as_columns(item.columns), item.verdicts, item.base_offset, item.append_ns
        )
    if item.verdicts is not None:
        partition.judged.outcomes.add_record(
            item.base_offset, item.append_ns, item.verdicts, prepared.originals
        )
        if prepared.refused:
            partition.judged.refusals.add(item.base_offset, prepared.refused)


def roll_back(partition: Partition, base: int, columns: Ints) -> None:
    """Forget a payload's chunks and event ids, because its record was not written at `base`."""
    partition.judged.windows.truncate(base)
    if columns[C_ID_ENCODING] == PLAIN:  # truncating scans the whole index, so payloads without ids skip it
        partition.judged.dedup.truncate(base)


def judge_chunks(
    partition: Partition, chunks: Words, base: int, append_ns: int, now_ns: int
) -> tuple[JudgedChunks, int]:
    """Look a payload's chunks up in the producer windows. Return their verdicts, and how many are new."""
    k = len(chunks)
    sent = chunks.take(_JUDGED_WORDS, axis=1)
    judged_ns = append_ns
    if append_ns - now_ns > _AHEAD_NS and partition.can_judge_by_clock(now_ns):
        # A wrong clock has moved log time ahead, so by log time every chunk would seem too old to be
        # recognised as a retry. But the windows have each chunk that was stored in the last 20 minutes. A
        # chunk that they lack, and that was first sent less than 15 minutes ago by this clock, is therefore
        # not in the log.
        first_sent = sent[:, -1].view(np.int64)
        oldest_ns = now_ns - limits.CHUNK_RETRY_NS_MAX
        is_recent = (first_sent >= oldest_ns) & (first_sent <= now_ns + _SENT_AHEAD_NS_MAX)
        is_recent |= first_sent >= append_ns - limits.CHUNK_RETRY_NS_MAX
        judged_ns = NOTHING_EXPIRED_NS
        first_sent[:] = np.where(is_recent, judged_ns, 0)
    judged = JudgedChunks(
        np.empty(k, dtype=np.uint8), np.empty(k, dtype=np.int64), np.empty(k, dtype=np.int64)
    )
    return judged, partition.judged.windows.judge(sent, judged_ns, base, *judged)


def _judge_each_event(
    partition: Partition,
    index: PartitionIndex,
    payload: Bytes,
    columns: Ints,
    slots: Ints,
    append_ns: int,
    verdicts: Bytes,
    barred: Bytes | None,
    forms: OtherForms | None,
    *,
    stores: bool,
    check: PageCheck | None,
) -> tuple[Ints, int]:
    """Fill `verdicts`. Return the offsets of the repeated originals, and the number of stored events."""
    schemas = partition.judged.schemas
    stored = core.judge_events(payload, columns, slots, schemas.arrays.native, append_ns, verdicts)
    has_ids = columns[C_ID_ENCODING] == PLAIN
    rejected = sealed_or_barred(partition, payload, columns, slots, append_ns, verdicts, barred)
    if rejected is None and not has_ids:
        return NO_OFFSETS, stored
    originals = NO_OFFSETS
    if has_ids:
        ids = hash_event_ids(payload, columns, slots, schemas.arrays, verdicts)
        if ids.known:
            if rejected is not None:
                ids.wants[(rejected != 0) & (ids.wants != 0)] = LOOK_UP_ONLY
            floor = partition.judged.times.floor(index, append_ns)
            base = index.log_end
            original = _look_up_ids(
                partition, ids, forms, verdicts, base=base, floor=floor, stores=stores, check=check
            )
            if not stores:
                _find_repeats_in_payload(ids, verdicts, original, base)
            originals = original[original >= 0]
    if rejected is not None:
        np.copyto(verdicts, rejected, where=verdicts == _ACCEPTED)
    return originals, len(verdicts) - int(np.count_nonzero(verdicts))


def sealed_or_barred(
    partition: Partition,
    payload: Bytes,
    columns: Ints,
    slots: Ints,
    append_ns: int,
    verdicts: Bytes,
    barred: Bytes | None,
) -> Bytes | None:
    """Return PERIOD_SEALED, the verdict in `barred`, or 0 for each event; None if neither can apply."""
    schemas = partition.judged.schemas
    earliest_ns = 0 if columns[C_TIME_ENCODING] == ABSENT else partition.judged.rules.announced.sealed_ns
    if not schemas.has_grace and not earliest_ns and barred is None:
        return None
    rejected = np.zeros(len(verdicts), dtype=np.uint8)
    if schemas.has_grace:
        sealing_ns = partition.judged.rules.sealing_ns(append_ns)
        billings = partition.judged.ledger.billings.native
        core.flag_sealed_events(
            payload, columns, slots, schemas.calendar.native, billings, sealing_ns, verdicts, rejected
        )
        rejected *= _PERIOD_SEALED  # the core has written 1 for each sealed event
    if earliest_ns:
        times = sent_times(payload, columns)
        is_early = (times < earliest_ns) & (times != TIME_ABSENT)
        if is_early.any():
            # The coordinator may deliver audit entries years late, and a sender logs a deferred report in
            # the hour of its usage. Retention keeps both logs.
            codes = [schemas.record(slot).schema.code if slot >= 0 else "" for slot in slots.tolist()]
            is_log = np.array([code == AUDIT_CODE or kind_of(code) is MetricKind.SENT for code in codes])
            is_entry = is_log[metric_numbers(payload, columns)]
            rejected[is_early & ~is_entry] = _PERIOD_SEALED
    if barred is not None:
        np.copyto(rejected, barred, where=rejected == 0)
    return rejected


def _judge_takes(
    partition: Partition,
    index: PartitionIndex,
    payload: Bytes,
    columns: Ints,
    slots: Ints,
    append_ns: int,
    verdicts: Bytes,
    barred: Bytes | None,
    forms: OtherForms | None,
    check: PageCheck | None,
    refused: list[Refusal],
) -> tuple[Ints, int, list[Remaining]]:
    """Like `_judge_each_event`, for takes. Also return what the account has left after each event.

    Event ids are looked up first, so a repeat of a stored take is a duplicate whatever is left now. The other
    events are then checked against their balances. Only the ids of accepted takes are remembered, so that a
    refused take can be sent again.
    """
    schemas, ledger, blocks = partition.judged.schemas, partition.judged.ledger, partition.living_blocks
    n = len(verdicts)
    core.judge_events(payload, columns, slots, schemas.arrays.native, append_ns, verdicts)
    has_ids = columns[C_ID_ENCODING] == PLAIN
    rejected = sealed_or_barred(
        partition, payload, columns, slots, append_ns, verdicts, None if has_ids else barred
    )
    if rejected is not None:
        np.copyto(verdicts, rejected, where=verdicts == _ACCEPTED)
    if not has_ids:
        remaining_after = judge_takes(
            ledger, blocks, payload, columns, schemas, slots, append_ns, verdicts, [()] * n, refused
        )
        return NO_OFFSETS, n - int(np.count_nonzero(verdicts)), remaining_after
    ids = hash_event_ids(payload, columns, slots, schemas.arrays, verdicts)
    floor, base = partition.judged.times.floor(index, append_ns), index.log_end
    looked_up = ids.look_up_only()
    original = _look_up_ids(partition, looked_up, forms, verdicts, base=base, floor=floor, check=check)
    if barred is not None:  # after the look-up, because the retry of a reservation needs no room
        np.copyto(verdicts, barred, where=verdicts == _ACCEPTED)
    keys: list[tuple[Hashable, ...]] = [
        ((lo, hi),) if wants else ()
        for lo, hi, wants in zip(ids.keys_lo.tolist(), ids.keys_hi.tolist(), ids.wants.tolist(), strict=True)
    ]
    if forms is not None:
        keys = [(*key, one) if one else key for key, one in zip(keys, forms.shared_keys(ids), strict=True)]
    remaining_after = judge_takes(
        ledger, blocks, payload, columns, schemas, slots, append_ns, verdicts, keys, refused
    )
    stored = _ids_of_accepted(ids, verdicts)
    original = np.maximum(original, _look_up_ids(partition, stored, forms, verdicts, base=base, floor=floor))
    return original[original >= 0], n - int(np.count_nonzero(verdicts)), remaining_after


def _find_repeats_in_payload(ids: EventIds, verdicts: Bytes, original: Ints, base: int) -> None:
    """Find the duplicates and conflicts within one payload, for a dry run that adds no ids to the index."""
    rows = np.flatnonzero((ids.wants != 0) & (verdicts == _ACCEPTED))
    _, firsts, numbers = np.unique(ids.keys_lo[rows], return_index=True, return_inverse=True)
    before = rows[firsts[numbers]]
    is_repeat = (before != rows) & (ids.keys_hi[before] == ids.keys_hi[rows])
    rows, before = rows[is_repeat], before[is_repeat]
    is_same = ids.fingerprints[rows] == ids.fingerprints[before]
    verdicts[rows] = np.where(is_same, int(Reason.DUPLICATE), int(Reason.CONFLICT))
    original[rows] = base + before


def _ids_of_accepted(ids: EventIds, verdicts: Bytes) -> EventIds:
    """Return the ids with `wants` cleared for the events that aren't accepted."""
    return ids._replace(wants=np.where(verdicts == _ACCEPTED, ids.wants, np.uint8(0)))


def _look_up_ids(
    partition: Partition,
    ids: EventIds,
    forms: OtherForms | None,
    verdicts: Bytes,
    *,
    base: int,
    floor: int,
    stores: bool = True,
    check: PageCheck | None = None,
) -> Ints:
    """Look up the event ids of a record that would begin at `base`. If `stores`, remember the new ids.

    Writes the verdicts of duplicates and conflicts. Returns for each event the offset of the stored event
    with the same id, or -1. A repeated id is remembered for another full window (see `legacy_rules`).
    """
    repeats = None if forms is None else forms.find_repeats(ids, base, floor, check)
    if repeats is not None:
        ids = ids._replace(wants=ids.wants.copy())
        ids.wants[repeats.rows] = 0
    if not stores:
        ids = ids.look_up_only()
    dedup = partition.judged.dedup
    original = np.full(len(verdicts), -1, dtype=np.int64)
    fingerprints = dedup.judge(
        ids.keys_lo, ids.keys_hi, ids.fingerprints, ids.wants, base, floor, verdicts, original, check
    )
    if repeats is not None:
        rows = repeats.rows
        verdicts[rows], original[rows], fingerprints[rows] = (
            repeats.verdicts,
            repeats.originals,
            repeats.fingerprints,
        )
    at = np.flatnonzero(original >= 0)
    if stores and len(at) and renews_ids(partition.judged.rules, base):
        dedup.renew_record(ids.keys_lo[at], ids.keys_hi[at], fingerprints[at], base + at, original[at])
    return original
