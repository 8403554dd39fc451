"""The worked examples of `docs/reference/roll-forward.md`."""

from decimal import Decimal

import pytest

from tallymark import AggType, Draw, Event, Feature, MetricSchema, Unit

pytestmark = [pytest.mark.ci, pytest.mark.tallymark(definitions=False, start="2027-03-01")]


@pytest.fixture
def client(tallymark_server):
    """Acme has paid $9 for $10 of credits, and has used $4 in March, which is closed."""
    client = tallymark_server.client
    client.metrics.create(MetricSchema(code="dollars", agg_type=AggType.SUM))
    client.features.create(Feature("ai", [Draw("dollars", Decimal(1))], unit=Unit("USD", 2)))
    client.grant("acme", "ai", Decimal(10), id="order", price=9, currency="USD")
    client.ingest(Event("acme", "dollars", 4))
    tallymark_server.advance(to="2027-04-02T00:00:00Z")
    client.close_bills("2027-03")
    return client


def line(client, month):
    (found,) = client.roll_forward(month).features[0].lines
    return found


def test_a_discount(client):
    (grant,) = client.grants("acme", "ai")
    assert (grant.price, grant.in_units.amount, grant.in_units.used) == (9, 10, 4)
    march = line(client, "2027-03")
    assert [str(one) for one in (march.bought, -march.used, march.closing)] == ["9.00", "3.60", "5.40"]


def test_used_credits_are_refunded(client):
    client.change_grant("acme", "ai", "order", amount=0)
    april = line(client, "2027-04")
    assert [str(one) for one in (april.opening, -april.refunded, april.used)] == ["5.40", "9.00", "3.60"]
    assert april.closing == 0


def test_a_late_event(client):
    client.ingest(Event("acme", "dollars", 2, "2027-03-20T00:00:00Z"))
    april = line(client, "2027-04")
    assert (str(-line(client, "2027-03").used), str(april.opening)) == ("3.60", "5.40")
    assert [(one.kind, one.month, str(-one.amount)) for one in april.movements] == [
        ("used", "2027-03", "1.80")
    ]
