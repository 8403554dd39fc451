"""The command's text has the words and numbers of the bill and the screens. Its JSON keeps its meaning."""

import asyncio
import datetime as dt
import json

import pytest
from click.testing import CliRunner

from tallymark import AggType, Allowance, Client, Draw, Feature, MetricSchema
from tallymark_node import output
from tallymark_node.main import cli
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.zones import transitions

from ..queries.test_node_estimates import march, site, use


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


@pytest.mark.ci
async def test_the_command_marks_estimates(tmp_path):
    """Acme uses 100 a day of 2,050 a month, and Globex uses 3 a week. It is 11 March."""
    nodes = []
    async with site(tmp_path, nodes) as client:
        await client.features.update(Feature("api", [Draw("calls")], alert_on_pace=True))
        await client.advance_clock(to=march(1))
        for account in ("acme", "globex"):
            await client.grant(account, "api", 2_050, every="month")
        await client.advance_clock(to=march(11))
        await use(client, "acme", 1, [100] * 10)
        await use(client, "globex", 1, [1, 0, 0, 1, 0, 0, 1, 0, 0, 1])
        await client.advance_clock(minutes=2)

        async def command(*arguments):
            result = await asyncio.to_thread(
                CliRunner().invoke, cli, arguments, env={"TALLYMARK_SERVER": nodes[0].address}
            )
            return " ".join(result.stdout.split())

        shown = await command("entitlement", "acme", "api")
        assert "pace 100 a day in the last 7 days runs out about 2027-03-21 (estimate)" in shown
        assert "month's total about 2,050 by 2027-03-31 (estimate)" in shown
        assert "pace 0.43 a day" in await command("entitlement", "globex", "api")
        assert "about 2027-03-21" in await command("entitlement", "acme")
        assert "pace: runs out about 2027-03-21 (estimate), 1,050 left" in await command("alerts", "acme")
        estimate = json.loads(await command("entitlement", "acme", "api", "--json"))["estimate"]
        (alert,) = json.loads(await command("alerts", "acme", "--json"))
        assert (estimate["runs_out_at"][:10], alert["runs_out_at"][:10]) == ("2027-03-21",) * 2
        assert estimate["has_run_out"] is False
        assert await client.take("acme", "calls", 1_000)
        assert not await client.take("acme", "calls", 90)
        assert (await client.refusals("acme", "api")).count == 1  # waits until the refusal is folded
        assert "has run out" in await command("entitlement", "acme", "api")
        assert "has run out" in await command("entitlement", "acme")
        assert json.loads(await command("entitlement", "acme", "api", "--json"))["estimate"]["has_run_out"]
