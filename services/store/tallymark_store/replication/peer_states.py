"""Tracks the clocks and free log space of other stores, and defines which clocks may set log time.

Appends are stamped with the leader's wall clock, and log time never moves backwards: it drives the windows of
event ids and producers, and it seals periods. A leader whose clock differs from a majority's clocks by more
than `CLOCK_DIFFERENCE_MAX_NS` therefore stamps nothing, and lets another member lead.

A peer's clock is stored as its offset from this node's monotonic time, so a step of the local wall clock is
detected immediately. The timestamp in a bundle is stale by the bundle's transit time, so the largest offset
within a second is used: its bundle was the fastest. Pure: time is an argument.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

CLOCK_DIFFERENCE_MAX_NS: Final = 10_000_000_000
HEARD_NS: Final = 5_000_000_000  # a peer's status is ignored once it is older than this
_BEST_NS: Final = 1_000_000_000  # a clock offset of this age may be replaced by a smaller one
_ANY_NS: Final = 2**63
_PEERS_MAX: Final = 1_024


class _Peer:
    __slots__ = ("damaged", "distance_ns", "distance_since_ns", "heard_ns", "is_full", "rules_version")

    def __init__(self) -> None:
        self.distance_ns = 0  # the peer's wall time minus this node's monotonic time
        self.distance_since_ns = -1  # when `distance_ns` was measured; -1 = never
        self.heard_ns = 0
        self.is_full = False
        self.rules_version = 1
        self.damaged: Collection[int] = ()  # the partitions with damaged files


class PeerStates:
    """The last status of each peer, with its clock and its free log space, by node id.

    Attributes:
        low_ns, high_ns: bounds for a quick check. While this node's wall time minus its monotonic time lies
            between them, its clock agrees with every known peer's.
    """

    def __init__(self) -> None:
        self._peers: dict[str, _Peer] = {}
        self.low_ns = -_ANY_NS
        self.high_ns = _ANY_NS

    def heard(
        self,
        node_id: str,
        *,
        wall_ns: int,
        is_full: bool,
        now_ns: int,
        rules_version: int = 1,
        damaged: Collection[int] = (),
    ) -> None:
        """Record the status in a peer's bundle.

        Args:
            node_id: the sender.
            wall_ns: the sender's wall time when the bundle was made; 0 = unknown.
            is_full: whether the sender's log is full.
            now_ns: this node's monotonic time.
            rules_version: the newest rules version that the sender supports.
            damaged: the partitions whose replicas on the sender have damaged files.
        """
        peer = self._peers.get(node_id)
        if peer is None:
            if len(self._peers) >= _PEERS_MAX:
                self._peers = {
                    node: other for node, other in self._peers.items() if now_ns - other.heard_ns <= HEARD_NS
                }
                if len(self._peers) >= _PEERS_MAX:
                    return
            peer = self._peers[node_id] = _Peer()
        peer.heard_ns = now_ns
        peer.is_full = is_full
        peer.rules_version = rules_version
        peer.damaged = damaged
        distance_ns = wall_ns - now_ns
        if wall_ns and (
            peer.distance_since_ns < 0
            or distance_ns >= peer.distance_ns
            or now_ns - peer.distance_since_ns > _BEST_NS
        ):
            peer.distance_ns = distance_ns
            peer.distance_since_ns = now_ns
            known = [other.distance_ns for other in self._peers.values() if other.distance_since_ns >= 0]
            self.low_ns = max(known) - CLOCK_DIFFERENCE_MAX_NS
            self.high_ns = min(known) + CLOCK_DIFFERENCE_MAX_NS

    def difference_ns(self, node_id: str, wall_ns: int, now_ns: int) -> int | None:
        """Return how far a peer's clock is ahead of this node's; None without a recent status.

        Args:
            node_id: the peer.
            wall_ns: this node's current wall time.
            now_ns: this node's monotonic time.
        """
        peer = self._peers.get(node_id)
        if peer is None or peer.distance_since_ns < 0 or now_ns - peer.distance_since_ns > HEARD_NS:
            return None
        return peer.distance_ns + now_ns - wall_ns

    def differences(self, node_ids: Iterable[str], wall_ns: int, now_ns: int) -> dict[str, int]:
        """Return how far these peers' clocks are ahead of this node's, for peers with a recent status."""
        found = {}
        for node_id in node_ids:
            difference_ns = self.difference_ns(node_id, wall_ns, now_ns)
            if difference_ns is not None:
                found[node_id] = difference_ns
        return found

    def all_differences(self, wall_ns: int, now_ns: int) -> dict[str, int]:
        """Return the `differences` of all peers, ordered by node id."""
        return self.differences(sorted(self._peers), wall_ns, now_ns)

    def has_space(self, node_id: str, now_ns: int) -> bool:
        """Return whether a peer has recently reported free space in its log."""
        peer = self._peers.get(node_id)
        return peer is not None and now_ns - peer.heard_ns <= HEARD_NS and not peer.is_full

    def is_full(self, node_id: str, now_ns: int) -> bool:
        """Return whether a peer has recently reported that its log is full."""
        peer = self._peers.get(node_id)
        return peer is not None and now_ns - peer.heard_ns <= HEARD_NS and peer.is_full

    def has_damaged_files(self, node_id: str, number: int, now_ns: int) -> bool:
        """Return whether a peer has recently reported a damaged file in its replica of a partition."""
        peer = self._peers.get(node_id)
        return peer is not None and now_ns - peer.heard_ns <= HEARD_NS and number in peer.damaged

    def rules_version(self, node_id: str, now_ns: int) -> int:
        """Return the newest rules version that a peer supports; 0 without a recent status."""
        peer = self._peers.get(node_id)
        return 0 if peer is None or now_ns - peer.heard_ns > HEARD_NS else peer.rules_version

    def all_are_fit(self, wall_ns: int, now_ns: int) -> bool:
        """Return whether all recently heard peers have free space, intact files and unskewed clocks."""
        for node_id, peer in self._peers.items():
            difference_ns = self.difference_ns(node_id, wall_ns, now_ns)
            if difference_ns is not None and abs(difference_ns) > CLOCK_DIFFERENCE_MAX_NS:
                return False
            if (peer.is_full or peer.damaged) and now_ns - peer.heard_ns <= HEARD_NS:
                return False
        return True


def skew_from_majority_ns(differences: Iterable[int], member_count: int) -> int:
    """Return how far a majority's clocks are ahead of this node's; negative if they are behind.

    Returns 0 unless a majority of all members differs in the same direction by more than the limit.

    Args:
        differences: how far each other member's clock is ahead of this node's, where that is known.
        member_count: the number of members, including this node.
    """
    ahead, behind = _skews_beyond_limit(differences)
    quorum = member_count // 2 + 1
    if len(ahead) >= quorum:
        return min(ahead)
    if len(behind) >= quorum:
        return max(behind)
    return 0


def skew_of_new_leader_ns(differences: Iterable[int]) -> int:
    """Like `skew_from_majority_ns`, but for a new leader: a majority of the known clocks suffices.

    In a tie the slower clocks win, because log time that lags can catch up, while log time that ran ahead
    can't be rolled back. At least one member is therefore always fit to lead.
    """
    known = list(differences)
    ahead, behind = _skews_beyond_limit(known)
    if 2 * len(behind) >= len(known) + 1:
        return max(behind)
    if 2 * len(ahead) > len(known) + 1:
        return min(ahead)
    return 0


def is_any_clock_skewed(differences: Iterable[int]) -> bool:
    """Return whether any clock differs from this node's by more than the limit."""
    return any(abs(difference) > CLOCK_DIFFERENCE_MAX_NS for difference in differences)


def _skews_beyond_limit(differences: Iterable[int]) -> tuple[list[int], list[int]]:
    ahead, behind = [], []
    for difference in differences:
        if difference > CLOCK_DIFFERENCE_MAX_NS:
            ahead.append(difference)
        elif difference < -CLOCK_DIFFERENCE_MAX_NS:
            behind.append(difference)
    return ahead, behind
