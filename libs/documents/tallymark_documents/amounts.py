"""Amounts of features in documents: numbers in units, or null for no limit."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta

from tallymark import InvalidRequestError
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
    if given is None:
        return None
    if isinstance(given, bool) or not isinstance(given, values.NUMBERS):
        raise InvalidRequestError("an amount must be a number, or null")
    return values.number_of(given, decimals)
