"""The command's text has the words and numbers of the bill and the screens. Its JSON keeps its meaning."""

import datetime as dt
import json

import pytest

from tallymark import AggType, Allowance, Client, Draw, Estimate, Feature, MetricSchema
from tallymark_node import output
from tallymark_node.cli.entitlements import _estimate_facts
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.zones import transitions


@pytest.mark.parametrize(
    ("start", "end", "zone", "text"),
    [
        ("2026-11-01T00:00:00Z", "2026-12-01T00:00:00Z", "UTC", "2026-11-01 to 2026-11-30"),
        ("2026-11-05T00:00:00Z", "2026-11-06T00:00:00Z", "UTC", "2026-11-05"),
        ("2026-11-05T10:20:00Z", "2026-12-01T00:00:00Z", "UTC", "2026-11-05 10:20 to 2026-11-30"),
        ("2026-11-01T00:00:00Z", "2026-11-05T10:20:00Z", "UTC", "2026-11-01 00:00 to 2026-11-05 10:20"),
        ("2026-11-01T00:00:00Z", "2026-11-01T00:00:00Z", "UTC", "2026-11-01 00:00 to 2026-11-01 00:00"),
        ("2026-10-31T23:00:00Z", "2026-11-30T23:00:00Z", "Europe/Berlin", "2026-11-01 to 2026-11-30"),
        # In Santiago, 8 September 2024 began at 01:00.
        ("2024-08-08T04:00:00Z", "2024-09-08T04:00:00Z", "America/Santiago", "2024-08-08 to 2024-09-07"),
    ],
)
def test_a_period_ends_on_its_last_day(start, end, zone, text):
    assert output.span(to_ns(start), to_ns(end), transitions(zone)) == f"{text} ({zone})"


def test_used_includes_overage_as_on_the_bill(server, tally):
    with Client(server) as client:
        client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        client.features.create(
            Feature("api", [Draw("calls")], Allowance(100, limit="soft"), time_zone="Asia/Tokyo")
        )
        assert client.take("acme", "calls", 130)
        end = client.entitlement("acme", "api").resets_at + dt.timedelta(hours=9)

    def words(*arguments):
        return " ".join(tally(*arguments).stdout.split())

    assert "used 130 included 100 overage 30" in words("entitlement", "acme", "api")
    everything = words("entitlement", "acme")
    assert "left used included overage" in everything
    assert "api yes 0 130 100 30" in everything
    month = words("entitlement", "acme", "api", "--period", "current")
    assert "from (Asia/Tokyo) to used included overage" in month
    assert f"{end - dt.timedelta(days=1):%Y-%m-01 %Y-%m-%d} 130 100 30" in month
    found = json.loads(tally("entitlement", "acme", "api", "--json").stdout)
    assert [found[name] for name in ("used", "overage", "total_used", "amount")] == [100, 30, 130, 100]


@pytest.mark.parametrize(("per_day", "pace"), [(1_234.6, "1,235"), (3 / 7, "0.43")])
def test_estimates_are_marked(per_day, pace):
    estimate = Estimate(
        per_day=per_day,
        runs_out_at=dt.datetime(2026, 11, 20, 23, 30, tzinfo=dt.UTC),
        month_total=37_000,
        month_ends_at=dt.datetime(2026, 11, 30, 23, tzinfo=dt.UTC),
        days=7,
    )
    assert _estimate_facts(estimate, None, transitions("Europe/Berlin")) == [
        ("pace", f"{pace} a day in the last 7 days"),
        ("runs out", "about 2026-11-21 (estimate)"),
        ("used by 2026-11-30", "about 37,000 (estimate)"),
    ]
