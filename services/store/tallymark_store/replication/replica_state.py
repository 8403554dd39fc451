"""The state of a replica: its role, its promises and its log.

The functions in `follower`, `election`, `membership_changes` and `leader` advance this state, each module for
one part of the protocol. Nothing here blocks: methods change the state and add to `effects`, which the driver
executes.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.replication import waiting_times
from tallymark_store.replication.effects import (
    LEADING,
    Committed,
    DeleteKey,
    Effect,
    Fault,
    Persist,
    Role,
    Send,
    StepDown,
    Truncated,
)
from tallymark_store.replication.membership import decode_members
from tallymark_store.replication.messages import TAIL_EPOCHS_MAX, AnyMessage, Promised, Record, Tail
from tallymark_store.replication.ports import DurableState, Log, Member, Membership, ReplicaConfig
from tallymark_store.replication.progress import Progress
from tallymark_store.wal import DamagedError, RecordKind

NEVER = 2**63 - 1
_NO_MEMBERS = Membership(())


def divergence_point(own: Tail, own_end: int, other: Tail, other_end: int, floor: int) -> int:
    """Return the offset at which two logs diverge. Below it they are equal.

    The logs are already known to be equal below `floor`. Each epoch has one leader, so in the highest epoch
    that both logs have, one log's records are a prefix of the other's, and all earlier records are equal (the
    log matching property; Ongaro, section 5.3).
    """
    ends = dict(other)
    for epoch, end in reversed(own):
        if epoch in ends:
            return max(floor, min(end, ends[epoch], own_end, other_end))
    return max(floor, 0)


def members_of(record: Record) -> tuple[Member, ...]:
    """Return the members that a membership record names.

    Raises:
        RemoteProtocolError: the record is malformed.
    """
    return decode_members(b"".join(bytes(part) for part in record.parts))


class ReplicaState:
    """The state of one replica; see the module's docstring."""

    def __init__(
        self,
        partition: int,
        *,
        node_id: str,
        instance: str,
        log: Log,
        state: DurableState,
        config: ReplicaConfig,
        history: list[Membership],
        new_copy_id: Callable[[], str],
        is_damaged: bool,
        now_ns: int,
        is_stopped: bool = False,
    ) -> None:
        self.partition = partition
        self.node_id = node_id
        self.instance = instance
        self.log = log
        self.config = config
        self.role = Role.FOLLOWER
        self.epoch = 0  # the epoch in which this replica leads or is a candidate; 0 as a follower
        self.leader = ""  # the node id of the current leader; "" if it is unknown
        self.why = ""  # the reason for the current role, for logs and the status
        # The records below this offset are committed and in this log. It never falls, and never exceeds
        # log_end. Records before the log's start were committed when they were dropped.
        self.high_watermark = max(min(state.high_watermark, log.log_end), log.log_start)
        self.durable_end = log.log_end  # the log below this offset is on disk; durable_end <= log_end
        self.state = state
        # The nodes that should host the partition, preferred leader first.
        self.assignment: tuple[str, ...] = ()
        self.history = list(history)  # memberships, ascending by offset; the founding one at -1
        self.new_copy_id = new_copy_id
        self.effects: list[Effect] = []  # pending effects in order; the driver drains them after each call
        # The last known holder of the leader key at the coordinator: "" = no key, None = not known yet.
        self.key_holder: str | None = None
        self.key_epoch = 0
        self.creating_key = False  # a CreateKey is under way
        self.candidacy_ns = NEVER  # when to compete for the leader key
        self.invited_until_ns = 0  # after a `HandOver`, the replica competes without delay until this time
        self.not_before_ns = 0  # the backoff: the replica doesn't compete before this time
        # Follower: the log below `verified_end` is that of the leader of `verified_epoch`.
        self.verified_epoch = 0
        self.verified_end = 0
        self.acknowledged_end = -1  # the `match_end` of the last acknowledgement
        self.leader_end = 0  # the highest known end of a leader's log, which gives this replica's lag
        # Whether this replica has reached its leader's high watermark at least once since its start or its
        # last snapshot.
        self.has_caught_up = False
        self.candidate_since_ns = self.led_since_ns = 0
        self.ticked_ns = now_ns  # when `tick` was called last
        # When to repeat the request to delete a stale leader key of this node.
        self.resumed_key_ns = 0
        self.registered: frozenset[str] = frozenset()  # the nodes with a registered replica
        # The nodes whose software is too old to read this log. The driver sets them.
        self.outdated: frozenset[str] = frozenset()
        # Whether a file is damaged that some answers need. The log is intact, so the replica votes and
        # acknowledges; but it leads only if no other member does, and the leader has it rebuilt.
        self.has_damaged_files = is_stopped
        self.is_stopped = is_stopped  # the state can't follow the log without that file: it never leads
        self.forget_leadership()
        if log.log_end and (last := log.epoch_before(log.log_end)) > state.promised:
            # The epoch's records reached the disk before the promise of that epoch did.
            self.state = msgspec.structs.replace(state, promised=last, instance="")
        if is_damaged or state.is_damaged or log.log_end < state.high_watermark:
            self.role = Role.DAMAGED
            self.why = (
                "the log is damaged"
                if is_damaged or state.is_damaged
                else f"the log ends at {log.log_end}, "
                f"below the high watermark {state.high_watermark} recorded before"
            )
        elif is_stopped and len(self.membership.members) <= 1:
            self.role, self.why = Role.DAMAGED, "a file is damaged"  # nothing records this on disk

    # ------------------------------------------------------------ properties

    @property
    def copy_id(self) -> str:
        """This replica's id."""
        return self.state.copy_id

    @property
    def promised(self) -> int:
        """The highest epoch promised."""
        return self.state.promised

    @property
    def membership(self) -> Membership:
        """The members according to this replica's log; empty until the founding members are known."""
        return self.history[-1] if self.history else _NO_MEMBERS

    @property
    def is_only_member(self) -> bool:
        """Whether this replica is the only member, according to its own log."""
        return self.membership.members == (Member(self.node_id, self.copy_id),)

    @property
    def is_member(self) -> bool:
        """Whether this replica is a member, according to its own log."""
        return self.membership.has(self.node_id, self.copy_id)

    @property
    def is_contending(self) -> bool:
        """Whether the replica holds the leader key, or has requested it."""
        return bool(self.epoch) or self.creating_key

    @property
    def accepts_appends(self) -> bool:
        """Whether clients' events may be appended."""
        return self.role is Role.LEADER and not self.target

    @property
    def has_replication_work(self) -> bool:
        """Whether `appended` has anything to do: there are followers, or a membership was written."""
        return bool(self.followers) or self.membership_due is not None

    @property
    def may_change_membership(self) -> bool:
        """Whether this leader may propose a membership change: its previous change is committed."""
        return (
            self.role is Role.LEADER
            and self.membership_due is None
            and self.membership.offset < self.high_watermark
        )

    @property
    def is_only_and_damaged(self) -> bool:
        """Whether this replica is damaged and the partition has no other replica.

        Such a replica keeps the leader key, so that callers get the error that explains the damage. A replica
        that has lost its log may know only the founding members, so it checks the registrations: every later
        member was registered before it joined.
        """
        return (
            self.role is Role.DAMAGED
            and self.is_only_member
            and (self.state.is_only or self.registered <= {self.node_id})
        )

    # ------------------------------------------------------------ effects

    def send(self, to: str, message: AnyMessage, records: list[Record] | None = None) -> None:
        """Have the driver send a message."""
        self.effects.append(Send(to, message, records if records is not None else []))

    # ------------------------------------------------------------ promises

    def may_promise(self, epoch: int, instance: str) -> bool:
        """Return whether an epoch may be promised.

        The promised epoch may be promised again only to the same instance, so that a restarted node can't
        resume its old epoch.
        """
        state = self.state
        return epoch > state.promised or (epoch == state.promised and instance == state.instance)

    def promise(self, epoch: int, instance: str, now_ns: int) -> None:
        """Promise an epoch: refuse all lower epochs from now on.

        The promise is persisted before any later message is sent.
        """
        if (epoch, instance) == (self.state.promised, self.state.instance):
            return
        if self.epoch and self.epoch < epoch:
            self.step_down(f"epoch {epoch} has begun", now_ns)
        self.state = msgspec.structs.replace(
            self.state,
            promised=epoch,
            instance=instance,
            # Save the durable part of the high watermark. A log that is shorter after a restart is then known
            # to be damaged.
            high_watermark=max(self.state.high_watermark, min(self.high_watermark, self.durable_end)),
        )
        self.effects.append(Persist(self.state))

    def step_down(self, reason: str, now_ns: int, *, backoff_ns: int = waiting_times.DEPOSED_NS) -> None:
        """Stop leading or campaigning, and delete the leader key.

        The deletion does nothing if another node already holds the key.
        """
        epoch, was = self.epoch, self.role
        self.role = Role.FOLLOWER
        self.why = reason
        self.epoch = 0
        self.leader = ""
        self.verified_epoch = self.verified_end = 0
        self.not_before_ns = now_ns + backoff_ns
        self.candidacy_ns = NEVER
        self.forget_leadership()
        if was in LEADING:
            self.effects.append(StepDown(epoch, reason))
        if epoch:
            self.effects.append(DeleteKey(epoch))

    def forget_leadership(self) -> None:
        """Reset the state that only a candidate or a leader has."""
        # The state of a candidate.
        self.promises: dict[str, Promised] = {}
        self.announce_due_ns = self.fetch_due_ns = NEVER  # when to repeat `Announce` and `Fetch`
        self.fetching = ""  # node id of the replica that the candidate fetches records from; "" = none
        # The state of a leader.
        self.followers: dict[str, Progress] = {}  # by node id
        self.start_offset = 0  # the offset of the epoch start record, which must commit before any other
        self.membership_due: Membership | None = None  # proposed to the driver, but not appended yet
        self.target = ""  # node id that the leadership is handed over to; "" = none
        self.target_until_ns = 0
        self.preferred_since_ns = NEVER  # since when the preferred leader has been ready to take over
        # The nodes that are unfit to lead. `Fitness` sets them.
        self.unfit: frozenset[str] = frozenset()

    def consider_candidacy(self, now_ns: int) -> None:
        """Set or clear the time at which this replica competes for the leader key."""
        can_try = (
            self.key_holder == "" and self.role is Role.FOLLOWER and self.is_member and not self.creating_key
        )
        if not can_try or self.is_stopped:
            self.candidacy_ns = NEVER
            return
        if self.candidacy_ns == NEVER:
            if now_ns < self.invited_until_ns:
                wait_ns = 0
            else:
                wait_ns = self.rank() * self.config.candidacy_step_ns
                if self.log.log_end < self.leader_end:
                    wait_ns += self.config.candidacy_step_ns  # other replicas probably have more records
                if self.has_damaged_files:
                    wait_ns += (len(self.membership.members) - 1) * 2 * self.config.candidacy_step_ns
            self.candidacy_ns = max(now_ns + wait_ns, self.not_before_ns)

    def rank(self) -> int:
        """Return this node's rank among the candidates. The preferred leader has rank 0."""
        if self.node_id in self.assignment:
            return self.assignment.index(self.node_id)
        nodes = sorted(member.node_id for member in self.membership.members)
        return len(self.assignment) + nodes.index(self.node_id)

    def declare_damaged(self, reason: str, now_ns: int, *, is_final: bool = True) -> None:
        """Declare this replica damaged, so that it counts for no quorum. `is_final` is as in `Fault`."""
        if self.role is Role.DAMAGED:
            return
        if self.epoch:
            self.step_down(reason, now_ns)
        self.role = Role.DAMAGED
        self.why = reason
        self.candidacy_ns = NEVER
        self.state = msgspec.structs.replace(self.state, is_only=self.is_only_member)
        self.effects.append(Fault(reason, is_final))

    # ------------------------------------------------------------ the log

    def tail(self) -> Tail:
        """Return where the log's last epochs end."""
        return self.log.tail(self.log.log_end, TAIL_EPOCHS_MAX)

    def commit(self, end: int) -> None:
        """Note that everything below `end` is committed; a lower end than before changes nothing."""
        if end > self.high_watermark:
            self.high_watermark = end
            self.effects.append(Committed(end))

    def read(self, start: int, bytes_max: int, now_ns: int) -> list[Record]:
        """Read this log's records from `start` on.

        On damage, call `declare_damaged` and return no records.
        """
        try:
            return self.log.read(start, bytes_max)
        except DamagedError as error:
            self.declare_damaged(error.message, now_ns, is_final=False)
            return []

    def append(self, records: list[Record]) -> None:
        """Append records, and apply the membership records among them. Raises BackpressureError."""
        try:
            self.log.append(records)
        finally:
            self.apply_memberships(records)  # even after a failure, some records may have been written

    def apply_memberships(self, records: list[Record]) -> None:
        """Add the membership records that were written to the history."""
        for record in records:
            if record.meta.kind == RecordKind.MEMBERSHIP and record.end <= self.log.log_end:
                self.history.append(Membership(members_of(record), record.meta.base_offset))

    def truncate(self, new_end: int, now_ns: int) -> bool:
        """Truncate the log. If that would drop committed records, call `declare_damaged` and return False.

        Raises BackpressureError.
        """
        if new_end < self.high_watermark:
            self.declare_damaged(
                f"the leader's log diverges from this log at {new_end}, below the high watermark "
                f"{self.high_watermark}",
                now_ns,
            )
            return False
        self.log.truncate(new_end)
        self.durable_end = min(self.durable_end, new_end)
        self.verified_end = min(self.verified_end, new_end)
        while self.history and self.history[-1].offset >= new_end:
            self.history.pop()
        self.effects.append(Truncated(new_end))
        return True

    def check_records(self, records: list[Record], base: int, epoch: int, epoch_max: int) -> None:
        """Check that a peer's records are consecutive from `base` on, where a record of `epoch` ends.

        Raises:
            RemoteProtocolError: the records have a gap or an invalid epoch.
        """
        at = base
        for record in records:
            meta = record.meta
            if (
                meta.partition != self.partition
                or meta.base_offset != at
                or meta.count < 1
                or meta.epoch < epoch
            ):
                raise RemoteProtocolError(f"partition {self.partition}: the records are not consecutive")
            if meta.epoch > epoch_max:
                raise RemoteProtocolError(
                    f"partition {self.partition}: a record has a later epoch than its leader"
                )
            if meta.kind == RecordKind.MEMBERSHIP:
                members_of(record)
            at, epoch = record.end, meta.epoch
