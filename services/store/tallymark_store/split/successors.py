"""The successors of a partition, and which of them owns an account or an event.

A successor is identified by its index in `Successors.numbers`.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.disk import Disk
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.tables.mix64 import mixed
from tallymark_store.partition.prepared import Ints

Mask = npt.NDArray[np.bool_]

UNKNOWN: Final = -1  # the successor of an event that the archive doesn't have
_OWNERS: Final = "owners"
_OWNER: Final = np.dtype("<i2")  # the successor's index + 1; 0 if unknown


class Successors:
    """The new partitions among which one old partition's accounts are divided.

    Attributes:
        partition: the old partition's number.
        old_count: the number of partitions before the move.
        new_count: the number of partitions after the move.
        numbers: the successors' partition numbers. The first equals `partition`.
    """

    def __init__(self, partition: int, *, old_count: int, new_count: int) -> None:
        assert new_count % old_count == 0, "each new partition has one predecessor"
        self.partition = partition
        self.old_count = old_count
        self.new_count = new_count
        self.numbers = range(partition, new_count, old_count)

    def __len__(self) -> int:
        return len(self.numbers)

    def of(self, accounts: npt.NDArray[Any]) -> Ints:
        """Return the successor of each account.

        The account numbers may be uint64, or reinterpreted as int64.
        """
        partitions = mixed(accounts.astype(np.uint64)) % np.uint64(self.new_count)
        return partitions.astype(np.int64) // self.old_count

    def of_account(self, account: int) -> int:
        """Return the successor of an account."""
        return partition_of(account, self.new_count) // self.old_count

    def rows(self, row_successors: Ints) -> Iterator[Ints]:
        """Yield each successor's row indexes in ascending order, given each row's successor.

        A row whose successor is UNKNOWN goes to all successors.
        """
        order = np.argsort(row_successors.astype(np.int16), kind="stable")
        edges = np.searchsorted(row_successors[order], np.arange(len(self) + 1))
        common = order[: edges[0]]
        for first, end in itertools.pairwise(edges.tolist()):
            yield sorted_distinct(common, order[first:end]) if len(common) else order[first:end]


class Owners:
    """Maps each archived event's offset to its successor. Kept in a file, since it may not fit in memory."""

    def __init__(self, disk: Disk) -> None:
        self._file = disk.create(_OWNERS)
        self._mapped: npt.NDArray[np.int16] | None = np.zeros(0, _OWNER)

    def note(self, start: int, row_successors: npt.NDArray[np.int16]) -> None:
        """Record the successors of consecutive offsets from `start` on."""
        self._file.write(start * _OWNER.itemsize, [(row_successors + 1).astype(_OWNER).view(np.uint8)])
        self._mapped = None

    def of(self, offsets: Ints) -> Ints:
        """Return the successor of each offset; UNKNOWN where the archive has no event."""
        if self._mapped is None:
            self._mapped = self._file.map().view(_OWNER)
        row_successors = np.full(len(offsets), UNKNOWN, np.int64)
        is_noted = (offsets >= 0) & (offsets < len(self._mapped))
        row_successors[is_noted] = self._mapped[offsets[is_noted]] - 1
        return row_successors

    def close(self) -> None:
        """Close the file."""
        self._file.close()
