"""Messages that date a feature's lower rates back (ADR 71)."""

from __future__ import annotations

from tallymark_protocol.messages.base import LongList, Message, Text
from tallymark_protocol.messages.calls import Call, Metrics, NodeCall, Rule
from tallymark_protocol.messages.features import FeatureUpdate
from tallymark_protocol.messages.metrics import Found
from tallymark_protocol.model import Feature
from tallymark_protocol.permissions import Permissions, Right


class BackdateRequest(Message, frozen=True, tag="backdate_rates"):
    """Update a feature, and date its lower rates back. The result is a BackdatingResult."""

    feature: Feature
    found: Found  # the version that the update replaces
    since_ns: int
    is_preview: bool = False
    only: LongList[Text] | None = None  # the names of the rates to date back; None: all


class BackdatingStep(Call, frozen=True, tag="backdating_step"):
    """Date a feature's lower rates back in one partition.

    The answer is a BackdatingResult. The caller repeats the call with the same token until the answer has
    `is_done`.
    """

    partition: int
    token: int
    feature: Feature
    found: Found  # the version that has these rates; a preview reads only its uid
    since_ns: int
    is_preview: bool = False
    only: LongList[Text] | None = None  # the names of the rates to date back; None: all

    rule = Rule(Right.MANAGE, metrics=Metrics.UNCHECKED)

    def _check_further(self, permissions: Permissions) -> None:
        FeatureUpdate(self.feature).check_allowed(permissions)


class StoreBackdating(NodeCall, frozen=True, tag="store_backdating"):
    """Pass a step on to the leader of its partition."""

    step: BackdatingStep


class RateCut(Message, frozen=True):
    """A rate that a backdating lowers."""

    metric: str
    value: str  # the dimension's value, or `otherwise`, or `all` for a flat rate
    former: int  # the highest of the earlier rates that `rate` replaces
    rate: int


class BackdatingResult(Message, frozen=True):
    """What a backdating, or one of its steps, changes."""

    accounts: int = 0
    amount: bytes = bytes(16)  # by how much the usage gets cheaper
    closed_bills: int = 0
    erased_accounts: int = 0
    raised: list[str] = []  # the metrics whose rates rise; a higher rate isn't dated back
    decimals: int | None = None  # of the amount
    is_new: bool = False  # whether a rate changes, even if only for events that arrive later
    # The lowered rates, up to `BACKDATED_RATES_LISTED_MAX`. A step lists them only in a preview.
    lowered: list[RateCut] = []
    lowered_count: int = 0
    is_done: bool = True
