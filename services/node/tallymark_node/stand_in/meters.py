"""The billing meters of an account at Stripe, and the meter events that they got.

From https://docs.stripe.com/api/billing/meter-event/create and
https://docs.stripe.com/billing/subscriptions/usage-based/recording-usage-api. Stripe promises to refuse a
known identifier for at least 24 hours. The stand-in refuses it for exactly that long.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from decimal import Decimal
from typing import Final, NamedTuple

from tallymark_node.stand_in.cycles import DAY_S
from tallymark_node.stand_in.errors import RefusalError
from tallymark_node.stand_in.objects import Object, Objects

CUSTOMER_FIELD: Final = "payload[stripe_customer_id]"

_AGE_MAX_S: Final = 35 * DAY_S
_AHEAD_MAX_S: Final = 300
_DIGITS_MAX: Final = 15
_IDENTIFIER_MAX: Final = 100  # characters


class MeterEvent(NamedTuple):
    """An accepted meter event."""

    meter: str  # its id
    time_s: int
    value: int | Decimal
    received_s: int


class Meters:
    """Accepts meter events, and sums them.

    Attributes:
        events: by customer, in the order of their arrival.
        identifiers: when each identifier last arrived.
    """

    def __init__(self, stored: Objects) -> None:
        self.events: dict[str, list[MeterEvent]] = defaultdict(list)
        self.identifiers: dict[str, int] = {}
        self._stored = stored
        self._meters = stored.objects["billing.meter"]

    def create(self, event_name: str) -> Object:
        """Return the meter with an event name. A new meter sums raw events."""
        return self._find(event_name) or self._stored.new(
            "billing.meter",
            "mtr",
            event_name=event_name,
            status="active",
            customer_mapping={"event_payload_key": "stripe_customer_id", "type": "by_id"},
            default_aggregation={"formula": "sum"},
            event_time_window=None,
            value_settings={"event_payload_key": "value"},
        )

    def record(self, form: Mapping[str, str]) -> Object:
        """Accept a meter event from the fields of its request, and return the response.

        Raises RefusalError.
        """
        now_s, customer = self._stored.time_s, form.get(CUSTOMER_FIELD, "")
        identifier = form.get("identifier") or self._stored.new_id("mev")
        meter = self._find(form.get("event_name", ""))
        if meter is None:
            raise RefusalError(400, "There is no meter with this event name", param="event_name")
        if customer not in self._stored.objects["customer"]:
            raise RefusalError(400, f"No such customer: '{customer}'", code="resource_missing")
        time_s, value = (
            _time_of(form.get("timestamp", str(now_s)), now_s),
            _value_of(form.get("payload[value]", "")),
        )
        if len(identifier) > _IDENTIFIER_MAX:
            raise RefusalError(400, "The identifier is too long", param="identifier")
        if identifier in self.identifiers and now_s - self.identifiers[identifier] < DAY_S:
            raise RefusalError(400, f"An event already exists with identifier {identifier}.")
        self.identifiers[identifier] = now_s
        self.events[customer].append(MeterEvent(meter["id"], time_s, value, now_s))
        return {"object": "billing.meter_event", "identifier": identifier, "timestamp": time_s}

    def total(self, customer: str, meter: str, start_s: int, end_s: int) -> int | Decimal:
        """Return the sum of the events that have arrived for `[start_s, end_s)`."""
        events = self.events.get(customer, ())
        return sum(one.value for one in events if one.meter == meter and start_s <= one.time_s < end_s)

    def _find(self, event_name: str) -> Object | None:
        return next((one for one in self._meters.values() if one["event_name"] == event_name), None)


def _time_of(text: str, now_s: int) -> int:
    if not text.isdecimal():
        raise RefusalError(400, f"Invalid integer: {text}", param="timestamp")
    if int(text) < now_s - _AGE_MAX_S:
        raise RefusalError(400, "The timestamp is out of range", code="timestamp_too_far_in_past")
    if int(text) > now_s + _AHEAD_MAX_S:
        raise RefusalError(400, "The timestamp is out of range", code="timestamp_in_future")
    return int(text)


def _value_of(text: str) -> int | Decimal:
    if not re.fullmatch(r"-?\d+(\.\d+)?", text):
        raise RefusalError(400, "The value must be a number", code="meter_event_invalid_value")
    if len(Decimal(text).as_tuple().digits) > _DIGITS_MAX:
        raise RefusalError(
            400, "The value can have at most 15 digits", code="meter_event_value_too_many_digits"
        )
    return Decimal(text) if "." in text else int(text)
