"""Handles new usage that reuses the id of a voided event.

An event id identifies one event. Once that event is voided, the id is free, and the next event with that id
is new usage. The leader stores the new event under an id that names the voided event's place, or the place of
the original if the voided event was an amendment. A duplicate of the new event is therefore recognised, and
the new event can itself be voided.

Each duplicate extends the time for which the first event's id is remembered, but not the time for the void.
The new event's id therefore also records that the first event was voided. That id is remembered equally long,
because duplicates of the new event take the same path.

An identical event with an explicit time is a late duplicate of the voided event, not new usage. An identical
event without a time could be either, and counts as new usage. A retried chunk never counts again. Nor does an
id that a client has made for one take: its second event is that take again, from the client's queue or from a
slow request.

An event that is already stored under the other form of its id (`other_forms`) isn't new usage either. It is
judged again under the stored event's id, which makes it a duplicate.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np

from tallymark_core.library import core
from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_protocol.chunks.payload import C_EVENTS, metric_codes, payload_of_chunk
from tallymark_protocol.chunks.single_events import (
    account_numbers,
    metric_numbers,
    read_event,
    read_whole,
    sent_times,
)
from tallymark_protocol.definitions.voids import id_of_next
from tallymark_protocol.errors import Reason
from tallymark_protocol.input_warnings import merged, renumbered
from tallymark_protocol.messages import Appended, ChunkOutcome
from tallymark_protocol.model import Event, EventId
from tallymark_protocol.rules.refunds import TAKE_ID_PREFIX
from tallymark_protocol.values.identifiers import decode_event_id, encode_event_id, other_form
from tallymark_store.fold.rules import V15_OTHER_FORMS
from tallymark_store.partition.atomic_chunks import atomic_chunk_mask
from tallymark_store.partition.chunk_table import chunk_event_counts, chunk_words
from tallymark_store.partition.event_ids import EventIds, hash_event_ids
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Ints, Words
from tallymark_store.partition.remembered_ids import RememberedIds
from tallymark_store.partition.voided_ids import VoidedIds, void_metric_uid
from tallymark_store.wal import PartitionIndex

_DUPLICATE: Final = int(Reason.DUPLICATE)
_CONFLICT: Final = int(Reason.CONFLICT)
_TAKE_ID: Final = encode_event_id(TAKE_ID_PREFIX)


class NewUsage(NamedTuple):
    """The events of one chunk that are new usage, and a new payload that stores them."""

    chunk: int  # the index of the chunk in the original payload
    positions: list[int]  # the events' indexes in that chunk, ascending
    rows: list[int]  # the events' indexes in the original payload
    payload: Bytes


def find_new_usage(
    partition: Partition,
    index: PartitionIndex,
    payload: Bytes,
    columns: Ints,
    slots: Ints,
    outcomes: Sequence[ChunkOutcome],
) -> list[NewUsage]:
    """Return the events of a judged payload that repeat the id of a voided event, and are new usage.

    `outcomes` are those of the payload's chunks. The other arguments are those of `judge.prepare`.
    """
    schemas = partition.judged.schemas
    voids_uids = np.array([void_metric_uid(schemas, slot) for slot in slots.tolist()], np.uint64)
    if not voids_uids.any():
        return []
    ids = RememberedIds(partition, index)
    voided = VoidedIds(partition, ids)
    metrics, accounts = metric_numbers(payload, columns), account_numbers(payload, columns)
    times, codes = sent_times(payload, columns), metric_codes(payload, columns)
    chunks = chunk_words(payload, columns)
    counts, is_together = chunk_event_counts(chunks), atomic_chunk_mask(chunks)
    fingerprints = functools.cache(lambda: _hashed_ids(partition, payload, columns, slots).fingerprints)
    has_forms = partition.judged.rules.version >= V15_OTHER_FORMS
    found = []
    for number, (start, outcome) in enumerate(
        zip((counts.cumsum() - counts).tolist(), outcomes, strict=True)
    ):
        if not outcome.exceptions or is_together[number]:
            continue
        positions, reasons, originals = np.array(outcome.exceptions, np.int64).T
        rows = start + positions
        if outcome.is_shared:
            stored = _original_offsets(partition, ids, payload, columns, slots)[
                start : start + int(counts[number])
            ]
            own, rows = _match_repeats_after_move(originals, stored)
            positions, reasons, originals, rows = positions[own], reasons[own], originals[own], start + rows
        uids = voids_uids[metrics[rows]]
        may_be_new = (reasons == _CONFLICT) | ((reasons == _DUPLICATE) & (times[rows] == TIME_ABSENT))
        chosen = np.flatnonzero(may_be_new & (originals >= 0) & (uids != 0))
        if not len(chosen):
            continue
        positions, rows, uids, originals = positions[chosen], rows[chosen], uids[chosen], originals[chosen]
        ends = outcome.base_offset + positions
        is_voided = voided.are_voided_before(accounts[rows], uids, originals, ends)
        events, kept = [], []
        for at in np.flatnonzero(is_voided | (originals < ids.floor)).tolist():
            row, original, end = int(rows[at]), int(originals[at]), int(ends[at])
            slot = slots[metrics.item(row)]
            account, uid = int(accounts[row]), int(schemas.uids[slot])
            event_id = id_of_next(partition.judged.rules.origin(partition.partition, original), original)
            if is_voided[at]:
                is_new = voided.has_no_amendment(account, uid, int(uids[at]), original, end)
            else:
                is_new = 0 <= ids.offset_of(account, uid, encode_event_id(event_id)) < end
            if not is_new or (sent_id := read_event(payload, columns, row).id).startswith(_TAKE_ID):
                continue
            stored_id: EventId = event_id
            if has_forms and reasons[chosen[at]] == _CONFLICT and (other := other_form(sent_id)):
                stored_id = _id_to_judge(
                    ids, voided, (account, uid), event_id, other, int(fingerprints()[row])
                )
            events.append(read_whole(payload, columns, row, codes[int(metrics[row])], stored_id))
            kept.append((int(positions[at]), row))
        found += _build_new_usage(chunks[number], number, events, kept, is_shared=outcome.is_shared)
    return found


def _id_to_judge(
    ids: RememberedIds,
    voided: VoidedIds,
    owner: tuple[int, int],
    next_id: str,
    other: bytes,
    fingerprint: int,
) -> EventId:
    """Return `next_id`, unless the new usage of an account and a metric is stored under the `other` form."""
    if ids.compare(*owner, encode_event_id(next_id), fingerprint)[1]:
        return next_id  # a retried chunk must give the same payload
    offset, is_equal = ids.compare(*owner, other, fingerprint)
    if is_equal:
        return decode_event_id(other)
    successor = voided.equal_successor(*owner, offset, fingerprint) if offset >= 0 else None
    return next_id if successor is None else successor[1]


def _hashed_ids(partition: Partition, payload: Bytes, columns: Ints, slots: Ints) -> EventIds:
    verdicts = np.zeros(int(columns[C_EVENTS]), np.uint8)
    return hash_event_ids(payload, columns, slots, partition.judged.schemas.arrays, verdicts)


def _original_offsets(
    partition: Partition, ids: RememberedIds, payload: Bytes, columns: Ints, slots: Ints
) -> Ints:
    """Return for each event of a payload the offset of the stored event with its id, or -1."""
    keys = _hashed_ids(partition, payload, columns, slots)
    return np.where(keys.wants != 0, ids.offsets_of_keys(keys.keys_lo, keys.keys_hi), -1)


def _match_repeats_after_move(originals: Ints, stored: Ints) -> tuple[Ints, Ints]:
    """Match the unstored events of a chunk from before a move to this partition's events, by original.

    The chunk's outcome lists the unstored events of all partitions of the split. Returns the indexes of the
    matches in that list, and the indexes of the same events among this partition's events of the chunk.
    """
    positions: defaultdict[int, list[int]] = defaultdict(list)
    for position in reversed(np.flatnonzero(stored >= 0).tolist()):
        positions[int(stored[position])].append(position)
    pairs = [
        (at, positions[original].pop())
        for at, original in enumerate(originals.tolist())
        if positions[original]
    ]
    exceptions, own = np.array(pairs, np.int64).reshape(-1, 2).T
    return exceptions, own


def merge_verdicts(answer: Appended, usage: NewUsage, stored: Appended) -> Appended:
    """Return `answer` with the verdicts of the `usage` events replaced by their verdicts in `stored`."""
    assert answer.chunks is not None, "a payload with repeats has an outcome for each chunk"
    before = answer.chunks[usage.chunk]
    after = ChunkOutcome(stored.base_offset) if stored.chunks is None else stored.chunks[0]
    if after.error is not None:
        outcome = after
    else:
        own = set(usage.positions)
        exceptions = [exception for exception in before.exceptions if exception[0] not in own]
        exceptions += [(usage.positions[at], reason, original) for at, reason, original in after.exceptions]
        outcome = msgspec.structs.replace(before, exceptions=sorted(exceptions))
    chunks = list(answer.chunks)
    chunks[usage.chunk] = outcome
    remaining_after, overs, caps = list(answer.balances), dict(answer.overs), dict(answer.caps)
    nearest, refusals = dict(answer.nearest_caps), dict(answer.refusals)
    for at, (row, remaining) in enumerate(zip(usage.rows, stored.balances, strict=False)):
        if row < len(remaining_after):
            remaining_after[row], overs[row] = remaining, stored.overs.get(at, 0)
            caps |= {row: stored.caps[at]} if at in stored.caps else {}
            nearest |= {row: stored.nearest_caps[at]} if at in stored.nearest_caps else {}
            refusals |= {row: stored.refusals[at]} if at in stored.refusals else {}
    return msgspec.structs.replace(
        answer,
        chunks=chunks,
        balances=remaining_after,
        overs=overs,
        caps=caps,
        nearest_caps=nearest,
        refusals=refusals,
        warnings=merged((*answer.warnings, *renumbered(stored.warnings, usage.rows))),
    )


def _build_new_usage(
    chunk: Words, number: int, events: list[Event], kept: list[tuple[int, int]], *, is_shared: bool
) -> list[NewUsage]:
    """Build the payloads that store a chunk's new usage.

    Their producer id is a hash of the original chunk's producer id and sequence, so a retried chunk gives the
    same payloads, and they are stored once.

    Args:
        chunk: the original chunk's entry in the chunk table.
        number: the index of that chunk.
        events: the events to store.
        kept: for each event, its index in the chunk and its index in the payload.
        is_shared: whether the chunk was first stored before a move, with events of other partitions. The
            producer id then differs, and the event ids prevent double counting.
    """
    key = np.empty(2, np.uint64)
    producer, sequence, first_sent_ns = int(chunk[0]), int(chunk[1]), int(chunk.view(np.int64)[2])
    core.blake2b_128(producer, sequence, b"moved" if is_shared else b"again", 5, key)
    found = []
    for made in encode_events(events, int(key[0]), 1, first_sent_ns).chunks:
        positions, rows = zip(*(kept[at] for at in made.body.indices), strict=True)
        payload = np.frombuffer(payload_of_chunk(made.data), np.uint8)
        found.append(NewUsage(number, list(positions), list(rows), payload))
    return found
