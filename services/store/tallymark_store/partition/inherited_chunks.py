"""Recognises retries of chunks that a partition's predecessor stored before the cluster moved to more partitions.

The producer windows record such a chunk with the events of all successors, while a retry contains only this
partition's share. The checksum covers the client's whole chunk, so it distinguishes a retry from different
content.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from tallymark_store.partition.dedup import REPEAT, REUSED
from tallymark_store.partition.prepared import Ints, JudgedChunks, Words

if TYPE_CHECKING:
    from tallymark_store.partition.partition import Partition


def recognise(partition: Partition, chunks: Words, counts: Ints, judged: JudgedChunks) -> Ints:
    """Give such repeats their verdict.

    Return for each chunk of a chunk table the number of events with which it was stored.
    """
    is_inherited = (judged.verdicts == REUSED) & (
        judged.record_offsets < partition.judged.rules.inherited_end
    )
    stored_counts = counts.copy()
    for number in np.flatnonzero(is_inherited).tolist():
        producer, sequence, _, checksum_and_count, _ = chunks[number].tolist()
        checksum, count = partition.judged.windows.content_of(producer, sequence)
        if checksum == checksum_and_count & 0xFFFFFFFF:
            judged.verdicts[number], stored_counts[number] = REPEAT, count
    return stored_counts
