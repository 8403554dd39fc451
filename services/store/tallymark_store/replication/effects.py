"""Effects: the actions that a replica asks its driver to perform."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from tallymark_store.replication.messages import AnyMessage, Offer, Record
from tallymark_store.replication.ports import DurableState, Membership


class Send(NamedTuple):
    """Send a message to a node, with the records that belong to it."""

    to: str  # node id
    message: AnyMessage
    records: list[Record]


class Persist(NamedTuple):
    """Make this durable before any later effect."""

    state: DurableState


class CreateKey(NamedTuple):
    """Try to create the leader key under the node's lease. Answer with `key_created` or `key_refused`."""


class DeleteKey(NamedTuple):
    """Delete the leader key if it is the one created at this epoch."""

    epoch: int


class BeginEpoch(NamedTuple):
    """Bring the judge's state to the log's end, append the epoch start record, then call `appended`."""

    epoch: int


class Serve(NamedTuple):
    """The epoch start is committed: take appends and reads."""

    epoch: int


class StepDown(NamedTuple):
    """Take no more appends, refuse those that wait for a commit, and take the judge's state back to the applied offset."""

    epoch: int
    reason: str


class AppendMembership(NamedTuple):
    """Append a membership record, then call `appended`."""

    membership: Membership


class Truncated(NamedTuple):
    """The log was cut at `log_end`, above the high watermark: forget the records behind it."""

    log_end: int


class Committed(NamedTuple):
    """All records below are committed, and in this replica's log."""

    high_watermark: int


class Discarded(NamedTuple):
    """Discard the replica, whose new id is persisted: reset the log, forget all state, register the new replica id."""

    copy_id: str


class OfferSnapshot(NamedTuple):
    """Offer a node the newest checkpoint.

    The replica asks again and again, until the node's log can take its records.
    """

    to: str
    epoch: int


class Install(NamedTuple):
    """Get this checkpoint from the leader, put it in the place of log and state, then call `installed`.

    The replica asks again with each offer. Until `installed` it stays as it is.
    """

    leader: str
    offer: Offer


class Fault(NamedTuple):
    """This replica can't be trusted: it counts for nothing from now on, also after a restart."""

    reason: str


Effect = (
    Send
    | Persist
    | CreateKey
    | DeleteKey
    | BeginEpoch
    | Serve
    | StepDown
    | AppendMembership
    | Truncated
    | Committed
    | Discarded
    | OfferSnapshot
    | Install
    | Fault
)


class Role(enum.Enum):
    """The role of a replica. See docs/internals/replication.md for the transitions."""

    # Obeys the leader that has its promise; also a learner, and a copy without any contact.
    FOLLOWER = "follower"
    CANDIDATE = "candidate"  # has the key; gathers promises, fetches what it lacks
    STARTING = "starting"  # has a majority; its epoch start is not committed yet
    LEADER = "leader"
    DAMAGED = "damaged"  # counts for nothing until a leader has it begin anew


LEADING: Final = (Role.STARTING, Role.LEADER)
"""The roles in which a replica appends to its log by itself."""
