"""Businesses that resell model calls: the response's price meets plans, caps, bills, outages and rights.

All amounts are worked out by hand. A call has 100,000 tokens in and 10,000 out, and the markup is 50%.

| model           | for a million | the call | with the markup |
| gpt-4o-mini     | $0.15, $0.60  | $0.021   | $0.0315         |
| gpt-4o          | $2.50, $10    | $0.35    | $0.525          |
| gpt-4o priority | $4.25, $17    | $0.595   | $0.8925         |
"""

import asyncio
import contextlib
import json
from pathlib import Path

import aiohttp
import anthropic
import openai
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from google import genai
from msgspec import to_builtins
from msgspec.structs import replace

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    NotAllowedError,
    Plan,
    billed_to,
)
from tallymark.models.counts import Tally
from tallymark.models.requests import read_request
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.boundaries import ALL_TIME
from tests.integration import releases

from .conftest import CLAUDE, DOLLAR, GEMINI, command, script
from .test_python_transports import AWS
from .test_stories import ADMIN, JANUARY, MINI, Shop, at, usd

pytestmark = pytest.mark.long

LARGE, UNRATED, RELEASE = "gpt-4o", "tallymark.unrated", "d807c8b"
HELLO = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 10_000}


def answer(model=MINI, tier=None, **usage):
    usage = {"prompt_tokens": 100_000, "completion_tokens": 10_000, **usage}
    return {
        "model": model,
        "service_tier": tier,
        "choices": [{"index": 0, "finish_reason": "stop"}],
        "usage": usage,
    }


async def read(stream):
    return [one async for one in stream]


class Provider:
    """Answers with the document in the request's script."""

    def __init__(self):
        self.requests = []

    async def answer(self, request):
        self.requests.append(body := await request.json())
        text = request.headers["X-Script"]
        if body.get("stream"):
            return web.Response(text=f"data: {text}\n\ndata: [DONE]\n\n", content_type="text/event-stream")
        return web.json_response(text=text)


class Reseller(Shop):
    async def publish_rates(self, *words):
        await self.command("rates", *words, "--file", self.file)
        await self.command("apply", self.file, "--yes")

    async def start(self):
        await self.publish_rates(MINI, LARGE, "--markup", "50", "--budget", "1", "--dimension", "member")

    async def start_with_released_rates(self):
        process = await releases.start(
            RELEASE, "rates", MINI, LARGE, "--markup", 50, "--budget", 5, "--file", self.file
        )
        said, _ = await process.communicate()
        assert process.returncode == 0, said
        await self.command("apply", self.file, "--yes")

    async def subscribe(self, dollars, anchor=None, **terms):
        await self.client.plans.create(Plan("pro", {"ai": Allowance(usd(dollars), **terms)}))
        await self.client.subscribe("acme", "pro", when=anchor or at(1, 1), anchor=anchor)

    async def remove_rates(self, model):
        draws = (await self.client.features.get("ai")).draws
        await self.change_feature(
            draws=[
                replace(one, rates={key: rate for key, rate in one.rates.items() if key.split()[0] != model})
                for one in draws
            ]
        )

    async def call(self, answered, account="acme", *, member="ann", client=None, stream=False, **body):
        completions = (client or self.client).meter(self.apis, "ai").chat.completions
        with billed_to(account, member=member):
            return await completions.create(
                model=MINI, **HELLO, stream=stream, extra_body=body, extra_headers=script(**answered)
            )

    async def ask(self, path, body=None, key=ADMIN):
        headers = {"Authorization": f"Bearer {key}"}
        async with self.http.request("POST" if body else "GET", path, json=body, headers=headers) as response:
            return response.status, json.loads(await response.text() or "null")

    async def call_by_http(self, answered, account, name, key, settling_key=None):
        """Return the status of the settlement, or of the reservation if that is refused."""
        own, tally = {"account": account, "feature": "ai", "id": name}, Tally()
        request = to_builtins(read_request("", "", json.dumps({"model": MINI, **HELLO}).encode()).outline)
        status, held = await self.ask(
            "/v1/model-calls", own | {"host": "", "path": "/v1/chat/completions", "request": request}, key
        )
        if status >= 400:
            return status
        tally.read_body(json.dumps(answered).encode())
        body = own | {"terms": held["terms"], "response": to_builtins(tally.outline()), "is_whole": True}
        return (await self.ask("/v1/model-calls/settle", body, settling_key or key))[0]

    async def used(self, account="acme"):
        await self.left(account)
        return (await self.line(account=account))[0]

    async def events(self):
        return {one.metric_code: one async for one in self.client.list_events("acme", 0, 2**62)}

    async def unrated(self):
        _, found = await self.ask("/v1/revenue?period=all")
        return {
            (row["kind"], one["account"]): int(one["amount"])
            for row in found["unrated"]
            for one in row["accounts"]
        }


@pytest.fixture
async def opening(tmp_path):
    provider = Provider()

    @contextlib.asynccontextmanager
    async def opened(folder="data", **settings):
        settings = Settings(
            port=0, data_dir=str(tmp_path / folder), partition_count=1, admin_key=ADMIN, **settings
        )
        async with (
            dev.running(settings) as node,
            AsyncClient(node.address, key=ADMIN) as client,
            aiohttp.ClientSession(f"http://{node.api_address}") as http,
        ):
            yield Reseller(node, client, (provider, url), gpt, http, tmp_path / "tallymark.toml")

    async with RawTestServer(provider.answer) as server:
        url = f"http://127.0.0.1:{server.port}"
        async with openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="k", max_retries=0) as gpt:
            yield opened


@pytest.fixture
async def empty(opening):
    async with opening(test_clock=JANUARY) as found:
        yield found


@pytest.fixture
async def shop(empty):
    await empty.start()
    return empty


@contextlib.asynccontextmanager
async def outage(opening, outbox, answered, start=Reseller.start):
    """A stream ends while the server is away. The block runs before its outbox reaches the server."""
    async with opening() as shop:
        await start(shop)
        client = AsyncClient(shop.node.address, outbox=outbox)
        stream = await shop.call(answered, client=client, stream=True)
    await read(stream)
    await client.close(timeout=0.1)
    async with opening() as shop:
        yield shop


async def deliver(shop, outbox):
    async with AsyncClient(shop.node.address, outbox=outbox) as client:
        await client.flush()


async def test_reported_costs_and_rates_add_up_on_a_closed_bill(shop):
    await shop.subscribe("1", limit="soft")
    await shop.call(answer(cost=0.4))  # $0.60
    await shop.call(answer(cost=0.01, is_byok=True, cost_details={"upstream_inference_cost": 0.2}))  # $0.315
    await shop.call(answer(cost_in_usd_ticks=1))  # rounded up to a billionth
    await shop.call(answer(LARGE, "priority", holograms=2))
    await shop.client.advance_clock(to=at(2, 2))
    await shop.client.close_bills("2041-01")
    assert await shop.export("2041-01") == [("2041-01", usd("1.807500001"), DOLLAR, usd("0.807500001"))]
    assert (await shop.client.query("acme", "ai_input_tokens", ALL_TIME)).total == 400_000
    assert UNRATED not in repr(await shop.client.bill("acme", "2041-01"))


async def test_a_top_up_pays_the_debt_of_a_reported_cost(shop):
    await shop.change_feature(default=None)
    await shop.client.grant("acme", "ai", DOLLAR)
    await shop.call(answer(cost=1))
    assert (await shop.client.entitlement("acme", "ai")).debt == usd("0.50")
    await shop.refusal(shop.call(answer()))
    await shop.client.grant("acme", "ai", 2 * DOLLAR)
    assert await shop.left() == usd("1.50")


async def test_the_reported_cost_of_a_fallback_counts_for_its_member_and_its_model(shop):
    caps = [
        Cap("member", usd("0.60"), "day", per="member"),
        Cap("large", usd("0.70"), "month", where={"model": LARGE}),
    ]
    await shop.subscribe("10", caps=caps)
    await shop.call(answer(LARGE, cost=0.4), models=[MINI, LARGE])
    assert (await shop.refusal(shop.call(answer()))).cap == "member"
    assert (await shop.refusal(shop.call(answer(LARGE), member="bob", model=LARGE))).cap == "large"
    await shop.call(answer(), member="bob")
    assert await shop.used() == usd("0.6315")


async def test_a_new_markup_holds_for_the_streams_that_end_after_it(shop):
    await shop.call(answer(cost=0.1))
    streams = [await shop.call(one, stream=True) for one in (answer(cost=0.1), answer())]
    await shop.client.advance_clock(minutes=1)
    await shop.publish_rates("--markup", "100")
    await shop.client.advance_clock(minutes=1)
    for stream in streams:
        await read(stream)
    assert await shop.used() == usd("0.15") + usd("0.20") + usd("0.042")


async def test_a_new_markup_holds_for_the_next_call(opening):
    async with opening() as shop:
        await shop.start()
        await shop.command("rates", "--markup", "100", "--file", shop.file)
        await shop.call(answer(cost=0.1))
        await shop.command("apply", shop.file, "--yes")
        await shop.call(answer(cost=0.1))
        assert await shop.used() == usd("0.35")


async def test_tokens_by_hand_and_their_corrections_cost_their_models_rate(shop):
    shop.client.track(Event("acme", "ai_input_tokens", 100_000, properties={"model": MINI}, id="batch"))
    await shop.client.flush()
    assert await shop.used() == usd("0.0225")
    await shop.client.amend("acme", "ai_input_tokens", id="batch", value=50_000, properties={"model": LARGE})
    assert await shop.used() == usd("0.1875")


async def test_support_corrects_and_refunds_a_call_with_a_reported_cost(shop):
    await shop.call(answer(cost=0.2))
    events = await shop.events()
    await shop.client.amend(
        "acme", "ai_input_tokens", id=events["ai_input_tokens"].id, value=5, properties={"model": LARGE}
    )
    assert await shop.used() == usd("0.30")
    await shop.client.void("acme", "ai_reported_cost", id=events["ai_reported_cost"].id)
    assert await shop.left() == DOLLAR


async def test_a_joined_trial_brings_its_reported_costs_and_its_usage_without_a_rate(shop):
    await shop.change_feature(default=None)
    for account in ("trial", "acme"):
        await shop.client.grant(account, "ai", DOLLAR)
        await shop.call(answer(holograms=2), account)
    await shop.call(answer(cost=0.2), "trial")
    await shop.client.accounts.join("trial", into="acme")
    await shop.client.advance_clock(minutes=1)
    assert (await shop.left(), sum((await shop.unrated()).values())) == (usd("1.637"), 4)


async def test_the_revenue_check_forgets_the_name_of_an_erased_customer(opening):
    async with opening() as shop:
        await shop.start()
        await shop.call(answer(cost=0.2), "zoe")
        await shop.call(answer(holograms=2), "zoe")
        await shop.call(answer(holograms=3))
        erasure = await shop.client.accounts.erase("zoe", wait=120)
        assert erasure.is_finished, erasure.left
        found = await shop.unrated()
        assert ("zoe" in repr(found), found["holograms", "acme"]) == (False, 3)
        assert (await shop.line(account=erasure.account_id))[0] == usd("0.3315")


async def test_a_backup_keeps_the_markup_and_the_usage_without_a_rate(opening, tmp_path):
    async with opening() as old:
        await old.start()
        await old.call(answer(holograms=2))
        await old.call(answer(cost=0.2))
        await old.command("cluster", "backup", str(tmp_path / "backups"))
    await command("cluster", "restore", str(tmp_path / "backups"), "--data-dir", str(tmp_path / "restored"))
    async with opening("restored") as new:
        await new.call(answer(cost=0.2))
        assert (await new.used(), await new.unrated()) == (usd("0.6315"), {("holograms", "acme"): 2})


async def test_pulled_definitions_price_calls_on_another_server(shop, opening):
    await shop.call(answer(holograms=2))
    await shop.command("pull", shop.file, "--force")
    assert UNRATED not in await asyncio.to_thread(Path(shop.file).read_text)
    async with opening("other") as other:
        await other.publish_rates("--markup", "100")
        await other.call(answer(cost=0.1))
        await other.call(answer(LARGE))
        assert await other.used() == usd("0.90")


async def test_an_outage_across_the_end_of_a_month_bills_the_month_of_the_call(opening, tmp_path):
    async with outage(opening, tmp_path / "outbox", answer(cost=0.2)) as shop:
        # A test clock dates settlements on arrival. So the clock is real, and acme's month has just ended.
        now = (await shop.client.entitlement("acme", "ai")).as_of
        await shop.subscribe("1", anchor=now.replace(year=now.year - 4))
        await deliver(shop, tmp_path / "outbox")
        assert [(await shop.line(month))[0] for month in ("last", "current")] == [usd("0.30"), 0]


async def test_credits_go_by_the_answering_model_and_not_by_its_cost(empty):
    draws = []
    for code, rate in (("input_tokens", 1), ("output_tokens", 4)):
        await empty.client.metrics.create(
            MetricSchema(code=code, agg_type=AggType.SUM, filters=[DimensionFilter(key="model")])
        )
        draws.append(Draw(code, by="model", rates={MINI: rate, LARGE: 10 * rate}, otherwise=0))
    await empty.client.features.create(Feature("ai", draws, default=Allowance(10**7)))
    await empty.call(answer("gpt-4o-mini-2024-07-18", "priority", cost=9))
    assert await empty.used() == 140_000
    await empty.call(answer("gpt-4o-2024-08-06"))
    await empty.call(answer("unheard-of"))
    assert (await empty.used(), await empty.unrated()) == (1_680_000, {("calls", "acme"): 1})


async def test_released_rates_hold_until_the_command_runs_again(empty):
    await empty.start_with_released_rates()
    await empty.call(answer(LARGE, cost=0.2))
    assert await empty.used() == usd("0.525")
    await empty.client.advance_clock(days=1)
    await empty.publish_rates(MINI)
    await empty.client.advance_clock(days=1)
    await empty.call(answer(LARGE, cost=0.2), "globex")
    await empty.call(answer(LARGE), "globex")
    assert (await empty.used(), await empty.used("globex")) == (usd("0.525"), usd("0.825"))


RELEASED_PROGRAM = """
import sys, openai, tallymark
address, url, *answers = sys.argv[1:]
with tallymark.Client(address) as client, tallymark.billed_to("acme"):
    gpt = client.meter(openai.OpenAI(base_url=url, api_key="k"), "ai")
    for one in answers:
        gpt.chat.completions.create(model="gpt-4o", messages=[], extra_headers={"X-Script": one})
    client.features.update(client.features.get("ai"))
"""


async def test_the_released_client_bills_by_the_rates_and_keeps_the_markup(shop):
    await shop.subscribe("10")
    python = (await asyncio.to_thread(releases.command_of, RELEASE)).with_name("python")
    answers = map(json.dumps, [answer(LARGE), answer(LARGE, "priority")])
    process = await asyncio.create_subprocess_exec(
        python, "-c", RELEASED_PROGRAM, shop.node.address, f"{shop.url}/v1", *answers
    )
    assert await process.wait() == 0
    await shop.call(answer(cost=0.2))
    assert await shop.used() == usd("0.525") + usd("0.8925") + usd("0.30")


async def test_gemini_and_claude_in_three_regions_share_a_budget(shop, monkeypatch):
    """Gemini costs $0.30 and $2.50 for a million. Claude costs $3 and $15, and 10% more in a region."""
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    await shop.command("rates", f"us.anthropic.{CLAUDE}", "--provider", "aws", "--file", shop.file)
    await shop.publish_rates(GEMINI, CLAUDE, "--budget", "5")
    counts = {"promptTokenCount": 100_000, "candidatesTokenCount": 1_000, "thoughtsTokenCount": 9_000}
    options = {"base_url": shop.url, "headers": script(modelVersion=GEMINI, usageMetadata=counts)}
    async with (
        genai.Client(api_key="k", http_options=options).aio as plain,
        shop.client.meter(plain, "ai") as google,
    ):
        with billed_to("acme"):
            await google.models.generate_content(model=GEMINI, contents="Hello")
    assert await shop.used() == usd("0.0825")

    vertex = {"access_token": "k", "project_id": "p", "region": "us-east5"}
    for plain, model, region in [
        (anthropic.AsyncAnthropicBedrock(base_url=shop.url, **AWS), f"us.anthropic.{CLAUDE}", None),
        (anthropic.AsyncAnthropicVertex(base_url=shop.url, **vertex), CLAUDE, None),
        (anthropic.AsyncAnthropic(base_url=shop.url, api_key="k"), CLAUDE, "us"),
    ]:
        usage = {"input_tokens": 100_000, "output_tokens": 10_000, "inference_geo": region}
        async with shop.client.meter(plain, "ai") as claude:
            with billed_to("acme"):
                await claude.messages.create(
                    model=model, **HELLO, extra_headers=script(model=CLAUDE, usage=usage)
                )
    assert (await shop.used(), await shop.unrated()) == (usd("0.0825") + 3 * usd("0.7425"), {})


async def test_bound_keys_bill_only_their_accounts_and_metrics(shop):
    keys, draws = shop.client.keys, (await shop.client.features.get("ai")).draws
    codes = {"tallymark.grants.ai", *(one.metric for one in draws)}
    bound = (await keys.create("app", ["ingest"], accounts=["acme"], metric_codes=sorted(codes))).secret
    others = [
        (await keys.create("tokens", ["ingest"], metric_codes=sorted(codes - {"ai_reported_cost"}))).secret,
        (await keys.create("globex", ["ingest"], accounts=["globex"])).secret,
        (await keys.create("reader", ["read"])).secret,
        await keys.token("acme", sets_caps=True),
    ]
    await keys.require()
    async with AsyncClient(shop.node.address, key=bound) as client:
        for name, answered in enumerate([answer(holograms=2), answer(cost=0.1)]):
            assert await shop.call_by_http(answered, "acme", str(name), bound) == 204
            await shop.call(answered, client=client)
    assert (await shop.used(), await shop.unrated()) == (usd("0.363"), {("holograms", "acme"): 4})

    for number, key in enumerate(others):
        assert await shop.call_by_http(answer(), "acme", f"own-{number}", key, bound) == 403
        assert await shop.call_by_http(answer(cost=0.1), "acme", f"other-{number}", bound, key) == 403
        with pytest.raises(NotAllowedError):
            async with AsyncClient(shop.node.address, key=key) as client:
                await shop.call(answer(), client=client)
    assert (await shop.line())[0] == usd("0.363")


async def test_a_customer_sees_neither_the_markup_nor_the_revenue_check(shop):
    await shop.call(answer(holograms=2))
    token = await shop.client.keys.token("acme")
    await shop.client.keys.require()
    for path in ("/v1/revenue", "/v1/features/ai"):
        assert (await shop.ask(path, key=token))[0] == 403
    status, view = await shop.ask("/v1/customer-view?account=acme", key=token)
    assert (status, "markup" in repr(view), "unrated" in repr(view)) == (200, False, False), view


async def test_no_shape_of_a_request_hides_its_cost_from_a_budget(shop):
    await shop.subscribe("0.10")
    text = "a " * 500_000  # $0.1125
    for body in [
        {"messages": [{"role": "user", "type": "file", "content": text}]},
        {"messages": [{"role": "user", "content": [{"type": "text", "text": text, "image_url": {}}]}]},
        {"models": [MINI, LARGE]},
        {"n": "12"},
        {"n": 12.0, "N": -11},
        {"max_tokens": 1, "max_completion_tokens": "2e5"},
        {"n": 8, "service_tier": "priority"},
    ]:
        await shop.refusal(shop.call(answer(), **body))
    assert await shop.left() == usd("0.10")


async def test_a_key_that_floods_model_calls_gets_its_budget_while_another_is_served(shop):
    key = (await shop.client.keys.create("greedy", ["ingest"], accounts=["greedy"])).secret
    await shop.client.grant("greedy", "ai", usd("0.10"), every="month")
    answered = answer(cost=0.006)  # $0.009, and a call reserves a little more
    *statuses, _ = await asyncio.gather(
        *(shop.call_by_http(answered, "greedy", str(name), key) for name in range(200)), shop.call(answered)
    )
    assert statuses.count(204) == 11, statuses
    assert (await shop.used("greedy"), await shop.used()) == (usd("0.099"), usd("0.009"))


@pytest.mark.parametrize(
    "body", [{"models": [MINI, LARGE]}, {"model": "gpt-4o-2024-08-06"}, {"model": "models/gpt-4o"}], ids=str
)
async def test_no_request_passes_the_cap_of_a_model(shop, body):
    await shop.subscribe("10", caps=[Cap("large", usd("0.10"), "month", where={"model": LARGE})])
    await shop.refusal(shop.call(answer(LARGE), model=LARGE))
    await shop.refusal(shop.call(answer("gpt-4o-2024-08-06"), **body))
    assert await shop.used() == 0


async def test_a_model_is_withdrawn_during_a_stream(shop):
    stream = await shop.call(answer(), stream=True)
    await shop.client.advance_clock(minutes=1)
    await shop.remove_rates(MINI)
    await shop.client.advance_clock(minutes=1)
    await read(stream)
    assert await shop.used() == usd("0.0315")


@pytest.mark.parametrize(("answered", "dollars"), [(answer(), "0.0315"), (answer(cost=0.2), "0.30")])
async def test_a_call_in_an_outbox_keeps_its_markup(opening, tmp_path, answered, dollars):
    async with outage(opening, tmp_path / "outbox", answered) as shop:
        await shop.publish_rates("--markup", "100")
        await deliver(shop, tmp_path / "outbox")
        assert await shop.used() == usd(dollars)


@pytest.mark.parametrize(
    ("answered", "dollars"), [(answer(), "0.0315"), (answer("other/model", cost=0.2), "0.30")]
)
async def test_a_call_in_an_outbox_keeps_its_month_when_other_models_change(
    opening, tmp_path, answered, dollars
):
    async with outage(opening, tmp_path / "outbox", answered) as shop:
        now = (await shop.client.entitlement("acme", "ai")).as_of
        await shop.subscribe("1", anchor=now.replace(year=now.year - 4))  # so acme's month has just ended
        await shop.remove_rates(LARGE)
        await shop.publish_rates(CLAUDE, "--markup", "100")
        await deliver(shop, tmp_path / "outbox")
        assert [(await shop.line(month))[0] for month in ("last", "current")] == [usd(dollars), 0]


async def test_a_call_in_an_outbox_costs_the_new_rates_of_the_model_that_answered(opening, tmp_path):
    """gpt-4.1-nano costs $0.10 and $0.40. At the call's time, its events would have cost `otherwise`."""
    async with outage(opening, tmp_path / "outbox", answer("gpt-4.1-nano")) as shop:
        await shop.publish_rates("gpt-4.1-nano")
        await deliver(shop, tmp_path / "outbox")
        assert await shop.used() == usd("0.021")


async def test_a_call_in_an_outbox_outlasts_the_first_new_rates(opening, tmp_path):
    async with outage(
        opening, tmp_path / "outbox", answer(cost=0.021), Reseller.start_with_released_rates
    ) as shop:
        await shop.publish_rates(MINI, LARGE, "--markup", "50")
        await deliver(shop, tmp_path / "outbox")
        assert await shop.used() == usd("0.0315")


async def test_an_expensive_fallback_does_not_hide_the_cap_of_the_first_model(shop):
    await shop.subscribe("10", caps=[Cap("mini", usd("0.03"), "month", where={"model": MINI})])
    await shop.call(answer(), models=[LARGE])
    await shop.refusal(shop.call(answer(), models=[LARGE]))
    assert (await shop.used(), (await shop.client.entitlement("acme", "ai")).held) == (usd("0.0315"), 0)


async def test_a_key_that_only_ingests_for_one_account_can_have_fallbacks_under_caps(shop):
    await shop.subscribe("10", caps=[Cap("each", usd("1"), "month", per="model")])
    key = await shop.client.keys.create("app", ["ingest"], accounts=["acme"])
    await shop.client.keys.require()
    outline = read_request("", "", json.dumps({"models": [MINI, LARGE]}).encode()).outline
    asked = {
        "account": "acme",
        "feature": "ai",
        "id": "1",
        "path": "/completions",
        "request": to_builtins(outline),
    }
    first, retry = [await shop.ask("/v1/model-calls", asked, key.secret) for _ in range(2)]
    assert (first, first[1]["allowed"]) == (retry, True)


async def test_customers_neither_read_nor_change_the_usage_without_a_rate(shop):
    await shop.call(answer(holograms=2))
    token, key = (
        await shop.client.keys.token("acme"),
        await shop.client.keys.create("app", ["ingest"], accounts=["acme"]),
    )
    await shop.client.keys.require()
    async with (
        AsyncClient(shop.node.address, key=token) as reader,
        AsyncClient(shop.node.address, key=key.secret) as writer,
    ):
        with pytest.raises(NotAllowedError):
            await reader.breakdown("acme", UNRATED, ALL_TIME, group_by="kind")
        with pytest.raises(NotAllowedError):
            await writer.ingest(Event("acme", UNRATED, 1))
    assert (await shop.ask("/v1/events", {"account": "acme", "metric": UNRATED, "value": -2}, key.secret))[
        0
    ] == 403
    assert await shop.unrated() == {("holograms", "acme"): 2}
