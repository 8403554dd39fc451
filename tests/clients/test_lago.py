"""Lago's own Python client, unchanged, against the HTTP API."""

import asyncio
import time
from decimal import Decimal

import pytest
from lago_python_client import Client
from lago_python_client.exceptions import LagoApiError
from lago_python_client.models import BatchEvent, BillableMetric, Event

from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_runtime.system.clock import RealClock

from .conftest import ADMIN

pytestmark = pytest.mark.ci

MARCH_16 = 1_647_388_800  # of 2022


def event(number, subscription="acme", code="storage", at=None, **properties):
    """Return an event as an application makes it."""
    return Event(
        transaction_id=f"{subscription}-{number}",
        external_subscription_id=subscription,
        code=code,
        timestamp=at,
        properties=properties,
    )


def use(address):
    """Do what a program does that was written for Lago."""
    client = Client(api_key=ADMIN, api_url=address)
    made = client.billable_metrics.create(
        BillableMetric(name="Storage", code="storage", aggregation_type="sum_agg", field_name="gb")
    )
    assert (made.code, made.aggregation_type, made.field_name) == ("storage", "sum_agg", "gb")
    client.billable_metrics.create(BillableMetric(name="Calls", code="calls", aggregation_type="count_agg"))
    assert {metric.code for metric in client.billable_metrics.find_all()["billable_metrics"]} == {
        "storage",
        "calls",
    }

    first = event(1, gb=10.25)
    stored = client.events.create(first)
    assert (stored.transaction_id, stored.code, stored.properties) == ("acme-1", "storage", {"gb": 10.25})
    client.events.create(first)
    client.events.batch_create(
        BatchEvent(events=[first, event(2, gb="3"), event(1, "rival", gb=1000), event(3, code="calls")])
    )

    usage = client.customers.current_usage("acme", "acme")
    units = {one.billable_metric.code: (one.units, one.events_count) for one in usage.charges_usage}
    assert units == {"storage": ("13.25", 2), "calls": ("1", 1)}
    earlier = client.events.create(event(4, at="1769860800.123", gb=1))
    assert earlier.timestamp == "2026-01-31T12:00:00.123Z"

    seats = BillableMetric(
        name="Seats", code="seats", aggregation_type="unique_count_agg", field_name="seat", recurring=True
    )
    assert client.billable_metrics.create(seats).recurring
    client.events.batch_create(
        BatchEvent(
            events=[
                event(5, code="seats", at=1_769_860_800, seat="a"),  # in a billing period that is over
                event(6, code="seats", seat="b"),
                event(7, code="seats", seat="c"),
                event(8, code="seats", seat="b", operation_type="remove"),
            ]
        )
    )
    usage = client.customers.current_usage("acme", "acme", charge_code="seats")
    assert [(one.billable_metric.code, one.units) for one in usage.charges_usage] == [("seats", "2")]

    with pytest.raises(LagoApiError, match="round the units where you make the invoice"):
        client.billable_metrics.create(
            BillableMetric(
                name="Rounded", code="rounded", aggregation_type="count_agg", rounding_function="ceil"
            )
        )
    with pytest.raises(LagoApiError, match="divide milliseconds by 1000"):
        client.events.create(event(9, at=1_769_860_800_123, gb=1))
    with pytest.raises(LagoApiError) as caught:
        client.events.create(event(9, code="unknown"))
    assert "no metric counts events of type" in str(caught.value)
    client.billable_metrics.destroy("calls")
    left = client.billable_metrics.find_all({"per_page": 1, "page": 2})
    assert [metric.code for metric in left["billable_metrics"]] == ["storage"]


async def test_the_python_client_works_unchanged(address):
    """It makes billable metrics, sends events and reads the current usage; a repeat counts once."""
    await asyncio.to_thread(use, address)


def use_weighted_sums(address, clock):
    """The events and the result are those of the example on Lago's page about weighted sums."""
    client = Client(api_key=ADMIN, api_url=address)

    def units():
        charges = client.customers.current_usage("acme", "acme").charges_usage
        return {one.billable_metric.code: round(Decimal(one.units), 10) for one in charges}

    for code, recurring in (("metered", False), ("recurring", True)):
        terms = {
            "aggregation_type": "weighted_sum_agg",
            "weighted_interval": "seconds",
            "recurring": recurring,
        }
        made = client.billable_metrics.create(
            BillableMetric(name="GB Seconds", code=code, field_name="gb", **terms)
        )
        assert (made.aggregation_type, made.weighted_interval, made.recurring) == tuple(terms.values())
        client.events.create(event(f"{code} 1", code=code, at=MARCH_16, gb=20))
        client.events.create(event(f"{code} 2", code=code, at=MARCH_16 + 86_400, gb=10))
    assert units() == {"metered": Decimal("15.1612903226"), "recurring": Decimal("15.1612903226")}
    clock[0] += 20 * 86_400 * 10**9
    assert units() == {"recurring": 30}


async def test_lagos_example_of_a_weighted_sum_has_lagos_result(tmp_path, monkeypatch):
    """The server's clock says 20 March 2022, and then April."""
    clock = [(MARCH_16 + 4 * 86_400) * 10**9 - time.time_ns()]
    monkeypatch.setattr(dev, "SteadyClock", lambda real, *_: real)
    monkeypatch.setattr(RealClock, "now_ns", staticmethod(lambda: time.time_ns() + clock[0]))
    async with dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN)) as node:
        await asyncio.to_thread(use_weighted_sums, f"http://{node.api_address}", clock)
