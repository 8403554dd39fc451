"""What the screens answer without help: why an account was refused, what it has, when that runs out, and what
its bill has.
"""

import datetime as dt

import msgspec
import pytest

from tallymark import AggType, Allowance, AsyncClient, Cap, Draw, Event, Feature, MetricSchema, Plan
from tallymark_node import dev
from tallymark_node.config import Settings

from .browser import SAVED, browser
from .test_looks import each_dialog, flaws_of, opened
from .test_plans import confirm, submit

pytestmark = pytest.mark.ci

CALLS = MetricSchema(code="calls", agg_type=AggType.SUM, name="API calls")
API = Feature("api", [Draw("calls")], name="Requests", alert_on_pace=True)
DAILY = Cap("daily", 300, "day", per="member", if_missing="share", name="Daily limit")
JANUARY = dt.datetime(2040, 1, 1, tzinfo=dt.UTC)
ROWS = (
    "[...document.querySelectorAll('.sideways tbody tr')].map((row) => row.innerText.split(/\\s+/).join(' '))"
)


@pytest.fixture
async def world(tmp_path):
    """Return a client, a tab and the screens' address, on 11 January 2040.

    Pro includes 1,000 calls, 5 seats and single sign-on.
    """
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path), test_clock="2040-01-11")) as node,
        AsyncClient(node.address) as client,
        browser() as page,
    ):
        await client.metrics.create(CALLS)
        others = {"sso": "Single sign-on", "audit": "Audit log", "members": "Seats"}
        for feature in (API, *(Feature(code, name=name) for code, name in others.items())):
            await client.features.create(feature)
        included = {"api": Allowance(1_000), "sso": Allowance(None), "members": Allowance(5)}
        await client.plans.create(Plan("pro", included, name="Pro"))
        await client.plans.create(Plan("scale", {"api": Allowance(2_000, limit="soft")}, name="Scale"))
        await client.subscribe("acme", "pro", when=JANUARY)
        yield client, page, f"http://{node.api_address}/"
        assert page.errors == []


def flat(text):
    return " ".join(text.split())


async def test_the_screens_say_why_acme_was_refused_yesterday(world):
    """A cap refused it yesterday. Today the allowance refuses more calls than are listed one by one."""
    client, page, base = world
    await client.caps.set("acme", "api", DAILY)
    assert await client.take("acme", "calls", 280, properties={"member": "bob"})
    assert not await client.take("acme", "calls", 50, properties={"member": "bob"})
    await client.advance_clock(days=1)
    await page.go(base)
    await page.fill("account", "Acme", within="header")
    await page.run("document.querySelector('header form').requestSubmit()")
    text = flat(await page.text_with("Yesterday"))
    assert "1 The cap Daily limit, for bob, had only 20 left, and the call needed 50." in text
    await client.caps.set("acme", "api", msgspec.structs.replace(DAILY, amount=None))
    for _ in range(11):
        assert not await client.take("acme", "calls", 800)
    await page.call("Page.reload")
    today, _, yesterday = flat(await page.text_with("12 calls refused")).partition("Yesterday")
    assert "11 The last one: The allowance had only 720 left, and the call needed 800." in today
    assert "1 The cap Daily limit refused it, for bob." in yesterday


@pytest.mark.long
async def test_an_account_shows_switches_seats_overage_and_estimates(world):
    """At 60 a day, the 400 that are left after ten days last into the 17th.

    At 250 a day, January has 7,750.
    """
    client, page, base = world
    await client.subscribe("globex", "scale", when=JANUARY)
    await client.cancel("globex")
    pace = {"acme": 60, "globex": 250}
    await client.ingest(
        [Event(name, "calls", pace[name], JANUARY.replace(day=day)) for day in range(1, 11) for name in pace]
    )
    text = flat(await page.go(f"{base}#/accounts/acme"))
    for words in (
        "Requests 400 left 600 of 1,000 used",
        "estimate Runs out around 2040-01-17.",
        "Audit log off",
        "Seats 5 ",
        "Single sign-on on",
        "This month ends on 2040-01-31.",
    ):
        assert words in text
    assert "no limit" not in text
    text = flat(await page.go(f"{base}#/accounts/globex"))
    for words in (
        "2,500 of 2,000 used 2,000 included + 500 overage",
        "estimate About 7,750 used by the month's end, on 2040-01-31.",
        "Ends on 2040-01-31.",
    ):
        assert words in text
    assert "2040-01-01 to 2040-01-31 2,500 2,000 500" in flat(await page.go(f"{base}#/bills/globex"))
    await client.advance_clock(minutes=5)
    await page.go(f"{base}#/alerts")
    assert "acme Requests On course to run out around 2040-01-17" in flat(await page.text_with("acme"))


async def test_the_list_of_bills_has_a_column_for_each_line(world):
    client, page, base = world
    await client.subscribe("globex", "scale", when=JANUARY)
    await client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM, name="=Storage"))
    await client.ingest(
        [Event("acme", "calls", 900), Event("globex", "calls", 2_500), Event("acme", "gb", 7)]
    )
    text = await page.go(f"{base}#/bills?period=2040-01")
    assert "Requests used Requests overage API calls total =Storage total State" in flat(text)
    rows = ["acme Pro 900 0 900 7 running", "globex Scale 2,500 500 2,500 – running"]
    assert await page.run(ROWS) == rows
    await page.click("Requests overage")
    assert await page.run(ROWS) == rows[::-1]
    await page.run(SAVED)
    await page.click("Save as CSV")
    assert (await page.run("saved[0].text()")).splitlines() == [
        "account,plans,api used,api overage,calls total,gb total,state",
        'acme,"pro, version 1",900,0,900,7,running',
        'globex,"scale, version 1",2500,500,2500,,running',
    ]


@pytest.mark.long
async def test_a_bill_with_many_lines_scrolls_beside_its_account(world):
    client, page, base = world
    for number in range(30):
        await client.metrics.create(
            MetricSchema(code=f"m{number}", name=f"A long name of the metric {number}")
        )
        await client.ingest(Event("acme", f"m{number}"))
    await page.go(f"{base}#/bills?period=2040-01")
    assert await flaws_of(page) == []
    await page.resize(390)
    await page.run("document.querySelector('.sideways').scrollTo(9_999, 0)")
    for cell in ("first", "last"):
        box = await page.run(
            f"document.querySelector('.sideways td:{cell}-child').getBoundingClientRect().toJSON()"
        )
        assert 0 < box["left"] < box["right"] < 390


async def test_a_dialog_takes_the_focus_and_returns_it_to_its_row(world):
    """The change replaces the row whose button has opened the dialog."""
    client, page, base = world
    focused = (
        "document.activeElement.dataset.opens "
        "?? (document.activeElement.name || document.activeElement.textContent)"
    )
    await page.go(f"{base}#/plans")
    await submit(page, "metric calls", "Change the metric", {"name": "Calls"})
    await confirm(page, "Change the metric")
    assert await page.run(focused) == "Done"
    await page.click("Done")
    assert await page.run("document.querySelector('dialog')") is None
    assert await page.run(focused) == "metric calls"
    assert (await client.metrics.get("calls")).name == "Calls"
    await page.click("New plan")
    await opened(page)
    assert await page.run(focused) == "code"
    assert await page.violations() == []
    await page.call("Input.dispatchKeyEvent", type="keyDown", key="Escape", windowsVirtualKeyCode=27)
    await page.settled()
    assert await page.run(focused) == "New plan"


@pytest.mark.long
@pytest.mark.long
async def test_a_form_switches_debt_on_and_the_account_and_its_bill_show_it(world):
    client, page, base = world
    await page.go(f"{base}#/plans")
    await submit(page, "feature api", "Change the feature", {"carry_debt": True})
    assert "is a debt" in await confirm(page, "Change the feature")
    await client.ingest(Event("acme", "calls", 1_030))
    await client.grant("acme", "api", 10)
    await page.go(f"{base}#/accounts/acme")
    await page.text_with("20 debt")
    await page.click("Its bill")
    await page.text_with("Requests, debt paid: 10")


async def test_forms_keep_change_and_remove_names(world):
    client, page, base = world
    feature = msgspec.structs.replace(API, caps=[DAILY])
    await client.features.update(feature)
    await client.plans.create(Plan("capped", {"api": Allowance(10, caps=[DAILY])}))
    await page.go(f"{base}#/plans")
    await submit(page, "feature api", "Change the feature", {"percents": "80"})
    await confirm(page, "Change the feature")
    feature = msgspec.structs.replace(feature, alert_at_percent=[80])
    assert await client.features.get("api") == feature
    changes = {"name": "", "cap 1 name": "Per day", "alert_on_pace": True}
    await submit(page, "feature api", "Change the feature", changes)
    assert "Name: Requests → none" in await confirm(page, "Change the feature")
    found = await client.features.get("api")
    assert (found.name, found.caps[0].name, found.alert_on_pace) == ("", "Per day", False)
    await page.click("Undo it")
    await page.click("Yes, undo it")
    await page.text_with("It is undone")
    assert await client.features.get("api") == feature
    await submit(page, "New threshold", "Add the threshold", {"name": "many", "value": "5"})
    await confirm(page, "Add the threshold")
    assert (await client.metrics.get("calls")).name == "API calls"
    await page.go(f"{base}#/plans/capped")
    for changes, name in (({"api amount": "20"}, "Daily limit"), ({"api cap 1 name": ""}, "")):
        await submit(page, "Change this plan", "Change the plan", changes)
        await confirm(page, "Change the plan")
        assert (await client.plans.get("capped")).features["api"].caps[0].name == name
    await page.go(f"{base}#/accounts/acme")
    await submit(page, "Raise or lower", "Change the cap", {"amount": "400"})
    await confirm(page, "Change the cap")
    assert [(one.cap.name, one.cap.amount) for one in await client.caps.list("acme")] == [
        ("Daily limit", 400)
    ]


@pytest.mark.long
async def test_names_stay_text_on_every_screen_and_in_every_dialog(world):
    client, page, base = world
    name = {
        kind: f"<img src=x onerror=alert(1)><u>{kind}</u>" for kind in ("metric", "feature", "cap", "plan")
    }
    cap = Cap("daily", 5, "day", name=name["cap"], alert_at_percent=[100])
    await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM, name=name["metric"]))
    await client.features.create(Feature("batch", [Draw("jobs")], name=name["feature"]))
    await client.plans.create(Plan("odd", {"batch": Allowance(10, caps=[cap])}, name=name["plan"]))
    await client.subscribe("acme", "odd", when=JANUARY)
    assert await client.take("acme", "jobs", 5)
    assert not await client.take("acme", "jobs", 1)
    markup = "document.querySelector('main :is(img, u)')?.outerHTML"
    for screen, kinds in {
        "overview": ["metric", "feature"],
        "spend?feature=batch": ["metric", "feature"],
        "balances?feature=batch&account=acme": ["feature", "plan"],
        "plans": name,
        "plans/odd": ["feature", "cap", "plan"],
        "accounts/acme": name,
        "accounts/acme/jobs": ["metric"],
        "metrics/jobs": ["metric"],
        "bills?period=2040-01": ["metric", "feature", "plan"],
        "bills/acme": ["metric", "feature", "plan"],
        "alerts": ["feature", "cap"],
        "log": ["metric"],
    }.items():
        await page.go(f"{base}#/{screen}")
        for kind in kinds:
            await page.text_with(name[kind])
        assert await page.run(markup) is None, screen
        async for title in each_dialog(page):
            assert await page.run(markup) is None, title
