"""The state machine of one replica, which decides who leads and what is committed.

Pure; see docs/internals/replication.md. A method that takes `now_ns` (monotonic, valid within this process)
may add to `effects`. After each such call the driver takes the effects and executes them, in order, before
the next call. `follower`, `election` and `leader` implement the three roles of a replica. Role transitions:

    FOLLOWER --key created--> CANDIDATE --majority, most advanced log--> STARTING --start committed--> LEADER
        ^                         |                                         |                            |
        +-----<--- higher epoch, no majority within the lease, key or lease lost, handed over ---<-------+
    any --damage--> DAMAGED --Rebuild from a leader--> FOLLOWER, as a learner with a new replica id
"""

from __future__ import annotations

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.replication import election, follower, leader, membership_changes, waiting_times
from tallymark_store.replication.effects import LEADING, Role
from tallymark_store.replication.messages import (
    Announce,
    AnyMessage,
    Append,
    Appended,
    Fetch,
    Fetched,
    HandOver,
    Mismatch,
    Offer,
    Promised,
    Rebuild,
    Record,
    Withdraw,
)
from tallymark_store.replication.ports import Membership
from tallymark_store.replication.replica_state import ReplicaState


class Replica(ReplicaState):
    """The state machine of one replica.

    Args:
        partition: the partition's number.
        node_id: this node's id.
        instance: identifies this run of the process.
        log: the recovered log, all of whose records are on disk.
        state: the persisted state.
        config: the timeouts and size limits.
        history: all memberships, oldest first: the founding members if known, then those in the log.
        new_copy_id: returns a random replica id.
        is_damaged: recovery found damage.
        now_ns: the monotonic time.
        is_stopped: the log is intact, but recovery couldn't load the state.
    """

    # These functions of the role modules double as methods, which the driver calls.
    appended = leader.appended
    synced = leader.synced
    next_deadline = leader.next_deadline
    lacks = follower.lacks
    installed = follower.installed
    key_created = election.key_created
    key_refused = election.key_refused
    key_changed = election.key_changed
    hand_over = membership_changes.hand_over
    rebuild_damaged_member = membership_changes.rebuild_damaged_member

    # ------------------------------------------------------------ messages

    def step(self, sender: str, message: AnyMessage, records: list[Record], now_ns: int) -> None:
        """Handle a message from another node's replica.

        Raises:
            RemoteProtocolError: the message is invalid. Nothing has changed.
        """
        if message.partition != self.partition:
            raise RemoteProtocolError(
                f"a message for partition {message.partition} arrived at partition {self.partition}"
            )
        if records and not isinstance(message, Append | Fetched):
            raise RemoteProtocolError("records arrived with a message type that carries none")
        match message:
            case Append():
                follower.on_append(self, sender, message, records, now_ns)
            case Appended():
                leader.on_appended(self, sender, message, now_ns)
            case Mismatch():
                leader.on_mismatch(self, sender, message, now_ns)
            case Announce():
                follower.on_announce(self, sender, message, now_ns)
            case Promised():
                election.on_promised(self, sender, message, now_ns)
            case Fetch():
                follower.on_fetch(self, sender, message, now_ns)
            case Fetched():
                election.on_fetched(self, sender, message, records, now_ns)
            case Rebuild():
                follower.on_rebuild(self, message)
            case Withdraw():
                follower.on_withdraw(self, message, now_ns)
            case HandOver():
                election.on_hand_over(self, sender, message, now_ns)
            case Offer():
                follower.on_offer(self, sender, message, now_ns)
            case _:
                raise RemoteProtocolError("a message that is not for a replica")

    # ------------------------------------------------------------ time

    def tick(self, now_ns: int) -> None:
        """Handle expired timeouts. Call it at `next_deadline()`; earlier and later calls do no harm."""
        self.ticked_ns = now_ns
        if self.role in LEADING:
            leader.tick_leader(self, now_ns)
        else:
            election.tick_candidacy(self, now_ns)

    # ------------------------------------------------------------ the leader's log

    def memberships_below(self, offset: int) -> list[Membership]:
        """Return the known memberships of records below `offset`, the founding one included."""
        return [membership for membership in self.history if membership.offset < offset]

    def damaged(self, reason: str, now_ns: int) -> None:
        """Record that a read has found damage in this replica's log."""
        self.declare_damaged(reason, now_ns, is_final=False)

    def stop_leading_for_good(self, reason: str, now_ns: int) -> None:
        """Never lead again, because the state can't follow the log without a damaged file."""
        self.is_stopped = self.has_damaged_files = True
        self.resign(reason, now_ns)
        self.consider_candidacy(now_ns)

    def resign(self, reason: str, now_ns: int) -> None:
        """Stop leading or campaigning for at least a lease time, because this node is unfit to lead."""
        if self.epoch:
            self.step_down(reason, now_ns, backoff_ns=waiting_times.resigned_backoff_ns(self.config))

    # ------------------------------------------------------------ the coordinator

    def lease_lost(self, now_ns: int) -> None:
        """Stop leading: the node's lease is gone, and the leader key with it."""
        if self.epoch:
            self.step_down("the node's lease was lost", now_ns)

    def set_founding(self, membership: Membership, now_ns: int) -> None:
        """Note the members with which the partition was founded (offset -1)."""
        if not self.history or self.history[0].offset >= 0:
            self.history.insert(0, membership)
            if self.role is Role.FOLLOWER:
                self.consider_candidacy(now_ns)

    def set_assignment(self, nodes: tuple[str, ...], now_ns: int) -> None:
        """Record which nodes should host the partition, with the preferred leader first."""
        self.assignment = nodes
        if self.role in LEADING:
            membership_changes.update_followers(self, now_ns)
            leader.replicate_all(self, now_ns)

    def set_registered(self, nodes: frozenset[str], now_ns: int) -> None:  # noqa: ARG002
        """Record the nodes with a registered replica. No other node has records of the partition."""
        self.registered = nodes
