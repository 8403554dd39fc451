"""Messages about retention (ADR 52)."""

from __future__ import annotations

from tallymark_protocol.messages.base import Message
from tallymark_protocol.messages.calls import Call, NodeCall, Rule
from tallymark_protocol.periods.horizons import Horizons
from tallymark_protocol.permissions import Right


class Hold(Message, frozen=True):
    """Something that still needs old data."""

    since_ns: int  # nothing from this instant on may be sealed
    cause: str  # with what ends it


class RetentionGet(Call, frozen=True, tag="retention_get"):
    """Ask a gateway how retention stands. The answer is a RetentionInfo."""

    rule = Rule(Right.MANAGE, Right.ADMIN)


class RetentionInfo(Message, frozen=True):
    """How retention stands in a cluster."""

    retain_daily_months: int  # the longest settings of the stores
    retain_months: int
    horizons: Horizons  # in force
    announced: Horizons
    due_ns: int = 0  # when the announced horizons come into force; 0: none wait
    problems: list[str] = []  # what holds retention back


class HorizonsGet(Message, frozen=True, tag="horizons_get"):
    """Ask how retention stands in a partition. The answer is a PartitionRetention."""


class HorizonsSet(Message, frozen=True, tag="horizons_set"):
    """Announce horizons, or delete the months before announced ones, if the leader agrees.

    The answer is a PartitionRetention.
    """

    horizons: Horizons
    deletes: bool


class LoadsCheck(Message, frozen=True, tag="loads_check"):
    """Refuse versions of a load that have events which retention has sealed.

    The answer is a PartitionRetention.
    """

    name: str
    versions: list[str]


class StoreRetention(NodeCall, frozen=True, tag="store_retention"):
    """A call about retention for the leader of a partition."""

    partition: int
    call: HorizonsGet | HorizonsSet | LoadsCheck


class PartitionRetention(Message, frozen=True):
    """How retention stands in a partition. Only the answer to HorizonsGet has the fields with defaults."""

    horizons: Horizons
    announced: Horizons
    due_ns: int  # from when on the announced horizons may come into force
    now_ns: int  # by the leader's clock
    first_ns: int = 0  # no kept bill has usage or a subscription before this instant
    used: list[int] = []  # the months with events; empty where the leader has no retention
    closed: list[int] = []  # the months that were closed for all accounts whose bills had ended
    finished: list[int] = []  # those of them in which no bill can be open
    holds: list[Hold] = []
    stores: list[str] = []  # with a replica
