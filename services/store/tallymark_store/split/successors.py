"""The successors of a partition, and which of them owns an account or an event.

A successor is identified by its index.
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

UNKNOWN: Final = -1  # in place of a successor
_OWNERS: Final = "owners"
_OWNER: Final = np.dtype("<i2")  # one plus a successor's place; 0: not known


class Successors:
    """The partitions that share one old partition's accounts.

    Attributes:
        partition: the old partition's number.
        old_count: of partitions before the move.
        new_count: after it.
        numbers: of the successors, the heir first.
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
        """Return the successor of each account; the accounts may be signed numbers with the same bits."""
        homes = mixed(accounts.astype(np.uint64)) % np.uint64(self.new_count)
        return homes.astype(np.int64) // self.old_count

    def of_one(self, account: int) -> int:
        """Return the successor of an account."""
        return partition_of(account, self.new_count) // self.old_count

    def rows(self, places: Ints) -> Iterator[Ints]:
        """Yield for each successor its rows, ascending, given each row's successor.

        A row with UNKNOWN belongs to all.
        """
        order = np.argsort(places.astype(np.int16), kind="stable")
        edges = np.searchsorted(places[order], np.arange(len(self) + 1))
        common = order[: edges[0]]
        for first, end in itertools.pairwise(edges.tolist()):
            yield sorted_distinct(common, order[first:end]) if len(common) else order[first:end]


class Owners:
    """The successor of each archived event, by its offset, in a file: an old cluster has more events than memory has bytes."""

    def __init__(self, disk: Disk) -> None:
        self._file = disk.create(_OWNERS)
        self._mapped: npt.NDArray[np.int16] | None = np.zeros(0, _OWNER)

    def note(self, start: int, places: npt.NDArray[np.int16]) -> None:
        """Note the successors of the offsets from `start` on."""
        self._file.write(start * _OWNER.itemsize, [(places + 1).astype(_OWNER).view(np.uint8)])
        self._mapped = None

    def of(self, offsets: Ints) -> Ints:
        """Return the successor of each offset; UNKNOWN where the archive has no event."""
        if self._mapped is None:
            self._mapped = self._file.map().view(_OWNER)
        places = np.full(len(offsets), UNKNOWN, np.int64)
        is_noted = (offsets >= 0) & (offsets < len(self._mapped))
        places[is_noted] = self._mapped[offsets[is_noted]] - 1
        return places

    def close(self) -> None:
        """Close the file."""
        self._file.close()
