"""The reserved space of a nearly full log, and which records may use it.

When no further segment can be created, only the rest of the current segment remains. If events filled it, no
leader could begin an epoch; and without a leader nothing can be read, and little of the log can be dropped.
Each kind of record therefore leaves part of that space to the kinds listed below it::

    new events, which a leader judges      leave 2 parts    (so that followers can store them)
    events that a follower replicates      leave 1 part     (also account names, because callers send them)
    metric schemas                         leave half a part
    epoch starts, memberships, and others  leave nothing

A part is `part_bytes`: a sixteenth of a segment, at most 4 MiB. An epoch start and its accompanying records
take about 400 bytes, so a part is enough for thousands of leaderships. A log may lack this reserve, because
an older release filled it or because leaders used it up. Control records then get small segments of their
own, from the disk's last free space, exceeding `log_bytes_max` by at most `overdraft_bytes`.

On a copy-on-write file system, a preallocated segment reserves no space: each overwrite needs new disk space
(`Disk.overwrite_bytes`). There the same priorities apply to the disk's free space, of which `disk_bytes` are
reserved.
"""

from __future__ import annotations

from tallymark_store.wal.format import RecordKind

PART_BYTES_MAX = 4 * 1024 * 1024
DISK_BYTES_MAX = 16 * 1024 * 1024
_PARTS = 16  # a part is this fraction of a segment
FILE_ALIGN = 4096  # the size of a segment file is a multiple of this
# The kinds of record that callers can cause in any number.
CALLER_KINDS = frozenset(
    {RecordKind.EVENTS, RecordKind.NAMES, RecordKind.LEDGER, RecordKind.CORRECTION, RecordKind.THRESHOLDS}
)


def part_bytes(segment_bytes: int) -> int:
    """Return the size of one part of the reserved space."""
    return min(segment_bytes // _PARTS, PART_BYTES_MAX)


def reserve_for_new_events(segment_bytes: int) -> int:
    """Return how many bytes of the last segment a leader's new events leave free."""
    return 2 * part_bytes(segment_bytes)


def reserve_for(kind: int, segment_bytes: int) -> int:
    """Return how many bytes of the last segment a record of this kind leaves free."""
    if kind in CALLER_KINDS:
        return part_bytes(segment_bytes)
    if kind == RecordKind.SCHEMA:
        return part_bytes(segment_bytes) // 2
    return 0


def disk_bytes(segment_bytes: int) -> int:
    """Return how many bytes of a copy-on-write disk's free space events may not use."""
    return min(segment_bytes // 4, DISK_BYTES_MAX)


def disk_reserve_for(kind: int, segment_bytes: int) -> int:
    """Return how many bytes of a copy-on-write disk a record of this kind must leave free."""
    kept = disk_bytes(segment_bytes)
    if kind in CALLER_KINDS:
        return kept
    return kept // (2 if kind == RecordKind.SCHEMA else 16)


def overdraft_bytes(segment_bytes: int) -> int:
    """Return the most bytes by which the log may exceed `log_bytes_max`, for control records."""
    return max(reserve_for_new_events(segment_bytes), 2 * FILE_ALIGN)


def overdraft_segment_bytes(bytes_min: int, segment_bytes: int) -> int:
    """Return the size of a segment above `log_bytes_max`, for a record that needs `bytes_min`."""
    wanted = max(bytes_min, part_bytes(segment_bytes))
    return -(-wanted // FILE_ALIGN) * FILE_ALIGN
