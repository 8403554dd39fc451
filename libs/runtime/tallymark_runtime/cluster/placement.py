"""Bootstraps a replicated cluster: writes the initial assignments and the founding members of each partition.

This module writes `assignments/` and `founding/` for a new cluster; `planner` chooses the nodes. Every store
calls both functions whenever a node or a replica appears, until both report that they are done. Any number of
stores may do this concurrently, and any store may crash at any point: another store completes the work.

    placement              `Placement`: the replication factor, and the initial nodes of every partition

A single transaction on the `placement` key creates the plan, once. Assignments are derived from the plan, and
each is written only if it is absent. Assignments are never deleted, so a plan that is completed late never
overwrites a newer assignment. Later changes come from administrative calls: each rewrites the `placement`
key, and succeeds only if no other change wrote that key in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.cluster.assignments import (
    ASSIGNMENTS,
    COPIES,
    DRAINING,
    FOUNDING,
    Assignment,
    Founding,
    ReplicaRecord,
    assignment_key,
    copy_key,
    founding_key,
)
from tallymark_runtime.cluster.planner import StoreNode, found
from tallymark_runtime.cluster.records import Node, decode_value, node_key
from tallymark_runtime.coordinator import Coordinator, KeyValue, Put, absent, unchanged

PLACEMENT: Final = b"placement"
_STORES: Final = node_key("store", "")


class Placement(msgspec.Struct, frozen=True):
    """The plan that a cluster began with."""

    replication_factor: int
    assignments: tuple[Assignment, ...]  # by partition


async def store_nodes(coordinator: Coordinator) -> tuple[list[StoreNode], dict[str, Node]]:
    """Return the registered stores, for the planner, and their registrations by node id."""
    registered = await coordinator.range(_STORES)
    draining = {
        item.key[len(DRAINING) :].decode("utf-8", "replace")
        for item in (await coordinator.range(DRAINING)).items
    }
    nodes: dict[str, Node] = {}
    for item in registered.items:
        node = decode_value(Node, item)
        nodes[node.node_id] = node
    stores = [StoreNode(name, zone=nodes[name].zone, is_draining=name in draining) for name in sorted(nodes)]
    gone = sorted(draining - set(nodes))
    stores += [StoreNode(name, is_draining=True, is_alive=False) for name in gone]
    return stores, nodes


async def establish_assignments(
    coordinator: Coordinator, partition_count: int, replication_factor: int
) -> bool:
    """Make the assignments of a new cluster, once enough stores are registered; return whether all are made.

    After an answer of False, call it again when another store registers.

    Raises:
        UnavailableError: the coordinator can't be reached; call it again.
        RemoteProtocolError: the coordinator's records make no sense, or are for another number of partitions.
    """
    plan = await _established_plan(coordinator, partition_count, replication_factor)
    if plan is None:
        return False
    if len(plan.assignments) != partition_count:
        raise RemoteProtocolError(
            f"the cluster was placed with {len(plan.assignments)} partitions, not {partition_count}"
        )
    present = {item.key for item in (await coordinator.range(ASSIGNMENTS)).items}
    missing = [p for p in range(partition_count) if assignment_key(p) not in present]
    for start in range(0, len(missing), limits.COORDINATOR_OPERATIONS_MAX):
        group = missing[start : start + limits.COORDINATOR_OPERATIONS_MAX]
        if not await _put_absent(coordinator, plan, group):
            for partition in group:  # another store has written some assignments meanwhile
                await _put_absent(coordinator, plan, [partition])
    return True


async def _established_plan(
    coordinator: Coordinator, partition_count: int, replication_factor: int
) -> Placement | None:
    item = await coordinator.get(PLACEMENT)
    if item is None:
        stores, _ = await store_nodes(coordinator)
        ready = [node for node in stores if node.is_alive and not node.is_draining]
        if len(ready) < replication_factor:
            return None
        plan = Placement(
            replication_factor,
            tuple(found(ready, partition_count=partition_count, replication_factor=replication_factor)),
        )
        await coordinator.txn([absent(PLACEMENT)], [Put(PLACEMENT, msgspec.msgpack.encode(plan))])
        item = await coordinator.get(PLACEMENT)
        if item is None:
            raise RemoteProtocolError("the cluster's placement is gone from the coordinator")
    return decode_value(Placement, item)


async def _put_absent(coordinator: Coordinator, plan: Placement, partitions: Sequence[int]) -> bool:
    puts = [Put(assignment_key(p), msgspec.msgpack.encode(plan.assignments[p])) for p in partitions]
    return (await coordinator.txn([absent(put.key) for put in puts], puts)).succeeded


async def found_partitions(coordinator: Coordinator, partition_count: int) -> list[int]:
    """Found each partition whose assigned nodes have all registered a replica. Return those that are left.

    While partitions are left, call it again when an assignment or a copy appears. A partition is founded
    once: by the copies that are registered at that moment, under an assignment that has not changed.

    Raises:
        UnavailableError: the coordinator can't be reached; call it again.
        RemoteProtocolError: the coordinator's records make no sense.
    """
    founded = {item.key for item in (await coordinator.range(FOUNDING)).items}
    missing = [p for p in range(partition_count) if founding_key(p) not in founded]
    if not missing:
        return []
    assignments = {item.key: item for item in (await coordinator.range(ASSIGNMENTS)).items}
    copies = {item.key: item for item in (await coordinator.range(COPIES)).items}
    done = await asyncio.gather(*(_found_partition(coordinator, p, assignments, copies) for p in missing))
    return [p for p, is_founded in zip(missing, done, strict=True) if not is_founded]


async def _found_partition(
    coordinator: Coordinator,
    partition: int,
    assignments: dict[bytes, KeyValue],
    copies: dict[bytes, KeyValue],
) -> bool:
    """Found one partition; return False where that fails, also because the given records are old."""
    wish = assignments.get(assignment_key(partition))
    if wish is None:
        return False
    compares = [absent(founding_key(partition)), unchanged(wish)]
    members: list[tuple[str, str]] = []
    for node_id in decode_value(Assignment, wish).nodes:
        item = copies.get(copy_key(partition, node_id))
        if item is None:
            return False
        copy = decode_value(ReplicaRecord, item)
        members.append((node_id, copy.copy_id))
        compares.append(unchanged(item))
    founding = Founding(tuple(members))
    result = await coordinator.txn(compares, [Put(founding_key(partition), msgspec.msgpack.encode(founding))])
    return result.succeeded
