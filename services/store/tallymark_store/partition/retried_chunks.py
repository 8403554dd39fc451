"""Rebuilds the original response for retried chunks that are, or may be, in the log already.

Retried chunks stay in the record, marked as retries, so that the gateway's bytes are stored unchanged. A
chunk that needs a damaged file is marked in the same way, so no replica counts or remembers it.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, Reason, WireError
from tallymark_protocol.messages import ChunkOutcome
from tallymark_store.partition.dedup import NEW, REPEAT, REUSED, UNKNOWN
from tallymark_store.partition.judged_state import JudgedState
from tallymark_store.partition.outcomes import Outcomes
from tallymark_store.partition.prepared import (
    Bytes,
    Ints,
    JudgedChunks,
    LoggedVerdicts,
    Unreadable,
    Words,
    unstored_events,
)
from tallymark_store.wal import PartitionIndex

_REPEAT_VERDICT = int(Reason.REPEAT)
_UNREADABLE = 255  # a chunk's verdict, beside those of the producer windows
_REUSED_ERROR = WireError(
    int(ErrorCode.SEQUENCE_REUSED),
    False,
    "this producer already sent different content with the same sequence: the chunk was not stored",
)
_UNKNOWN_ERROR = WireError(
    int(ErrorCode.OUTCOME_UNKNOWN),
    False,
    f"the chunk is from outside the window in which retries are recognised "
    f"({limits.PRODUCER_WINDOW} sequences, {limits.CHUNK_RETRY_NS_MAX // 60_000_000_000} minutes): "
    f"it may have been stored before or not, and was not stored now",
)


def write_repeat_verdicts(verdicts: Bytes, chunk_verdicts: Bytes, starts: Ints, counts: Ints) -> None:
    """Write REPEAT into the verdicts of all events whose chunk is not new."""
    for c in np.flatnonzero(chunk_verdicts != NEW).tolist():
        start = int(starts[c])
        verdicts[start : start + int(counts[c])] = _REPEAT_VERDICT


def refuse_unreadable(judged: JudgedChunks, unreadable: Unreadable, starts: Ints, base: int) -> int:
    """Change the verdict of each new chunk that has an unreadable event. Return the number of such chunks.

    `starts` has the position of each chunk's first event, and `base` is the record's offset.
    """
    numbers = starts.searchsorted(np.flatnonzero(unreadable.events), side="right") - 1
    is_refused = np.isin(np.arange(len(starts)), numbers) & (judged.verdicts == NEW)
    # The payload may also have a retry of such a chunk.
    is_retry = (judged.verdicts != NEW) & (judged.record_offsets == base)
    is_retry &= np.isin(judged.first_offsets, judged.first_offsets[is_refused])
    judged.verdicts[is_refused | is_retry] = _UNREADABLE
    return int(np.count_nonzero(is_refused))


def name_damage(outcomes: list[ChunkOutcome], judged: JudgedChunks, unreadable: Unreadable) -> None:
    """Put the damaged file's error into the outcomes of the chunks that `refuse_unreadable` has refused."""
    for number in np.flatnonzero(judged.verdicts == _UNREADABLE).tolist():
        outcomes[number] = ChunkOutcome(-1, [], unreadable.refusal)


def rely_on_earlier_chunk(judged: JudgedChunks) -> bool:
    """Return whether the response for some chunk depends on a chunk that was stored earlier."""
    return bool(((judged.verdicts == REPEAT) | (judged.verdicts == REUSED)).any())


def find_pre_move_retries(state: JudgedState, chunks: Words, counts: Ints, judged: JudgedChunks) -> Ints:
    """Change the verdict from REUSED to REPEAT for retries of chunks that were stored before a move.

    The producer windows have such a chunk's event count from before the partition was split, while a retry
    has only this partition's events. The checksum covers the client's whole chunk, so it still tells a retry
    from different content. Returns for each chunk the number of events with which it was stored.
    """
    is_inherited = (judged.verdicts == REUSED) & (judged.record_offsets < state.rules.inherited_end)
    stored_counts = counts.copy()
    for number in np.flatnonzero(is_inherited).tolist():
        producer, sequence, _, checksum_and_count, _ = chunks[number].tolist()
        checksum, count = state.windows.checksum_and_count_of(producer, sequence)
        if checksum == checksum_and_count & 0xFFFFFFFF:
            judged.verdicts[number], stored_counts[number] = REPEAT, count
    return stored_counts


def chunk_outcomes(
    kept: Outcomes,
    index: PartitionIndex,
    judged: JudgedChunks,
    firsts: Ints,
    counts: Ints,
    stored_counts: Ints,
    own: LoggedVerdicts,
    read_verdicts: Callable[[int], LoggedVerdicts],
) -> tuple[list[ChunkOutcome], int]:
    """Return each chunk's outcome, and the offset that must be committed before they are sent.

    `firsts` are the offsets that the payload's chunks get if it is appended, and `own` are its verdicts.
    `stored_counts` is the result of `find_pre_move_retries`. `kept` has the verdicts of records that
    the log has dropped.
    """
    base = own.base_offset
    # The producer windows number the new chunks as if the payload had no retried chunks. This maps those
    # offsets to the real offsets.
    own_firsts = {
        int(judged.first_offsets[c]): int(firsts[c]) for c in np.flatnonzero(judged.verdicts == NEW).tolist()
    }
    outcomes = []
    commit_offset = 0
    for c, verdict in enumerate(judged.verdicts.tolist()):
        first, count, record = int(firsts[c]), int(stored_counts[c]), int(judged.record_offsets[c])
        if verdict == REUSED:
            # The error is final once the chunk with this sequence is committed. Records are committed whole,
            # so that chunk's first offset is enough.
            commit_offset = max(commit_offset, min(int(judged.first_offsets[c]) + 1, base))
            outcomes.append(ChunkOutcome(-1, [], _REUSED_ERROR))
            continue
        if verdict in (UNKNOWN, _UNREADABLE):
            outcomes.append(ChunkOutcome(-1, [], _UNKNOWN_ERROR))
            continue
        if verdict == REPEAT:
            first = int(judged.first_offsets[c])
            if record == base:
                first = own_firsts[first]
            commit_offset = max(commit_offset, first + count)
        if first >= base:
            found: LoggedVerdicts | None = own
        elif record < index.log_start:
            found = kept.find(record)  # the log has dropped the record, or began after it
        else:
            found = read_verdicts(record)
        if found is None:
            outcomes.append(ChunkOutcome(-1, [], _UNKNOWN_ERROR))
            continue
        exceptions = unstored_events(found.verdicts, found.originals, first - found.base_offset, count)
        outcomes.append(ChunkOutcome(first, exceptions, is_shared=count != int(counts[c])))
    return outcomes, commit_offset
