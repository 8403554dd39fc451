"""The JSON documents for caps and their usage. Their amounts are in units."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from tallymark import Cap
from tallymark_documents.amounts import AMOUNT, amount_of
from tallymark_documents.fields.kinds import Timestamp, Units
from tallymark_protocol.messages import CapSource


class CapDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """A cap: the most that may be taken in a window. It gives nothing, and changes no bill."""

    code: str  # Names the cap. A plan's or an account's cap replaces one with the same code.
    # For display. Without one, a cap shows the name of the cap that it replaces.
    name: str | UnsetType = UNSET
    amount: Annotated[Any, AMOUNT]
    every: str  # Such as `minute`, `15 minutes`, `hour`, `day`, `week` or `month`.
    # The first use opens a window, such as one of 5 hours, rather than the clock.
    from_first_use: bool = False
    per: str | None = None  # A dimension, such as `member`, whose values each have their own count.
    # Other amounts for named values of `per`, exactly as they are spelt.
    amounts: dict[str, Annotated[Any, AMOUNT]] = {}
    where: dict[str, str] = {}  # Count only the events with this value of one dimension.
    # Whether takes without the dimension are refused, or use one common count.
    if_missing: Literal["refuse", "share"] = "refuse"
    counts: Literal["usage", "overage"] = "usage"  # `overage` caps only the month's overage.
    alert_at_percent: list[int] = []


class CapUsageDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What is used of a cap in its running window."""

    # The value of the cap's dimension. Null: the whole account, or the events without the dimension.
    value: str | None
    amount: Units | None  # Null: unlimited.
    used: Units
    held: Units  # The amount held by reservations.
    left: Units | None  # Null: unlimited.
    resets_at: Timestamp | None  # Null: no window is open.


class CapStateDocument(CapUsageDocument, frozen=True, kw_only=True):
    """A cap that holds for an account, with its usage."""

    feature: str
    cap: CapDocument
    source: CapSource  # Where the cap was set.
    expires_at: Timestamp | None  # When an account's own cap ends; null: never.
    values: list[CapUsageDocument]  # For a cap with `per`: the values with the most usage first.
    value_count: int  # How many values have usage in their running windows.


def cap_of(document: CapDocument, decimals: int | None) -> Cap:
    """Return the cap that a document describes. Raises InvalidRequestError."""
    amounts = {value: amount_of(amount, decimals) for value, amount in document.amounts.items()}
    return Cap(
        **{
            **msgspec.structs.asdict(document),
            "name": document.name or "",
            "amount": amount_of(document.amount, decimals),
            "amounts": amounts,
        }
    )


def caps_of(documents: Sequence[CapDocument] | UnsetType, decimals: int | None) -> list[Cap]:
    """Return the caps of an optional field. Raises InvalidRequestError."""
    return [cap_of(one, decimals) for one in documents or ()]
