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


def parting_point(own: Tail, own_end: int, other: Tail, other_end: int, floor: int) -> int:
    """Return the offset where two logs part: below it they are equal.

    `floor`: they are known to be equal up to there. Each epoch has one leader, and so one history. Of the
    highest epoch that both logs have, both hold the first records, and all records before these are the same
    in both (the log matching property; Ongaro, section 5.3).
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
    """State of one replica; see the module."""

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
    ) -> None:
        self.partition = partition
        self.node_id = node_id
        self.instance = instance
        self.log = log
        self.config = config
        self.role = Role.FOLLOWER
        self.epoch = 0  # of its own leadership or candidacy; 0 while it follows
        self.leader = ""  # node id of the leader that it follows; "" where it knows none
        self.why = ""  # the reason for its role: for people
        # Exclusive; committed, and in this log. Never falls. high_watermark <= log_end
        # Records before the log's start were committed when they were dropped.
        self.high_watermark = max(min(state.high_watermark, log.log_end), log.log_start)
        self.durable_end = log.log_end  # exclusive; on disk. durable_end <= log_end
        self.state = state
        self.wish: tuple[str, ...] = ()  # nodes that shall hold the partition, the preferred leader first
        self.history = list(history)  # memberships, ascending by offset; the founding one at -1
        self.new_copy_id = new_copy_id
        self.effects: list[Effect] = []  # what the driver has to do, in order; it takes them after each call
        # Of the coordinator's leader key, as last heard: holder "" = absent, None = not heard yet.
        self.key_holder: str | None = None
        self.key_epoch = 0
        self.creating_key = False  # a CreateKey is under way
        self.candidacy_ns = NEVER  # when to try for the key
        self.invited_until_ns = 0  # until then it tries without waiting: a leader hands over to this copy
        self.not_before_ns = 0  # it doesn't try before
        # Follower: the log below `verified_end` is that of the leader of `verified_epoch`.
        self.verified_epoch = 0
        self.verified_end = 0
        self.acknowledged_end = -1  # the end in the last acknowledgement
        self.leader_end = 0  # the highest known end of a leader's log: tells the own lag
        # Whether this copy has once had everything that its leader had committed, since its start or its last
        # snapshot.
        self.has_caught_up = False
        self.candidate_since_ns = self.led_since_ns = 0
        self.ticked_ns = now_ns  # when `tick` was called last
        # When to ask again for the deletion of this node's key, if the replica doesn't lead by it.
        self.resumed_key_ns = 0
        self.registered: frozenset[str] = frozenset()  # nodes whose copies are registered at the coordinator
        # Nodes whose software can't read this log, as the driver says.
        self.outdated: frozenset[str] = frozenset()
        self.forget_leadership()
        if log.log_end and (last := log.epoch_before(log.log_end)) > state.promised:
            # Records of an epoch got to the disk before the promise to it did.
            self.state = msgspec.structs.replace(state, promised=last, instance="")
        if is_damaged or state.is_damaged or log.log_end < state.high_watermark:
            self.role = Role.DAMAGED
            self.why = (
                "the log is damaged"
                if is_damaged or state.is_damaged
                else f"the log ends at {log.log_end}, below the high watermark {state.high_watermark} recorded before"
            )

    # ------------------------------------------------------------ for all to read

    @property
    def copy_id(self) -> str:
        """The id of this copy."""
        return self.state.copy_id

    @property
    def promised(self) -> int:
        """The highest epoch promised."""
        return self.state.promised

    @property
    def membership(self) -> Membership:
        """The members of the quorum, by this copy's log; none before the founding is known."""
        return self.history[-1] if self.history else _NO_MEMBERS

    @property
    def is_only_member(self) -> bool:
        """Whether this copy is the only member, by its own log."""
        return self.membership.members == (Member(self.node_id, self.copy_id),)

    @property
    def is_member(self) -> bool:
        """Whether this copy is a member, by its own log."""
        return self.membership.has(self.node_id, self.copy_id)

    @property
    def is_contending(self) -> bool:
        """Whether the replica leads, or tries to: it has the leader key, or may have it in a moment."""
        return bool(self.epoch) or self.creating_key

    @property
    def accepts_appends(self) -> bool:
        """Whether clients' events may be appended."""
        return self.role is Role.LEADER and not self.target

    @property
    def has_to_tell(self) -> bool:
        """Whether `appended` has anything to do: there are followers, or a membership was written."""
        return bool(self.followers) or self.membership_due is not None

    @property
    def membership_is_due(self) -> bool:
        """Whether the wish differs from the fact, and the next change may be made."""
        return (
            self.role is Role.LEADER
            and self.membership_due is None
            and self.membership.offset < self.high_watermark
        )

    @property
    def is_only_and_damaged(self) -> bool:
        """Whether this is the partition's only copy, and damaged: it keeps the key, so that readers get the reason.

        A copy that has lost its log knows the founding members at best. But every later member has registered
        first.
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

        An equal epoch of another instance may not: no restarted node resumes one.
        """
        state = self.state
        return epoch > state.promised or (epoch == state.promised and instance == state.instance)

    def promise(self, epoch: int, instance: str, now_ns: int) -> None:
        """Obey this epoch from now on, and no lower one.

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
            # As far as the records are on disk: a log that lacks them after a restart is then known to be
            # damaged.
            high_watermark=max(self.state.high_watermark, min(self.high_watermark, self.durable_end)),
        )
        self.effects.append(Persist(self.state))

    def step_down(self, reason: str, now_ns: int, *, backoff_ns: int = waiting_times.DEPOSED_NS) -> None:
        """Stop leading, or trying to, and delete the leader key.

        That does no harm where another node has the key by now.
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
        """Forget what a candidate or leader knows."""
        # Candidate.
        self.promises: dict[str, Promised] = {}
        self.announce_due_ns = self.fetch_due_ns = NEVER  # when messages are repeated
        self.fetching = ""  # node id of the replica that the candidate fetches records from; "" = none
        # Leader.
        self.followers: dict[str, Progress] = {}  # by node id
        self.start_offset = 0  # of this epoch's start record; nothing is committed before it is
        self.membership_due: Membership | None = None  # asked of the driver, not appended yet
        self.target = ""  # node id that the leadership is handed over to; "" = none
        self.target_until_ns = 0
        self.preferred_since_ns = NEVER  # since when the preferred leader could take over
        # Nodes that would give the leadership up again, as the driver says.
        self.unfit: frozenset[str] = frozenset()

    def consider_candidacy(self, now_ns: int) -> None:
        """Set, or clear, the time at which this copy tries for the key."""
        can_try = (
            self.key_holder == "" and self.role is Role.FOLLOWER and self.is_member and not self.creating_key
        )
        if not can_try:
            self.candidacy_ns = NEVER
            return
        if self.candidacy_ns == NEVER:
            if now_ns < self.invited_until_ns:
                wait_ns = 0
            else:
                wait_ns = self.rank() * self.config.candidacy_step_ns
                if self.log.log_end < self.leader_end:
                    wait_ns += self.config.candidacy_step_ns  # other copies probably have more records
            self.candidacy_ns = max(now_ns + wait_ns, self.not_before_ns)

    def rank(self) -> int:
        """Return this node's place in the order of candidates: the preferred leader is first."""
        if self.node_id in self.wish:
            return self.wish.index(self.node_id)
        nodes = sorted(member.node_id for member in self.membership.members)
        return len(self.wish) + nodes.index(self.node_id)

    def fault(self, reason: str, now_ns: int) -> None:
        """Trust this copy no longer: it counts for nothing from now on."""
        if self.role is Role.DAMAGED:
            return
        if self.epoch:
            self.step_down(reason, now_ns)
        self.role = Role.DAMAGED
        self.why = reason
        self.candidacy_ns = NEVER
        self.state = msgspec.structs.replace(self.state, is_only=self.is_only_member)
        self.effects.append(Fault(reason))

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
        """Read records of the own log from `start` on; where it is damaged, note the fault and return none."""
        try:
            return self.log.read(start, bytes_max)
        except DamagedError as error:
            self.fault(error.message, now_ns)
            return []

    def append(self, records: list[Record]) -> None:
        """Write records and note what memberships they bring. Raises BackpressureError."""
        try:
            self.log.append(records)
        finally:
            self.note_memberships(records)  # of the records that were written

    def note_memberships(self, records: list[Record]) -> None:
        """Note the memberships that records bring."""
        for record in records:
            if record.meta.kind == RecordKind.MEMBERSHIP and record.end <= self.log.log_end:
                self.history.append(Membership(members_of(record), record.meta.base_offset))

    def truncate(self, new_end: int, now_ns: int) -> bool:
        """Cut the log; where that would cut committed records, note a fault and return False.

        Raises BackpressureError.
        """
        if new_end < self.high_watermark:
            self.fault(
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
        """Check that a peer's records follow each other from `base` on, where a record of `epoch` ends.

        Raises:
            RemoteProtocolError: they don't.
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
