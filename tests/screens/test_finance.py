"""What finance finds on the screens alone: the spend, the total of the bills, and a balance's history."""

import datetime as dt
import json

import pytest
from msgspec.structs import replace

from tallymark import AggType, Allowance, DimensionFilter, Draw, Event, Feature, MetricSchema, Unit
from tallymark_api.routes.billing import bill_totals
from tallymark_protocol.values.units import amount_in_words
from tallymark_store.calls.spend import calls as spend_calls

from .browser import SAVED, browser
from .customer_scene import SCRIPT, USAGE, press, serving, settings_of, shown
from .test_looks import open_dialog, violations_of
from .test_plans import OPEN, confirm, submit

pytestmark = pytest.mark.ci

DOLLAR = 10**9


def noon(month, day):
    return dt.datetime(2040, month, day, 12, tzinfo=dt.UTC)


def call(account, model, tokens, time, member="ann"):
    return Event(account, "tokens", tokens, time, properties={"model": model, "member": member})


@pytest.fixture
async def world(tmp_path):
    """Return a client, a tab and the screens' address, on 10 February 2040.

    Each account has $5 a month. A million tokens cost $1.50 or $10. In January, Acme has bought $50 and spent
    $11.50, and Globex has spent $3. Initech has spent $2 in a billing month that began on 17 January.
    """
    settings = settings_of(tmp_path, test_clock=noon(1, 1).isoformat())
    async with serving(settings) as (client, base), browser() as page:
        keys = [DimensionFilter(key="model"), DimensionFilter(key="member")]
        for code in "tokens", "searches":
            await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, filters=keys))
        draws = [Draw("searches"), Draw("tokens", 1, "model", {"small": 1_500}, 10_000)]
        await client.features.create(
            Feature("ai", draws, Allowance(5 * DOLLAR), name="AI usage", unit=Unit("USD", 9))
        )
        await client.accounts.set_billing("initech", day=17, time_zone="UTC")
        await client.grant("acme", "ai", 50 * DOLLAR, id="payment-1", paid=True, label="Top-up")
        await client.advance_clock(to=noon(2, 10))
        await client.ingest(
            [
                call("acme", "large", 1_000_000, noon(1, 5)),
                call("acme", "small", 1_000_001, noon(1, 20), "bob"),
                call("globex", "small", 2_000_000, noon(1, 6)),
                call("initech", "large", 200_000, noon(1, 25)),
                call("acme", "large", 458_003, noon(2, 3)),
            ]
        )
        yield client, page, f"{base}/"
        assert [error for error in page.errors if "status of 4" not in error] == []  # refusals


def has(text, *parts):
    """Check that a text has some parts in this order, whatever its spacing."""
    rest = " ".join(text.split())
    for part in parts:
        assert part in rest, f"no {part!r} in {rest!r}"
        rest = rest.partition(part)[2]


@pytest.mark.long
async def test_the_tiles_of_a_feature_with_many_metrics_are_folded(world):
    client, page, base = world
    feature = await client.features.get("ai")
    for code in "images", "minutes":
        await client.metrics.create(MetricSchema(code=code))
    await client.features.update(replace(feature, draws=[*feature.draws, Draw("images"), Draw("minutes")]))
    assert "458,003" not in await page.go(f"{base}#/overview")
    await page.click("4 metrics of AI usage")
    await page.text_with("3 metrics without usage")
    await page.text_with("458,003")


async def test_last_month_is_split_by_model_and_by_customer(world):
    _, page, base = world
    text = await page.go(f"{base}#/overview")
    has(text, "AI usage $4.58", "from $13.00", "large $4.58", "Largest customers", "acme $4.58")
    has(text, "Largest changes", "-$5.42", "globex $0.00 -$3.00", "Metrics tokens", "1 metric without usage")
    assert "searches" not in text

    await page.click("Spend")
    text = await page.click("←")
    has(text, "January 2040 $16.50", "By model", "large $12.00", "small $4.50", "By customer", "acme $11.50")
    has(text, "By member", "bob $1.50", "By metric", "tokens $16.50")
    assert await page.run("document.querySelector('.figure').title") == "$16.5000015"
    await page.run(SAVED)
    await page.click("Save as CSV")
    has(await page.run("saved[0].text()"), "day,used,large,small", "2040-01-20,1.5000015,0,1.5000015")
    await page.run("document.querySelector('a[href$=small]').click()")
    has(await page.text_with("model: small"), "By customer", "globex $3.00", "acme $1.50")
    has(await page.click("acme"), "January 2040 $1.50", "bob $1.50")


@pytest.mark.long
async def test_a_chart_by_member_has_the_largest_members_and_the_others(world, monkeypatch):
    client, page, base = world
    members = [call("acme", "large", 100_000 * size, noon(2, 4), f"m{size}") for size in range(1, 10)]
    assert (await client.ingest(members)).ok
    monkeypatch.setattr(spend_calls, "GROUPED_ROWS_MAX", 0)  # as if there were thousands of them
    await page.go(f"{base}#/spend")
    await page.click("by member")
    text = await page.text_with("5 others")
    has(text, "$49.58", "m9 $9.00", "m5 $5.00", "5 others $14.58", "By member", "m9 $9.00", "m1 $1.00")


async def test_a_balance_explains_itself_to_finance_and_to_the_customer(world):
    client, page, base = world
    text = await page.go(f"{base}#/balances")
    has(text, "Paid credits in January 2040", "may change", "now $43.49 Paid credits of 1 account")
    await page.run(SAVED)
    await page.click("Export the balances of January 2040")
    await page.text_with("2040: done")
    assert ",43.4999985,outstanding" in await page.run("saved[0].text()")

    has(await page.go(f"{base}#/accounts/acme"), "$4.58 of $48.50 used")
    text = await page.click("Balance and history")
    has(text, "$43.91 left", "resets 2040-03-01 $5.00 $0.41", "Top-up paid never expires $50.00 $43.49")
    has(
        text,
        "Opening balance 2040-02-01 $43.49",
        "Allowance 2040-02-01 $5.00",
        "Used",
        "-$4.58",
        "Balance now $43.91",
    )
    has(await page.click("←"), "$0.00", "Used: Top-up paid", "-$6.50", "Closing balance 2040-01-31 $43.49")

    await page.load(f"{base}customer#token={await client.keys.token('acme')}")
    has(await shown(page, "$4.58 of $48.50 used $43.91 left"), "$0.41 of $5.00", "Top-up $43.49 of $50.00")
    await page.run(f"{USAGE}.shadowRoot.querySelector('.history summary').click()")
    has(await shown(page, "Balance now $43.91"), "Opening balance $43.49", "+$5.00", "Used -$4.58")
    await press(page, "Earlier month")
    has(await shown(page, "Closing balance $43.49"), "Credits Top-up Jan 1 +$50.00", "Used Top-up -$6.50")


@pytest.mark.long
async def test_finance_closes_a_month_and_finds_the_journal_and_each_payment(world):
    client, page, base = world
    payment = {"price": 9, "currency": "USD", "stripe_id": "pi_1", "starts_at": noon(1, 30)}
    await client.grant("globex", "ai", 10 * DOLLAR, id="order-2", label="<b>Pack</b>", **payment)
    await page.go(f"{base}#/balances")
    await page.click("close the month")
    await page.click("Close the month")
    await page.run("document.activeElement.dispatchEvent(new MouseEvent('click', { detail: 2 }))")
    has(await page.settled(), "Closing January 2040", "Yes, close the month")  # a double click does nothing
    await page.click("Yes, close the month")
    await page.text_with("Closed 2 bills")
    await client.ingest(call("acme", "large", 100_000, noon(1, 31)))
    text = await page.click("See the month's paid credits")
    has(text, "final", "Owed at the start $0.00 Bought $59.00 Used -$6.50", "Owed at the end $52.50")
    has(text, "acme Bought: Top-up none $50.00", "2040-01-30 globex Bought: <b>Pack</b> pi_1 $9.00")
    assert await violations_of(page) == []
    await page.run(SAVED)
    await page.click("Export by account")
    await page.text_with("account: done")
    assert ",0.00,50.00,-6.50,0.00," in await page.run("saved[0].text()")
    has(
        await page.click("→"), "Owed at the start $52.50", "earlier months -$1.00", "January 2040 Used -$1.00"
    )
    await client.metrics.create(MetricSchema(code="pages", agg_type=AggType.SUM))
    await client.features.create(Feature("other", [Draw("pages")]))
    await page.go(f"{base}#/balances?feature=other&period=2040-02")
    has(await page.click("See the paid credits of AI usage"), "Owed at the start $52.50")
    await client.change_grant("globex", "ai", "order-2", amount=0)
    await page.click("←")
    has(await page.click("→"), "globex Refunded: <b>Pack</b> lowered by hand pi_1 -$9.00")


@pytest.mark.long
async def test_the_forms_mark_a_grant_and_keep_its_digits(world):
    client, page, base = world
    await page.go(f"{base}#/accounts/globex")
    await submit(page, "New grant", "Grant the amount", {"amount": "10.005", "label": SCRIPT, "paid": True})
    has(await confirm(page, "Grant the amount"), "gets $10.005", "counts as paid credits")
    (grant,) = [one for one in await client.grants("globex", "ai") if one.id]
    assert (grant.paid, grant.label) == (True, SCRIPT)
    await submit(page, f"Change the grant {grant.id}", "Change the grant", {"label": "", "paid": True})
    has(await confirm(page, "Change the grant"), "yes → no")
    (grant,) = [one for one in await client.grants("globex", "ai") if one.id]
    assert (grant.paid, grant.label, grant.amount) == (False, "", 10_005_000_000)


@pytest.mark.long
async def test_the_total_has_all_bills_and_a_lowered_rate_adjusts_them(world, monkeypatch):
    client, page, base = world
    monkeypatch.setattr(bill_totals, "_PAGE", 1)
    await client.ingest([call(f"small-{number}", "large", 1_000, noon(1, 9)) for number in range(10)])
    await client.close_bills("2040-01")
    text = await page.go(f"{base}#/bills")
    has(text, "12 bills, 12 closed", "AI usage $14.60 $14.60 $0.00")
    has(text, "1 bill ending in February 2040", "initech 2040-01-17 to 2040-02-16")
    has(await page.click("Totals of the metrics"), "tokens 4,010,001")
    has(await page.click("acme"), "AI usage by model $11.50", "large $10.00", "small $1.50")

    await page.go(f"{base}#/plans")
    values = {"tokens otherwise": "5000", "since": "2040-01-02", "only": "other"}
    await submit(page, "Change", "Change the feature", values)
    await page.text_with("has no such rate")
    await submit(page, "Change", "Change the feature", values | {"only": "otherwise"})
    await page.text_with("otherwise, from $10.00 per million to $5.00 per million")
    has(await page.text_with("can't be undone"), "12 accounts by $8.34", "11 closed bills")
    assert (await client.spend("acme", "ai", "2040-01")).used == 11_500_001_500
    await confirm(page, "Change the feature")
    await page.go(f"{base}#/bills?period=2040-02")
    has(await page.text_with("-$5.05"), "AI usage $3.29 $3.29 $0.00 -$5.05 $0.00")
    await page.text_with("11 adjustments not invoiced yet")
    has(await page.go(f"{base}#/bills/acme"), "or a backdated rate")
    await page.load(f"{base}customer#token={await client.keys.token('acme')}")
    has(await shown(page, "Corrections of earlier bills"), "-$5.00 -$5.00")


@pytest.mark.long
async def test_the_alert_of_a_refusal_says_so(world):
    client, page, base = world
    await client.features.update(replace(await client.features.get("ai"), alert_at_percent=[100]))
    assert not await client.take("globex", "tokens", 600_000)
    assert await client.take("hooli", "tokens", 500_000)
    await client.advance_clock()
    has(await page.go(f"{base}#/accounts/globex"), "A call was refused at the limit, $5.00 left")
    has(await page.go(f"{base}#/accounts/hooli"), "Reached 100% of the allowance, $0.00 left")


@pytest.mark.long
async def test_money_is_rounded_to_cents_alike_on_the_screens_and_in_the_component(world):
    _, page, base = world
    cases = [
        ("0.4050045", "USD", "$0.41"),
        ("1.005", "USD", "$1.01"),
        ("999.995", "USD", "$1,000.00"),
        ("-1.005", "EUR", "-€1.01"),
        ("0", "USD", "$0.00"),
        ("0.01", "USD", "$0.01"),
        ("0.009999999", "USD", "<$0.01"),
        ("-0.000000001", "USD", "-<$0.01"),
        ("9007199254740993.004", "USD", "$9,007,199,254,740,993.00"),
        ("0.7", "JPY", "<¥1"),
        ("12.5", "JPY", "¥13"),
        ("0.001", "credits", "0.001 credits"),
    ]
    await page.go(base)
    found = await page.run(
        f"""Promise.all([import("/screens/common/format.js"), import("/tallymark-usage.js")])
          .then(([{{ inCents }}, {{ Wording }}]) => {json.dumps(cases)}
            .map(([text, unit]) => [inCents(text, unit), new Wording("en", {{}}).amount(text, unit)]))"""
    )
    assert found == [[text, text] for _, _, text in cases]

    down_and_up = {
        "4.999": ["$4.99", "$5.00"],
        "5.001": ["$5.00", "$5.01"],
        "5.000": ["$5.00", "$5.00"],
        "-1.001": ["-$1.01", "-$1.00"],
        "0.009": ["<$0.01", "<$0.01"],
        "9007199254740993.999": ["$9,007,199,254,740,993.99", "$9,007,199,254,740,994.00"],
    }
    found = await page.run(
        f"""Promise.all([import("/screens/common/format.js"), import("/tallymark-usage.js")])
          .then(([{{ inCents }}, {{ DOWN, UP, Wording }}]) => {json.dumps([*down_and_up])}.map((text) => [
            ["down", "up"].map((way) => inCents(text, "USD", way)),
            [DOWN, UP].map((way) => new Wording("en", {{}}).amount(text, "USD", way))]))"""
    )
    assert found == [[texts, texts] for texts in down_and_up.values()]
    for amount, texts in down_and_up.items():
        stored = int(amount.replace(".", ""))
        assert [amount_in_words(stored, 3, "USD", way) for way in ("down", "up")] == texts


@pytest.mark.long
async def test_erased_spend_counts_and_the_bills_stand_in_for_a_refused_month(world):
    """Initech has spent $3.50 between 17 January and 16 February, and its models are erased."""
    client, page, base = world
    await client.ingest(call("initech", "small", 1_000_000, noon(2, 2)))
    await client.accounts.erase("initech")
    has(await page.go(f"{base}#/spend?period=2040-01"), "January 2040 $16.50", "(all) $2.00")
    await page.run(
        """const send = fetch;
        window.fetch = async (path, request) => (path.startsWith("/v1/spend") && !path.includes("billed")
          ? Response.json({ code: "events_dropped" }, { status: 400 }) : send(path, request))"""
    )
    for screen in "overview", "spend":
        has(await page.go(f"{base}#/{screen}?period=2040-01"), "$14.50", "bills that end in January 2040")
        has(await page.go(f"{base}#/{screen}"), "$8.08", "of the total is not in the chart")


SCREENS = ["overview", "spend", "bills", "bills/acme", "accounts/acme", "balances", "balances?account=acme"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("scope", "words"),
    [
        ({"accounts": ["acme", "globex"]}, "large $4.58"),
        ({"metric_codes": ["tokens"]}, "needs a feature"),
        ({"metric_codes": ["tallymark.grants.ai"]}, "$4.58"),
        ({"metric_codes": ["tokens", "tallymark.grants.ai"]}, "$4.58"),
    ],
)
async def test_a_restricted_key_gets_working_screens(world, scope, words):
    client, page, base = world
    secret = (await client.keys.create("finance", ["read"], **scope)).secret
    await client.keys.require()
    await page.call(
        "Page.addScriptToEvaluateOnNewDocument", source=f"sessionStorage['tallymark-key'] = '{secret}'"
    )
    has(await page.go(f"{base}#/spend"), words)
    errors = []
    for screen in SCREENS:
        await page.go(f"{base}#/{screen}")
        errors += await page.run(
            "[...document.querySelectorAll('p.bad:not(:empty)')]"
            ".map((one) => location.hash + one.closest('section').textContent)"
        )
    assert not errors, "\n".join(errors)


@pytest.mark.long
async def test_the_screens_with_dollars_look_right(world):
    client, page, base = world
    await client.ingest([call("acme", f"a-model-{number}", 900, noon(2, 9)) for number in range(9)])
    found = []
    for screen in [*SCREENS, "spend?period=2040", "spend?period=2040-01-05&account=acme&by=metric"]:
        await page.go(f"{base}#/{screen}")
        found += [f"{screen}, {one}" for one in await violations_of(page)]
    assert not found, "\n".join(found)


@pytest.mark.long
async def test_used_means_this_period_and_a_limit_on_overage_says_what_stays_payable(world):
    client, page, base = world
    await client.grant("globex", "ai", 40 * DOLLAR, starts_at=noon(1, 2), paid=True)
    await client.ingest(call("globex", "large", 4_200_000, noon(1, 7)))
    await client.grant("globex", "ai", 20 * DOLLAR, every="month", limit="soft", max_overage=200 * DOLLAR)
    has(await page.go(f"{base}#/customers?feature=ai"), "acme 9% $4.58 $48.50", "globex 0% $0.00 $20.00")
    has(await page.go(f"{base}#/accounts/globex"), "$0.00 of $20.00 used")
    for button, name, value in ("New grant", "limit", "soft"), ("New cap", "counts", "overage"):
        await open_dialog(page, button)
        assert "is still payable" not in await page.run("document.body.innerText")
        await page.fill(name, value, OPEN)
        await page.text_with("is still payable")

    await page.load(f"{base}customer#token={await client.keys.token('globex', sets_caps=True)}")
    has(await shown(page, "$0.00 of $20.00 used"), "can exceed the limit on extra usage, and may be charged")
    await page.text_with("can exceed the budget, and is still charged")
