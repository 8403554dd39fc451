"""Finds out which replicas a cluster has, for faults that must leave a majority undamaged."""

from __future__ import annotations

import msgspec

from tallymark_runtime.cluster.assignments import ReplicaRecord, copy_key
from tallymark_store.replication.ports import Member

from .coordination import Etcd
from .process import Process


class Members:
    """A base of simulations. They set the attributes."""

    processes: dict[str, Process]
    etcd: Etcd
    partition_count: int

    def members(self, number: int) -> tuple[Member, ...]:
        """Return a partition's members by the most advanced log that is readable."""
        best: tuple[int, tuple[Member, ...]] = (-1, ())
        for process in self.processes.values():
            if process.store is not None:
                replica = process.store.replicas.get(number)
                if replica is not None and replica.high_watermark > best[0]:
                    best = (replica.high_watermark, replica.membership.members)
        return best[1]

    def member_copy_ids(self, number: int) -> set[str]:
        return {member.copy_id for member in self.members(number)}

    def copy_ids(self, process: Process) -> dict[int, str]:
        """Return the copy ids that a process has registered."""
        found = {}
        for number in range(self.partition_count):
            item = self.etcd.state.get(copy_key(number, process.name))
            if item is not None:
                found[number] = msgspec.msgpack.decode(item.value, type=ReplicaRecord).copy_id
        return found
