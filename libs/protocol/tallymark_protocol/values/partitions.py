"""Maps an account to its partition, and to those that held it before the cluster moved (ADR 32). Pure.

A move multiplies the partition count. Each old partition has **successors** that divide its accounts among
them: the new partitions whose number, modulo the old count, is the old number. The successor that keeps the
old number is the **heir**. Every successor continues the old partition's offsets, and an event keeps its
original partition and offset.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from tallymark_protocol.values.identifiers import partition_of


class Move(msgspec.Struct, frozen=True):
    """A move that a cluster has come from."""

    ends: tuple[int, ...]  # by old partition: the end of its log, exclusive
    moved_ns: int  # when the old cluster's logs had ended, by its clock

    @property
    def partition_count(self) -> int:
        """The old number of partitions."""
        return len(self.ends)

    def precedes(self, partition: int, offset: int) -> bool:
        """Return whether the move came before an offset of a later partition."""
        return offset >= self.ends[partition % len(self.ends)]


class Partitioning(NamedTuple):
    """A cluster's number of partitions, and its moves, the oldest first."""

    partition_count: int
    moves: tuple[Move, ...] = ()

    def partition_of(self, account: int) -> int:
        """Return the partition that has an account."""
        return partition_of(account, self.partition_count)

    def lineage(self, partition: int, until_ns: int = 2**63 - 1) -> list[int]:
        """Return the numbers under which a partition's accounts were stored before an instant, ascending."""
        counts = [*(move.partition_count for move in self.moves), self.partition_count]
        eras = 1 + sum(move.moved_ns < until_ns for move in self.moves)
        return sorted({partition % count for count in counts[:eras]})

    def partitions_of(self, account: int) -> list[int]:
        """Return the partitions that have an account or had it, ascending.

        Each has the alerts of its time.
        """
        return self.lineage(self.partition_of(account))

    def count_at(self, partition: int, offset: int) -> int:
        """Return how many partitions there were when an offset of a partition was given."""
        earlier = (move.partition_count for move in self.moves if not move.precedes(partition, offset))
        return next(earlier, self.partition_count)

    def count_when(self, time_ns: int) -> int:
        """Return how many partitions there were at an instant."""
        earlier = (move.partition_count for move in self.moves if time_ns < move.moved_ns)
        return next(earlier, self.partition_count)

    def origin(self, partition: int, offset: int) -> int:
        """Return the partition that has given an offset of a partition: the two are an event's place."""
        return partition % self.count_at(partition, offset)

    def successors(self, partition: int) -> list[int]:
        """Return the partitions that have accounts which a partition has or had, ascending."""
        return [later for later in range(self.partition_count) if partition in self.lineage(later)]
