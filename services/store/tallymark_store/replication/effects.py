"""Effects: the actions that a replica asks its driver to perform."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from tallymark_store.replication.messages import AnyMessage, Offer, Record
from tallymark_store.replication.ports import DurableState, Membership


class Send(NamedTuple):
    """Send a message and its records to a node."""

    to: str  # node id
    message: AnyMessage
    records: list[Record]


class Persist(NamedTuple):
    """Make this state durable before any later effect."""

    state: DurableState


class CreateKey(NamedTuple):
    """Try to create the leader key under the node's lease. Answer with `key_created` or `key_refused`."""


class DeleteKey(NamedTuple):
    """Delete the leader key if it is the one created at this epoch."""

    epoch: int


class BeginEpoch(NamedTuple):
    """Advance the judge's state to the log's end, append the epoch start record, then call `appended`."""

    epoch: int


class Serve(NamedTuple):
    """The epoch start record is committed: accept appends and reads."""

    epoch: int


class StepDown(NamedTuple):
    """Stop accepting appends, fail the uncommitted ones, and roll the judge back to the applied offset."""

    epoch: int
    reason: str


class AppendMembership(NamedTuple):
    """Append a membership record, then call `appended`."""

    membership: Membership


class Truncated(NamedTuple):
    """The log was truncated at `log_end`, above the high watermark: forget the later records."""

    log_end: int


class Committed(NamedTuple):
    """All records below the high watermark are committed, and are in this replica's log."""

    high_watermark: int


class Discarded(NamedTuple):
    """Discard the replica: reset its log, drop its state, and register its new, already persisted id."""

    copy_id: str


class OfferSnapshot(NamedTuple):
    """Offer a node the newest checkpoint.

    The replica repeats this effect until the node can follow its log again.
    """

    to: str
    epoch: int


class Install(NamedTuple):
    """Fetch this checkpoint from the leader, replace the log and state with it, then call `installed`.

    The replica repeats this effect with each offer, and doesn't change until `installed` is called.
    """

    leader: str
    offer: Offer


class Fault(NamedTuple):
    """This replica is damaged: it no longer counts for any quorum."""

    reason: str
    is_final: bool = True  # False: a start that finds the whole log intact ends the verdict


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

    # Follows the leader whose epoch it has promised. Learners and isolated replicas have this role too.
    FOLLOWER = "follower"
    CANDIDATE = "candidate"  # holds the leader key; collects promises and fetches missing records
    STARTING = "starting"  # was elected; its epoch start record is not committed yet
    LEADER = "leader"
    DAMAGED = "damaged"  # counts for no quorum until a leader tells it to rebuild


LEADING: Final = (Role.STARTING, Role.LEADER)
"""The roles in which a replica appends new records to its log."""
