"""The JSON documents for caps and their usage. Their amounts are in units."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from tallymark import Cap, CapState, CapUsage
from tallymark_documents import values
from tallymark_documents.amounts import AMOUNT, amount_of
from tallymark_protocol.messages import CapSource


class CapDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """A cap: the most that may be taken in a window. It gives nothing, and changes no bill."""

    code: Annotated[
        str, Meta(description="Names the cap. A plan's or an account's cap replaces one with the same code.")
    ]
    name: (
        Annotated[
            str,
            Meta(description="For display. Without one, a cap shows the name of the cap that it replaces."),
        ]
        | UnsetType
    ) = UNSET
    amount: Annotated[Any, AMOUNT]
    every: Annotated[
        str, Meta(description="Such as `minute`, `15 minutes`, `hour`, `day`, `week` or `month`.")
    ]
    from_first_use: Annotated[
        bool, Meta(description="The first use opens a window, rather than the clock.")
    ] = False
    per: Annotated[str | None, Meta(description="A dimension whose values each have their own count.")] = None
    amounts: Annotated[
        dict[str, Annotated[Any, AMOUNT]],
        Meta(description="Other amounts for named values of that dimension."),
    ] = {}
    where: Annotated[
        dict[str, str], Meta(description="Count only the events with this value of one dimension.")
    ] = {}
    if_missing: Annotated[
        Literal["refuse", "share"],
        Meta(description="Whether takes without the dimension are refused, or share one count."),
    ] = "refuse"
    counts: Annotated[
        Literal["usage", "overage"], Meta(description="`overage` caps only the month's overage.")
    ] = "usage"
    alert_at_percent: list[int] = []


class CapUsageDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What is used of a cap in its running window."""

    value: Annotated[
        str | None, Meta(description="Null: the whole account, or the events without the dimension.")
    ]
    amount: str | None
    used: str
    held: str
    left: str | None
    resets_at: Annotated[str | None, Meta(description="Null: no window is open.")]


class CapStateDocument(CapUsageDocument, frozen=True, kw_only=True):
    """A cap that holds for an account, with its usage."""

    feature: str
    cap: CapDocument
    source: CapSource
    expires_at: str | None
    values: Annotated[
        list[CapUsageDocument],
        Meta(description="For a cap with `per`: the values with the most usage first."),
    ]
    value_count: int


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


def cap_document(cap: Cap, decimals: int | None) -> CapDocument:
    """Return a cap for JSON."""
    amounts = {value: values.shown_amount(amount, decimals) for value, amount in cap.amounts.items()}
    return CapDocument(
        **{
            **msgspec.structs.asdict(cap),
            "name": cap.name or UNSET,
            "amount": values.shown_amount(cap.amount, decimals),
            "amounts": amounts,
        }
    )


def cap_documents(caps: Sequence[Cap], decimals: int | None) -> list[CapDocument] | UnsetType:
    """Return caps for an optional field."""
    return [cap_document(cap, decimals) for cap in caps] or UNSET


def cap_state_document(state: CapState, decimals: int | None) -> CapStateDocument:
    """Return a cap with its usage for JSON."""
    return CapStateDocument(
        **_usage_fields(state, decimals),
        feature=state.feature,
        cap=cap_document(state.cap, decimals),
        source=state.source,
        expires_at=values.shown_instant(state.expires_at),
        values=[CapUsageDocument(**_usage_fields(one, decimals)) for one in state.values],
        value_count=state.value_count,
    )


def _usage_fields(usage: CapUsage, decimals: int | None) -> dict[str, Any]:
    amounts = {
        name: values.shown_amount(getattr(usage, name), decimals)
        for name in ("amount", "used", "held", "left")
    }
    return {"value": usage.value, **amounts, "resets_at": values.shown_instant(usage.resets_at)}
