"""Checks whether a Stripe meter accepts a sender's reports and sums them. Pure.

Only a meter's name can change, and its event name is unique
(https://docs.stripe.com/billing/subscriptions/usage-based/meters/configure). If one report doesn't match the
meter, the meter has therefore rejected all reports. The fields are documented at
https://docs.stripe.com/api/billing/meter/object.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from urllib.parse import urlencode

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.instants import SECOND_NS

CUSTOMER_KEY: Final = "stripe_customer_id"  # of reports
VALUE_KEY: Final = "value"
NO_METER: Final = "no_meter"
# Codes of errors that every report of a sender has: there is no meter of this name, or it wants other keys.
METER_CODES: Final = frozenset(
    {
        NO_METER,
        "meter_event_no_customer_defined",
        "meter_event_value_not_found",
        "missing_dimension_payload_keys",
    }
)


class _Key(msgspec.Struct):
    event_payload_key: str = ""


class _Aggregation(msgspec.Struct):
    formula: str = "sum"


class Meter(msgspec.Struct):
    """A meter, as Stripe describes it."""

    id: str
    event_name: str
    created: int = 0
    status: str = "active"
    customer_mapping: _Key = msgspec.field(default_factory=lambda: _Key(CUSTOMER_KEY))
    value_settings: _Key | None = None
    default_aggregation: _Aggregation = msgspec.field(default_factory=_Aggregation)
    event_time_window: str | None = None

    @property
    def wrong_key(self) -> str:
        """What the meter looks for in vain in reports; "" if it finds everything."""
        if self.customer_mapping.event_payload_key != CUSTOMER_KEY:
            key = self.customer_mapping.event_payload_key
            return f"the customer under {key}, and reports have it under {CUSTOMER_KEY}"
        if self.value_settings is not None and self.value_settings.event_payload_key != VALUE_KEY:
            key = self.value_settings.event_payload_key
            return f"the value under {key}, and reports have it under {VALUE_KEY}"
        return ""


class _Page(msgspec.Struct):
    data: list[Meter]
    has_more: bool = False


def page(after: str = "") -> str:
    """Return the path of a page of meters."""
    return f"/v1/billing/meters?{urlencode({'limit': 100, **({'starting_after': after} if after else {})})}"


def read_page(body: bytes) -> tuple[list[Meter], str]:
    """Return the meters on a page, and after which one the next page begins; "" for none.

    Raises RemoteProtocolError.
    """
    try:
        found = msgspec.json.decode(body, type=_Page)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"Stripe's list of meters can't be read: {error}") from None
    return found.data, found.data[-1].id if found.has_more and found.data else ""


def fault_of(meters: Sequence[Meter], event_name: str) -> str:
    """Return why reports can't go to the meters of an event name; "" if they can."""
    if not meters:
        return f"Stripe has no meter with the event name {event_name}"
    meter = next((one for one in meters if one.status == "active"), None)
    if meter is None:
        return f"Stripe's meter {event_name} is deactivated"
    if meter.wrong_key:
        return f"Stripe's meter {event_name} looks for {meter.wrong_key}: create another meter"
    formula = meter.default_aggregation.formula
    if formula != "sum":
        return (
            f"Stripe's meter {event_name} aggregates by {formula}, and reports need a sum: "
            "create another meter"
        )
    return ""


def caveat_of(meters: Sequence[Meter], event_name: str) -> str:
    """Return what is lost though the meter takes reports; "" for nothing."""
    window = next((one.event_time_window for one in meters if one.status == "active"), None)
    if window is None:
        return ""
    return (
        f"Stripe's meter {event_name} counts only the last report of each {window}, so that usage is lost: "
        "create another meter, for raw events"
    )


def rejects_all(meters: Sequence[Meter], code: str, meter_id: str, time_ns: int) -> bool:
    """Return whether an error that a meter had with reports at a time is one that those of the sender have.

    Args:
        meters: those with the sender's event name.
        code: the code of the error, one of `METER_CODES`.
        meter_id: of the meter; "" where there is none.
        time_ns: when Stripe looked at the reports.
    """
    if code == NO_METER:
        return not any(one.created * SECOND_NS <= time_ns for one in meters)
    own = next((one for one in meters if one.id == meter_id), None)
    return own is not None and (code == "missing_dimension_payload_keys" or bool(own.wrong_key))
