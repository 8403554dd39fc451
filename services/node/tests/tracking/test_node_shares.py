"""The shares that a server grants."""

import asyncio
import datetime as dt

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Client,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    MetricSchema,
    NotAllowedError,
    Plan,
)
from tallymark.limits.shares import InUse

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def client(server):
    """Return a client of a server on which `calls` and `tokens` draw on `credits`, of which each account has
    8,000.
    """
    with Client(server) as found:
        found.metrics.create(MetricSchema(code="calls"))
        found.metrics.create(MetricSchema(code="free"))
        found.metrics.create(
            MetricSchema(code="tokens", agg_type=AggType.SUM, filters=[DimensionFilter(key="model")])
        )
        tokens = Draw("tokens", by="model", rates={"large": 10}, otherwise=2)
        found.features.create(Feature("credits", [Draw("calls"), tokens], Allowance(8_000)))
        yield found


@pytest.fixture
def share(client, api):
    """Return a function that asks for a share."""

    def ask(account, metric="calls", wanted=10**6, name="first", status=200):
        found = api(
            "POST", "/v1/shares", {"account": account, "metric": metric, "id": name, "wanted": wanted}
        )
        assert found[0] == status, found
        return found[1]

    return ask


def test_a_share_is_an_eighth_at_the_highest_rate(client, share):
    """Or what is wanted, if that is less."""
    found = share("eighth", "tokens")
    assert [found[key] for key in ("granted", "left", "feature", "rate")] == ["100", "7000", "credits", 10]
    assert (found["count_only"], found["over"]) == (False, "0")
    found = share("eighth", wanted=3, name="second")
    assert (found["granted"], found["left"], found["count_only"]) == ("3", "6997", True)
    client.release("eighth", "credits", "first")
    assert client.entitlement("eighth", "credits").held == 3


def test_a_repeated_request_gets_the_same_share(client, share):
    """Also when too little is left for another one, and for no longer than the first answer said."""
    first = share("repeat")
    assert client.take("repeat", "tokens", 3_490)
    again = share("repeat")
    assert (first["granted"], again["granted"], again["left"]) == ("1000", "1000", "20")
    assert again["usable_seconds"] < first["usable_seconds"] <= 10
    assert client.entitlement("repeat", "credits").held == 1_000
    share("repeat", wanted=5, status=409)


def test_a_repeated_request_gets_no_usable_share_under_a_cap(client, share):
    share("capped meanwhile")
    client.caps.set("capped meanwhile", "credits", Cap("daily", 5, "day"))
    assert share("capped meanwhile")["usable_seconds"] == 0


def test_a_released_share_is_not_granted_again(client, share):
    """Nothing would be reserved for it."""
    share("ended")
    client.release("ended", "credits", "first")
    share("ended", status=409)


def test_the_server_decides_near_the_limit_with_caps_and_without_a_feature(client, share):
    """Nothing is reserved then."""
    assert client.take("near", "tokens", 3_970)
    client.caps.set("capped", "credits", Cap("daily", 5_000, "day"))
    answers = [share("near"), share("capped"), share("near", "free")]
    assert [(one["granted"], one["left"]) for one in answers] == [("0", "60"), ("0", "8000"), ("0", "0")]
    assert [client.entitlement(name, "credits").held for name in ("near", "capped")] == [0, 0]
    share("near", "missing", status=404)
    share("near", wanted=0, status=400)


def test_a_share_ends_before_an_expiry_a_change_of_plan_and_the_return_of_a_cap(client, share):
    """The account may have less from then on."""
    soon = client.entitlement("expiring", "credits").as_of + dt.timedelta(seconds=8)
    client.grant("expiring", "credits", 10**6, expires_at=soon)
    for code, amount in (("large", 10**6), ("small", 10)):
        client.plans.create(Plan(code, {"credits": Allowance(amount)}))
    client.subscribe("leaving", "large")
    client.subscribe("leaving", "small", when=soon)
    client.caps.set("lifted", "credits", Cap("daily", 5, "day"))
    client.caps.set("lifted", "credits", Cap("daily", None, "day"), expires_at=soon)
    for account in ("expiring", "leaving", "lifted"):
        found = share(account)
        ends = dt.datetime.fromisoformat(found["now"]) + dt.timedelta(seconds=found["usable_seconds"])
        assert abs(ends - soon) < dt.timedelta(milliseconds=1)


def test_a_share_ends_once_its_terms_no_longer_cover_it(client, share, api):
    """And only then. The accounts lie in several partitions."""
    for code, amount in (("much", 10**6), ("more", 10**7), ("little", 10)):
        client.plans.create(Plan(code, {"credits": Allowance(amount)}))
    client.grant("payer", "credits", 1)
    of_plans = {
        "cancelled": lambda name: client.cancel(name, when="now"),
        "paused": client.pause,
        "downgraded": lambda name: client.subscribe(name, "little", when="now"),
        "newly capped": lambda name: client.caps.set(name, "credits", Cap("stop", 10**9, "day")),
        "erased": client.accounts.erase,
        "began a new month": lambda name: client.subscribe(name, "more", first_month="new"),
        "upgraded": lambda name: client.subscribe(name, "more"),
        "leaves later": client.cancel,
    }
    of_grants = {
        "lowered": lambda name: client.change_grant(name, "credits", "pack", amount=10),
        "revoked": lambda name: client.change_grant(name, "credits", "pack", expires_at=1),
        "joined": lambda name: client.accounts.join(name, into="payer"),
        "untouched": lambda _: None,
    }
    changes = of_plans | of_grants
    for name in changes:
        if name in of_plans:
            client.subscribe(name, "much")
        else:
            client.grant(name, "credits", 10**6, id="pack")
        assert share(name, wanted=20_000)["granted"] == "20000"

    def ended():
        shares = [{"account": one, "metric": "calls", "feature": "credits", "rate": 1} for one in changes]
        status, found, *_ = api("POST", "/v1/shares/check", {"shares": shares})
        assert status == 200, found
        return {[*changes][position] for position in found["ended"]}

    assert ended() == set()
    for name, change in changes.items():
        change(name)
    assert changes.keys() - ended() == {"upgraded", "leaves later", "untouched"}


async def test_a_changed_feature_ends_the_shares_that_it_no_longer_covers(client, server):
    client.metrics.create(MetricSchema(code="pages"))
    client.features.create(Feature("print", [Draw("pages", 2)], Allowance(8_000)))
    async with AsyncClient(server) as worker:
        found = await worker._share("printer", "pages", "first", 100)
        in_use = [InUse("printer", "pages", found.feature, found.rate)]
        for rate, amount, ended in ((1, 8_000, []), (3, 8_000, [0]), (2, 199, [0]), (2, 200, [])):
            client.features.update(Feature("print", [Draw("pages", rate)], Allowance(amount)))
            assert await worker._ended_shares(in_use) == ended
        client.features.delete("print")
        assert await worker._ended_shares(in_use) == [0]


async def test_a_worker_stops_after_a_cancellation_and_leaves_nothing_to_pay(client, server):
    client.plans.create(Plan("paid", {"credits": Allowance(10**7)}))
    client.ingest(Event("fraud", "tokens", 4_000))  # the default allowance
    client.subscribe("fraud", "paid")
    async with AsyncClient(server) as worker:
        while not client.entitlement("fraud", "credits").held:
            assert await worker.take("fraud", "tokens", 1_000, local=True)
        client.cancel("fraud", when="now")
        for _ in range(100):  # half of a share's usable time
            if not (taken := await worker.take("fraud", "tokens", 1, local=True)):
                break
            await asyncio.sleep(0.05)
    assert not taken
    (line,) = client.bill("fraud").features
    assert line.over == line.over_hard_limit


def test_takes_from_a_share_are_billed_as_the_servers_takes_after_a_change_to_soft_terms(client, share):
    """The customer has agreed to pay for overage from the change on, whoever answers the take."""
    client.plans.create(Plan("flat", {"credits": Allowance(10**6)}))
    client.plans.create(Plan("metered", {"credits": Allowance(10, limit="soft")}))
    for account in ("local", "remote"):
        client.subscribe(account, "flat")
    assert share("local", wanted=1_000)["granted"] == "1000"
    for account in ("local", "remote"):
        client.subscribe(account, "metered", when="now")
    client.ingest(Event("local", "tokens", 20))  # as a client does that hasn't checked its share yet
    client.release("local", "credits", "first")
    assert client.take("remote", "tokens", 20)
    for account in ("local", "remote"):
        (line,) = client.bill(account).features
        assert (line.included, line.over, line.over_hard_limit) == (10, 30, 0)


async def test_a_key_for_some_metrics_needs_the_right_to_reserve(client, server, api):
    """Else it couldn't release its share."""
    secret = client.keys.create("narrow", "ingest", metric_codes=["calls"]).secret
    body = {"account": "narrow", "metric": "calls", "id": "first", "wanted": 1}
    assert api("POST", "/v1/shares", body, headers={"Authorization": f"Bearer {secret}"})[0] == 403
    async with AsyncClient(server, key=secret) as narrow:
        with pytest.raises(NotAllowedError, match=r"tallymark\.grants\.FEATURE"):
            await narrow._share("narrow", "calls", "first", 1)


def test_a_key_that_only_ingests_can_repeat_its_request(client, api):
    """Else the share of a lost answer would stay reserved."""
    metrics = ["calls", "tallymark.grants.credits"]
    secret = client.keys.create("sender", "ingest", accounts=["lost"], metric_codes=metrics).secret
    body = {"account": "lost", "metric": "calls", "id": "first", "wanted": 100}
    for _ in range(2):
        status, found, *_ = api("POST", "/v1/shares", body, headers={"Authorization": f"Bearer {secret}"})
        assert (status, found.get("granted")) == (200, "100")
    assert client.entitlement("lost", "credits").held == 100
