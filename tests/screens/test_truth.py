"""The screens say no more than they know: about a server that is gone, names, allowances, amounts and refused
events.
"""

import datetime as dt

import aiohttp
import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings

from .browser import browser
from .test_looks import ADMIN, flaws_of
from .test_roles import GB, world  # noqa: F401 - a fixture

pytestmark = pytest.mark.ci


async def test_a_page_says_that_its_server_is_gone(tmp_path):
    async with browser() as page:
        async with dev.running(Settings(port=0, data_dir=str(tmp_path))) as node:
            text = await page.go(f"http://{node.api_address}/#/cluster")
            assert "Figures from " in text
            assert "unknown" not in text
        await page.text_with("The cluster's state is unknown")
        text = await page.text_with("may be out of date: the server doesn't answer")
        assert "The cluster is healthy" not in text
        assert "All stores are up" not in text


async def test_a_name_is_found_without_its_case_and_accents_and_no_account_is_made_up(world):  # noqa: F811
    client, page, base = world
    await client.metrics.create(GB)
    await client.features.create(Feature("storage", [Draw("gb")], default=Allowance(50_000)))
    await client.ingest([Event(name, "gb", 10) for name in ("Müller GmbH", "Søren A", "Søren B")])
    await page.go(base)
    for typed, wanted in (
        ("müller", "4,999"),
        ("soren", "Søren B"),
        ("MULLER", "4,999"),
        ("nobody", "No account meets these filters"),
    ):
        await page.fill("account", typed, within="header")
        await page.run("document.querySelector('header form').requestSubmit()")
        await page.text_with(wanted)
    text = await page.go(f"{base}#/accounts/müller")
    assert "No account has this name" in text
    assert "Müller GmbH" in text
    assert " left" not in text


async def test_an_account_shows_what_it_has(world):  # noqa: F811
    """A joined account, a feature that it never had, and an amount with nine decimals."""
    client, page, base = world
    await client.metrics.create(GB)
    await client.metrics.create(
        MetricSchema(code="disk", agg_type=AggType.TIME_SUM, time_unit="hour", decimals=3)
    )
    await client.features.create(Feature("credits", [Draw("gb")]))
    then = dt.datetime(2025, 3, 31, 23, 59, 53, tzinfo=dt.UTC)
    await client.ingest([Event(name, "disk", 10**9, then) for name in ("old", "new")])
    await client.accounts.join("old", into="new")
    text = await page.go(f"{base}#/accounts/old")
    assert "Its usage counts for new" in text
    assert "has arrived" not in text
    assert "No plan or credits include it" in text
    assert "refused now" not in text
    assert await page.run("document.querySelector('.meter')") is None
    assert "3,888.888…" in await page.go(f"{base}#/overview?period=2025-03")
    assert (await page.run("document.querySelector('.figure[title]').title")).startswith("3888.88888")
    assert await flaws_of(page) == []


async def test_the_log_has_each_refused_event_once_and_finds_ids(world):  # noqa: F811
    client, page, base = world
    await client.metrics.create(GB)
    await client.features.create(Feature("credits", [Draw("gb")]))
    await client.grant("acme", "credits", 5, id="pack")
    await client.ingest(
        [Event("acme", "gb", 1, id="first"), *(Event("other", "gb", 1, id=n) for n in range(300))]
    )
    async with aiohttp.ClientSession(base, headers={"Authorization": f"Bearer {ADMIN}"}) as session:
        events = [
            {"account": "acme", "metric": metric, "value": 9, "id": name}
            for metric, name in (("gb", "first"), ("gbs", "typo"))
        ]
        assert (await session.post("/v1/events", json=events)).status == 422
        export = {
            "resourceMetrics": [
                {"scopeMetrics": [{"metrics": [{"name": "jobs.done", "gauge": {"dataPoints": [{}]}}]}]}
            ]
        }
        assert (await session.post("/otlp/v1/metrics", json=export)).status == 200
    lines = (
        "[...document.querySelectorAll('.arrival summary')]"
        ".map((one) => one.innerText.split('\\n').slice(1, 4))"
    )
    assert "otlp:jobs.done" in await page.go(f"{base}#/log?refused=true")
    assert sorted(await page.run(lines)) == [["refused", "acme", "gb"], ["refused", "acme", "gbs"]]
    for name, wanted in (("first", ["refused", "stored"]), ("typo", ["refused"]), ("7", ["stored"])):
        await page.go(f"{base}#/log?id={name}")
        assert [line[0] for line in await page.run(lines)] == wanted
    assert "tallymark." not in await page.go(f"{base}#/log?account=acme")
    await page.go(f"{base}#/events?account=acme")
    assert "tallymark." not in await page.text_with("first")


async def test_screens_show_a_test_clock_and_go_by_it(tmp_path):
    settings = Settings(port=0, data_dir=str(tmp_path), test_clock="2040-01-20")
    async with browser() as page, dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.ingest(Event("acme", "calls", 4_711))
        text = await page.go(f"http://{node.api_address}/#/accounts/acme")
        assert "Test clock: 2040-01-20 00:0" in text
        assert "January 2040" in text
        assert "4,711" in text
        assert await flaws_of(page) == []
        await client.advance_clock(months=1)
        await page.text_with("Test clock: 2040-02-20 00:0")
