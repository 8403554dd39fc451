"""The types of fields that many documents have. Each type says how `conversion` fills the field."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from tallymark import Period
from tallymark_documents import values
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS

Converter = Callable[[Any, int | None], Any]  # takes a result's value, never None, and its amounts' decimals

# The key in a field's JSON Schema by which generators of clients tell amounts and instants from other text.
KIND: Final = "x-tallymark-kind"


def read_from(attribute: str) -> Meta:
    """Name the result's attribute for a field, such as `value.count`, where the two names differ."""
    return Meta(extra={"attribute": attribute})


def converted_by(converter: Converter) -> Meta:
    """Name the function that converts the result's value for a field."""
    return Meta(extra={"converter": converter})


def _in_units(amount: int | Decimal, decimals: int | None) -> str:
    return f"{amount:f}" if isinstance(amount, Decimal) else values.shown(amount, decimals)


IN_UNITS: Final = converted_by(_in_units)  # an integer is scaled, and a Decimal is in units already

Units = Annotated[str, IN_UNITS, Meta(extra_json_schema={KIND: "amount"})]
Timestamp = Annotated[
    str, converted_by(lambda at, _: values.shown_instant(at)), Meta(extra_json_schema={KIND: "instant"})
]
TextOrNull = Annotated[str | None, converted_by(lambda text, _: text or None)]
MetricCode = Annotated[str, read_from("metric_code")]
# A `Totals` in the attribute `value` is in units. Its result must have no decimals.
Total = Annotated[Units | None, read_from("value.total")]
Count = Annotated[int, read_from("value.count"), Meta(description="The number of events.")]


class Interval(msgspec.Struct, frozen=True):
    """A time range from `start` (inclusive) to `end` (exclusive). A null `end` means no end."""

    start: str
    end: str | None


def interval(period: Period) -> Interval:
    """Return a period as documents have it."""
    end = None if period.end_ns >= TIME_END_NS else rfc3339(period.end_ns)
    return Interval(rfc3339(period.start_ns), end)
