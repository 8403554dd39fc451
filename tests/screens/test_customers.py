"""A product manager finds on the customers screen who should be offered an upgrade."""

import datetime as dt

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark_node import dev
from tallymark_node.config import Settings

from .browser import SAVED, browser
from .test_looks import flaws_of

pytestmark = pytest.mark.long

SCRIPT = "<img src=x onerror=alert(1)>"
NAMES = "[...document.querySelectorAll('tbody a')].map((one) => one.textContent)"


async def fill(client):
    await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
    await client.features.create(Feature("api", [Draw("calls")], name="API calls"))
    await client.plans.create(Plan("free", {"api": Allowance(1_000)}, name="Free", default=True))
    await client.plans.create(Plan("pro", {"api": Allowance(10_000, limit="soft")}, name="Pro"))
    for account in ("Globex", "Initech", "Idle Ltd"):
        await client.subscribe(account, "pro")
    await client.advance_clock(to="2027-03-11")
    paces = {"Globex": 1_200, "Initech": 800, SCRIPT: 60, "Acme": 100} | {
        f"small-{n:02}": 2 for n in range(55)
    }
    days = [dt.datetime(2027, 3, day, 12, tzinfo=dt.UTC) for day in range(1, 11)]
    await client.ingest([Event(name, "calls", pace, day) for name, pace in paces.items() for day in days])
    assert not await client.take("Acme", "calls")


async def test_a_product_manager_finds_who_should_upgrade(tmp_path):
    settings = Settings(port=0, data_dir=str(tmp_path), test_clock="2027-03-01")
    async with dev.running(settings) as node, AsyncClient(node.address) as client, browser() as page:
        await fill(client)
        await page.go(f"http://{node.api_address}/#/customers")
        await page.text_with("1–50 of 60 accounts")
        assert (await page.run(NAMES))[:4] == ["Globex", "Acme", "Initech", SCRIPT]
        assert await flaws_of(page) == []
        assert await page.violations() == []
        await page.click("Next")
        assert "Idle Ltd" in await page.text_with("51–60 of 60 accounts")

        await page.click("used")
        await page.text_with("1–50 of 60 accounts")
        assert (await page.run(NAMES))[:3] == ["Globex", "Initech", "Acme"]
        await page.click("used")
        await page.text_with("Idle Ltd")

        await page.click("Upgrade candidates")
        text = await page.text_with("4 accounts")
        assert await page.run(NAMES) == ["Acme", "Globex", "Initech", SCRIPT]
        assert all(
            words in text for words in ("120%", "2,000", "2027-03-13", "2027-03-17", "last 2027-03-11")
        )
        await page.fill("plan", "pro")
        await page.text_with("2 accounts")
        await page.run(SAVED)
        await page.click("Save as CSV")
        await page.text_with("Save as CSV: done")
        assert "Globex,pro,1.2,12000,10000,2000,0,," in await page.run("saved[0].text()")

        await page.click("Usage by metric")
        await page.text_with("59 accounts")
        assert page.errors == []
