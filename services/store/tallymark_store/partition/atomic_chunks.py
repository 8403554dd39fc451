"""Atomic chunks: if a chunk has `FLAG_TOGETHER`, either all of its events are stored or none is.

One record can therefore hold both the usage of a settled reservation and the settlement, or both an amended
event and the copy that voids the original. A duplicate of a stored event doesn't cause a refusal: the chunk's
events may be resent, and are stored once.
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
_STORED: Final = [_ACCEPTED, int(Reason.DUPLICATE), int(Reason.GRANTED_BEFORE)]  # by this chunk, or before it


def flagged(chunks: Words, verdicts: Bytes) -> list[int]:
    """Return the numbers of the new chunks whose events stand together; `verdicts` are those of the producer windows."""
    found = are_together(chunks)
    return np.flatnonzero(found & (verdicts == NEW)).tolist() if found.any() else []


def are_together(chunks: Words) -> npt.NDArray[np.bool_]:
    """Return by chunk of a chunk table whether its events stand together."""
    found: npt.NDArray[np.bool_] = (chunks[:, FLAGS_WORD] & np.uint64(FLAG_TOGETHER)) != 0
    return found


def refuse_incomplete(
    numbers: list[int], starts: Ints, counts: Ints, verdicts: Bytes, dry_run: Callable[[Bytes], object]
) -> None:
    """Refuse every event of a flagged chunk that has an event which can't be stored.

    Args:
        numbers: of the flagged chunks.
        starts: by chunk, the place of its first event in the payload.
        counts: by chunk, how many events it has.
        verdicts: of the payload's events, from before they are judged; refused events get theirs here.
        dry_run: judges the events that have no verdict yet, and remembers nothing.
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
        # A later event may have been taken for the repeat of an event that is refused here, so all are judged
        # again.
        verdicts[events][found[events] == _ACCEPTED] = _REFUSED
