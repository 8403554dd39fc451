"""Reads the chunk table of a payload as rows of 64-bit words. `chunks.layout` describes an entry."""

from __future__ import annotations

from typing import Final

import numpy as np

from tallymark_protocol.chunks.layout import CHUNK_ENTRY_BYTES
from tallymark_protocol.chunks.payload import C_CHUNK_TABLE, C_CHUNKS
from tallymark_store.partition.prepared import Bytes, Ints, Words

# The index of each word in an entry. The high half of the checksum word is the chunk's event count.
PRODUCER_WORD, SEQUENCE_WORD, FIRST_SENT_WORD, CHECKSUM_WORD, FLAGS_WORD = range(5)
_ENTRY_WORDS: Final = CHUNK_ENTRY_BYTES // 8
_COUNT_SHIFT: Final = np.uint64(32)


def chunk_words(data: Bytes, columns: Ints) -> Words:
    """Return a validated payload's chunk table, a row per chunk. It is a copy, as payloads aren't aligned."""
    start = int(columns[C_CHUNK_TABLE])
    table = data[start : start + CHUNK_ENTRY_BYTES * int(columns[C_CHUNKS])].tobytes()
    return np.frombuffer(table, dtype=np.uint64).reshape(-1, _ENTRY_WORDS)


def chunk_event_counts(chunks: Words) -> Ints:
    """Return the number of events in each chunk of a chunk table."""
    counts: Ints = (chunks[:, CHECKSUM_WORD] >> _COUNT_SHIFT).view(np.int64)
    return counts
