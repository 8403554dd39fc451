"""Limits the bytes per hour that all webhooks of a cluster write to the coordinator. Pure.

etcd keeps every value ever written until it compacts its history. Once its database reaches its quota (2 GiB
by default) it refuses every change, even a lease grant, so no store can lead. The progress of failing
webhooks could fill the database: one record holds 26 bytes for each of up to 1,000 pending deliveries, and is
rewritten as attempts finish. With 35 webhooks that each write once a second, that is 3 GB an hour.

Each webhook therefore gets an equal portion of `WRITTEN_BYTES_PER_HOUR`. A write is **paid** for by waiting:
the next write is delayed until the portion covers the bytes of the previous write, and includes all changes
up to then. The time at which all writes are paid for is stored in the progress itself (`Progress.paid_ns`),
so it passes to each new owner of the webhook. The limit holds for any number of instances and takeovers.

With hourly compaction etcd keeps up to two hours of history, which is at most 128 MiB of progress. If the
database is nearly full, webhooks write less, and finally nothing (`fraction_of`). A new owner then resends
the deliveries made since the last write, and loses none.
"""

from __future__ import annotations

from typing import Final

from tallymark_runtime.coordinator import Delete, Put, Size

WRITTEN_BYTES_PER_HOUR: Final = 64 * 1024 * 1024
# An instance that gives up a webhook writes its progress once more, ahead of time by this much at most. That
# is at most a sixth of an hour's bytes, however often owners change.
AHEAD_NS: Final = 600 * 10**9
_HOUR_NS: Final = 3_600 * 10**9
PAID_MOST_NS: Final = _HOUR_NS  # from now; a later time comes from a clock that was ahead

# etcd's database has pages, and a record takes whole pages or an equal part of one. Measured with
# etcd 3.4: 352 bytes for a value of 200, 4,114 for one of 2,000, 26,788 for one of 26,000.
_PAGE_BYTES: Final = 4_096
_RECORD_BYTES: Final = 128  # of a record, besides its key and value

# Fractions of the quota at which webhooks write less, or nothing.
LESS_FROM: Final = 0.6
NOTHING_FROM: Final = 0.9
FILE_NOTHING_FROM: Final = 0.95  # the fraction of the quota for the file, which may have free space inside
LESS: Final = 1 / 8


def stored_bytes(operation: Put | Delete) -> int:
    """Return the space that a change takes in etcd's database until the history is compacted."""
    value = operation.value if isinstance(operation, Put) else b""
    size = _RECORD_BYTES + len(operation.key) + len(value)
    if size > _PAGE_BYTES // 2:
        return -(-size // _PAGE_BYTES) * _PAGE_BYTES
    return _PAGE_BYTES // (_PAGE_BYTES // size)


def paid_ns(*, now_ns: int, before_ns: int, size_bytes: int, webhooks: int, fraction: float) -> int:
    """Return the time until which a write's bytes are paid.

    Args:
        now_ns: the time of the write.
        before_ns: the time until which earlier writes are paid.
        size_bytes: the size of the write.
        webhooks: the number of webhooks in the cluster.
        fraction: the fraction of `WRITTEN_BYTES_PER_HOUR` that may be written.
    """
    assert fraction > 0, "no progress is written while the fraction is 0"
    per_hour = WRITTEN_BYTES_PER_HOUR * fraction / max(webhooks, 1)
    return max(now_ns, before_ns) + int(size_bytes / per_hour * _HOUR_NS)


def fraction_of(size: Size) -> float:
    """Return the fraction of `WRITTEN_BYTES_PER_HOUR` for a coordinator of this size: 1, `LESS` or 0."""
    quota = size.quota_bytes
    if (
        size.is_refusing
        or size.used_bytes >= NOTHING_FROM * quota
        or size.file_bytes >= FILE_NOTHING_FROM * quota
    ):
        return 0.0
    return LESS if size.used_bytes >= LESS_FROM * quota else 1.0
