"""`GET /v1/customer-view`: what a token gets to see, the months, and requests from other sites."""

import datetime as dt
import itertools
import json

import aiohttp
import pytest
from tests.screens.customer_scene import NOW, define, fill, serving, settings_of

from tallymark import AggType, Event, MetricSchema, PeriodType
from tallymark_api import limits

pytestmark = pytest.mark.ci

SITE = "https://app.example.com"


@pytest.fixture
async def world(tmp_path):
    """Return a client, an HTTP session, and a function that reads a view with a token."""
    async with (
        serving(settings_of(tmp_path, api_origins=SITE)) as (client, base),
        aiohttp.ClientSession(base) as session,
    ):

        async def view(token, status=200, **params):
            headers = {"Authorization": f"Bearer {token}"}
            async with session.get("/v1/customer-view", params=params, headers=headers) as answer:
                assert answer.status == status, await answer.text()
                return await answer.json()

        await fill(client)
        yield client, session, view


def totals_of(found):
    return {one["metric"]: (one["total"], one["total_before"]) for one in found["month"]["metrics"]}


async def test_a_token_sees_only_what_its_account_has_and_its_key_covers(world):
    client, session, view = world
    found = await view(await client.keys.token("kiwi"))
    assert found["names"] == {
        "plans": {"free": "Free"},
        "features": {"credits": "AI credits", "seats": "Members"},
        "metrics": {"tokens": "AI usage"},
    }
    assert [one["kind"] for one in found["features"]] == ["usage", "seats"]
    assert [words for words in ("margin", "sso", "nreleased", "acme") if words in json.dumps(found)] == []
    await view(await client.keys.token("kiwi"), 403, account="acme")

    key = await client.keys.create("narrow", ["read"], metric_codes=["exports", "tallymark.grants.exports"])
    issued = await session.post(
        "/v1/tokens", json={"account": "acme"}, headers={"Authorization": f"Bearer {key.secret}"}
    )
    token = (await issued.json())["token"]
    await client.close_bills("2027-03")
    for found in (await view(token), await view(token, at="2027-03-01T00:00:00Z")):
        assert [words for words in ("tokens", "credits", "Team", "sso") if words in json.dumps(found)] == []
        assert found["features"][0]["entitlement"]["total_used"] == "120"
    reasons = (await view(token, metrics="tokens,absent", features="credits,missing"))["unanswered"]
    assert (len(reasons), len(set(reasons.values()))) == (4, 1)


async def test_any_site_may_load_the_script_and_learn_why_it_is_refused(world):
    client, session, _ = world
    token, stranger = await client.keys.token("acme"), "https://other.example.com"

    async def asked(path, origin, key, method="GET"):
        headers = {"Origin": origin, "Sec-Fetch-Site": "cross-site", "Authorization": f"Bearer {key}"}
        async with session.request(method, path, headers=headers) as answer:
            return answer.status, answer.headers.get("Access-Control-Allow-Origin")

    assert await asked("/tallymark-usage.js", stranger, "") == (200, "*")
    assert await asked("/v1/customer-view", SITE, token) == (200, SITE)
    assert await asked("/v1/customer-view", stranger, "", "OPTIONS") == (204, "*")
    assert await asked("/v1/customer-view", stranger, token) == (403, "*")
    assert await asked("/v1/customer-view?account=acme", SITE, "") == (403, "*")
    assert await asked("/v1/entitlements/all", stranger, "", "OPTIONS") == (403, None)
    async with session.get(
        "/v1/customer-view?account=acme", headers={"Origin": str(session._base_url)}
    ) as own:
        assert (own.status, own.headers.get("Access-Control-Allow-Origin")) == (200, None)


@pytest.mark.long
async def test_the_months_leave_no_gap_and_count_each_event_once(world):
    """acme's billing day starts on February 10. kiwi has none, so each metric has the months of its own
    zone.
    """
    client, _, view = world
    await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM, time_zone="Pacific/Auckland"))
    edge = dt.datetime(2027, 2, 28, 12, tzinfo=dt.UTC)  # March in Auckland
    days = [NOW.replace(month=2, day=5), NOW.replace(month=1), edge]
    await client.ingest(
        [
            Event(name, code, 10**index, at)
            for name, code in (("acme", "jobs"), ("kiwi", "jobs"), ("kiwi", "tokens"))
            for index, at in enumerate(days)
        ]
    )
    for name, wanted in (
        ("acme", {"jobs": ["0", "100", "1", "10"]}),
        ("kiwi", {"jobs": ["100", "1", "10", "0"], "tokens": ["77", "101", "10", "0"]}),
    ):
        token = await client.keys.token(name)
        months = [await view(token, metrics="tokens,jobs")]
        for _ in range(3):
            months.append(await view(token, metrics="tokens,jobs", at=months[-1]["month"]["earlier"]))
        assert {code: [totals_of(one)[code][0] for one in months] for code in wanted} == wanted
        assert months[0]["month"]["later"] is None
        for later, earlier in itertools.pairwise(months):
            assert earlier["month"]["period"]["end"] == later["month"]["period"]["start"]
            assert totals_of(later)["jobs"][1] == totals_of(earlier)["jobs"][0]
            found = await view(token, metrics="tokens,jobs", at=earlier["month"]["later"])
            assert found["month"]["period"] == later["month"]["period"]


@pytest.mark.long
async def test_a_view_is_bounded_and_refuses_bad_instants(world):
    client, _, view = world
    codes = [f"m{index:02}" for index in range(limits.VIEW_METRICS_MAX + 1)]
    for code in codes:
        await client.metrics.create(MetricSchema(code=code, period_type=PeriodType.FIXED_30_DAYS))
    await client.ingest([Event("plum", code, 1) for code in codes])
    token = await client.keys.token("plum")
    found = await view(token)
    assert ([*totals_of(found)], [*found["unanswered"]]) == (codes[:-1], codes[-1:])
    for at in ("soon", "1969-12-31T00:00:00Z", "2300-01-01T00:00:00Z"):
        await view(token, 400, at=at)
    assert totals_of(await view(await client.keys.token("nobody"))) == {}


@pytest.mark.long
async def test_a_payer_sees_the_usage_of_a_joined_account(world):
    client, _, view = world
    await client.accounts.join("kiwi", into="acme")
    assert totals_of(await view(await client.keys.token("acme")))["tokens"] == ("6577", "4200")
    assert (await view(await client.keys.token("kiwi")))["account"] == "kiwi"


@pytest.mark.long
async def test_months_that_retention_has_deleted_leave_the_rest_of_the_view(tmp_path):
    settings = settings_of(tmp_path, retain_daily_months=3, retain_months=13)
    async with serving(settings) as (client, base), aiohttp.ClientSession(base) as session:
        await define(client)
        for _ in range(16):  # from February 2027 to May 2028
            month = await client.advance_clock()
            await client.ingest(Event("kiwi", "tokens", 7))
            await client.advance_clock(months=1)
            await client.close_bills(f"{month:%Y-%m}")
        await client.advance_clock(days=2)
        await client.advance_clock(days=2)
        headers = {"Authorization": f"Bearer {await client.keys.token('kiwi')}"}

        async def view(month):
            params = {"at": f"{month}-15T00:00:00Z", "metrics": "tokens", "features": "credits"}
            return await (await session.get("/v1/customer-view", params=params, headers=headers)).json()

        [without_days] = (await view("2027-10"))["month"]["metrics"]
        assert (without_days["total"], without_days["days"]) == ("7", [])
        deleted = await view("2027-02")
        assert (deleted["month"]["metrics"], len(deleted["features"])) == ([], 1)
        assert "retain_months" in deleted["unanswered"]["tokens"]
