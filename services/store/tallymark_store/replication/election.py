"""Leader election: when a replica competes for the leader key, and how a candidate becomes the leader.

The key determines the epoch, the promises fence off all lower epochs, and the most advanced log in a majority
contains every committed record.
"""

from __future__ import annotations

from tallymark_store.replication import follower, leader, waiting_times
from tallymark_store.replication.effects import BeginEpoch, CreateKey, DeleteKey, Role
from tallymark_store.replication.messages import Announce, Fetch, Fetched, HandOver, Promised, Record
from tallymark_store.replication.replica_state import NEVER, ReplicaState, divergence_point

# ------------------------------------------------------------ the key


def tick_candidacy(replica: ReplicaState, now_ns: int) -> None:
    """Compete for the leader key, or continue a candidacy, if a deadline has passed."""
    if replica.is_only_and_damaged:
        return
    if (
        replica.role is not Role.CANDIDATE
        and replica.key_holder == replica.node_id
        and not replica.creating_key
    ):
        # The key is stale: an earlier process created it, or its deletion failed while the coordinator was
        # unreachable.
        if now_ns >= replica.resumed_key_ns:
            replica.resumed_key_ns = now_ns + replica.config.lease_ns // 2
            replica.effects.append(DeleteKey(replica.key_epoch))
        return
    if replica.role is Role.FOLLOWER:
        replica.consider_candidacy(now_ns)
        if now_ns >= replica.candidacy_ns:
            replica.candidacy_ns = NEVER
            replica.creating_key = True
            replica.effects.append(CreateKey())
    elif replica.role is Role.CANDIDATE:
        _tick_candidate(replica, now_ns)


def _tick_candidate(replica: ReplicaState, now_ns: int) -> None:
    if now_ns - replica.candidate_since_ns > replica.config.lease_ns:
        others = [m.node_id for m in replica.membership.members if m.node_id != replica.node_id]
        missing = [node for node in others if node not in replica.promises]
        replica.step_down(
            f"no majority answered within the lease time; missing: {', '.join(missing) or 'none'}",
            now_ns,
            backoff_ns=waiting_times.unanswered_backoff_ns(replica.config, replica.rank()),
        )
        return
    if now_ns >= replica.announce_due_ns:
        _announce(replica, now_ns)
    if now_ns >= replica.fetch_due_ns:
        replica.fetching = ""
        _fetch_or_lead(replica, now_ns)


def on_hand_over(replica: ReplicaState, sender: str, message: HandOver, now_ns: int) -> None:
    """Handle a leader's invitation to take over the leadership."""
    if message.epoch != replica.promised or sender != replica.leader:
        return
    replica.invited_until_ns = now_ns + replica.config.lease_ns
    replica.candidacy_ns = NEVER
    replica.consider_candidacy(now_ns)


def key_created(replica: ReplicaState, epoch: int, now_ns: int) -> None:
    """Become a candidate, because `CreateKey` has succeeded with this epoch."""
    replica.creating_key = False
    replica.key_holder, replica.key_epoch = replica.node_id, epoch
    if replica.role is not Role.FOLLOWER or not replica.is_member or replica.is_stopped:
        replica.effects.append(DeleteKey(epoch))
        return
    if epoch <= replica.promised:
        # This replica has promised an epoch that is at least as high. Only a later key can get a higher
        # epoch.
        replica.why = f"the epoch {epoch} of the key is not above the promised {replica.promised}"
        replica.not_before_ns = now_ns + waiting_times.KEY_REFUSED_NS
        replica.effects.append(DeleteKey(epoch))
        return
    replica.promise(epoch, replica.instance, now_ns)
    replica.role = Role.CANDIDATE
    replica.epoch = epoch
    replica.leader = ""
    replica.why = "the leader key was created"
    replica.candidate_since_ns = now_ns
    replica.promises = {}
    replica.verified_epoch = replica.verified_end = 0
    _announce(replica, now_ns)
    _fetch_or_lead(replica, now_ns)


def key_refused(replica: ReplicaState, now_ns: int) -> None:
    """Schedule a retry of `CreateKey`: another node holds the key, or the coordinator is unreachable."""
    replica.creating_key = False
    replica.not_before_ns = max(replica.not_before_ns, now_ns + waiting_times.KEY_REFUSED_NS)
    replica.consider_candidacy(now_ns)


def key_changed(replica: ReplicaState, holder: str, epoch: int, now_ns: int) -> None:
    """Record that `holder` has held the leader key since `epoch`. "" means that the key was deleted.

    The driver also calls this with the current key at startup, and whenever its watch restarts.
    """
    if epoch < replica.key_epoch:
        return  # a late message about an earlier key
    replica.key_holder, replica.key_epoch = holder, epoch
    if replica.epoch and holder != replica.node_id and epoch > replica.epoch:
        replica.step_down(f"{holder or 'another node'} has the leader key now", now_ns)
    elif replica.epoch and holder == "" and epoch >= replica.epoch:
        replica.step_down("the leader key was deleted", now_ns)
    elif replica.epoch and holder == replica.node_id and epoch > replica.epoch:
        replica.step_down("the leader key was recreated", now_ns)
    if holder:
        replica.candidacy_ns = NEVER
    else:
        replica.consider_candidacy(now_ns)


# ------------------------------------------------------------ the majority


def _announce(replica: ReplicaState, now_ns: int) -> None:
    replica.announce_due_ns = now_ns + replica.config.resend_ns
    for member in replica.membership.members:
        if member.node_id != replica.node_id and member.node_id not in replica.promises:
            replica.send(
                member.node_id, Announce(replica.partition, replica.epoch, replica.instance, replica.copy_id)
            )


def on_promised(replica: ReplicaState, sender: str, message: Promised, now_ns: int) -> None:
    """Handle a member's response to this candidate's announcement."""
    if replica.role is not Role.CANDIDATE or message.epoch != replica.epoch:
        return
    if not message.granted:
        if not message.is_damaged:
            replica.step_down(
                f"{sender} has promised epoch {message.promised}",
                now_ns,
                backoff_ns=waiting_times.KEY_REFUSED_NS,
            )
        return
    if not replica.membership.has(sender, message.copy_id):
        return  # a non-member, such as a wiped replica, has no vote
    before = replica.promises.get(sender)
    if sender == replica.fetching and before is not None and message.log_start > before.log_start:
        replica.fetching = ""  # the sender has since dropped the requested records
        replica.fetch_due_ns = NEVER
    replica.promises[sender] = message
    _fetch_or_lead(replica, now_ns)


def _fetch_or_lead(replica: ReplicaState, now_ns: int) -> None:
    """Once a majority has promised, fetch the records that this log lacks, then become the leader."""
    while replica.role is Role.CANDIDATE and not replica.fetching:
        membership = replica.membership
        if not membership.has(replica.node_id, replica.copy_id):
            replica.step_down("according to the most advanced log, this replica is not a member", now_ns)
            return
        granted = [
            (node, promise)
            for node, promise in replica.promises.items()
            if membership.has(node, promise.copy_id)
        ]
        if len(granted) + 1 < membership.quorum:
            # Fetched records may have brought a newer membership: ask the new members, too.
            if any(m.node_id not in replica.promises for m in membership.members):
                replica.announce_due_ns = min(replica.announce_due_ns, now_ns)
            return
        own = (replica.log.epoch_before(replica.log.log_end), replica.log.log_end)
        best, best_at = "", own
        for node, promise in granted:
            at = (promise.tail[-1][0] if promise.tail else 0, promise.log_end)
            if at > best_at:
                best, best_at = node, at
        if not best:
            _become_leader(replica, granted, now_ns)
            return
        promise = replica.promises[best]
        point = divergence_point(
            replica.tail(), replica.log.log_end, promise.tail, promise.log_end, replica.high_watermark
        )
        if point < promise.log_start:
            replica.step_down(
                f"the records that this log lacks from {point} on were dropped from the log of {best}, which "
                "begins at "
                f"{promise.log_start}: that node must lead",
                now_ns,
                backoff_ns=waiting_times.resigned_backoff_ns(replica.config),
            )
            return
        replica.fetching = best
        replica.fetch_due_ns = now_ns + replica.config.resend_ns
        replica.send(
            best,
            Fetch(
                replica.partition, replica.epoch, replica.log.log_end, replica.high_watermark, replica.tail()
            ),
        )


def _become_leader(replica: ReplicaState, granted: list[tuple[str, Promised]], now_ns: int) -> None:
    known = max((promise.high_watermark for _, promise in granted), default=0)
    if known > replica.log.log_end:
        # The majority lacks committed records, and leading would lose them silently.
        replica.declare_damaged(
            f"the log of a majority ends at {replica.log.log_end}, below the committed offset {known}", now_ns
        )
        return
    replica.announce_due_ns = replica.fetch_due_ns = NEVER
    replica.role = Role.STARTING
    replica.leader = replica.node_id
    replica.why = f"{len(granted) + 1} of {len(replica.membership.members)} members have promised"
    leader.lead(replica, granted, now_ns)
    replica.effects.append(BeginEpoch(replica.epoch))


def on_fetched(
    replica: ReplicaState, sender: str, message: Fetched, records: list[Record], now_ns: int
) -> None:
    """Append the records that this candidate has fetched from a more advanced member."""
    if replica.role is not Role.CANDIDATE or message.epoch != replica.epoch or sender != replica.fetching:
        return
    base = message.base
    if base > replica.log.log_end or replica.log.epoch_before(base) < 0:
        return  # a response to an earlier request; the timer repeats the current one
    replica.check_records(records, base, replica.log.epoch_before(base), replica.epoch)
    if not records:
        return  # the timer repeats the request
    end = replica.log.log_end
    if not follower.append_from_leader(replica, records, base, now_ns):
        return
    replica.fetching = ""
    replica.fetch_due_ns = NEVER
    if replica.log.log_end == end and replica.log.log_end < records[-1].end:
        replica.step_down(
            "there is no space for the records that this log lacks",
            now_ns,
            backoff_ns=waiting_times.resigned_backoff_ns(replica.config),
        )
        return
    _fetch_or_lead(replica, now_ns)
