"""The screens in a real browser: what people find there, and what no page may do."""

import asyncio
import datetime as dt
import itertools
import json
import sys
import time
from pathlib import Path

import msgspec
import pytest

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    Period,
    PeriodType,
    UnavailableError,
)
from tallymark_ingest.operations import loads
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.values.csv_lines import csv_line

from .browser import SAVED, browser
from .customer_scene import press, shown

sys.path.append(str(Path(__file__).resolve().parents[2] / "services" / "alerts" / "tests" / "senders"))
from stripe_account import HOUR, KEY, METER, StripeAccount, StripeServer

pytestmark = pytest.mark.ci

ADMIN = "an administrator's key for tests"
SCRIPT = "<img src=x onerror=alert(1)>"
NOON = dt.datetime(2026, 11, 30, 12, tzinfo=dt.UTC)


@pytest.fixture
async def node(tmp_path):
    """Return a server with usage of three accounts on a day of November."""
    async with dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN)) as running:
        async with AsyncClient(running.address, key=ADMIN) as client:
            schema = MetricSchema(
                code="tokens",
                agg_type=AggType.SUM,
                decimals=1,
                filters=[DimensionFilter(key="model")],
                period_type=PeriodType.CALENDAR,
            )
            await client.metrics.create(schema)
            events = [
                Event(account, "tokens", value, NOON, id=f"{account}-{number}", properties={"model": model})
                for account in ("acme", "rival", SCRIPT)
                for number, (value, model) in enumerate([(12_345_675, "large"), (5, SCRIPT)])
            ]
            assert (await client.ingest(events)).ok
        yield running


async def test_every_figure_leads_to_its_events(node):
    """From a year's total to one event, without an error, and with names that stay text."""
    async with browser() as page:
        base = f"http://{node.api_address}/"
        assert "tokens" in await page.go(base)
        await page.text_with("1 store up")
        await page.click("tokens")
        text = await page.go(f"{base}#/metrics/tokens?period=2026")
        assert "3,703,704" in text
        assert "3 accounts" in text
        assert SCRIPT in text
        await page.click("Show as a table")
        assert "November 2026" in await page.click("2026-11")
        assert "By model" in await page.click("acme")
        text = await page.click("Show as a table")
        assert "2026-11-30\t1,234,568\t2" in text
        await page.click("2026-11-30")
        text = await page.text_with("acme-0")
        assert "Events of 2026-11-30" in text
        assert "The highest hour is 12:00" in text
        assert f"model={SCRIPT}" in text
        assert "0.5" in await page.click(SCRIPT)  # only the events of this model
        text = await page.text_with("acme-1")
        assert "acme-0" not in text
        assert "1,234,568" not in text, "the total is that of this model alone"
        assert "Latest events" in await page.click("acme")
        assert "Events of acme" in await page.click("All its events")
        await page.go(f"{base}#/events?account=acme&period=2026-11")
        assert "acme-0" in await page.text_with("acme-1")
        for name in (
            "Customers",
            "Plans",
            "Files",
            "Events",
            "Alerts",
            "Webhooks",
            "Senders",
            "Keys",
            "Cluster",
            "Overview",
        ):
            await page.click(name)
            assert await page.run("document.querySelector('h1').firstChild.textContent") == name
        assert page.errors == []
        assert page.bytes < 300_000


async def test_figures_stay_up_to_date(node):
    """New usage appears without a click, and what somebody has opened stays open."""
    async with browser() as page, AsyncClient(node.address, key=ADMIN) as client:
        await page.go(f"http://{node.api_address}/#/accounts/acme/tokens?period=2026-11")
        await page.click("Show as a table")
        await client.ingest([Event("acme", "tokens", 10, NOON)])
        await page.text_with("2026-11-30\t1,234,569\t3")
        assert page.errors == []


async def test_a_month_is_compared_with_the_whole_month_before(node):
    """Also where that has more days.

    A click on a column sorts the table, and a finished month has a statement.
    """
    async with AsyncClient(node.address, key=ADMIN) as client, browser() as page:
        await client.ingest([Event("acme", "tokens", 40, dt.datetime(2026, 10, 31, 23, tzinfo=dt.UTC))])
        (schema,) = await client.metrics.list()
        await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        base = f"http://{node.api_address}/#"
        text = await page.go(f"{base}/accounts/acme?period=2026-11")
        assert "November 2026\tOctober 2026\tDifference\t%" in text
        assert "tokens\t1,234,568\t4\t1,234,564" in text
        assert "before: 4 (October 2026)" in await page.click("tokens")
        await page.click("model")
        await page.click("model")
        rows = (
            "[...document.querySelectorAll('tbody')].map((one) => one.innerText)"
            ".find((one) => one.includes('large'))"
        )
        assert (await page.run(rows)).startswith("large")
        for _ in range(2):
            await page.click("November 2026")
        assert (await page.run(rows)).startswith("(missing)")
        await page.run(SAVED)
        await page.click("Save the statement of November 2026")
        await page.text_with("Statement: done")
        assert await client.verify_statement(await page.run("saved[0].text()")) == []
        assert page.errors == []


async def test_a_table_becomes_a_file_without_formulas(node):
    """A spreadsheet opens the file. It calculates nothing from a customer's name."""
    async with AsyncClient(node.address, key=ADMIN) as client:
        await client.ingest([Event('=HYPERLINK("x"),ä', "tokens", 10, NOON)])
    async with browser() as page:
        await page.go(f"http://{node.api_address}/#/metrics/tokens?period=2026-11")
        await page.run(SAVED)
        await page.run(
            "[...document.querySelectorAll('section')].find((one) => one.innerText.startsWith('Largest "
            "accounts')).querySelector('.tools button').click()"
        )
        text = await page.run("saved[0].text()")
        assert text.splitlines() == [
            "account,total,events",
            f"{SCRIPT},1234568,2",
            "acme,1234568,2",
            "rival,1234568,2",
            '"\'=HYPERLINK(""x""),ä",1,1',
        ]
        cells = [*map("".join, itertools.product(["", *"a-＝';,\"\t\r "], repeat=3))]
        module = (
            "import(new URL('common/elements.js', document.querySelector('script[src$=\"main.js\"]').src))"
        )
        fields = await page.run(
            f"{module}.then(({{ field }}) => {json.dumps(cells)}.map((one) => field(one)))"
        )
        assert fields == [csv_line([one]) for one in cells], "the server and the screens have one rule"
        assert page.errors == []


async def test_a_key_shows_what_it_covers(node):
    """A cluster that asks for keys has a sign-in. A screen that a key doesn't cover says so."""
    async with AsyncClient(node.address, key=ADMIN) as client, browser() as page:
        secret = (await client.keys.create("support", ["read"], accounts=["acme"])).secret
        await client.keys.require()
        assert "Sign in" in await page.go(f"http://{node.api_address}/#/accounts/acme/tokens?month=2026-11")
        await page.fill("key", "tm_wrong")
        await page.click("Sign in")
        await page.text_with("the key isn't known")
        await page.fill("key", secret)
        await page.click("Sign in")
        await page.text_with("1,234,568")
        text = await page.go(f"http://{node.api_address}/#/accounts/rival/tokens?month=2026-11")
        assert "1,234,568" not in text
        assert "the key" in text
        assert "Sign in" in await page.click("Sign out")
        assert await page.run("document.title") == "Tallymark"
        await page.fill("key", secret)
        await page.click("Sign in")
        await page.go(f"http://{node.api_address}/#/accounts/acme/tokens?period=2026-11")
        await page.text_with("1,234,568")
        assert "1,234,568" not in await page.go(f"http://{node.api_address}/#/accounts/50%")
        await page.go(f"http://{node.api_address}/#/accounts/acme/tokens?period=2026-11")
        await client.keys.revoke("support")
        assert "1,234,568" not in await page.text_with("Sign in")  # without a click


async def test_keys_and_webhooks_are_made_and_removed(node):
    """Each secret is shown once, and only a second click removes something."""
    async with browser() as page, AsyncClient(node.address, key=ADMIN) as client:
        await page.go(f"http://{node.api_address}/#/keys")
        await page.click("New key")
        await page.text_with("Create the key")
        await page.fill("name", "report")
        await page.click("Create the key")
        await page.text_with("may: read, for all accounts")
        assert await client.keys.list() == []
        await page.click("Yes, create the key")
        await page.text_with("shown only now: tm_")
        await page.click("Revoke")
        assert [key.name for key in await client.keys.list()] == ["report"]
        await page.click("Yes, revoke")
        await page.text_with("No keys yet.")
        await page.go(f"http://{node.api_address}/#/webhooks")
        await page.click("New webhook")
        await page.text_with("Create the webhook")
        await page.fill("url", "https://example.com/hook")
        await page.click("Create the webhook")
        await page.click("Yes, create the webhook")
        await page.text_with("whsec_")
        await page.click("Undo it")
        await page.click("Yes, undo it")
        await page.text_with("It is undone")
        assert await client.webhooks.list() == []
        assert page.errors == []


async def test_operations_show_what_runs_and_who_has_changed_what(node, monkeypatch, patient_requests):
    async def away(*_):
        raise UnavailableError("the leader is away")

    async with browser() as page, AsyncClient(node.address, key=ADMIN) as client:
        await client.metrics.create(MetricSchema(code="audited"))
        await client.ingest(Event("initech", "audited", id="a"))
        await client.void("initech", "audited", id="a", reason="<b>ticket</b> 7")
        await client.metrics.create(MetricSchema(code="later", source=EventSource(metric="audited")))
        monkeypatch.setattr(loads, "switch", away)
        with pytest.raises(UnavailableError):
            await client.backfill("later", timeout=0.5)
        await page.go(f"http://{node.api_address}/#/operations")
        assert "metric create" in await page.text_with("waiting: the leader is away")
        monkeypatch.undo()
        await page.click("initech")
        assert "<b>ticket</b> 7" in await page.text_with("No operation is running.")
        await client.backfill("later")
        assert page.errors == []


async def test_a_load_is_applied_and_an_event_voided(node):
    """With a click, and a second one where something is taken back.

    The total follows, and its parts explain it.
    """
    async with AsyncClient(node.address, key=ADMIN) as client, browser() as page:
        load = await client.loads.create("tokens", "november")
        await client.ingest([Event("acme", load.code, 1_000_000, NOON)])
        address = f"http://{node.api_address}/#"
        await page.go(f"{address}/metrics/tokens?period=2026-11")
        assert "100,000" in await page.text_with("doesn't count yet")
        await page.click("Apply")
        await page.text_with("Yes, apply")
        await page.click("Yes, apply")
        await page.text_with("november\tcounts")
        assert (
            await client.query("acme", "tokens", Period.between(NOON, NOON + dt.timedelta(1)))
        ).sum == 13_345_680
        await client.loads.begin("tokens", "november")
        await page.go(f"{address}/metrics")
        await page.go(f"{address}/metrics/tokens?period=2026-11")
        assert "november, new version" in await page.text_with("incomplete")
        await page.go(f"{address}/accounts/acme/tokens?period=2026-11")
        assert "load november\t100,000\t1" in await page.text_with("in all")
        await page.click("Correct")
        await page.text_with("Void the event")
        await page.fill("reason", "wrong host")
        await page.click("Void the event")
        await page.text_with("voided events, subtracted")
        assert [one.reason async for one in client.list_voided("acme", "tokens")] == ["wrong host"]
        await page.go(f"{address}/events?account=acme&metric=tokens&period=2026-11")
        await page.text_with("voided")
        await page.click("Correct")
        await page.text_with("Void the event")
        await page.fill("value", "2.5")
        await page.click("Change the value")
        await page.text_with("changed to 2.5")
        assert page.errors == []


async def test_support_sees_a_correction_and_reverts_it(node):
    """The account's screen has the correction, and the adjustment that it has made to a sealed total."""
    async with AsyncClient(node.address, key=ADMIN) as client, browser() as page:
        schema = await client.metrics.get("tokens")
        await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        day = Period.between(NOON, NOON + dt.timedelta(1))
        preview = await client.corrections.preview("tokens", day, account="acme", where={"model": "large"})
        await client.corrections.apply(preview, "a replay", reason=SCRIPT, author="ada")
        await page.go(f"http://{node.api_address}/#/accounts/acme/tokens?period=2026-11")
        assert f"{SCRIPT}\tada" in await page.text_with("voids, in force")
        assert "-1,234,567.5\ta replay\topen" in await page.text_with("Adjustments of closed bills")
        await page.click("Revert")
        await page.click("Yes, revert")
        assert "\t1,234,567.5\trevert of a replay\topen" in await page.text_with("revert of a replay")
        assert page.errors == []


async def test_a_sender_says_what_it_has_not_reported(tmp_path):
    """The usage of an account without a customer stands out, and a paused sender reports nothing until it is
    resumed.
    """
    account = StripeAccount(time.time_ns)
    settings = Settings(
        port=0,
        data_dir=str(tmp_path),
        admin_key=ADMIN,
        webhook_allow_private=True,
        sender_interval_s=0.05,
    )
    async with (
        StripeServer(account) as stripe,
        dev.running(settings) as running,
        AsyncClient(running.address, key=ADMIN) as client,
        browser() as page,
    ):
        hour_ns = (time.time_ns() - 5 * HOUR) // HOUR * HOUR
        await client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM, decimals=2))
        sender = await client.senders.create(
            "gb", url=stripe.url, kind="stripe", secret=KEY, event_name=METER, start=hour_ns
        )
        await client.ingest([Event("cus_1", "gb", 250, hour_ns), Event(SCRIPT, "gb", 1_200_025, hour_ns)])

        async def until(is_so):
            async with asyncio.timeout(60):
                while not is_so(await client.senders.get(sender.id)):
                    pass

        await until(lambda found: found.unknown.accounts == 1)
        await page.go(f"http://{running.api_address}/#/senders")
        assert stripe.url in await page.text_with("12,000.25 of it without a customer")
        assert SCRIPT in await page.click("gb")
        await page.click("Put it on the next invoice")
        await page.click("Yes, put it on the next invoice")
        await page.text_with("Late usage goes on the next invoice")
        await page.click("Pause")
        await page.text_with("paused by a person")
        await client.ingest([Event("cus_1", "gb", 100, hour_ns)])
        await until(lambda found: found.behind.accounts == 2)
        assert "12,001.25 to be reported" in await page.click("Senders")
        assert account.sums() == {("cus_1", hour_ns): 250}
        await client.senders.set_customers({SCRIPT: "cus_2"})
        await page.click("gb")
        await page.click("Resume")
        await until(lambda found: not found.behind.accounts)
        assert "nothing" in await page.click("Senders")
        assert account.sums() == {("cus_1", hour_ns): 350, ("cus_2", hour_ns): 1_200_025}
        assert KEY not in await page.run("document.documentElement.outerHTML")
        assert page.errors == []


async def test_an_accounts_plan_is_shown_by_its_own_month(node):
    """Support sees overage, refusals and alerts; the customer's page goes from month to month of the
    account.
    """
    async with AsyncClient(node.address, key=ADMIN) as client, browser() as page:
        await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM))
        await client.features.create(Feature("batch", [Draw("jobs")], alert_at_percent=[80]))
        month = (
            await client.accounts.set_billing(
                "kiwi", day=17, time_zone="Pacific/Auckland", since="2025-01-17"
            )
        ).period
        await client.grant(
            "kiwi",
            "batch",
            500,
            every="month",
            starts_at="2025-01-17T00:00:00Z",
            limit="soft",
            max_overage=200,
        )
        await client.ingest([Event("kiwi", "jobs", 623), Event("kiwi", "jobs", 41, month.start_ns - 1)])
        assert not await client.take("kiwi", "jobs", 987)
        await page.load(f"http://{node.api_address}/#/accounts/kiwi")
        text = " ".join((await page.text_with("987")).split())
        for words in (
            "Soft limit, up to 200 of overage",
            "day 17, Pacific/Auckland",
            "-16 623 500 123",
            "-16 41 41 0",
            "The allowance was used up, and the call needed 987. The overage was 123 already.",
            "80% of the allowance, 0 left",
        ):
            assert words in text
        secret = (await client.keys.create("page", ["read"])).secret
        async with AsyncClient(node.address, key=secret) as other:
            await page.load(
                f"http://{node.api_address}/customer#token={await other.keys.token('kiwi')}&metrics=jobs"
            )
        assert " 17" in await shown(page, "Jobs 623 41 in the month before")
        await press(page, "Earlier month")
        await shown(page, "Jobs 41 0 in the month before")
        await press(page, "Later month")
        await shown(page, "Jobs 623")


async def test_the_screens_of_joined_accounts_name_each_other(node):
    """The account that stays has the usage of both, and says whose events its total has."""
    async with AsyncClient(node.address, key=ADMIN) as client, browser() as page:
        await client.accounts.join("rival", into="acme")
        await page.go(f"http://{node.api_address}/#/accounts/rival?period=2026-11")
        await page.text_with("Its usage counts for acme")
        await page.go(f"http://{node.api_address}/#/accounts/acme?period=2026-11")
        await page.text_with("Its totals include the usage of rival")
        await page.text_with("2,469,136")
        await page.go(f"http://{node.api_address}/#/accounts/acme/tokens?period=2026-11")
        await page.text_with(" of rival")
        assert page.errors == []


async def test_an_amount_is_shown_in_a_month_without_events(node):
    async with AsyncClient(node.address, key=ADMIN) as client, browser() as page:
        disks = MetricSchema(
            code="disks", agg_type=AggType.TIME_SUM, time_unit="hour", period_type=PeriodType.CALENDAR
        )
        await client.metrics.create(disks)
        await client.ingest(Event("acme", "disks", 5, dt.datetime(2026, 8, 1, tzinfo=dt.UTC)))
        await page.go(f"http://{node.api_address}/#/accounts/acme?period=2026-11")
        await page.text_with("3,600")
        await page.go(f"http://{node.api_address}/#/accounts/acme/disks?period=2026-11")
        await page.text_with("amount × hours · 5 at the end")
        await page.text_with("before: 3,720")
        assert page.errors == []
