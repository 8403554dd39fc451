"""Decides whether a store is fit to lead, based on its clock, the free space in its log, and its files.

`peer_states` defines the rules. `Fitness` applies them: it resigns leaderships that this node can't exercise,
tells leaders which other members are unfit, and has them rebuild the members that have damaged files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from tallymark_runtime.system.clock import Clock
from tallymark_store.fold.rules import VERSION as RULES_VERSION
from tallymark_store.replication.effects import LEADING, Role
from tallymark_store.replication.membership_changes import is_alive, member_followers
from tallymark_store.replication.peer_states import (
    PeerStates,
    is_any_clock_skewed,
    skew_from_majority_ns,
    skew_of_new_leader_ns,
)
from tallymark_store.replication.replica import Replica
from tallymark_store.replication.wire import StoreStatus
from tallymark_store.wal import Wal

_log = logging.getLogger(__name__)

_NEVER = 2**63 - 1


class Fitness:
    """Decides whether this store and its peers are fit to lead. Part of `driver.Replicating`.

    Args:
        wal: the store's log.
        clock: the store's clock.
        replicas: the driver's replicas by partition, as a live mapping.
        node_id: this store's id.
        lease_ns: how long the log may be full, or its disk may hang, before a leader hands over.
        call: calls a replica's method: `Replicating.call`.

    Attributes:
        peers: what the other stores have reported about their clocks and free space.
        rules_known: by store, the newest rules version that it supports. Each change replaces the mapping.
        seems_intact: tells whether all files of a partition's replica are open, and none is suspected of
            damage. `has_damaged_files` is set only later, when the damage is confirmed.
    """

    def __init__(
        self,
        wal: Wal,
        clock: Clock,
        replicas: dict[int, Replica],
        *,
        node_id: str,
        lease_ns: int,
        call: Callable[..., None],
    ) -> None:
        self._wal = wal
        self._clock = clock
        self._replicas = replicas
        self._node_id = node_id
        self._lease_ns = lease_ns
        self._call: Callable[[int, Callable[..., None], Any], None] = call
        self.peers = PeerStates()
        self._synced_end = wal.synced_end
        self._synced_ns = clock.monotonic_ns()  # when the log was last idle or last finished a sync
        self._lacks_space = False  # the log is full, or its disk hangs
        self._lacks_since_ns = _NEVER
        self._some_differ = False  # at the last check, some store was unfit
        self._damaged: tuple[int, ...] = ()  # at the last check, the partitions with damaged files here
        self.rules_known: Mapping[str, int] = {}
        self.seems_intact: Callable[[int], bool] = lambda _number: True

    def status(self) -> StoreStatus:
        """Return the status that this store sends with each bundle."""
        return StoreStatus(self._clock.now_ns(), self._lacks_space, RULES_VERSION, self._damaged)

    def heard(self, sender: str, status: StoreStatus) -> None:
        """Record the status that another store has sent."""
        self.peers.heard(
            sender,
            wall_ns=status.wall_ns,
            is_full=status.is_full,
            now_ns=self._clock.monotonic_ns(),
            rules_version=status.rules_version,
            damaged=status.damaged,
        )
        if status.rules_version != self.rules_known.get(sender):
            self.rules_known = {**self.rules_known, sender: status.rules_version}

    def outdated(self, version: int) -> frozenset[str]:
        """Return the stores that don't support this rules version, according to their last status."""
        return frozenset(store for store, known in self.rules_known.items() if known < version)

    def _differences(self, replica: Replica, wall_ns: int, now_ns: int) -> list[int]:
        """Return how far the other members' clocks are ahead of this node's, where that is known."""
        members = [member.node_id for member in replica.membership.members if member.node_id != self._node_id]
        return list(self.peers.differences(members, wall_ns, now_ns).values())

    def clock_differences(self) -> dict[str, int]:
        """Return how far each recently heard store's clock is ahead of this node's."""
        return self.peers.all_differences(self._clock.now_ns(), self._clock.monotonic_ns())

    def clock_fault(self, number: int, wall_ns: int | None = None) -> str:
        """Return why this node's clock is too skewed to timestamp a partition's records, or "".

        `wall_ns` is the clock's reading, by default the current one.
        """
        now_ns = self._clock.monotonic_ns()
        wall_ns = self._clock.now_ns() if wall_ns is None else wall_ns
        replica = self._replicas.get(number)
        if replica is None or len(replica.membership.members) == 1:
            return ""
        by_ns = skew_from_majority_ns(
            self._differences(replica, wall_ns, now_ns), len(replica.membership.members)
        )
        return _clock_skew_message(by_ns, "a majority of members")

    def may_begin(self, number: int, *, must_decide: bool) -> bool:
        """Return whether this node's clock may timestamp an epoch start record; False while undecided.

        The rule is stricter than for an established leader, because the clock of a node that has just started
        may be wrong by any amount. If some members' clocks differ and other members haven't reported yet, the
        node waits for those members unless it `must_decide`. If the clock is unfit, the replica resigns.
        """
        replica = self._replicas[number]
        members = len(replica.membership.members)
        differences = self._differences(replica, self._clock.now_ns(), self._clock.monotonic_ns())
        if not is_any_clock_skewed(differences):
            return True
        by_ns = skew_from_majority_ns(differences, members)
        if not by_ns and len(differences) + 1 < members and not must_decide:
            return False
        by_ns = by_ns or skew_of_new_leader_ns(differences)
        if by_ns:
            self._call(number, replica.resign, _clock_skew_message(by_ns, "the reachable members"))
            return False
        return True

    def rules_version(self, number: int, *, has_events: bool = True) -> int:
        """Return the newest rules version that all of a partition's stores support; 0 if one is silent.

        A store that is about to get a replica counts too, because it will need the whole log. A log without
        events ignores silent stores: under the oldest rules its first events would draw on no feature.
        """
        replica, now_ns = self._replicas[number], self._clock.monotonic_ns()
        nodes = {member.node_id for member in replica.membership.members} | set(replica.followers)
        nodes.discard(self._node_id)
        known = [self.peers.rules_version(node, now_ns) for node in nodes]
        return min([RULES_VERSION, *(version for version in known if version or has_events)])

    def others_have_space(self, number: int) -> bool:
        """Return whether another member of the partition last reported free space in its log."""
        now_ns = self._clock.monotonic_ns()
        members = self._replicas[number].membership.members
        return any(
            member.node_id != self._node_id and self.peers.has_space(member.node_id, now_ns)
            for member in members
        )

    def consider(self, now_ns: int) -> None:
        """Give up the leaderships for which this node is unfit, and tell its leaders the unfit members."""
        self._check_space(now_ns)
        self._damaged = tuple(number for number, one in self._replicas.items() if one.has_damaged_files)
        some_differ = (
            self._lacks_space
            or bool(self._damaged)
            or not self.peers.all_are_fit(self._clock.now_ns(), now_ns)
        )
        if not some_differ and not self._some_differ:
            return
        self._some_differ = some_differ
        for number, replica in sorted(self._replicas.items()):
            if replica.role not in LEADING:
                continue
            fault = self.clock_fault(number)
            if fault:
                self._call(number, replica.resign, fault)
            elif replica.role is Role.LEADER:
                replica.unfit = self._unfit_members(replica, now_ns)
                if now_ns - self._lacks_since_ns >= self._lease_ns:
                    self._hand_over(number, replica, "the log is full", now_ns)
                elif replica.has_damaged_files:
                    self._hand_over(number, replica, "a file is damaged", now_ns)
                elif (damaged := self._damaged_followers(replica, now_ns)) and self.seems_intact(number):
                    self._call(number, replica.rebuild_damaged_member, damaged)

    def _damaged_followers(self, replica: Replica, now_ns: int) -> frozenset[str]:
        has_damage = self.peers.has_damaged_files
        return frozenset(node for node in replica.followers if has_damage(node, replica.partition, now_ns))

    def has_undamaged_peer(self, number: int) -> bool:
        """Return whether another member may answer in this replica's stead: it is up, and not damaged.

        A follower doesn't know the other members' state, and assumes so.
        """
        replica, now_ns = self._replicas.get(number), self._clock.monotonic_ns()
        if replica is None or replica.role is not Role.LEADER:
            return replica is None or len(replica.membership.members) > 1
        damaged = self._damaged_followers(replica, now_ns)
        return any(
            is_alive(replica, one, now_ns) and not one.is_damaged and one.node_id not in damaged
            for one in member_followers(replica)
            if one.next_offset >= replica.log.log_start  # otherwise it waits for this replica's snapshot
        )

    def _check_space(self, now_ns: int) -> None:
        """Update `_lacks_space`. A hanging disk counts as full, because the log's buffer then fills up."""
        end = self._wal.synced_end
        if self._wal.idle or end != self._synced_end:
            self._synced_end, self._synced_ns = end, now_ns
        self._lacks_space = self._wal.full or now_ns - self._synced_ns >= self._lease_ns
        self._lacks_since_ns = min(self._lacks_since_ns, now_ns) if self._lacks_space else _NEVER

    def _unfit_members(self, replica: Replica, now_ns: int) -> frozenset[str]:
        """Return the members that couldn't keep the leadership, for a full log, damage or a skewed clock."""
        nodes = [member.node_id for member in replica.membership.members]
        found = self.peers.differences(nodes, self._clock.now_ns(), now_ns)
        if self._node_id in nodes:
            found[self._node_id] = 0
        unfit = {node for node in nodes if self.peers.is_full(node, now_ns)}
        unfit |= self._damaged_followers(replica, now_ns)
        for node, own_ns in found.items():
            others = [other_ns - own_ns for other, other_ns in found.items() if other != node]
            if skew_from_majority_ns(others, len(nodes)) or skew_of_new_leader_ns(others):
                unfit.add(node)
        return frozenset(unfit)

    def _hand_over(self, number: int, replica: Replica, why: str, now_ns: int) -> None:
        """Hand over to a caught-up member that is fit to lead, if there is one."""
        if not replica.accepts_appends:
            return  # the leadership is being handed over
        best, best_end = "", -1
        for node, progress in replica.followers.items():
            if (
                replica.membership.has(node, progress.copy_id)
                and not progress.is_damaged
                and not progress.is_probing
                and progress.next_offset >= replica.log.log_end
                and node not in replica.unfit
                and self.peers.has_space(node, now_ns)
                and progress.match_end > best_end
            ):
                best, best_end = node, progress.match_end
        if best:
            _log.warning("partition %d: %s: handing leadership to %s", number, why, best)
            self._call(number, replica.hand_over, best)


def _clock_skew_message(by_ns: int, whose: str) -> str:
    if not by_ns:
        return ""
    side = "behind" if by_ns > 0 else "ahead of"
    return f"this node's clock is {abs(by_ns) / 1e9:.1f} s {side} the clocks of {whose}: correct the clock"
