"""Looks into the stores' memory and files."""

from __future__ import annotations

import contextlib
import datetime as dt
import re
import zlib
from collections.abc import Iterator
from typing import Final

import numpy as np

from tallymark_core.layouts import Cell
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.instants import from_ns, to_ns
from tallymark_store.checkpoints import checkpoint
from tallymark_store.fold.files.cell_months import Ages, is_old
from tallymark_store.fold.metrics.billing_days import OWN_MONTH
from tallymark_store.fold.tables.cells import FREE
from tallymark_store.partition.partition import Partition
from tallymark_store.verify import verify_store

from ..bills.calendars import DAY
from ..calls.cluster import Cluster
from ..erasures.simulation import files_with, store_files
from ..world.loop import SimulationError
from .customers import Kept

# A billing month of 31 days, the rest of the calendar month in which it ends, and 35 days.
AGE_MAX: Final = 98 * DAY
_MONTH_FILE: Final = re.compile(rf"(?:{checkpoint.MONTH}|{checkpoint.TEXTS})(\d+-\d+)")
_ZLIB_HEADER: Final = re.compile(rb"\x78[\x01\x5e\x9c\xda]")


def places_of(word: str, cluster: Cluster) -> list[str]:
    """Return the stores' files that have a word, also in a compressed block."""
    files = [
        (name, content + b"".join(_blocks(content)) if _MONTH_FILE.search(name) else content)
        for name, content in store_files(cluster)
    ]
    return files_with(word.encode(), files)


def _blocks(content: bytes) -> Iterator[bytes]:
    """Yield whatever can be decompressed. An incomplete file has no index."""
    for header in _ZLIB_HEADER.finditer(content):
        with contextlib.suppress(zlib.error):
            yield zlib.decompressobj().decompress(content[header.start() :])


def check_data(cluster: Cluster) -> None:
    """Verify the folder of a stopped cluster's first undamaged store, as `tallymark check data` does.

    A store that has recovered its replicas may still have a rotten log segment, which is a true finding.
    """
    recovered = [one for one in cluster.processes.values() if not one.is_tainted]
    process = min(recovered, key=lambda one: len(one.rotten_segments))
    findings = [one for one in verify_store(process.disk).findings if one.file not in process.rotten_segments]
    if findings:
        raise SimulationError(f"YEAR-8: {process} has {findings[:3]}")


def replicas(cluster: Cluster) -> Iterator[tuple[str, Partition]]:
    """Yield the replicas of the stores that serve, each with its store's name."""
    for name, process in cluster.processes.items():
        if process.store is not None:
            yield from ((name, one) for one in process.store.partitions.values())


def old_files(partition: Partition, began: dt.datetime, now: dt.datetime) -> set[str]:
    """Return the names of a replica's files of months that have long ended.

    A lifetime's cell lies in an earlier month.
    """
    fold, end_ns = partition.fold, to_ns(now - AGE_MAX)
    first, end = Ages().cut(to_ns(began - AGE_MAX)), Ages().cut(end_ns)
    cells = [
        one for one in fold.state.spilled.files if is_old(one.month, end) and not is_old(one.month, first)
    ]
    months = [one for one in fold.month_records.files if one.month < month_number(end_ns)]
    return {one.name for one in (*cells, *months)}


def deleted_files(cluster: Cluster, kept: Kept) -> Iterator[str]:
    """Yield the month files that stores still have of deleted months."""
    for name, _ in store_files(cluster):
        if (month := _MONTH_FILE.search(name)) and month[1] < f"{kept.start:%Y-%m}":
            yield name


def old_state(cluster: Cluster, began: dt.datetime, now: dt.datetime) -> Iterator[str]:
    """Yield what replicas have in memory of months that have long ended."""
    first_ns, end_ns = to_ns(began - AGE_MAX), to_ns(now - AGE_MAX)
    for name, partition in replicas(cluster):
        state = partition.fold.state
        cells = state.cells.array[: state.cell_rows]
        starts = cells[cells[:, Cell.KEY] != FREE, Cell.START]
        kinds = {"a cell": np.where(starts < 0, starts - OWN_MONTH, starts)}
        if (ledger := partition.judged.ledger).feature_log:
            months = ledger.tables.months
            kinds["a month of the ledger"] = months["start_ns"][months["end_ns"] > 0]
        for kind, times in kinds.items():
            if len(old := times[(first_ns <= times) & (times < end_ns)]):
                yield f"{name} has {kind} of {from_ns(int(old[0]))} in partition {partition.partition}"
        if partition.fold.month_records.pending_bytes:
            yield f"{name} has month records in partition {partition.partition}"
