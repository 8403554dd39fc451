"""Paid credits, debt and erasures of 0.2.0 appear in the roll-forward after the upgrade."""

from pathlib import Path

import pytest
from releases import LAST, serving

from tallymark import AggType, AsyncClient, Draw, Event, Feature, InvalidRequestError, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.long


async def figures(client: AsyncClient, month: str):
    (feature,) = (await client.roll_forward(month)).features
    ((line,), (debt,)) = feature.lines, feature.debts
    return line.opening, line.bought, line.used, line.written_off, line.closing, debt.open, debt.written_off


async def test_erased_accounts_are_settled_in_the_month_of_the_upgrade(tmp_path: Path) -> None:
    async with (
        serving(LAST, tmp_path, {"TALLYMARK_TEST_CLOCK": "2041-03-02"}) as address,
        AsyncClient(address, timeout=30) as client,
    ):
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.features.create(Feature("api", [Draw("calls")], carry_debt=True))
        await client.accounts.set_billing("stays", day=17, time_zone="UTC")
        for account in ("stays", "gone"):
            await client.grant(account, "api", 100, id="pack", paid=True)
        await client.grant("early", "api", 1_000, id="contract", paid=True, starts_at="2041-09-01T00:00:00Z")
        assert (await client.ingest([Event(one, "calls", 30) for one in ("stays", "gone", "owes")])).ok
        for account in ("gone", "owes"):
            assert (await client.accounts.erase(account, wait=60)).is_finished
        await client.advance_clock(to="2041-05-10T00:00:00Z")
        await client.close_bills("2041-03")
        with pytest.raises(InvalidRequestError, match="too old"):
            await client.roll_forward("2041-03")
    settings = Settings(port=0, data_dir=str(tmp_path), test_clock="2041-03-02")
    async with dev.running(settings) as node, AsyncClient(node.address, timeout=30) as client:
        assert not (await client.roll_forward("2041-03")).is_final
        await client.close_bills("2041-04")
        assert (await client.roll_forward("2041-03")).is_final
        assert await figures(client, "2041-03") == (0, 200, -60, 0, 140, 30, 0)
        assert await figures(client, "2041-04") == (140, 0, 0, 0, 140, 30, 0)
        assert await figures(client, "2041-05") == (140, 1_000, 0, -70, 1_070, 0, 30)
        assert (await client.paid_credits("api")).outstanding == 70


@pytest.mark.parametrize("commit", ["d807c8b", "09f8bc5"])
async def test_credits_that_0_1_0_has_moved_count_once(tmp_path: Path, commit: str) -> None:
    async with serving(commit, tmp_path) as address, AsyncClient(address, timeout=30) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.features.create(Feature("api", [Draw("calls")]))
        await client.grant("trial", "api", 1_000, id="pack")
        assert (await client.ingest([Event("trial", "calls", 300), Event("acme", "calls", 0)])).ok
        await client.accounts.join("trial", into="acme")
        assert (await client.ingest(Event("acme", "calls", 200))).ok
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path))) as node,
        AsyncClient(node.address, timeout=30) as client,
    ):
        await client.change_grant("trial", "api", "pack", price=10, currency="USD")
        (feature,) = (await client.roll_forward((await client.bill("acme")).month)).features
        assert [(one.currency, one.refunded, one.closing) for one in feature.lines] == [("USD", 0, 5)]
