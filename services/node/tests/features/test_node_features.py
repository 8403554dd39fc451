"""Features, grants and taking events on a running server: through the SDK, over HTTP, with the command, after
a restart.
"""

import asyncio
import datetime as dt
import re

import msgspec
import pytest

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    AsyncClient,
    Client,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    LimitReachedError,
    MetricSchema,
    NotFoundError,
    OutcomeUnknownError,
    Reason,
    UnavailableError,
)
from tallymark_node import dev
from tallymark_node.config import Settings


@pytest.fixture(scope="module")
def client(server):
    """Return a client of the module's server, with three metrics, of which two draw on `credits`."""
    with Client([server]) as found:
        found.metrics.create(MetricSchema(code="calls"))
        for code in ("tokens_in", "tokens_out"):
            found.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
        found.features.create(Feature("calls", draws=[Draw("calls")], default=Allowance(3)))
        found.features.create(Feature("credits", draws=[Draw("tokens_in"), Draw("tokens_out", 5)]))
        found.features.create(Feature("sso"))
        yield found


def test_an_account_without_a_grant_has_the_default_and_no_more(client):
    """Three calls a month; the fourth is refused and not in the log, and told when it may come back."""
    answers = [client.take("free", "calls") for _ in range(4)]
    assert [bool(answer) for answer in answers] == [True, True, True, False]
    assert [answer.left for answer in answers] == [2, 1, 0, 0]
    assert answers[3].reason is Reason.LIMIT_REACHED
    assert answers[3].resets_at.day == 1
    found = client.entitlement("free", "calls")
    assert (found.allowed, found.left, found.used, found.overage) == (False, 0, 3, 0)
    assert len(list(client.list_events("free", 0, 2**63 - 1, metric_code="calls"))) == 3


def test_a_repeated_take_takes_once(client):
    """A refused take is judged anew, also under the same id; an accepted one is told yes again."""
    first = [client.take("again", "calls", id=f"r{number}") for number in range(3)]
    assert all(first)
    assert not client.take("again", "calls", id="r3")
    assert client.take("again", "calls", id="r1")
    client.grant("again", "calls", 10, id="more")
    assert client.take("again", "calls", id="r3")
    assert client.take("again", "calls", id="r3").left == 9
    assert client.entitlement("again", "calls").left == 9


def test_usage_that_happened_is_never_refused(client):
    """Plain events draw on the same grants, and beyond them count as overage, which a later grant doesn't
    repay.
    """
    assert client.ingest([Event("heavy", "calls") for _ in range(5)]).ok
    found = client.entitlement("heavy", "calls")
    assert (found.allowed, found.left, found.used, found.overage) == (False, 0, 3, 2)
    client.grant("heavy", "calls", 10, id="top-up")
    assert client.entitlement("heavy", "calls").left == 10


def test_a_grant_is_made_once_and_changed_by_its_id(client):
    """The same call again makes nothing; other terms are an error; a change keeps what was used."""
    assert client.grant("payer", "credits", 100, id="payment-1") is True
    assert client.grant("payer", "credits", 100, id="payment-1") is False
    with pytest.raises(AlreadyExistsError, match="other terms"):
        client.grant("payer", "credits", 200, id="payment-1")
    assert client.take("payer", "tokens_out", 12).left == 40
    client.change_grant("payer", "credits", "payment-1", amount=50)
    (grant,) = client.grants("payer", "credits")
    assert (grant.id, grant.amount, grant.left, grant.used) == ("payment-1", 60, 0, 60)
    with pytest.raises(NotFoundError):
        client.change_grant("payer", "credits", "payment-2", amount=50)
    with pytest.raises(NotFoundError, match="no feature 'creditz'"):
        client.grant("payer", "creditz", 1)


def test_plain_access_needs_a_grant(client):
    """A feature without a metric: granted or not."""
    assert not client.entitlement("acme", "sso")
    client.grant("acme", "sso", None, id="enterprise")
    found = client.entitlement("acme", "sso")
    assert (found.allowed, found.left) == (True, None)


@pytest.mark.ci
async def test_a_blocking_client_settles_on_a_thread_that_runs_an_event_loop(client, server):
    """As in a notebook. The settlement is the first use of the client's queue."""
    client.grant("notebook", "credits", 100)
    with Client(server) as own:
        own.hold("notebook", "credits", 60, id="job")
        own.settle("notebook", "credits", "job", {"tokens_in": 10})
    assert client.entitlement("notebook", "credits").left == 90


def test_reserved_amounts_are_left_to_nobody_else(client):
    """A reservation holds its amount; its end stores what was really used, and frees the rest."""
    client.grant("model", "credits", 1_000, id="payment")
    with client.reserve("model", "credits", 600, id="job") as job:
        assert job.left == 400
        assert not client.take("model", "tokens_in", 401)
        with pytest.raises(LimitReachedError) as caught, client.reserve("model", "credits", 600):
            pytest.fail("there isn't as much left")
        assert caught.value.left == 400
        assert client.entitlement("model", "credits").held == 600
        job.use({"tokens_in": 100})
        job.use({"tokens_in": 20, "tokens_out": 30})
    found = client.entitlement("model", "credits")
    assert (found.left, found.used, found.held) == (730, 270, 0)
    client.settle("model", "credits", "job", {"tokens_in": 120, "tokens_out": 30})  # a repeated call
    assert client.entitlement("model", "credits").left == 730
    with (
        pytest.raises(AlreadyExistsError, match="has ended"),
        client.reserve("model", "credits", 600, id="job"),
    ):
        pytest.fail("the id was used before")


def test_work_that_fails_frees_what_it_has_reserved(client):
    """The block's exception goes on, and the reservation ends."""
    client.grant("unlucky", "credits", 10, id="payment")
    with pytest.raises(ZeroDivisionError), client.reserve("unlucky", "credits", 10):
        raise ZeroDivisionError
    assert client.entitlement("unlucky", "credits").left == 10


def test_what_is_settled_is_counted_once_as_it_was(client):
    """Events of a COUNT are counted, other usage is refused, and grants have ids of their own."""
    client.grant("worker", "calls", 100, id="order-7")
    client.hold("worker", "calls", 10, id="order-7")
    for _ in range(2):
        client.settle("worker", "calls", "order-7", {"calls": 7})
        client.release("worker", "calls", "order-7")
    for other in ({"calls": 5}, {"calls": 9}, {"calls": 7, "tokens_in": 1}, {}):
        with pytest.raises(AlreadyExistsError, match="other usage"):
            client.settle("worker", "calls", "order-7", other)
    client.settle("worker", "calls", "order-7", {"calls": 7, "tokens_in": 0})
    found = client.entitlement("worker", "calls")
    assert (found.used, found.held) == (7, 0)
    client.grant("worker", "credits", 100, id="order-7")
    client.hold("worker", "credits", 10, id="order-7")
    client.settle("worker", "credits", "order-7", {"calls": 1, "tokens_in": 5})
    assert client.entitlement("worker", "credits").left == 95
    assert client.query_realtime("worker", "calls").total == 8
    with pytest.raises(InvalidRequestError, match="from 0"):
        client.settle("worker", "calls", "order-8", {"calls": -1})


def test_a_late_event_takes_nothing_that_began_after_it(client):
    """With event times in the past nobody gets more than was granted."""
    before = client.entitlement("backdated", "credits").as_of - dt.timedelta(hours=1)
    client.grant("backdated", "credits", 5, id="payment")
    late = client.take_all([Event("backdated", "tokens_in", 1, before) for _ in range(9)])
    assert not any(late)
    assert sum(map(bool, client.take_all([Event("backdated", "tokens_in") for _ in range(9)]))) == 5


def test_what_a_feature_s_metrics_mean_stays(client):
    """Other units or other events would change what was granted."""
    client.metrics.create(MetricSchema(code="sizes", agg_type=AggType.SUM))
    client.metrics.create(MetricSchema(code="uploads", source=EventSource(metric="sizes")))
    with pytest.raises(InvalidRequestError, match="is a derived metric"):
        client.features.create(Feature("uploads", draws=[Draw("uploads")]))
    client.features.create(Feature("sizes", draws=[Draw("sizes")]))
    with pytest.raises(InvalidRequestError, match="the feature 'sizes' needs"):
        client.metrics.update(MetricSchema(code="sizes", agg_type=AggType.SUM, decimals=2))


def test_a_settlement_before_its_reservation_ends_it_once_repeated(client):
    """Messages between processes may come in any order."""
    client.grant("swapped", "credits", 100, id="payment")
    client.settle("swapped", "credits", "job", {"tokens_in": 10})
    client.hold("swapped", "credits", 50, id="job")
    client.settle("swapped", "credits", "job", {"tokens_in": 10})
    found = client.entitlement("swapped", "credits")
    assert (found.left, found.held) == (90, 0)


def test_a_repeated_settlement_with_another_time_ends_the_reservation_too(client):
    """A repeat that has waited in a client's queue has a time, which the first settlement lacked."""
    client.grant("delayed", "credits", 100, id="payment")
    client.settle("delayed", "credits", "job", {"tokens_in": 10})
    client.hold("delayed", "credits", 50, id="job")
    now = client.entitlement("delayed", "credits").as_of
    client.settle("delayed", "credits", "job", {"tokens_in": 10}, timestamp=now)
    found = client.entitlement("delayed", "credits")
    assert (found.left, found.held) == (90, 0)


def test_usage_beyond_all_numbers_is_shown(client):
    """A grant without a limit was used up far beyond 64 bits, and then got an amount."""
    client.grant("endless", "credits", None, id="all")
    assert all(client.take("endless", "tokens_in", 2**63 - 1) for _ in range(3))
    client.change_grant("endless", "credits", "all", amount=10)
    assert client.entitlement("endless", "credits").left == 0


def test_a_failed_settlement_keeps_the_reservation(client):
    """A metric's name was misspelt: the usage can be reported again."""
    client.grant("typo", "credits", 100, id="payment")
    client.hold("typo", "credits", 50, id="job")
    with pytest.raises(NotFoundError):
        client.settle("typo", "credits", "job", {"tokens": 20})
    assert client.entitlement("typo", "credits").held == 50
    client.settle("typo", "credits", "job", {"tokens_in": 20})
    assert client.entitlement("typo", "credits").left == 80
    with pytest.raises(InvalidRequestError, match="180 bytes"):
        client.hold("typo", "credits", 5, id="x" * 181)


def test_a_settlement_is_stored_whole_or_not_at_all(client):
    """Where a metric refuses its part of the usage, no part is stored, the amount stays reserved, and the id
    can be settled.
    """
    client.metrics.create(MetricSchema(code="gone"))
    client.grant("halves", "credits", 1_000, id="paid")
    client.hold("halves", "credits", 100, id="job")
    client.settle("halves", "credits", "other", {"gone": 1})  # the client knows the metric from here on
    client.metrics.delete("gone")
    for used in ({"tokens_in": 5, "gone": 1}, {"tokens_in": 5, "tokens_out": 2**70}):
        with pytest.raises(InvalidRequestError):
            client.settle("halves", "credits", "job", used)
        found = client.entitlement("halves", "credits")
        assert (found.used, found.held) == (0, 100)
    client.settle("halves", "credits", "job", {"tokens_in": 6})
    found = client.entitlement("halves", "credits")
    assert (found.used, found.held) == (6, 0)


def test_a_gift_adds_to_the_free_tier_and_a_plan_takes_its_place(client):
    """What a customer gets once is on top of the default allowance; a plan is not, as long as it runs."""
    client.metrics.create(MetricSchema(code="scans"))
    client.features.create(Feature("scans", draws=[Draw("scans")], default=Allowance(10)))
    assert client.ingest([Event("gift", "scans") for _ in range(4)]).ok
    client.grant("gift", "scans", 5, id="sorry")
    found = client.entitlement("gift", "scans")
    assert (found.left, found.used, found.resets_at.day) == (11, 4, 1)
    assert [grant.left for grant in client.grants("gift", "scans")] == [5]
    assert client.take("gift", "scans").left == 10
    client.grant("gift", "scans", 100, every="month", id="plan")
    assert client.entitlement("gift", "scans").left == 105
    client.change_grant("gift", "scans", "plan", expires_at=client.entitlement("gift", "scans").as_of)
    assert client.entitlement("gift", "scans").left == 10


def test_a_voided_event_gives_back_what_it_had_used(client):
    """By the rate of the event's time, which is also that of an amended event."""
    client.metrics.create(MetricSchema(code="minutes", agg_type=AggType.SUM))
    feature = Feature("talk", draws=[Draw("minutes", 2)], default=Allowance(100))
    client.features.create(feature)
    for number in range(3):
        assert client.ingest(Event("wrong", "minutes", 20, id=f"call-{number}")).ok
    found = client.entitlement("wrong", "talk")
    assert (found.left, found.used, found.overage) == (0, 100, 20)
    client.features.update(msgspec.structs.replace(feature, draws=[Draw("minutes", 7)]))
    client.void("wrong", "minutes", id="call-0")
    found = client.entitlement("wrong", "talk")
    assert (found.left, found.used, found.overage) == (20, 80, 0)
    client.amend("wrong", "minutes", id="call-1", value=1)
    assert client.entitlement("wrong", "talk").used == 80 - 2 * 20 + 2
    client.void("wrong", "minutes", id="call-1")
    client.void("wrong", "minutes", id="call-2")
    assert client.entitlement("wrong", "talk").left == 100


def test_an_unanswered_change_of_a_grant_comes_in_time_or_never(client, server):
    """Otherwise it could undo a later change. The request is on its way for longer than its caller waits."""

    async def alone():
        async with AsyncClient([server]) as found:
            await found.grant("changing", "credits", 10, id="plan")
            now_ns = found._gateways.now_ns
            found._gateways.now_ns = lambda: now_ns() - 2 * 10**9
            with pytest.raises(OutcomeUnknownError):
                await found.change_grant("changing", "credits", "plan", amount=50, timeout=0.4)
            found._gateways.now_ns = now_ns
            await found.change_grant("changing", "credits", "plan", amount=20)

    asyncio.run(alone())
    assert client.entitlement("changing", "credits").left == 20


def test_a_grant_that_is_over_is_refused(client):
    """Its id stays free for a grant."""
    past = client.entitlement("late", "calls").as_of - dt.timedelta(days=1)
    for terms in ({}, {"limit": "soft", "label": "Trial"}):
        with pytest.raises(InvalidRequestError, match=r"^the grant ends before it starts: expires_at [^;]*$"):
            client.grant("late", "calls", 5, id="trial", expires_at=past, **terms)
    assert client.grant("late", "calls", 5, id="trial")


def test_simultaneous_reservations_share_what_there_is(client, server):
    """Of twenty that want 75 of 500 at once, six get it."""
    client.grant("crowd", "credits", 500, id="payment")

    async def race():
        async with AsyncClient([server]) as racer:
            calls = [racer.hold("crowd", "credits", 75, id=f"job-{number}") for number in range(20)]
            return await asyncio.gather(*calls, return_exceptions=True)

    answers = asyncio.run(race())
    refused = [answer for answer in answers if isinstance(answer, Exception)]
    assert {type(error) for error in refused} == {LimitReachedError}
    assert len(answers) - len(refused) == 6
    assert client.entitlement("crowd", "credits").left == 50


def test_wrong_calls_say_why(client):
    """What can't be taken, granted or created, and the cause."""
    with pytest.raises(InvalidRequestError, match="whole number from 0"):
        client.grant("acme", "credits", -1)
    with pytest.raises(InvalidRequestError, match="less than 0"):
        client.take("acme", "tokens_in", -1)
    with pytest.raises(NotFoundError, match="no metric has the code 'no_such_metric'"):
        client.take("acme", "no_such_metric")
    answers = client.take_all([Event("odd", "calls"), Event("odd", "no_such_metric"), Event("odd", "calls")])
    assert [(bool(answer), answer.reason) for answer in answers] == [
        (True, None),
        (False, Reason.UNKNOWN_METRIC),
        (True, None),
    ]
    with pytest.raises(InvalidRequestError, match="draws on"):
        client.features.create(Feature("second", draws=[Draw("calls")]))
    client.metrics.create(MetricSchema(code="largest", agg_type=AggType.MAX))
    with pytest.raises(InvalidRequestError, match="only COUNT and SUM"):
        client.features.create(Feature("third", draws=[Draw("largest")]))


def test_the_caller_says_what_no_answer_means(client, server):
    """Without a server an answer is an error, or the caller's own; then the event is stored once the server
    is back.
    """

    async def alone():
        async with AsyncClient([server]) as found:
            await found.entitlement("cut-off", "calls")
            assert (await found.take("cut-off", "calls", timeout=0, otherwise=False)).is_certain is False
            with pytest.raises(UnavailableError):
                await found.take("cut-off", "calls", timeout=0)
            assert await found.take("cut-off", "calls", id="kept", timeout=0, otherwise=True)
        async with AsyncClient([server]) as found:  # the first client has stored the event when it closed
            return [
                event.id async for event in found.list_events("cut-off", 0, 2**63 - 1, metric_code="calls")
            ]

    assert "kept" in asyncio.run(alone())


def test_all_of_it_over_http(client, api):
    """In units: a metric with two decimals, a feature, a grant, taking, reserving."""
    assert api("POST", "/v1/metrics", {"code": "eur", "aggregation": "sum", "decimals": 2})[0] == 201
    feature = {"code": "budget", "draws": [{"metric": "eur"}], "default": {"amount": "1.5", "every": "day"}}
    assert [api("POST", "/v1/features", feature)[0] for _ in range(2)] == [201, 200]
    assert api("GET", "/v1/features/budget")[1]["default"] == {"amount": "1.5", "every": "day"}
    grant = {"account": "web", "feature": "budget", "id": "paid", "amount": 10, "every": "month"}
    assert [api("POST", "/v1/grants", grant)[0] for _ in range(2)] == [201, 200]
    assert api("POST", "/v1/grants", grant | {"amount": 11})[0] == 409
    event = {"account": "web", "metric": "eur", "value": 2.25, "id": "r1"}
    for _ in range(2):
        status, found, _ = api("POST", "/v1/take", event)
        assert (status, found["allowed"], found["left"]) == (200, True, "7.75")
    found = api("POST", "/v1/take", event | {"id": "r2", "value": 8})[1]
    assert found.pop("resets_at")
    assert found.pop("retry_after") > 0
    assert "7.75 left, and this request needs 8" in found.pop("message")
    assert found == {
        "allowed": False,
        "left": "7.75",
        "reason": "limit_reached",
        "over": "0",
        "cap": None,
        "cap_left": None,
    }
    hold = {"account": "web", "feature": "budget", "id": "job", "amount": 5}
    found = api("POST", "/v1/reservations", hold)[1]
    assert (found["allowed"], found["left"]) == (True, "2.75")
    found = api("POST", "/v1/reservations", hold | {"id": "job2"})[1]
    assert found.pop("message") == "budget: 2.75 left, and this request needs up to 5"
    found.pop("retry_after")
    assert found == {"allowed": False, "left": "2.75", "expires_at": None, "cap": None, "cap_left": None}
    settled = {"account": "web", "feature": "budget", "id": "job", "used": {"eur": "0.75"}}
    assert [api("POST", "/v1/reservations/settle", settled)[0] for _ in range(2)] == [204, 204]
    found = api("GET", "/v1/entitlements?account=web&feature=budget")[1]
    assert (found["left"], found["used"], found["held"], found["allowed"]) == ("7", "3", "0", True)
    (grant,) = api("GET", "/v1/grants?account=web&feature=budget")[1]["grants"]
    assert (grant["id"], grant["amount"], grant["left"]) == ("paid", "10", "7")
    assert api("POST", "/v1/take", {"account": "web", "metric": "nothing"})[0] == 404


def test_a_release_over_http_leaves_room_for_usage(client, api):
    """Work that was given up may report what it used after all; a late release changes nothing then."""
    client.metrics.create(MetricSchema(code="pages"))
    client.features.create(Feature(code="pages", draws=[Draw("pages")], default=Allowance(10)))
    job = {"account": "web", "feature": "pages", "id": "job"}
    assert api("POST", "/v1/reservations", job | {"amount": 5})[1]["left"] == "5"
    for used in ({}, {"used": {"pages": 2}}, {}):
        assert api("POST", "/v1/reservations/settle", job | used)[0] == 204
    found = client.entitlement("web", "pages")
    assert (found.left, found.used, found.held) == (8, 2, 0)
    with pytest.raises(AlreadyExistsError, match="another id"):
        client.hold("web", "pages", 5, id="job")


def test_all_of_it_with_the_command(client, tally):
    """Create, grant, look."""
    assert "created feature exports" in tally("features", "create", "exports", "--default", "5/day").output
    assert "exports" in tally("features", "list").output
    tally("grant", "shell", "exports", "7", "--id", "g", "--every", "month")
    assert (
        "already has this grant"
        in tally("grant", "shell", "exports", "7", "--id", "g", "--every", "month").output
    )
    shown = tally("entitlement", "shell", "exports").output
    assert "7" in shown
    assert "the default allowance" not in shown  # a plan takes its place
    tally("grant", "gift", "exports", "2")
    assert re.search(
        r"left +7\n(.*\n)+.*the default allowance +5\b", tally("entitlement", "gift", "exports").output
    )
    assert "deleted" in tally("features", "delete", "exports", "--yes").output
    assert "no feature" in tally("entitlement", "shell", "exports", status=1).output


@pytest.mark.ci
async def test_a_restart_changes_nothing(tmp_path):
    """What was taken stays taken, what is reserved stays reserved, and a grant's id stays used."""
    settings = Settings(port=0, data_dir=str(tmp_path))
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.features.create(Feature("calls", draws=[Draw("calls")]))
        await client.grant("acme", "calls", 100, id="paid")
        await client.take_all([Event("acme", "calls", id=f"r{number}") for number in range(30)])
        await client.hold("acme", "calls", 50, id="job")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        found = await client.entitlement("acme", "calls")
        assert (found.left, found.used, found.held) == (20, 30, 50)
        assert not await client.grant("acme", "calls", 100, id="paid")
        assert await client.take("acme", "calls", id="r29")
        answers = await client.take_all([Event("acme", "calls") for _ in range(21)])
        assert list(map(bool, answers)) == [True] * 20 + [False]
        await client.release("acme", "calls", "job")
        assert (await client.entitlement("acme", "calls")).left == 50
