"""Reads each metric's total over all accounts and periods from a stopped server's disk.

No query sums a million accounts, so this module recovers the state as a starting server does, through a
read-only disk layer.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from tallymark_protocol import limits
from tallymark_runtime.disk.read_only import ReadOnlyDisk
from tallymark_store.checkpoints.recovery import recover
from tallymark_store.verify.overlay_disk import OverlayDisk
from tallymark_store.verify.recount import running_totals
from tallymark_store.wal import WalConfig

_LIMB = 1 << 64


class MetricTotal(msgspec.Struct):
    """The total of one metric."""

    count: int = 0
    sum: int = 0


def totals_on_disk(data_dir: Path, partition_count: int) -> dict[str, MetricTotal]:
    """Return by metric code the sum of its billing periods.

    `sum` means nothing for aggregations that don't sum.

    Raises:
        DiskError: the disk can't be read.
        RuntimeError: a partition can't be read back.
    """
    disk = ReadOnlyDisk(data_dir / "store")
    problems: list[str] = []
    found = recover(
        OverlayDisk(disk),
        partition_count=partition_count,
        dedup_window_ns=limits.DEDUP_WINDOW_NS,
        wal_config=WalConfig(),
        new_log_id=bytes(16),
        salt=1,
        report=problems.append,
        id_bytes=0,
    )
    totals: dict[str, MetricTotal] = {}
    try:
        for number, partition in found.partitions.items():
            if partition.error is not None:
                raise RuntimeError(f"partition {number}: {partition.error.message}")
            fold = partition.fold
            cells = running_totals(fold)
            for slot in range(fold.schemas.count):
                own = cells[cells["slot"] == slot]
                total = totals.setdefault(fold.schemas.record(slot).schema.code, MetricTotal())
                total.count += int(own["count"].sum())
                # Sum halves of 32 bits, because the unsigned low words could exceed 64 bits together.
                low = own["low"].view("<u8")
                total.sum += int((low & 0xFFFFFFFF).sum()) + (int((low >> 32).sum()) << 32)
                total.sum += int(own["high"].sum()) * _LIMB
    finally:
        found.wal.close()
    return totals
