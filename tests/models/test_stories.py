"""Businesses in which budgets in dollars and the gate meet the other features.

All amounts are worked out by hand. For a million tokens, gpt-4o-mini costs $0.15 in and $0.60 out.
claude-haiku-4-5 costs $1 in and $5 out, $0.10 from the cache, and $1.25 into it. The prompts are short, and
the stand-in counts much more input, as for an attached file: so a call reserves less than it costs.
"""

import asyncio
import contextlib
import csv
from collections import Counter
from datetime import UTC, datetime
from decimal import Decimal

import aiohttp
import pytest
from msgspec.structs import replace

from tallymark import (
    Allowance,
    AsyncClient,
    Cap,
    Draw,
    Feature,
    LimitReachedError,
    MetricSchema,
    NotAllowedError,
    Plan,
    Rollover,
    TallymarkError,
    billed_to,
)
from tallymark_api import limits
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.boundaries import ALL_TIME

from .conftest import DOLLAR, World, command
from .test_python_clients import asynchronous, read

pytestmark = pytest.mark.long

MINI, HAIKU = "gpt-4o-mini", "claude-haiku-4-5"
ADMIN = "an administrator's key for tests"
JANUARY = "2041-01-01"


def usd(text):
    return int(Decimal(text) * DOLLAR)


def at(month, day, *time):
    return datetime(2041, month, day, *time, tzinfo=UTC)


class Shop(World):
    """A business: its server, its metered clients of the providers, and its proxy."""

    def __init__(self, node, client, providers, apis, http, file):
        super().__init__(node, client, *providers)
        self.apis, self.http, self.file = apis, http, str(file)

    async def command(self, *words):
        return await command(*words, server=self.node.address)

    async def publish_rates(self, *options):
        await self.command("rates", MINI, HAIKU, "--file", self.file, *options)
        await self.command("apply", self.file, "--yes")

    async def change_feature(self, **fields):
        await self.client.features.update(replace(await self.client.features.get("ai"), **fields))

    async def limit_requests(self, amount):
        await self.client.metrics.create(MetricSchema(code="requests"))
        await self.client.features.create(Feature("api", [Draw("requests")], default=Allowance(amount)))

    async def mini(self, account="acme", times=1, **properties):
        """1,000,000 tokens in and 250,000 out cost $0.30."""
        with billed_to(account, **properties):
            for _ in range(times):
                await self.apis.create("chat", {"input": 10**6, "words": 250_000}, model=MINI, most=250_000)

    async def haiku(self, account="acme", times=1, fields=(), apis=None, **properties):
        """100,000 tokens in and 20,000 out cost $0.20."""
        fields = {"input": 100_000, "words": 20_000, **dict(fields)}
        with billed_to(account, **properties):
            for _ in range(times):
                await (apis or self.apis).create("messages", fields, model=HAIKU, most=20_000)

    async def stream(self, account="acme", most=20_000, **fields):
        """195,000 tokens in and 1,000 out cost $0.20.

        Until it is read, the stream holds a little over $0.10 for 20,000 of `most`.
        """
        with billed_to(account):
            fields = {"input": 195_000, "words": 1_000, **fields}
            return await self.apis.create("messages", fields, model=HAIKU, most=most, stream=True)

    async def refusal(self, call):
        asked = len(self.providers.requests)
        with pytest.raises(LimitReachedError) as raised:
            await call
        assert len(self.providers.requests) == asked
        return raised.value

    async def left(self, account="acme"):
        """Return what is left once nothing is held."""
        async with asyncio.timeout(20):
            while (found := await self.client.entitlement(account, "ai")).held:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return found.left

    async def line(self, period="current", account="acme"):
        """Return what a bill has as used, included and over."""
        bill = await self.client.bill(account, period)
        lines = [(one.used, one.included, one.over) for one in bill.features if one.feature == "ai"]
        return tuple(map(sum, zip((0, 0, 0), *lines, strict=True)))

    async def export(self, month, *options):
        """Return the exported rows as their month, and the dollars used, included and over."""
        file = f"{self.file}.csv"
        await self.command("bills", "export", month, "--feature", "ai", "--output", file, *options)
        with open(file) as rows:  # noqa: ASYNC230
            return [
                (row["from"][:7], *(usd(row[key]) for key in ("used", "included", "over")))
                for row in csv.DictReader(rows)
            ]

    async def gate(self, account="acme", metric="requests", **own):
        headers = {f"Tallymark-{name.title()}": value for name, value in {"account": account, **own}.items()}
        async with self.http.get(f"/v1/gate/{metric}", headers=headers) as response:
            await response.read()
            return response.status

    async def gates(self, times, account="acme", **options):
        return Counter([await self.gate(account, **options) for _ in range(times)])

    async def requests(self, account, expected):
        """Wait until the gate has stored so many requests, and return their number."""
        async with asyncio.timeout(20):
            while (found := (await self.client.query(account, "requests", ALL_TIME)).total) < expected:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return found


@pytest.fixture
def opening(tmp_path, providers, monkeypatch):
    monkeypatch.setattr(limits, "GATE_SECONDS", 30.0)  # a slow test run is no outage

    @contextlib.asynccontextmanager
    async def opened(folder="data", **settings):
        settings = Settings(port=0, data_dir=str(tmp_path / folder), partition_count=1, **settings)
        async with (
            dev.running(settings) as node,
            AsyncClient(node.address, key=settings.admin_key or None) as client,
            asynchronous(client, providers[1]) as apis,
            aiohttp.ClientSession(f"http://{node.api_address}") as http,
        ):
            yield Shop(node, client, providers, apis, http, tmp_path / "tallymark.toml")

    return opened


@pytest.fixture
async def shop(opening):
    """Each account has a dollar a month, and a test clock starts in January."""
    async with opening(test_clock=JANUARY) as found:
        await found.publish_rates("--budget", "1")
        yield found


@pytest.fixture
async def live(opening):
    """The same on the real clock, because the gate gets no shares under a test clock."""
    async with opening(admin_key=ADMIN) as found:
        await found.publish_rates("--budget", "1")
        yield found


async def test_unused_dollars_roll_over(shop):
    await shop.client.plans.create(Plan("solo", {"ai": Allowance(DOLLAR, rollover=Rollover(months=1))}))
    await shop.client.subscribe("acme", "solo")
    await shop.mini(times=2)
    assert await shop.left() == usd("0.40")

    await shop.client.advance_clock(to=at(2, 2))
    assert await shop.left() == usd("1.40")
    await shop.mini(times=4)
    assert await shop.left() == usd("0.20")
    await shop.mini()  # it reserves $0.15
    await shop.refusal(shop.mini())
    assert await shop.line() == (usd("1.50"), usd("1.40"), usd("0.10"))


async def test_a_team_adds_a_seat_and_then_upgrades(shop):
    await shop.client.plans.create(Plan("team", {"ai": Allowance(usd("0.50"), per_seat=True)}))
    await shop.command("plans", "create", "business", "--feature", "ai=5/month")
    await shop.client.subscribe("acme", "team", quantity=2)
    await shop.haiku(times=5)
    await shop.refusal(shop.haiku())

    await shop.client.advance_clock(days=10)
    await shop.client.change_subscription("acme", "team", quantity=3)
    assert await shop.left() == usd("0.50")
    await shop.client.subscribe("acme", "business")
    assert await shop.left() == usd("4.00")
    await shop.haiku()
    assert await shop.line() == (usd("1.20"), usd("1.20"), 0)


async def test_a_top_up_counts_once_and_outlasts_the_month(shop):
    await shop.change_feature(default=None)
    await shop.refusal(shop.haiku())
    for _ in range(2):  # the payment's webhook comes twice
        await shop.client.grant("acme", "ai", usd("0.50"), id="payment-1")
    # $0.10 for fresh input, $0.10 for 1,000,000 tokens from the cache, $0.10 for 80,000 into it, and $0.10
    # for the output
    await shop.haiku(
        fields={"input": 1_180_000, "cached": 1_000_000.5 / 1_180_000, "written": 80_000.5 / 1_180_000}
    )
    refusal = await shop.refusal(shop.haiku())
    assert (refusal.left, refusal.retry_after) == (usd("0.10"), None)

    await shop.command("grant", "acme", "ai", "1", "--id", "payment-2")
    await shop.haiku()
    await shop.client.advance_clock(months=2)
    assert await shop.left() == usd("0.90")


async def test_overage_with_a_markup_is_exported_in_dollars(shop):
    await shop.publish_rates("--markup", "20")
    await shop.client.plans.create(Plan("pro", {"ai": Allowance(DOLLAR, limit="soft")}))
    await shop.client.subscribe("acme", "pro", when=at(1, 1))
    await shop.mini(times=5)
    await shop.client.advance_clock(to=at(2, 2))
    await shop.client.close_bills("2041-01")

    assert await shop.line("2041-01") == (usd("1.80"), usd("1.00"), usd("0.80"))
    assert await shop.export("2041-01") == [("2041-01", usd("1.80"), usd("1.00"), usd("0.80"))]
    assert "$0.80" in await shop.command("bills", "show", "acme", "2041-01")


async def test_alerts_follow_what_is_spent_and_not_what_is_held(shop):
    async def alerts():
        await shop.client.advance_clock()
        return [(one.threshold_code, one.used, one.left) for one in await shop.client.list_alerts("acme")]

    await shop.change_feature(alert_at_percent=[80, 100])
    await shop.haiku(times=3)
    streams = [await shop.stream(), await shop.stream()]
    assert (await shop.client.entitlement("acme", "ai")).left < usd("0.20")
    assert await alerts() == []

    await read(streams[0])
    assert await alerts() == [("80%", usd("0.80"), usd("0.20"))]
    await read(streams[1])
    assert await alerts() == [("80%", usd("0.80"), usd("0.20")), ("100%", usd("1.00"), 0)]
    assert "$0.80" in await shop.command("alerts")


async def test_caps_for_members_and_a_model(shop):
    caps = [
        Cap("member", usd("0.40"), "day", per="member"),
        Cap("haiku", usd("0.60"), "month", where={"model": HAIKU}),
    ]
    await shop.client.plans.create(Plan("team", {"ai": Allowance(10 * DOLLAR, caps=caps)}))
    await shop.client.subscribe("acme", "team")
    await shop.haiku(times=2, member="ann")
    assert (await shop.refusal(shop.haiku(member="ann"))).cap == "member"
    await shop.haiku(member="bob")
    assert (await shop.refusal(shop.haiku(member="cy"))).cap == "haiku"
    await shop.mini(member="cy")

    await shop.client.advance_clock(days=1)
    await shop.mini(member="ann")
    assert (await shop.refusal(shop.haiku(member="bob"))).cap == "haiku"
    assert await shop.left() == usd("8.80")


async def test_a_customer_sets_a_budget_in_dollars(live):
    await live.client.grant("acme", "ai", 10 * DOLLAR, every="month")
    token = await live.client.keys.token("acme", sets_caps=True)
    body = {"account": "acme", "feature": "ai", "cap": {"code": "mine", "amount": "0.60", "every": "month"}}
    async with live.http.put("/v1/caps", json=body, headers={"Authorization": f"Bearer {token}"}) as response:
        assert response.status == 200, await response.text()
    await live.mini(times=2)
    assert (await live.refusal(live.mini())).cap == "mine"
    assert await live.left() == usd("9.40")


async def test_a_new_price_leaves_earlier_calls_alone(shop):
    await shop.mini()
    await shop.client.advance_clock(to=at(1, 15))
    await shop.publish_rates("--markup", "50")
    assert await shop.left() == usd("0.70")
    await shop.mini()
    assert await shop.left() == usd("0.25")

    await shop.client.grant("acme", "ai", DOLLAR, starts_at=at(1, 1))  # so the month is counted again
    await shop.client.advance_clock(to=at(2, 2))
    await shop.client.close_bills("2041-01")
    assert await shop.line("2041-01") == (usd("0.75"), usd("0.75"), 0)


async def test_a_stream_runs_while_its_month_ends_and_is_closed(shop):
    await shop.mini()
    await shop.client.advance_clock(to=at(1, 31, 23, 58))
    stream = await shop.stream(most=40_000)
    await shop.client.advance_clock(to=at(2, 1, 0, 2))
    await shop.client.close_bills("2041-01")
    assert await read(stream) == 1_000

    assert await shop.left() == usd("1.00")  # January's dollars were reserved, and pay
    assert (await shop.client.bill("acme", "2041-01")).state == "closed"
    assert await shop.line("2041-01") == (usd("0.30"), usd("0.30"), 0)
    assert await shop.line("2041-02") == (usd("0.20"), usd("0.20"), 0)
    assert (await shop.client.bill("acme", "2041-02")).adjustments == []


async def broken_stream(shop, account):
    """Hang up on a stream of 1,000,000 tokens of input, and return its events, which are estimates."""
    with billed_to(account):
        fields = {"input": 10**6, "words": 100, "stall": 40}
        await read(await shop.apis.create("chat", fields, model=MINI, most=100, stream=True), 40)
    assert 0 < DOLLAR - await shop.left(account) < usd("0.001")
    events = [one async for one in shop.client.list_events(account, 0, 2**62)]
    found = {one.metric_code: one for one in events if one.properties.get("tallymark.estimated")}
    assert found.keys() == {"ai_input_tokens", "ai_output_tokens"}
    return found


async def test_support_voids_one_estimate_and_corrects_another(shop):
    await broken_stream(shop, "globex")
    await shop.haiku("globex")
    for kind in ("input", "output"):
        await shop.command(
            *("corrections", "void", "globex", f"ai_{kind}_tokens", "--period", "2041-01"),
            *(
                "--where",
                "tallymark.estimated=true",
                "--name",
                f"goodwill-{kind}",
                "--reason",
                "goodwill",
                "--yes",
            ),
        )
    assert await shop.left("globex") == usd("0.80")

    events = await broken_stream(shop, "acme")
    for code, tokens in (("ai_input_tokens", 10**6), ("ai_output_tokens", 250_000)):
        await shop.client.amend("acme", code, id=events[code].id, value=tokens)
    assert await shop.left() == usd("0.70")


async def test_an_estimate_that_is_corrected_after_the_close_adjusts_the_next_bill(shop):
    await shop.client.grant("acme", "ai", DOLLAR, every="month", limit="soft", starts_at=at(1, 1))
    events = await broken_stream(shop, "acme")
    estimate = DOLLAR - await shop.left()
    await shop.haiku(times=5)
    await shop.client.advance_clock(to=at(2, 2))
    await shop.client.close_bills("2041-01")
    await shop.publish_rates("--markup", "50")  # not for January

    for code, tokens in (("ai_input_tokens", 10**6), ("ai_output_tokens", 250_000)):
        await shop.client.amend("acme", code, id=events[code].id, value=tokens)
    assert await shop.left() == DOLLAR
    await shop.client.advance_clock(to=at(3, 2))
    await shop.client.close_bills("2041-02")
    assert await shop.export("2041-01") == [("2041-01", DOLLAR + estimate, DOLLAR, estimate)]
    rows = [row[1:] for row in await shop.export("2041-02") if row[0] == "2041-01"]
    assert [sum(column) for column in zip(*rows, strict=True)] == [
        usd("0.30") - estimate,
        0,
        usd("0.30") - estimate,
    ]


async def test_a_trial_is_joined_into_its_company_during_a_stream(shop):
    await shop.change_feature(default=None)
    await shop.limit_requests(5)
    for account in ("trial", "acme"):
        await shop.client.grant(account, "ai", DOLLAR)
        assert await shop.gates(2, account) == {200: 2}
    await shop.mini("trial")
    await shop.haiku("acme")
    stream = await shop.stream("trial", most=40_000)
    await shop.client.accounts.join("trial", into="acme")
    await read(stream)
    await shop.client.advance_clock(minutes=1)

    assert (await shop.left("trial"), await shop.left("acme")) == (0, usd("1.30"))
    assert await shop.line() == (usd("0.70"), usd("0.70"), 0)
    assert await shop.requests("acme", 4) == 4


async def test_a_customer_is_erased_during_a_stream_and_after_the_gate_has_stored_her_requests(live):
    zoe = "zoe@example.com"
    await live.limit_requests(100_000)
    await live.haiku("acme")
    await live.haiku(zoe, member="zoe-herself")
    stream = await live.stream(zoe)
    assert await live.gates(100, zoe) == {200: 100}
    await live.requests(zoe, 100)
    erasure = await live.client.accounts.erase(zoe, wait=120)
    assert erasure.is_finished, erasure.left

    assert await read(stream) == 1_000
    with pytest.raises(TallymarkError, match="erased"):
        await live.haiku(zoe)
    async with asyncio.timeout(20):
        while (status := await live.gate(zoe)) == 200:  # noqa: ASYNC110 (a share ends within a second)
            await asyncio.sleep(0.02)
    assert status == 400
    assert await live.gates(10) == {200: 10}
    assert (await live.requests("acme", 10), await live.left()) == (10, usd("0.80"))
    assert [one.account async for one in live.client.accounts.list()] == ["acme"]
    assert await live.line(account=erasure.account_id) == (usd("0.20"), usd("0.20"), 0)
    assert await live.requests(erasure.account_id, 0) == 100


async def test_keys_spend_only_for_their_accounts_and_metrics(live):
    await live.limit_requests(100_000)
    keys = live.client.keys
    of_acme = (await keys.create("acme", ["ingest"], accounts=["acme"])).secret
    of_proxy = (await keys.create("proxy", ["ingest"], metric_codes=["requests"])).secret
    await keys.require()

    async with AsyncClient(live.node.address, key=of_acme) as client, asynchronous(client, live.url) as apis:
        await live.haiku("acme", apis=apis)
        with pytest.raises(NotAllowedError):
            await live.haiku("globex", apis=apis)
    async with AsyncClient(live.node.address, key=of_proxy) as client, asynchronous(client, live.url) as apis:
        with pytest.raises(NotAllowedError):
            await live.haiku("acme", apis=apis)
    assert len(live.providers.requests) == 1

    assert await live.gates(50, "globex", key=of_proxy) == {200: 50}  # enough for a share
    assert await live.gate("globex", key=of_acme) == 400
    assert await live.gate("acme", key=of_acme) == 200
    assert await live.gate("acme", "ai_input_tokens", key=of_proxy) == 400
    assert (await live.left("acme"), await live.left("globex")) == (usd("0.80"), DOLLAR)
    assert await live.requests("globex", 50) == 50


async def test_a_key_that_can_not_settle_gets_no_free_call(live):
    codes = ["tallymark.grants.ai", "ai_input_tokens"]
    key = (await live.client.keys.create("app", ["ingest"], metric_codes=codes)).secret
    async with AsyncClient(live.node.address, key=key) as client, asynchronous(client, live.url) as apis:
        with pytest.raises(NotAllowedError):
            await live.haiku(apis=apis)
    assert not live.providers.requests


async def test_a_customer_token_reads_its_own_dollars_and_spends_nothing(live):
    await live.limit_requests(100)
    await live.haiku()
    await live.client.keys.require()
    token = await live.client.keys.token("acme")
    headers = {"Authorization": f"Bearer {token}"}
    async with live.http.get("/v1/entitlements?account=acme&feature=ai", headers=headers) as response:
        assert Decimal(str((await response.json())["left"])) == Decimal("0.80")
    async with live.http.get("/v1/entitlements?account=globex&feature=ai", headers=headers) as response:
        assert response.status == 403
    body = {"account": "acme", "feature": "ai", "amount": "0.10", "id": "mine"}
    async with live.http.post("/v1/reservations", json=body, headers=headers) as response:
        assert response.status == 403
    assert await live.gate(key=token) == 400
    assert (await live.left(), await live.requests("acme", 0)) == (usd("0.80"), 0)


async def test_a_restored_server_has_the_dollars_the_prices_and_the_limit(opening, tmp_path):
    async with opening() as old:
        await old.publish_rates("--budget", "1")
        await old.limit_requests(5)
        await old.mini()
        await old.haiku()
        assert await old.gates(3) == {200: 3}
        await old.requests("acme", 3)
        await old.command("cluster", "backup", str(tmp_path / "backups"))
    await command("cluster", "restore", str(tmp_path / "backups"), "--data-dir", str(tmp_path / "restored"))

    async with opening("restored") as new:
        assert "$0.50" in await new.command("entitlement", "acme", "ai")
        await new.mini()
        assert await new.left() == usd("0.20")
        assert await new.gates(4) == {200: 2, 429: 2}


async def test_a_caller_who_hammers_the_gate_gets_its_limit_and_harms_nobody(live):
    await live.limit_requests(10)
    await live.client.grant("greedy", "api", 200, every="month")
    *greedy, quiet, _ = await asyncio.gather(
        *(live.gates(20, "greedy") for _ in range(50)), live.gates(12, "quiet"), live.haiku("quiet")
    )
    assert sum(greedy, Counter()) == {200: 200, 429: 800}
    assert quiet == {200: 10, 429: 2}
    assert (await live.requests("greedy", 200), await live.requests("quiet", 10)) == (200, 10)
    assert await live.left("quiet") == usd("0.80")


async def test_a_caller_who_opens_many_streams_is_stopped_by_its_own_budget(shop):
    opened = await asyncio.gather(
        *(shop.stream("greedy", input=1_000, stall=0) for _ in range(60)), return_exceptions=True
    )
    streams = [one for one in opened if not isinstance(one, LimitReachedError)]
    assert len(streams) == len(shop.providers.requests) == 9  # each holds a little over $0.10
    await shop.haiku("quiet")
    assert await shop.left("quiet") == usd("0.80")

    for stream in streams:
        await read(stream, 0)
    assert (
        usd("0.9909") < await shop.left("greedy") <= usd("0.991")
    )  # $0.001 for each input, and at most a token of output


async def test_requests_and_model_calls_share_a_budget(live):
    """A request costs a tenth of a cent, and the gate's share mustn't keep the rest from a model call."""
    await live.client.metrics.create(MetricSchema(code="requests"))
    draws = (await live.client.features.get("ai")).draws
    await live.change_feature(draws=[*draws, Draw("requests", rate=usd("0.001"))])
    assert await live.gates(200) == {200: 200}
    await live.mini()
    assert await live.gates(510) == {200: 500, 429: 10}
    await live.refusal(live.haiku())
    await live.requests("acme", 700)
    assert await live.line() == (DOLLAR, DOLLAR, 0)
