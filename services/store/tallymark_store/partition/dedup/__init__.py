"""Deduplication state: a partition's stored event ids (`id_index`) and chunks (`producer_windows`).

Both are replicated state, rebuilt from the checkpoint and the log. Their verdicts depend only on offsets and
append times.
"""

from tallymark_store.partition.dedup.elapsed_time import ElapsedTime
from tallymark_store.partition.dedup.id_file import IdFile, IdMerge, write_id_file
from tallymark_store.partition.dedup.id_index import (
    CONFLICT,
    DUPLICATE,
    LOOK_UP_AND_REMEMBER,
    LOOK_UP_ONLY,
    STEPS,
    DedupIndex,
    WindowTimes,
)
from tallymark_store.partition.dedup.producer_windows import (
    CHUNK_WORDS,
    NEW,
    NOTHING_EXPIRED_NS,
    REPEAT,
    REUSED,
    UNKNOWN,
    ProducerWindows,
    chunk_entries,
)
from tallymark_store.partition.dedup.shard_arena import TableFullError

__all__ = [
    "CHUNK_WORDS",
    "CONFLICT",
    "DUPLICATE",
    "LOOK_UP_AND_REMEMBER",
    "LOOK_UP_ONLY",
    "NEW",
    "NOTHING_EXPIRED_NS",
    "REPEAT",
    "REUSED",
    "STEPS",
    "UNKNOWN",
    "DedupIndex",
    "ElapsedTime",
    "IdFile",
    "IdMerge",
    "ProducerWindows",
    "TableFullError",
    "WindowTimes",
    "chunk_entries",
    "write_id_file",
]
