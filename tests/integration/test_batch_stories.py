"""Stories of businesses whose customers' HTTP requests are served in batches, with values that were worked
out by hand.

The server runs in the test's loop, so the requests of one `ask` arrive in one turn. The clock starts on
1 April 2027, and April has 720 hours.
"""

import asyncio
import contextlib
import datetime as dt
import hashlib
import random
from collections import Counter
from decimal import Decimal

import pytest
from services.api.tests.raw_http import ADMIN, request, running

from tallymark import (
    AggType,
    Allowance,
    Cap,
    DimensionFilter,
    Draw,
    EventSource,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
    Rollover,
    Unit,
)
from tallymark_api.server.batches import Batches
from tallymark_protocol.values.account_names import partition_of_text

pytestmark = pytest.mark.long

PARTITIONS = 2
APRIL, MAY = "2027-04", "2027-05"
CUSTOMERS = [f"customer-{number}" for number in range(12)]
SIX = CUSTOMERS[:6]
NEIGHBOURS = [one for one in CUSTOMERS if partition_of_text(one, PARTITIONS) == 0][:2]


def hour(number):
    return (dt.datetime(2027, 4, 1, tzinfo=dt.UTC) + dt.timedelta(hours=number)).isoformat()


def event(account, value=1, key=ADMIN, metric="calls", **fields):
    return request("/v1/events", {"account": account, "metric": metric, "value": value, **fields}, key)


def take(account, value=1, key=ADMIN, metric="calls", **fields):
    return request("/v1/take", {"account": account, "metric": metric, "value": value, **fields}, key)


def reserve(account, amount, name, key=ADMIN, **fields):
    document = {"account": account, "feature": "api", "amount": amount, "id": name, **fields}
    return request("/v1/reservations", document, key)


def settle(account, used, name, key=ADMIN, **fields):
    document = {"account": account, "feature": "api", "used": used, "id": name, **fields}
    return request("/v1/reservations/settle", document, key)


def gate(account, key=ADMIN, metric="calls", **headers):
    return request(f"/v1/gate/{metric}", None, None, Tallymark_Key=key, Tallymark_Account=account, **headers)


def total(account, key=ADMIN, metric="calls"):
    return request(f"/v1/usage?metric={metric}&account={account}", None, key)


def entitlement(account, key=ADMIN):
    return request(f"/v1/entitlements?feature=api&account={account}", None, key)


def take_id(secret):
    return "tallymark.take." + hashlib.sha256(secret.encode()).hexdigest()[:32]


def statuses(responses):
    return [one.status for one in responses]


def allowed(responses):
    assert set(statuses(responses)) == {200}, [one.body for one in responses if one.status != 200]
    return sum(one.document["allowed"] for one in responses)


async def mixed(server, groups):
    """Send all groups' requests at once, shuffled, and return the responses by group, in the given order."""
    places = [(name, index) for name, requests in groups.items() for index in range(len(requests))]
    random.Random(len(places)).shuffle(places)
    responses = await server.ask(*(groups[name][index] for name, index in places))
    found = dict(zip(places, responses, strict=True))
    return {name: [found[name, index] for index in range(len(groups[name]))] for name in groups}


async def each(server, accounts, requests_of):
    """Send the requests of all accounts at once, and return a list of responses for each account."""
    return list((await mixed(server, {one: requests_of(one) for one in accounts})).values())


async def succeed(server, *requests):
    responses = await server.ask(*requests)
    assert all(one.status < 300 for one in responses), [one.body for one in responses if one.status >= 300]
    return responses


async def totals(server, accounts, metric="calls"):
    responses = await succeed(server, *(total(one, metric=metric) for one in accounts))
    return [Decimal(one.document["total"]) for one in responses]


async def balances(server, accounts, field="left"):
    return [Decimal(one.document[field]) for one in await succeed(server, *map(entitlement, accounts))]


async def billed(server, accounts, month):
    """Return each account's included usage and overage."""
    bills = [await server.client.bill(one, month) for one in accounts]
    return [
        (sum(line.included for line in one.features), sum(line.over for line in one.features))
        for one in bills
    ]


async def close(server, month):
    await succeed(server, request("/v1/bills/close", {"month": month}))


async def new_key(server, name, *rights, **bounds):
    [made] = await succeed(server, request("/v1/keys", {"name": name, "allow": rights, **bounds}))
    return made.document["secret"]


def summed(code, **terms):
    return MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, **terms)


async def meet(server, accounts):
    """Let the API meet the accounts' names and the definitions, without any usage that draws."""
    await succeed(server, *(event(one, metric="logins") for one in accounts))
    await succeed(server, total(accounts[0]), entitlement(accounts[0]))
    assert statuses(await server.ask(event(accounts[0], "0.001"))) == [422]


async def open_gate(server, accounts):
    """Let the gate connect, and the API meet the names afterwards."""
    await succeed(server, gate("health-check", Tallymark_Properties="member=monitor"))
    await meet(server, accounts)


async def sell(server, default=None, accounts=CUSTOMERS, rate=1, decimals=None, **terms):
    await server.client.metrics.create(summed("logins"))
    await server.client.metrics.create(summed("calls", decimals=decimals))
    await server.client.features.create(Feature("api", [Draw("calls", rate)], default, **terms))
    await meet(server, accounts)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts the server. A story fails unless some of its requests have shared a call."""
    sizes, call = [], Batches._call

    def counted(self, merger, requests):
        sizes.append(len(requests))
        return call(self, merger, requests)

    monkeypatch.setattr(Batches, "_call", counted)

    @contextlib.asynccontextmanager
    async def started():
        async with running(tmp_path, partition_count=PARTITIONS, test_clock="2027-04-01") as server:
            yield server

    yield started
    assert max(sizes) > 1


@pytest.fixture
async def server(start):
    async with start() as found:
        yield found


async def test_a_mail_service_bills_overage_once_and_alerts_once_although_all_is_retried(server):
    # $20 include 100 mails, and a further mail costs 5 cents. Customer i sends ten times 5 + i mails.
    await sell(server, alert_at_percent=[80, 100])
    await server.client.plans.create(Plan("pro", {"api": Allowance(100, limit="soft")}))
    for one in CUSTOMERS:
        await server.client.subscribe(one, "pro", when=hour(0))

    def mails(one):
        size = 5 + CUSTOMERS.index(one)
        return 2 * [(take if job % 2 else event)(one, size, id=f"job-{job}") for job in range(10)]

    for responses in await each(server, CUSTOMERS, mails):
        assert allowed(responses[1::2]) == 10
        assert sum(one.document["stored"] for one in responses[::2]) == 5
        assert sum(one.document["duplicates"] for one in responses[::2]) == 5
    assert await totals(server, CUSTOMERS) == list(range(50, 170, 10))
    await server.client.advance_clock(to="2027-05-02")
    await close(server, APRIL)
    cents = [2_000 + 5 * over for _, over in await billed(server, CUSTOMERS, APRIL)]
    assert cents == [2_000] * 6 + [2_050, 2_100, 2_150, 2_200, 2_250, 2_300]
    alerts = [
        sorted(alert.threshold_code for alert in await server.client.list_alerts(one)) for one in CUSTOMERS
    ]
    assert alerts == [[]] * 3 + [["80%"]] * 2 + [["100%", "80%"]] * 7


async def test_what_april_leaves_rolls_over_less_its_late_events(server):
    # Of 100 a month, customer i uses 10 * i in April, and 10 more are reported in May.
    await sell(server)
    await server.client.plans.create(Plan("saver", {"api": Allowance(100, rollover=Rollover())}))
    for one in SIX:
        await server.client.subscribe(one, "saver", when=hour(0))
    await server.client.advance_clock(to="2027-04-30T23:58:00Z")
    await each(server, SIX, lambda one: [take(one, 10)] * SIX.index(one))
    assert await balances(server, SIX) == [100, 90, 80, 70, 60, 50]
    await server.client.advance_clock(to="2027-05-01T00:00:00Z")
    assert await balances(server, SIX) == [200, 190, 180, 170, 160, 150]
    await each(server, SIX, lambda one: [event(one, 5, time=hour(700))] * 2 + [take(one, 10)] * 3)
    found = await each(server, SIX, lambda one: [take(one, 10)] * 25)
    assert [allowed(one) for one in found] == [16, 15, 14, 13, 12, 11]
    assert await billed(server, SIX, APRIL) == [(used, 0) for used in (10, 20, 30, 40, 50, 60)]
    assert await billed(server, SIX, MAY) == [(used, 0) for used in (190, 180, 170, 160, 150, 140)]


async def test_members_of_the_same_name_have_their_own_cap_in_each_team(server):
    # A team has 100, and a member 30 a day. Team i has i + 1 members, who each ask five times for 10.
    # Every second member reserves, and the others take.
    await sell(server, Allowance(100), caps=[Cap("member", 30, "day", per="member")])
    members = ["ann", "bob", "cy", "di", "ed", "flo"]

    def asks(team):
        return [
            reserve(team, 10, f"{member}-{job}", properties={"member": member})
            if members.index(member) % 2
            else take(team, 10, properties={"member": member})
            for member in members[: SIX.index(team) + 1]
            for job in range(5)
        ]

    found = await each(server, SIX, asks)
    assert [allowed(one) for one in found] == [3, 6, 9, 10, 10, 10]
    assert max(allowed(one[at : at + 5]) for one in found for at in range(0, len(one), 5)) == 3
    settlements = [
        settle(team, {"calls": 10}, f"{members[at // 5]}-{at % 5}", properties={"member": members[at // 5]})
        for team, responses in zip(SIX, found, strict=True)
        for at, one in enumerate(responses)
        if at // 5 % 2 and one.document["allowed"]
    ]
    assert len(settlements) >= 6
    await succeed(server, *settlements)
    assert await billed(server, SIX, APRIL) == [(used, 0) for used in (30, 60, 90, 100, 100, 100)]

    # On the next day Ann comes through the proxy, 35 times in each team.
    await server.client.advance_clock(days=1)
    await open_gate(server, SIX)
    found = await each(server, SIX, lambda team: [gate(team, Tallymark_Properties="member=ann")] * 35)
    assert [statuses(one).count(200) for one in found] == [30, 30, 10, 0, 0, 0]
    assert await billed(server, SIX, APRIL) == [(used, 0) for used in (60, 90, 100, 100, 100, 100)]


async def test_wallets_in_dollars_pay_for_takes_refunds_and_reservations(server):
    # A minute of video costs 10 cents, and each wallet has $1.
    await sell(server, rate=10, decimals=2, unit=Unit("USD", 2))
    for one in SIX:
        await server.client.grant(one, "api", Decimal(1), id="payment-1")

    def secret(one, job):
        return f"the secret of {one} for the job {job}"

    def clips(one, jobs):
        return [take(one, "0.7", id=take_id(secret(one, job))) for job in jobs]

    found = await each(server, SIX, lambda one: clips(one, range(20)))
    assert [allowed(one) for one in found] == [14] * 6
    assert await balances(server, SIX) == [Decimal("0.02")] * 6
    made = {
        one: [job for job, answer in enumerate(answers) if answer.document["allowed"]]
        for one, answers in zip(SIX, found, strict=True)
    }

    def refunds(one):
        """Two clips fail, and each refund is sent twice, beside retries of other clips."""
        documents = [{"account": one, "metric": "calls", "secret": secret(one, job)} for job in made[one][:2]]
        return [request("/v1/take/refund", document) for document in documents] * 2 + clips(
            one, made[one][2:]
        )

    assert {answer.status for one in await each(server, SIX, refunds) for answer in one} == {200}
    assert await balances(server, SIX) == [Decimal("0.16")] * 6
    found = await each(server, SIX, lambda one: clips(one, range(20, 25)))
    assert [allowed(one) for one in found] == [2] * 6
    assert await totals(server, SIX) == [Decimal("9.8")] * 6

    # With another dollar, three of five jobs can reserve 30 cents. Each then costs 12.5 cents.
    for one in SIX:
        await server.client.grant(one, "api", Decimal(1), id="payment-2")
    found = await each(server, SIX, lambda one: [reserve(one, "0.30", f"job-{job}") for job in range(5)])
    assert [allowed(one) for one in found] == [3] * 6
    assert await balances(server, SIX) == [Decimal("0.12")] * 6
    settlements = [
        settle(one, {"calls": 1.25}, f"job-{job}")
        for one, answers in zip(SIX, found, strict=True)
        for job, answer in enumerate(answers)
        if answer.document["allowed"]
    ]
    await succeed(server, *settlements, *settlements)
    assert await balances(server, SIX) == [Decimal("0.645")] * 6
    assert await balances(server, SIX, "held") == [0] * 6
    assert await billed(server, SIX, APRIL) == [(13_550, 0)] * 6


async def test_double_clicks_are_served_once_and_a_refused_click_is_not_served_by_its_twin(server):
    # Each customer has 100. Every request arrives three times at once.
    await sell(server, Allowance(100), alert_at_percent=[100])

    def keyed(path, one, value, name):
        return request(path, {"account": one, "metric": "calls", "value": value}, Idempotency_Key=name)

    # Two of four takes of 40 fit, and all three copies of a take get the same verdict.
    found = await each(server, SIX, lambda one: [take(one, 40, id=f"job-{job}") for job in range(4)] * 3)
    assert [sorted(allowed(one[job::4]) for job in range(4)) for one in found] == [[0, 0, 3, 3]] * 6
    assert [len(await server.client.list_alerts(one)) for one in SIX] == [1] * 6

    # All customers use the same idempotency keys.
    def clicks(one):
        return [keyed("/v1/events", one, 1, "first"), keyed("/v1/take", one, 2, "second")] * 3

    assert [allowed(one[1::2]) for one in await each(server, SIX, clicks)] == [3] * 6
    assert await totals(server, SIX) == [83] * 6

    # Three workers want the same job, and one gets it. Of three different reports, one counts.
    found = await each(server, SIX, lambda one: [reserve(one, 5, "render", attempt=name) for name in "abc"])
    assert [sorted(statuses(one)) for one in found] == [[200, 409, 409]] * 6
    assert await balances(server, SIX) == [12] * 6
    found = await each(
        server, SIX, lambda one: [settle(one, {"calls": used}, "render") for used in (1, 2, 3)]
    )
    assert [sorted(statuses(one)) for one in found] == [[204, 409, 409]] * 6
    used = [83 + 1 + statuses(one).index(204) for one in found]
    assert await totals(server, SIX) == used

    # The same holds for three different events under one id.
    found = await each(server, SIX, lambda one: [event(one, value, id="export") for value in (1, 2, 3)])
    assert [sorted(statuses(one)) for one in found] == [[200, 422, 422]] * 6
    used = [before + 1 + statuses(one).index(200) for before, one in zip(used, found, strict=True)]
    assert await billed(server, SIX, APRIL) == [(one, 0) for one in used]


async def test_joined_accounts_share_a_bill_for_a_metric_and_its_derived_count(server):
    # Customer i sends five uploads of 10 * (i + 1). Customers 1, 2 and 3 belong to customer 0.
    await sell(server, Allowance(10_000))
    uploads = MetricSchema(
        code="uploads", period_type=PeriodType.CALENDAR, source=EventSource(metric="calls")
    )
    await server.client.metrics.create(uploads)
    for one in SIX[1:4]:
        await server.client.accounts.join(one, into=SIX[0])

    def sends(one):
        size = 10 * (SIX.index(one) + 1)
        return 2 * [(take if job % 2 else event)(one, size, id=f"upload-{job}") for job in range(5)] + [
            take(one, 20_000),
            total(one),
        ]

    await each(server, SIX, sends)
    assert await totals(server, SIX) == [500, 0, 0, 0, 250, 300]
    for _ in range(2):
        assert await totals(server, SIX, "uploads") == [20, 0, 0, 0, 5, 5]
    await server.client.accounts.separate(SIX[3])
    assert await totals(server, SIX) == [300, 0, 0, 200, 250, 300]
    bill = await server.client.bill(SIX[0], APRIL)
    assert sorted(line.total for line in bill.usage) == [3, 15, 300]  # logins, uploads, and their size


async def test_voided_events_stay_void_when_a_queue_delivers_them_again(server):
    await sell(server, Allowance(100))
    await server.client.advance_clock(days=1)

    def queue(one):
        return [event(one, 10, id=f"job-{job}", time=hour(1 + job)) for job in range(5)]

    await each(server, SIX, queue)
    for one in SIX[:4]:
        await server.client.void(one, "calls", id="job-2")
    await each(server, SIX, lambda one: queue(one) * 2)
    assert await totals(server, SIX) == [40, 40, 40, 40, 50, 50]

    # A voided job that runs again is new usage, once, however often it is reported.
    await succeed(server, *[event(SIX[0], 10, id="job-2"), take(SIX[1], 10, id="job-2"), *queue(SIX[2])] * 3)
    assert await totals(server, SIX) == [50, 50, 40, 40, 50, 50]
    assert await balances(server, SIX) == [50, 50, 60, 60, 50, 50]


async def test_an_erased_customer_is_refused_and_its_neighbours_are_billed(server):
    await sell(server, Allowance(100))
    await open_gate(server, CUSTOMERS)
    await each(server, CUSTOMERS, lambda one: [event(one, 10), reserve(one, 5, "job")])
    gone, others = CUSTOMERS[0], CUSTOMERS[1:]
    erasure = await server.client.accounts.erase(gone)

    def work(one):
        return [event(one, 10), take(one, 10), gate(one), settle(one, {"calls": 4}, "job")]

    refused, *served = await each(server, CUSTOMERS, work)
    assert all(answer.status < 300 for one in served for answer in one)
    assert not [one.body for one in refused if one.status < 300 and b'"allowed":false' not in one.body]
    assert await billed(server, others, APRIL) == [(35, 0)] * 11
    assert await totals(server, [erasure.account_id, *others]) == [10] + [35] * 11
    [names] = await succeed(server, request("/v1/accounts"))
    assert f'"{gone}"'.encode() not in names.body


async def test_late_events_around_a_closing_are_billed_once(server):
    # Customer i uses 90 of 100 in April. Three times i more arrive while April closes, and 20 afterwards.
    await sell(server, Allowance(100, limit="soft"))
    await each(server, SIX, lambda one: [event(one, 30)] * 3)
    await server.client.advance_clock(to="2027-05-02")
    groups = {one: [event(one, SIX.index(one), time=hour(719))] * 3 + [take(one, 7)] for one in SIX}
    found = await mixed(server, groups | {"closing": [request("/v1/bills/close", {"month": APRIL})]})
    assert {answer.status for one in found.values() for answer in one} == {200}
    closed = await billed(server, SIX, APRIL)
    await each(server, SIX, lambda one: [event(one, 10, time=hour(719)), event(one, 4 * SIX.index(one))] * 2)
    assert await totals(server, SIX) == [7, 15, 23, 31, 39, 47]

    ranges = "from=2027-05-01&to=2027-06-01&before_from=2027-04-01&before_to=2027-05-01"
    [changes] = await succeed(server, request(f"/v1/changes?metric=calls&{ranges}&order=fall&limit=3"))
    rows = [(one["account"], one["before"], one["total"]) for one in changes.document["rows"]]
    assert rows == [(SIX[0], "110", "7"), (SIX[1], "113", "15"), (SIX[2], "116", "23")]
    assert [changes.document[name] for name in ("accounts", "began", "stopped")] == [6, 0, 0]

    await server.client.advance_clock(to="2027-06-02")
    await close(server, MAY)
    assert await billed(server, SIX, APRIL) == closed
    assert await billed(server, SIX, MAY) == [(used, 0) for used in (7, 15, 23, 31, 39, 47)]
    overage = [
        over + sum(line.total for line in (await server.client.bill(one, MAY)).adjustments if line.feature)
        for one, (_, over) in zip(SIX, closed, strict=True)
    ]
    assert overage == [10, 13, 16, 19, 22, 25]


async def test_three_hundred_changes_of_seats_are_prorated_across_a_restart(start):
    # A seat brings 7,200 a month, which is 10 an hour. Seats change every two hours, 300 times.
    # "grows" goes from 1 to 301 seats: 720 + 718 + ... + 120 = 126,420 seat-hours.
    # "late" does the same, but its changes are reported afterwards, fifty at once in any order.
    # "flaps" has 10 seats, and an eleventh for 150 spells: 7,200 + 300 = 7,500 seat-hours.
    teams = ["grows", "late", "flaps"]

    def change(team, step):
        seats = 10 + step % 2 if team == "flaps" else 1 + step
        document = {"account": team, "plan": "team", "quantity": seats, "when": hour(2 * step)}
        return request("/v1/subscriptions/change", document)

    async def work(server, first):
        for begin in range(first, first + 150, 50):
            steps = range(begin, begin + 50)
            for step in steps:
                if step % 10 == 1:
                    await server.client.advance_clock(to=hour(2 * (step + 9)))
                takes = [take(team, 10) for team in teams]
                responses = await succeed(server, change("grows", step), change("flaps", step), *takes)
                assert allowed(responses[2:]) == 3
            await succeed(server, *(change("late", step) for step in random.Random(begin).sample(steps, 50)))

    async def seat_hours(server, team):
        [found] = await succeed(server, request(f"/v1/bills?account={team}&period={APRIL}"))
        [bill] = found.document["bills"]
        hours = 0
        for line in bill["plans"]:
            begin, end = map(dt.datetime.fromisoformat, line["period"].values())
            hours += line["quantity"] * (end - begin) / dt.timedelta(hours=1)
        return hours

    async with start() as server:
        await sell(server, accounts=teams)
        plan = Plan("team", {"api": Allowance(7_200, per_seat=True)}, on_upgrade="prorated")
        await server.client.plans.create(plan)
        for team, seats in zip(teams, (1, 1, 10), strict=True):
            await server.client.subscribe(team, "team", quantity=seats, when=hour(0))
        await work(server, 1)
        assert await balances(server, teams) == [860_700 - 1_500, 860_700 - 1_500, 73_500 - 1_500]
    async with start() as server:
        assert await balances(server, teams) == [860_700 - 1_500, 860_700 - 1_500, 73_500 - 1_500]
        await meet(server, teams)
        await work(server, 151)
        assert await balances(server, teams) == [1_264_200 - 3_000, 1_264_200 - 3_000, 75_000 - 3_000]
        await succeed(server, *(event(team, 1_300_000) for team in teams))
    async with start() as server:
        await server.client.advance_clock(to="2027-05-02")
        await close(server, APRIL)
        assert await billed(server, teams, APRIL) == [(1_264_200, 38_800)] * 2 + [(75_000, 1_228_000)]
        assert [await seat_hours(server, team) for team in teams] == [126_420, 126_420, 7_500]
        assert await balances(server, teams) == [301 * 7_200, 301 * 7_200, 72_000]


async def test_each_key_keeps_its_own_rights_among_the_requests_of_others(server):
    ann, bob = NEIGHBOURS
    await sell(server, Allowance(100), NEIGHBOURS)
    await open_gate(server, NEIGHBOURS)
    keys = {
        "app": await new_key(server, "app", "ingest", "read"),
        "shop": await new_key(server, "shop", "ingest", "read", "credit"),
        "owner": await new_key(server, "owner", "admin"),
        "proxy": await new_key(server, "proxy", "ingest", metrics=["calls"]),
        "reader": await new_key(server, "reader", "read"),
        "ann's": await new_key(server, "anns", "ingest", "read", accounts=[ann]),
        "logins": await new_key(server, "logins", "ingest", "read", metrics=["logins"]),
        "former": await new_key(server, "former", "ingest", "read"),
    }
    [token] = await succeed(server, request("/v1/tokens", {"account": bob}, keys["former"]))
    keys["bob's token"] = token.document["token"]

    def work(key):
        return [
            one
            for account in (ann, bob)
            for one in (
                event(account, 1, key),
                take(account, 2, key),
                gate(account, key),
                total(account, key),
                entitlement(account, key),
                request(
                    "/v1/grants", {"account": account, "feature": "api", "amount": 50, "id": "gift"}, key
                ),
            )
        ]

    async def served():
        found = await mixed(server, {name: work(key) for name, key in keys.items()})
        assert {one.status for responses in found.values() for one in responses} <= {200, 201, 400, 401, 403}
        return {name: "".join("-x"[one.status < 300] for one in found[name]) for name in found}

    # For Ann and then for Bob: an event, a take, the gate, a total, an entitlement, and a grant.
    expected = {
        "app": "xxxxx-xxxxx-",
        "shop": "xxxxxxxxxxxx",
        "owner": "------------",
        "proxy": "xxx---xxx---",
        "reader": "---xx----xx-",
        "ann's": "xxxxx-------",
        "logins": "------------",
        "former": "xxxxx-xxxxx-",
        "bob's token": "---------xx-",
    }
    for _ in range(2):
        assert await served() == expected
    assert await totals(server, [ann, bob]) == [40, 32]

    await server.client.keys.revoke("former")
    async with asyncio.timeout(10):  # a revocation may take a second
        while (await server.ask(total(ann, keys["former"])))[0].status == 200:
            pass
    assert await served() == expected | {"former": "-" * 12, "bob's token": "-" * 12}
    assert await totals(server, [ann, bob]) == [56, 44]
    assert await balances(server, [ann, bob]) == [94, 106]
    [log] = await succeed(server, request("/v1/operations"))
    entries = [(one["key"], one["accounts"]) for one in log.document["operations"] if one["kind"] == "grant"]
    assert sorted(entries) == [("shop", [ann]), ("shop", [bob])]


async def test_a_flood_of_good_and_bad_requests_changes_no_other_bill(server):
    await sell(server, Allowance(1_000))
    greedy, modest = await new_key(server, "greedy", "ingest"), await new_key(server, "modest", "ingest")
    flooded, quiet = CUSTOMERS[:2], CUSTOMERS[2:]
    await succeed(server, *(event(one, 5, greedy, id="first") for one in flooded))
    bad = [
        one
        for account in flooded
        for one in (
            event(account, 1, greedy, metric="unknown"),
            event(account, "0.5", greedy),
            event(account, 1, greedy, time="2031-01-01T00:00:00Z"),
            event(account, 6, greedy, id="first"),
            take(account, -5, greedy),
            take(account, 5_000, greedy),
            take(account, 6, greedy, id="first"),
            take(account, 2**63, greedy),
            reserve(account, -1, "job", greedy),
            request("/v1/events", b"{", greedy),
        )
    ]
    groups = {
        "good": [kind(one, 1, greedy) for one in flooded for kind in (event, take)] * 25,
        "bad": bad * 5,
        "modest": [kind(one, 3, modest) for one in quiet for kind in (event, take)],
    }
    for _ in range(5):
        found = await mixed(server, groups)
        assert allowed(found["modest"][1::2]) == 10
        assert allowed(found["good"][1::2]) == 50
        assert set(statuses(found["modest"] + found["good"])) == {200}
        for one in found["bad"]:
            assert 400 <= one.status < 500 or one.document.get("allowed") is False, one
    assert await billed(server, CUSTOMERS, APRIL) == [(255, 0)] * 2 + [(30, 0)] * 10


async def test_model_calls_are_billed_to_their_own_customers(server):
    # 1,000 tokens in at $3 a million and 200 out at $15 cost $0.006. Customer i makes i + 1 calls.
    draws = []
    for code, price in (("api_input_tokens", 3), ("api_output_tokens", 15)):
        await server.client.metrics.create(summed(code, filters=[DimensionFilter(key="model")]))
        draws.append(Draw(code, by="model", rates={"own": price * 1_000}, otherwise=100_000))
    await server.client.features.create(Feature("api", draws, unit=Unit("USD", 9)))
    for one in SIX:
        await server.client.grant(one, "api", Decimal(1), id="payment")
    await succeed(server, entitlement(SIX[0]))

    def call(one, name, path="/v1/chat/completions"):
        fields = {
            "/model": {"count": 1, "names": ["own"]},
            "/max_completion_tokens": {"count": 1, "sum": 500},
            "/messages/content": {"count": 1, "size": 4_000},
        }
        document = {"account": one, "feature": "api", "id": name, "path": path}
        return request("/v1/model-calls", document | {"request": {"fields": fields, "size": 4_100}})

    def calls(one):
        count = SIX.index(one) + 1 if one in SIX else 1
        return [call(one, f"call-{job}") for job in range(count)] * 2 + [
            call(one, "image", "/v1/images/generations")
        ]

    *found, penniless = await each(server, [*SIX, "penniless"], calls)
    assert allowed(penniless[:2]) == 0
    assert [allowed(one[:-1]) for one in found] == [2, 4, 6, 8, 10, 12]
    assert Counter(one[-1].status for one in found) == {400: 6}
    held = await balances(server, SIX, "held")
    assert held == [held[0] * count for count in range(1, 7)]
    response = {"counts": {"/usage/prompt_tokens": 1_000, "/usage/completion_tokens": 200}}
    ends = [
        request(
            "/v1/model-calls/settle",
            {"account": one, "feature": "api", "id": f"call-{at % (len(answers) // 2)}"}
            | {"terms": answer.document["terms"], "response": response, "is_whole": True},
        )
        for one, answers in zip(SIX, found, strict=True)
        for at, answer in enumerate(answers[:-1])
    ]
    await succeed(server, *ends)
    assert await balances(server, SIX) == [1 - Decimal("0.006") * count for count in range(1, 7)]
    assert await billed(server, SIX, APRIL) == [(6_000_000 * count, 0) for count in range(1, 7)]
