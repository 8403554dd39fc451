"""Atomic chunks: if a chunk has `FLAG_TOGETHER`, either all of its events are stored or none is.

One record can therefore hold both the usage of a settled reservation and the settlement, or both an amended
event and the copy that voids the original. A duplicate of a stored event doesn't reject the chunk: the
chunk's events may be resent, and are stored once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_protocol.chunks.layout import FLAG_TOGETHER
from tallymark_protocol.errors import Reason
from tallymark_store.partition.chunk_table import FLAGS_WORD
from tallymark_store.partition.dedup import NEW
from tallymark_store.partition.prepared import Bytes, Ints, Words

_ACCEPTED: Final = int(Reason.ACCEPTED)
_REFUSED: Final = int(Reason.REFUSED_TOGETHER)
# The verdicts of events that this chunk stores, or that were stored before.
_STORED: Final = [_ACCEPTED, int(Reason.DUPLICATE), int(Reason.GRANTED_BEFORE)]


def new_atomic_chunks(chunks: Words, verdicts: Bytes) -> list[int]:
    """Return the indexes of the new atomic chunks. `verdicts` has the verdict of each chunk."""
    found = atomic_chunk_mask(chunks)
    return np.flatnonzero(found & (verdicts == NEW)).tolist() if found.any() else []


def atomic_chunk_mask(chunks: Words) -> npt.NDArray[np.bool_]:
    """Return for each chunk of a chunk table whether it is atomic."""
    found: npt.NDArray[np.bool_] = (chunks[:, FLAGS_WORD] & np.uint64(FLAG_TOGETHER)) != 0
    return found


def reject_incomplete_chunks(
    numbers: list[int], starts: Ints, counts: Ints, verdicts: Bytes, dry_run: Callable[[Bytes], object]
) -> None:
    """If an event of an atomic chunk can't be stored, reject the chunk's events that would be accepted.

    Args:
        numbers: the indexes of the atomic chunks.
        starts: by chunk, the index of its first event in the payload.
        counts: by chunk, how many events it has.
        verdicts: the events' verdicts so far. The verdicts of the rejected events are written here.
        dry_run: judges the events that have no verdict yet, without changing any state.
    """
    ranges = [slice(int(starts[c]), int(starts[c] + counts[c])) for c in numbers]
    while True:
        found = verdicts.copy()
        dry_run(found)
        is_refused = ~np.isin(found, _STORED)
        for events in ranges:
            if is_refused[events].any() and (found[events] == _ACCEPTED).any():
                break
        else:
            return
        # A later event may have been judged a duplicate of an event that is rejected here, so the loop judges
        # all events again.
        verdicts[events][found[events] == _ACCEPTED] = _REFUSED
