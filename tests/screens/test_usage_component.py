"""`<tallymark-usage>` in Chromium, inside pages of another site. The snippets are those of the manual."""

import asyncio
import datetime as dt
import json
import os
import re
from pathlib import Path

import pytest

from tallymark import AggType, Allowance, Cap, Draw, Event, Feature, MetricSchema, Plan, Unit
from tests.scenarios.snippets import blocks_of

from .browser import PACKAGES, browser
from .customer_scene import (
    NOW,
    SCRIPT,
    USAGE,
    fill,
    other_site,
    press,
    serving,
    settings_of,
    shown,
    until,
    violations,
)

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[2]
GUIDE, REFERENCE = (
    (ROOT / "docs" / name).read_text() for name in ("guides/customer-page.md", "reference/usage-component.md")
)
STRICT = (
    "default-src 'none'; script-src {0}; connect-src {0}; style-src 'self'; img-src 'self'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
# Keeps the console's errors, counts requests, and lists the timers that are set.
SPY = """
window.complaints = []; console.error = (text) => complaints.push(String(text));
window.requests = 0; const send = fetch; window.fetch = (...given) => (requests++, send(...given));
window.timers = new Map(); const [set, clear] = [setTimeout, clearTimeout];
window.setTimeout = (work, ms) => { const id = set(() => (timers.delete(id), work()), ms);
  timers.set(id, ms); return id; };
window.clearTimeout = (id) => (timers.delete(id), clear(id));
"""


def snippet(page, kind, words=""):
    """Return the only block of a page that has some words."""
    [found] = [text for own, text in blocks_of(page) if own == kind and words in text]
    return found


def with_script(base, markup, token=""):
    """Return markup behind the guide's script tag."""
    script = snippet(GUIDE, "html").splitlines()[0].replace("https://meter.example.com", base)
    return script + markup.replace("tmc_…", token)


def lacking(text, *wanted):
    return [words for words in wanted if words not in text]


@pytest.fixture
async def tab():
    """Return a spied-on tab in New York, and the site."""
    async with other_site() as site, browser() as page:
        await page.call("Page.addScriptToEvaluateOnNewDocument", source=SPY)
        await page.call("Emulation.setTimezoneOverride", timezoneId="America/New_York")
        await page.call("Emulation.setLocaleOverride", locale="en-US")
        yield page, site


@pytest.fixture
async def world(tmp_path, tab):
    """Return a client, a tab, the site, and the address of a server that allows the site."""
    page, site = tab
    async with serving(settings_of(tmp_path, api_origins=site.origin)) as (client, base):
        await fill(client)
        yield client, page, site, base


async def test_a_plain_page_with_a_strict_policy_speaks_the_customers_language(world):
    client, page, site, base = world
    token, site.policy = await client.keys.token("acme"), STRICT.format(base)
    site.files["/site.css"] += snippet(REFERENCE, "css")
    await site.show(page, with_script(base, snippet(GUIDE, "html").splitlines()[1], token))
    text = await shown(page, "Team")
    assert not lacking(
        text,
        "Your plan Team 5 seats Renews Apr 10 Upgrade",
        "AI credits Resets Apr 10 6,500 of 10,000 credits used 3,500 left",
        "Estimate At your recent pace, this runs out around ",
        "Up to 1,000 credits a day 550 of 1,000 Resets Mar 24, 8:00 PM",  # midnight in the account's zone
        "Up to 400 credits a day for each member ann 340 of 400 bob 150 of 400",
        "120 of 100 used 20 over",
        "Members 5 seats Single sign-on On Mar 10 – Apr 9, 2027",
        "AI usage 6,500 4,200 in the month before",
    )
    assert not re.search("team|sso|tokens|×|Unreleased|margin", text)
    inside = f"{USAGE}.shadowRoot.querySelector"
    assert await page.run(f"{inside}('a').href") == f"{site.origin}/billing"
    assert await page.run(f"getComputedStyle({inside}('.bar')).fill") == "rgb(11, 87, 208)"
    assert await violations(page) == []
    assert (await page.run("[requests, complaints]"), page.errors) == ([1, []], [])

    await page.call("Emulation.setLocaleOverride")
    await page.call("Emulation.setLocaleOverride", locale="fr-FR")
    await site.show(page, with_script(base, snippet(REFERENCE, "html", "counts"), token))
    assert not lacking(
        await shown(page, "Team"), "6 500 of 10 000 credits used", "Resets 10 avr.", "Members 3 of 5 seats"
    )
    await site.show(page, with_script(base, snippet(REFERENCE, "html", "labels"), token))
    assert not lacking(
        await shown(page, "Team"), "5 Plätze", "Guthaben Resets 10. Apr. 6.500 von 10.000 Punkte verbraucht"
    )


async def test_a_remainder_that_no_take_fits_shows_as_a_reached_limit(world):
    client, page, site, base = world
    await client.metrics.create(MetricSchema(code="pages", agg_type=AggType.SUM))
    await client.features.create(Feature("printing", [Draw("pages")], name="Printing"))
    await client.grant("printer", "printing", 500, starts_at=NOW - dt.timedelta(days=9))
    await client.ingest([Event("printer", "pages", 90, NOW - dt.timedelta(days=day)) for day in range(1, 6)])
    assert not await client.take("printer", "pages", 90)
    assert (await client.refusals("printer", "printing")).count == 1  # waits until the refusal is folded
    token = await client.keys.token("printer")
    await site.show(page, with_script(base, snippet(GUIDE, "html").splitlines()[1], token))
    text = await shown(page, "Printing")
    assert not lacking(text, "Printing Limit reached", "50 left")
    assert "Estimate" not in text


async def react_app(folder):
    """Return the bundle of the application, with React's development build, which reports misuse."""
    (folder / "manual.tsx").write_text(snippet(REFERENCE, "tsx"))
    process = await asyncio.create_subprocess_exec(
        PACKAGES / ".bin/esbuild",
        Path(__file__).with_name("react_app.jsx"),
        *("--bundle", "--jsx=automatic", f"--alias:manual={folder}/manual.tsx"),
        env=os.environ | {"NODE_PATH": str(PACKAGES)},
        stdout=asyncio.subprocess.PIPE,
    )
    bundle, _ = await process.communicate()
    assert process.returncode == 0
    return bundle.decode()


async def test_a_react_application_changes_accounts_unmounts_and_renews_an_expired_token(world, tmp_path):
    client, page, site, base = world
    acme, kiwi = [await client.keys.token(name) for name in ("acme", "kiwi")]
    site.files |= {"/app.js": await react_app(tmp_path), "/usage-token": lambda: client.keys.token("acme")}
    await site.show(page, with_script(base, '<div id="root"></div><script src="/app.js"></script>'))

    async def render(**props):
        """Return the component's text in the very moment after the render."""
        return await page.run(f"show({json.dumps(props)}), {USAGE}.shadowRoot.textContent")

    await render(token=acme)
    await shown(page, "6,500 of 10,000")
    assert "6.500 von 10.000" in await render(token=acme, lang="de", labels={"usedOf": "{used} von {amount}"})
    assert "4 of 5 seats" in await render(token=acme, counts={"seats": 4})
    assert await page.run("requests") == 1
    assert await render(token=kiwi) == "Loading usage…"
    assert not lacking(await shown(page, "Free"), "77 of 500 credits used", "Members 3 seats")
    assert await page.run("show(null), timers.size") == 0

    await page.run("showManual()")
    await shown(page, "6,500 of 10,000")
    await client.advance_clock(hours=2)
    await client.ingest(Event("acme", "tokens", 1))
    await page.run(
        f"addEventListener('tallymark-expired', () => (window.said = {USAGE}.shadowRoot.textContent))"
    )
    await page.run(f"{USAGE}.refresh()")
    assert await page.run("said") == "This page has expired. Reload it to see your usage."
    await shown(page, "6,501 of 10,000")
    assert await page.run("complaints") == []


async def test_the_figures_outlast_the_server_and_recover(tmp_path, tab, unused_tcp_port):
    page, site = tab
    settings = settings_of(tmp_path, api_origins=site.origin, api_port=unused_tcp_port)
    async with serving(settings) as (client, base):
        await fill(client)
        await site.show(
            page, with_script(base, "<tallymark-usage token='tmc_…'>", await client.keys.token("acme"))
        )
        [read_at] = re.findall(r"Updated (\d+:\d+ .M)", await shown(page, "Team"))
    await page.run(f"{USAGE}.refresh()")
    assert "6,500 of 10,000" in await shown(page, f"These figures are from {read_at}.")
    assert await page.violations() == []
    async with serving(settings) as (client, _):
        await client.ingest(Event("acme", "tokens", 1))
        await page.run("dispatchEvent(new Event('online'))")
        await until(page, f"{USAGE}.state === 'ready'")
        await page.run(f"{USAGE}.refresh()")
        assert "These figures" not in await shown(page, "6,501 of 10,000")


async def test_names_stay_text_and_links_stay_harmless(world):
    client, page, site, base = world
    await client.metrics.create(MetricSchema(code="m", name=SCRIPT))
    cap = Cap("c", 9, "day", name=SCRIPT, per="member", where={"model": SCRIPT})
    unit = Unit("<b>{unit}</b>")
    await client.features.create(Feature("constructor", [Draw("m")], name=SCRIPT, unit=unit, caps=[cap]))
    await client.plans.create(Plan("evil", {"constructor": Allowance(50)}, name=SCRIPT + "W" * 60))
    await client.subscribe(SCRIPT, "evil")
    assert await client.take(SCRIPT, "m", properties={"member": SCRIPT, "model": SCRIPT})
    await site.show(
        page, with_script(base, "<tallymark-usage token='tmc_…'>", await client.keys.token(SCRIPT))
    )
    await page.run(f"{USAGE}.labels = {json.dumps({'plan': SCRIPT})}")
    text = await shown(page, "1 of 50 <b>{unit}</b> used")
    # The label, the plan, the feature, the cap, its model, the member, the history and the metric.
    assert text.count(SCRIPT) == 8
    for address in ("javascript:alert(1)", " JaVa\tScript:alert(1)", "data:text/html,x"):
        await page.run(f"{USAGE}.upgradeUrl = {json.dumps(address)}")
        assert await page.run(f"{USAGE}.shadowRoot.querySelectorAll('img, b, a').length") == 0
    assert await page.run("complaints.length") == 3
    await page.resize(360)
    assert await page.run("document.documentElement.scrollWidth") == 360


@pytest.mark.long
async def test_the_console_tells_a_developer_what_is_wrong(tmp_path, tab):
    page, site = tab
    async with serving(settings_of(tmp_path)) as (client, base):
        key = (await client.keys.create("site", ["read"])).secret
        await site.show(
            page, with_script(base, f"<tallymark-usage token='{key}' labels='{{\"usd\": \"\"}}'>")
        )
        await shown(page, "Usage can’t be shown right now.")
        [about_key, about_label] = await page.run("complaints.splice(0)")
        assert ("Never put a key" in about_key, key in about_key) == (True, False)
        assert ('no label "usd"' in about_label, await page.run("requests")) == (True, 0)
        await page.run(f"{USAGE}.token = {json.dumps(await client.keys.token('acme'))}")
        [complaint] = await until(page, "complaints.length && complaints")
        assert f"add {site.origin} to its setting api_origins" in complaint


@pytest.mark.long
async def test_it_polls_each_minute_but_not_while_hidden_and_keeps_the_focus(world):
    client, page, site, base = world
    await site.show(
        page, with_script(base, "<tallymark-usage token='tmc_…'>", await client.keys.token("acme"))
    )
    await shown(page, "Team")
    [wait_ms] = await page.run("[...timers.values()]")
    assert 59_000 < wait_ms <= 66_000
    for least_ms in (119_000, 239_000, 299_000, 299_000):  # while there is no new usage
        [wait_ms] = await page.run(f"{USAGE}.refresh().then(() => [...timers.values()])")
        assert least_ms < wait_ms < least_ms * 1.12
    hide = """(hidden) => { Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange")); return timers.size; }"""
    assert [await page.run(f"({hide})({hidden})") for hidden in ("true", "false")] == [0, 1]

    await page.run(
        f"window.table = {USAGE}.shadowRoot.querySelector('details:not(.history) > summary'), "
        "table.click(), table.focus()"
    )
    await client.ingest(Event("acme", "tokens", 1))
    await page.run(f"{USAGE}.setAttribute('refresh-seconds', 5)")
    assert "Day AI usage Mar 10 310 Mar 11 420" in await shown(page, "6,501 of 10,000")
    assert await page.run(f"{USAGE}.shadowRoot.activeElement === table")


@pytest.mark.long
async def test_a_page_that_supplies_expired_tokens_is_slowed_down(world):
    client, page, site, base = world
    tokens = [await client.keys.token("acme", expires_in=seconds) for seconds in (60, 61, 62)]
    await client.advance_clock(minutes=5)

    async def next_token():
        return tokens.pop() if tokens else await client.keys.token("acme")

    site.files["/usage-token"] = next_token
    await site.show(page, with_script(base, snippet(REFERENCE, "html", "tallymark-expired"), tokens.pop()))
    await until(page, "[...timers.values()].some((ms) => ms > 3_000 && ms <= 4_000)")
    await shown(page, "6,500 of 10,000")


@pytest.mark.long
async def test_properties_may_be_set_before_the_script_has_loaded(world):
    client, page, site, base = world
    await site.show(page, "<tallymark-usage theme='dark'></tallymark-usage>")
    given = {"token": await client.keys.token("kiwi"), "features": ["sso", "exports", "gone"]}
    await page.run(
        f"Object.assign({USAGE}, {json.dumps(given)}), import('{base}/tallymark-usage.js').then(() => {{}})"
    )
    text = await shown(page, "Free")
    assert not lacking(text, "Some usage can’t be shown.", "Single sign-on Off Exports 0 used Not included")
    assert "credits" not in text
    assert await violations(page) == []


@pytest.mark.long
async def test_plans_amounts_and_limits_read_as_a_customer_would_say_them(world):
    client, page, site, base = world
    await client.metrics.create(MetricSchema(code="model_calls", agg_type=AggType.SUM))
    await client.metrics.create(MetricSchema(code="seats", agg_type=AggType.TIME_AVERAGE))
    await client.features.create(Feature("spend", [Draw("model_calls", 2_500)], unit=Unit("USD", 9)))
    await client.features.create(Feature("projects", default=Allowance(10)))
    await client.plans.create(Plan("boost", {"exports": Allowance(1_000)}, name="Boost", kind="add_on"))
    await client.subscribe("acme", "boost", quantity=2, trial_days=7)
    await client.change_subscription("acme", "team", quantity=3)
    await client.grant("acme", "spend", 2**63 - 2, id="large")
    await client.set_level("acme", "seats", 4)
    await client.ingest([Event("acme", "model_calls", 1_001), Event("acme", "tokens", 3_500)])
    await site.show(
        page, with_script(base, "<tallymark-usage token='tmc_…'>", await client.keys.token("acme"))
    )
    text = await shown(page, "Team")
    assert not lacking(
        text,
        "Team 5 seats Changes to 3 seats on Apr 10",
        "Boost Add-on Trial Quantity: 2 Trial ends Mar 31",
        "AI credits Limit reached Resets Apr 10 10,000 of 10,000 credits used 0 left Up to",
        "Spend <$0.01 of $9,223,372,036.85 used $9,223,372,036.85 left",
        "120 of 2,100 used 2,000 left Includes 20 of earlier extra usage",
        "Projects Up to 10 Members 4 of 5 seats",
        "Model calls 1,001",
    )
    assert await violations(page) == []


@pytest.mark.long
async def test_earlier_months_have_their_closed_bills_and_later_ones_the_corrections(world):
    client, page, site, base = world
    await client.close_bills("2027-03")
    await client.ingest(Event("acme", "exports", 130, NOW.replace(month=2)))
    await site.show(
        page, with_script(base, "<tallymark-usage token='tmc_…'>", await client.keys.token("acme"))
    )
    await page.resize(1_280)
    assert "Exports Feb 10 – Mar 9, 2027 +130 +100 +30" in await shown(page, "Corrections of earlier bills")
    await press(page, "Earlier month")
    text = await shown(page, "Bill Final")
    assert not lacking(
        text,
        "Feb 10 – Mar 9, 2027 AI credits: balance history Exports: balance history AI usage 4,200",
        "AI credits 4,200 credits 4,200 credits 0 credits",
    )
    assert await violations(page) == []
    await press(page, "Later month")
    await shown(
        page, "Mar 10 – Apr 9, 2027 AI credits: balance history Exports: balance history AI usage 6,500"
    )


@pytest.mark.long
async def test_every_text_is_a_label_of_the_manual(world):
    """With all labels and names replaced, no letter is left but those of dates and of the members' names."""
    client, page, site, base = world
    source = (ROOT / "services/api/tallymark_api/component/labels.js").read_text()
    defaults = dict(re.findall(r"^  (\w+): (.*),$", source, re.MULTILINE))
    listed = {key: " / ".join(re.findall(r'"(.*?)"', texts)) for key, texts in defaults.items()}
    assert not lacking(REFERENCE, *(f"| `{key}` | {text} |" for key, text in listed.items()))
    names = ["plan.team", "metric.tokens", "metric.exports", "unit.credits", "property.member"]
    names += [f"feature.{code}" for code in ("credits", "exports", "seats", "sso")]
    labels = {key: " ".join(["§", *re.findall(r"\{\w+\}", listed.get(key, ""))]) for key in [*listed, *names]}
    await site.show(page, with_script(base, "<tallymark-usage lang='ja' upgrade-url='/'>"))
    given = {"labels": labels, "token": await client.keys.token("acme")}
    await page.run(f"void Object.assign({USAGE}, {json.dumps(given)})")
    await shown(page, "6,500")
    named = f"[...{USAGE}.shadowRoot.querySelectorAll('[aria-label]')].map((one) => one.ariaLabel).join()"
    text = await page.run(f"{USAGE}.shadowRoot.textContent + {named}")
    assert re.findall("[a-zA-Z]+", text) == ["ann", "bob", "cho"]
