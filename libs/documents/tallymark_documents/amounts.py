"""Amounts of features in documents: numbers in units, or null for no limit."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta

from tallymark_documents import values
from tallymark_documents.fields.kinds import IN_UNITS

AMOUNT = Meta(
    description="In units. Null: unlimited.",
    extra_json_schema={"type": ["number", "string", "null"]},
    extra=IN_UNITS.extra,
)
UnitName = Annotated[str | None, Meta(description="What the feature's amounts are shown in, such as USD.")]


def amount_of(given: Any, decimals: int | None) -> int | None:
    """Return an amount in units as a scaled integer; None means no limit."""
    complaint = "an amount must be a number, or null"
    return None if given is None else values.checked_number(given, decimals, complaint)
