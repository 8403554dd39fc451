"""Joined accounts through the SDK, HTTP and the command: every total against a count of the events."""

import asyncio
import contextlib
import csv
import http.client
import io
import json
import random
import threading
import time
import zlib

import msgspec
import pytest
from tests.sim.amounts.model import count

from tallymark import (
    OTHER,
    AggType,
    AsyncClient,
    Client,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    NotFoundError,
    OperationType,
    PeriodType,
    UnavailableError,
    current_billing_period,
    current_month,
    last_month,
)
from tallymark_ingest.accounts.joins import JoinAdmin
from tallymark_node import dev
from tallymark_node.cli.checking.archived_usage import differences_from_archive
from tallymark_node.config import Settings
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import AccountJoin, JoinsResult, QueryAccounts, QueryResult, QueryTotals
from tallymark_protocol.periods.boundaries import Period

pytestmark = pytest.mark.ci

ALWAYS = Period(0, 2**63 - 1)
DAY_NS = 86_400 * 10**9
REGIONS = [DimensionFilter(key="region", values=["eu", "us"])]


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def code(request):
    """Return a code that no other test has, for a metric and a feature."""
    return f"m{zlib.crc32(request.node.name.encode())}"


@pytest.fixture
def old(client, code):
    """Return the name of the account that is joined."""
    client.account_number(f"{code} old", registers=True)
    return f"{code} old"


@pytest.fixture
def new(client, code):
    """Return the name of the account that stays."""
    client.account_number(f"{code} new", registers=True)
    return f"{code} new"


def schema_of(code, agg=AggType.SUM, **more):
    return MetricSchema(code=code, agg_type=agg, period_type=PeriodType.CALENDAR, filters=REGIONS, **more)


def seal(client, code):
    client.metrics.update(msgspec.structs.replace(client.metrics.get(code), grace_seconds=0))


def listed(client, code, period, **more):
    rows = [(row.account, row.value.total) for row in client.list_totals(code, period, **more)]
    assert len(dict(rows)) == len(rows)
    return dict(rows)


def counted(agg, events):
    """Return the total of some events; None where there is none."""
    values = [event.value for event in sorted(events, key=lambda event: event.timestamp)]
    if not values:
        return None
    members = {
        event.value: event.operation_type for event in sorted(events, key=lambda event: event.timestamp)
    }
    return {
        AggType.COUNT: len(values),
        AggType.SUM: sum(values),
        AggType.MAX: max(values),
        AggType.MIN: min(values),
        AggType.LATEST: values[-1],
        AggType.COUNT_UNIQUE: sum(kind is not OperationType.REMOVE for kind in members.values()),
    }[agg]


# ---------------------------------------------------------------- totals


@pytest.mark.parametrize(
    "agg", [kind for kind in AggType if not aggregation_of(kind).more_decimals], ids=lambda agg: agg.name
)
def test_every_read_has_each_event_once(client, code, agg):
    """Before joins, while two accounts are joined into each of two others, and after their separation.

    Quotients: `test_node_amounts`.
    """
    rng = random.Random(agg.name)
    client.metrics.create(schema_of(code, agg))
    start_ns = client.query(1, code, last_month()).period.start_ns
    names = [f"{code} {number}" for number in range(9)]
    client.account_number(names[8], registers=True)  # stays, and has no event of its own
    kinds = (
        [OperationType.ADD] * 3 + [OperationType.REMOVE]
        if agg is AggType.COUNT_UNIQUE
        else [OperationType.NONE]
    )
    events = [
        Event(
            rng.choice(names[:8]),
            code,
            rng.randint(1, 30),
            start_ns + rng.randrange(3 * DAY_NS),
            rng.choice([{"region": "eu"}, {"region": "us"}, {"region": "moon"}, {}]),
            rng.choice(kinds),
        )
        for _ in range(300)
    ]
    assert client.ingest(events).ok

    def check(into):
        def of(name, keeps=lambda _: True):
            return counted(
                agg, [e for e in events if into.get(e.account_id, e.account_id) == name and keeps(e)]
            )

        def region(event):
            found = event.properties.get("region")
            return OTHER if found == "moon" else found

        def day(event):
            return (event.timestamp - start_ns) // DAY_NS

        wanted = {name: of(name) for name in names if of(name) is not None}
        assert listed(client, code, last_month()) == wanted
        assert {row.account: row.value.total for row in client.list_billed(code, "last")} == wanted
        best = client.top_accounts(code, last_month(), limit=3)
        assert [row.value.total for row in best] == sorted(wanted.values(), reverse=True)[:3]
        assert all(wanted[row.account] == row.value.total for row in best)
        whole = client.query(None, code, last_month())
        assert (whole.total, whole.count, whole.value.accounts) == (sum(wanted.values()), 300, len(wanted))
        for number, (_, totals) in enumerate(client.series(None, code, last_month())[:3]):
            assert totals.total == sum(of(name, lambda e, n=number: day(e) == n) or 0 for name in names)
        groups = {
            (name, group): total
            for name in names
            for group in ("eu", "us", None, OTHER)
            if (total := of(name, lambda e, g=group: region(e) == g)) is not None
        }
        rows = list(client.list_totals(code, last_month(), group_by="region"))
        assert {(row.account, row.group["region"]): row.value.total for row in rows} == groups
        assert len(rows) == len(groups)
        for name in names:
            assert (client.query(name, code, last_month()).total or 0) == (of(name) or 0)
            assert (client.explain(name, code, last_month()).value.total or 0) == (of(name) or 0)
            assert (client.query(name, code, ALWAYS, filters={"region": "eu"}).total or 0) == groups.get(
                (name, "eu"), 0
            )
            days = [totals.total or 0 for _, totals in client.series(name, code, last_month())[:3]]
            assert days == [of(name, lambda e, n=number: day(e) == n) or 0 for number in range(3)]
        own = {name: counted(agg, [e for e in events if e.account_id == name]) for name in names[:8]}
        assert listed(client, code, last_month(), alone=True) == own
        assert {name: client.query(name, code, last_month(), alone=True).total for name in own} == own

    check({})
    into = {names[0]: names[2], names[1]: names[2], names[3]: names[8], names[4]: names[8]}
    for name, other in into.items():
        client.accounts.join(name, into=other)
    check(into)
    for name in into:
        client.accounts.separate(name)
    check({})


def test_the_running_total_and_later_events_go_by_a_join(client, code, old, new):
    client.metrics.create(schema_of(code))
    client.ingest([Event(old, code, 5), Event(new, code, 7)])
    assert client.query_realtime(new, code).total == 7
    client.accounts.join(old, into=new)
    client.ingest(Event(old, code, 100))
    assert (client.query_realtime(new, code).total, client.query_realtime(old, code).total) == (112, 0)
    assert client.query(new, code, current_billing_period(), consistency="stale").count <= 3
    assert [event.value for event in client.list_events(old, 0, ALWAYS.end_ns, metric_code=code)] == [5, 100]
    client.accounts.separate(old)
    assert (client.query_realtime(new, code).total, client.query_realtime(old, code).total) == (7, 105)


async def test_small_pages_have_each_account_once(server, code):
    """Also where a page has only accounts that are joined into others."""
    async with AsyncClient([server]) as client:
        await client.metrics.create(schema_of(code))
        accounts = range(700_000, 700_060)
        await client.ingest([Event(account, code, 1) for account in accounts])
        for account in accounts[:30]:
            await client.accounts.join(account, into=accounts[40])
        found = []
        for partition in range(client._gateways.topology.partition_count):
            after = -1
            while rows := (
                await client._query(QueryAccounts(code, ALWAYS, partition, after, 1), QueryResult, None)
            ).rows:
                (row,) = rows
                found.append((row.account_id, row.stats.count))
                after = row.account_id
        assert sorted(found) == [(one, 31 if one == accounts[40] else 1) for one in accounts[30:]]


def test_a_list_begins_again_where_accounts_are_joined_meanwhile(server, code, old, new):
    async def run():
        async with AsyncClient([server]) as client:
            await client.metrics.create(schema_of(code))
            await client.ingest([Event(old, code), Event(new, code)])
            rows = client.list_totals(code, ALWAYS)
            await anext(rows)
            await client.accounts.join(old, into=new)
            with pytest.raises(UnavailableError, match="joined or separated") as raised:
                _ = [row async for row in rows]
            assert raised.value.code == ErrorCode.CHANGED

    asyncio.run(run())


def test_corrections_and_copies_mean_the_account_that_has_the_event(client, tally, code, old, new):
    client.metrics.create(schema_of(code))
    at, eu = time.time_ns(), {"region": "eu"}
    client.ingest([Event(old, code, 5, at, eu, id="a"), Event(old, code, 6, at, eu, id="b")])
    client.ingest([Event(new, code, 70, at, eu, id="a"), Event(new, code, 800, at, {"region": "moon"})])
    load = client.loads.create(code, "file")
    client.ingest(Event(old, load.code, 9_000))
    client.loads.apply(code, "file")
    client.accounts.join(old, into=new)
    client.metrics.create(schema_of(f"{code}.copy", source=EventSource(metric=code)))
    client.backfill(f"{code}.copy")
    assert client.query(new, f"{code}.copy", ALWAYS).total == 881
    client.void(old, code, id="a")
    client.amend(new, code, id="a", value=60)
    found = client.explain(new, code, ALWAYS)
    assert [(line.account, line.kind, line.value.total) for line in found.lines] == [
        ("", "events", 930),
        ("", "voided", 70),
        (old, "events", 11),
        (old, "voided", 5),
        (old, "load", 9_000),
    ]
    assert (found.value.total, found.value.max) == (9_866, None)
    assert listed(client, code, ALWAYS) == {new: 9_866}
    assert client.query(None, code, ALWAYS).value.accounts == 1
    assert f"events of {old}" in tally("explain", new, code).stdout
    for account in (old, new):
        tally("recount", account, code)


def test_sets_that_cannot_be_netted_again_are_refused(client, code, old, new):
    """A value was declared after its event came, so the raw event doesn't say in which group it counts."""
    schema = client.metrics.create(schema_of(code, AggType.COUNT_UNIQUE))
    asia = {"region": "asia"}
    client.ingest([Event(old, code, 1, properties=asia), Event(new, code, 1, properties=asia)])
    more = [DimensionFilter(key="region", values=["eu", "us", "asia"])]
    client.metrics.update(msgspec.structs.replace(schema, filters=more))
    client.accounts.join(old, into=new)
    assert client.query(new, code, current_month()).unique == 1
    with pytest.raises(InvalidRequestError, match="can't be counted for joined accounts together"):
        client.breakdown(new, code, current_month(), group_by="region")
    assert len(client.breakdown(new, code, current_month(), group_by="region", alone=True)) == 1


# ---------------------------------------------------------------- bills that are out


def test_a_join_leaves_a_sealed_period_alone(client, code, old, new):
    client.metrics.create(schema_of(code))
    at = client.query(old, code, last_month()).period.start_ns
    client.ingest(
        [Event(old, code, 1, at), Event(new, code, 20, at), Event(old, code, 300), Event(new, code, 4_000)]
    )
    seal(client, code)
    texts = [client.statement(account, code, last_month()).text for account in (old, new)]
    client.accounts.join(old, into=new)
    assert [client.statement(account, code, last_month()).text for account in (old, new)] == texts
    assert listed(client, code, last_month()) == {old: 1, new: 20}
    assert listed(client, code, ALWAYS) == {old: 1, new: 4_320}


@pytest.mark.parametrize("agg", AggType, ids=lambda agg: agg.name)
async def test_a_separation_leaves_a_sealed_period_joined(tmp_path, agg):
    """The statement stays the same text, and the archive proves it."""
    settings = Settings(port=0, data_dir=str(tmp_path), archive_events=1, archive_interval_seconds=0.05)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        schema = await client.metrics.create(
            schema_of("m", agg, time_unit="day" if agg is AggType.TIME_SUM else None)
        )
        at = (await client.query(1, "m", last_month())).period.start_ns
        events = [
            Event(name, "m", value, at + index, id=str(index))
            for index, (name, value) in enumerate([("old", 9), ("new", 5), ("old", 5), ("old", 2)])
        ]
        await client.ingest([*events, Event("old", "m", 100)])
        if agg in {AggType.SUM, AggType.TIME_SUM}:
            await client.void("old", "m", id="0")
            del events[0]
        await client.accounts.join("old", into="new")
        await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        made = [await client.statement(name, "m", last_month()) for name in ("new", "old")]
        if schema.total_decimals:
            month = (await client.query(1, "m", last_month())).period
            wanted = count(schema, events, month.start_ns, month.end_ns, month.end_ns).total * 10**6
        else:
            wanted = counted(agg, events)
        assert (made[0].total, made[1].document["events"]) == (wanted, "0")
        await client.accounts.separate("old")
        assert (await client.query("new", "m", current_month())).count == 0
        await client.accounts.join("new", into="old")
        await client.ingest([Event(number, "m", 1) for number in range(50)])
        assert [await client.statement(name, "m", last_month()) for name in ("new", "old")] == made
        assert [await client.verify_statement(one) for one in made] == [[], []]

        def is_behind():
            return not any(tmp_path.rglob("MANIFEST.json")) or any(
                differences_from_archive(one.document, tmp_path) for one in made
            )

        async with asyncio.timeout(30):
            while await asyncio.to_thread(is_behind):  # noqa: ASYNC110 - the archiver tells nobody
                await asyncio.sleep(0.05)
        assert differences_from_archive(made[0].document | {"total": "1"}, tmp_path) == ["total"]


async def test_no_statement_is_made_while_a_change_may_concern_its_period(tmp_path, monkeypatch):
    """The period is sealed after the gateway has found it open, and before the gateway stores the join."""
    found_open, may_go_on, bounds = asyncio.Event(), asyncio.Event(), JoinAdmin._bounds

    async def slow_bounds(self, accounts):
        found = await bounds(self, accounts)
        found_open.set()
        await may_go_on.wait()
        return found

    monkeypatch.setattr(JoinAdmin, "_bounds", slow_bounds)
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path))) as node,
        AsyncClient([node.address]) as client,
    ):
        schema = await client.metrics.create(schema_of("m"))
        at = (await client.query(1, "m", last_month())).period.start_ns
        await client.ingest([Event(1, "m", 1, at), Event(2, "m", 20, at)])
        joining = asyncio.create_task(client.accounts.join(1, into=2))
        await found_open.wait()
        await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        with pytest.raises(UnavailableError):
            await client.statement(2, "m", last_month(), timeout=0.3)
        may_go_on.set()
        await joining
        assert (await client.statement(2, "m", last_month())).total == 21


def test_with_a_billing_day_a_join_concerns_the_running_months(client, code, old, new):
    """Months that are over end on different days, so no usage moves there.

    Successive exports have each event once.
    """
    client.metrics.create(schema_of(code))
    now_ns = time.time_ns()
    since = time.strftime("%Y-%m-%d", time.gmtime(now_ns // 10**9 - 100 * 86_400))
    month = client.accounts.set_billing(new, day=17, time_zone="Pacific/Auckland", since=since).period
    times = [now_ns - days * DAY_NS for days in range(70)]
    client.ingest(
        [Event(account, code, value, at) for at in times for account, value in ((old, 1), (new, 1_000))]
    )

    def billed():
        period = (now_ns - 200 * DAY_NS, now_ns + 60 * DAY_NS)
        return {(row.account, row.period): row.value.total for row in client.list_billed(code, period)}

    before = billed()
    client.accounts.join(old, into=new)
    cut_ns = max(month.start_ns, client.query(old, code, current_month()).period.start_ns)
    moved = sum(at >= cut_ns for at in times)
    after = billed()
    assert after[new, month] == before[new, month] + moved
    assert client.query_realtime(new, code).total == after[new, month]
    assert sum(after.values()) == sum(before.values()) == 70_070
    assert all(after[key] == total for key, total in before.items() if key[1].end_ns <= now_ns)
    client.accounts.separate(old)
    assert billed() == before


# ---------------------------------------------------------------- what is refused


def test_chains_cycles_and_unknown_names_are_refused(client, code, old, new):
    third = client.account_number(f"{code} third", registers=True)
    with pytest.raises(NotFoundError, match="never joined"):
        client.accounts.separate(old)
    with pytest.raises(NotFoundError, match="no account has the name 'misspelt'"):
        client.accounts.join(old, into="misspelt")
    with pytest.raises(InvalidRequestError, match="into itself"):
        client.accounts.join(old, into=old)
    made = client.accounts.join(old, into=new)
    assert client.accounts.join(old, into=new) == made
    assert made in client.accounts.joins()
    for account, into, why in (
        (old, third, "joined into another account already"),
        (new, old, "itself joined into another account"),
        (third, old, "itself joined into another account"),
        (new, third, "other accounts are joined into the account"),
    ):
        with pytest.raises(InvalidRequestError, match=why):
            client.accounts.join(account, into=into)
    assert client.accounts.separate(old) == client.accounts.separate(old)
    assert old not in [one.account for one in client.accounts.joins()]
    with pytest.raises(InvalidRequestError, match="name the account"):
        client.query(None, code, ALWAYS, alone=True)


async def test_late_calls_and_older_clients_change_no_number(server, code, old, new):
    async with AsyncClient([server]) as client:
        await client.metrics.create(schema_of(code))
        made = await client.accounts.join(old, into=new)
        with pytest.raises(InvalidRequestError, match="update the client"):
            await client._query(QueryTotals(made.into_id, code, ALWAYS, by_part=True), QueryResult, None)
        await client.accounts.separate(old)
        with pytest.raises(UnavailableError, match="by another call"):
            await client._call(AccountJoin(made.account_id, made.into_id), JoinsResult, None)


async def test_keys_and_tokens_read_what_counts_for_their_accounts(tmp_path):
    admin = "tmk_" + "a" * 40
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=admin)) as node,
        AsyncClient([node.address], key=admin) as client,
    ):
        await client.metrics.create(schema_of("m"))
        await client.ingest([Event("old", "m", 1), Event("new", "m", 20)])

        async def with_key(name, rights, **bounds):
            return AsyncClient([node.address], key=(await client.keys.create(name, rights, **bounds)).secret)

        async with await with_key("manager", ["manage", "read"]) as other:
            with pytest.raises(NotAllowedError, match="credit"):
                await other.accounts.join("old", into="new")
        async with await with_key("both", ["manage", "read", "credit"], accounts=["old", "new"]) as other:
            with pytest.raises(NotAllowedError, match="bound to accounts"):
                await other.accounts.join("old", into="new")
        async with await with_key("joiner", ["manage", "read", "credit"]) as other:
            await other.accounts.join("old", into="new")
        async with await with_key("old", ["read"], accounts=["old"]) as other:
            assert (await other.query_realtime("old", "m")).total == 0
            assert (await other.query("old", "m", ALWAYS, alone=True)).total == 1
            with pytest.raises(NotAllowedError):
                await other.query_realtime("new", "m")
        async with AsyncClient([node.address], key=await client.keys.token("new")) as other:
            found = await other.query_realtime("new", "m")
            assert (found.total, found.as_of) == (21, {})


# ---------------------------------------------------------------- credits


def sell(client, code):
    client.metrics.create(schema_of(code))
    client.features.create(Feature(code, [Draw(code)]))


def left(client, code, *accounts):
    return [client.entitlement(account, code).left for account in accounts]


def test_credits_move_once_and_their_rest_moves_back(client, code, old, new):
    """Plans stay where they are, and moved credits keep their expiry."""
    sell(client, code)
    ends_ns = time.time_ns() + 90 * DAY_NS
    client.grant(old, code, 50, id="paid", expires_at=ends_ns)
    client.change_grant(old, code, "paid", amount=100)
    client.ingest(Event(old, code, 30))
    client.grant(old, code, 7, every="month", id="plan")
    client.grant(new, code, 1_000, id="paid")
    assert client.accounts.join(old, into=new).credits[code] == 70
    assert client.accounts.join(old, into=new).credits[code] == 70
    assert left(client, code, old, new) == [7, 1_070]
    assert client.grants(new, code)[-1].expires_at == client.grants(old, code)[0].expires_at
    assert client.take(new, code, 20)
    assert client.accounts.separate(old).credits[code] == 50
    assert left(client, code, old, new) == [57, 1_000]
    assert client.accounts.join(old, into=new).credits[code] == 50
    assert client.accounts.separate(old, move_credits=False).credits == {}
    assert left(client, code, old, new) == [7, 1_050]
    assert client.accounts.join(new, into=old, move_credits=False).credits == {}
    assert left(client, code, old, new) == [7, 1_050]


def test_a_void_follows_the_credits_through_a_separation_and_a_second_join(client, code, old, new):
    sell(client, code)
    client.grant(old, code, 1_000, id="pack")
    client.grant(new, code, 200, id="pack")
    client.take(old, code, 300, id="job")
    client.accounts.join(old, into=new)
    client.take(new, code, 500)
    client.accounts.separate(old)
    client.accounts.join(old, into=new)
    assert left(client, code, old, new) == [0, 400]
    client.void(old, code, id="job")
    assert left(client, code, old, new) == [0, 700]


def test_corrections_follow_the_credits_through_many_joins(client, code, old, new):
    """The credits go to two accounts and back. The last join leaves them where they are."""
    sell(client, code)
    third = f"{code} third"
    client.grant(old, code, 1_000, id="pack")
    client.ingest([Event(old, code, 300, id="job"), Event(third, code, 0)])
    for payer in (new, third, new):
        client.accounts.join(old, into=payer)
        client.take(payer, code, 100)
        client.accounts.separate(old)
    client.accounts.join(old, into=third, move_credits=False)
    assert left(client, code, old, new, third) == [400, 0, 0]
    client.corrections.apply(client.corrections.preview(code, ALWAYS, account=old, value=250), "less")
    assert left(client, code, old, new, third) == [450, 0, 0]
    client.corrections.revert(code, "less")
    assert left(client, code, old, new, third) == [400, 0, 0]
    client.corrections.apply(client.corrections.preview(code, ALWAYS, account=new), "none")
    assert left(client, code, old, new, third) == [600, 0, 0]


@pytest.fixture
def earlier_joins(monkeypatch):
    """Have joins leave no note, as before rules 13, and have the ledger apply a moved grant's new amount."""
    monkeypatch.setattr("tallymark_ingest.server.changed_grants_in", lambda _: [])
    monkeypatch.setattr("tallymark_store.ledger.updates.grant_changes._add_moved_note", lambda *_: None)


@pytest.mark.usefixtures("earlier_joins")
def test_the_use_of_a_reopened_grant_is_not_taken_from_its_moved_credits(client, code, old, new):
    sell(client, code)
    client.grant(old, code, 100, id="pack")
    client.ingest(Event(new, code, 0, id="nothing"))
    client.accounts.join(old, into=new)
    client.change_grant(old, code, "pack", amount=50)
    client.take(old, code, 20)
    client.void(new, code, id="nothing")  # compares the moved credits at once
    assert left(client, code, old, new) == [30, 100]


@pytest.mark.parametrize(
    ("steps", "wanted"),
    [
        ("join void", [0, 100]),
        ("join void separate", [100, 0]),
        ("join separate void", [100, 0]),
        ("join separate join void", [0, 100]),
        ("leave void", [100, 0]),
    ],
)
def test_a_refilled_grant_moves_while_its_account_is_joined(client, code, old, new, steps, wanted):
    sell(client, code)
    client.grant(old, code, 100, id="pack")
    client.take(old, code, 100, id="job")
    for step in steps.split():
        if step == "void":
            client.void(old, code, id="job")
        elif step == "separate":
            client.accounts.separate(old)
        else:
            assert client.accounts.join(old, into=new, move_credits=step == "join").credits == {}
            assert client.grants(new, code) == []
    assert left(client, code, old, new) == wanted


def test_a_void_follows_credits_that_were_used_up_between_two_joins(client, code, old, new):
    sell(client, code)
    third = f"{code} third"
    client.grant(old, code, 100, id="pack")
    client.ingest(Event(third, code, 0))
    client.accounts.join(old, into=new)
    client.take(new, code, 100, id="job")
    client.accounts.separate(old)
    client.accounts.join(old, into=third)
    client.void(new, code, id="job")
    assert left(client, code, old, new, third) == [0, 0, 100]


@pytest.mark.parametrize(
    ("steps", "before", "after"),
    [
        ("50", [20, 70], [50, 70]),
        ("10", [0, 70], [10, 90]),
        ("50 0", [0, 70], [0, 100]),
        ("50 take", [0, 70], [30, 70]),
        ("50 take 0", [0, 70], [0, 100]),
        ("50 more", [0, 50], [50, 70]),
        ("50 rejoin", [0, 90], [0, 120]),
    ],
)
@pytest.mark.usefixtures("earlier_joins")
def test_a_correction_counts_once_after_a_grant_is_reopened(client, code, old, new, steps, before, after):
    """A number is a new amount for the moved grant. The void returns 30, or 70 after the amendment."""
    sell(client, code)
    client.grant(old, code, 100, id="pack")
    client.take(old, code, 30, id="job")
    client.accounts.join(old, into=new)
    for number, step in enumerate(steps.split()):
        if step == "take":
            assert client.take(old, code, 20)
        elif step == "more":
            client.amend(old, code, id="job", value=70)
        elif step == "rejoin":
            client.accounts.separate(old)
            client.accounts.join(old, into=new)
        else:
            client.change_grant(old, code, "pack", amount=int(step))
        client.ingest(Event(new, code, 0, id=f"nothing {number}"))
        client.void(new, code, id=f"nothing {number}")  # compares the moved credits at once
    assert left(client, code, old, new) == before
    client.void(old, code, id="job")
    assert left(client, code, old, new) == after


def test_moved_credits_pay_an_open_reservation_and_can_be_changed_where_they_are(client, code, old, new):
    sell(client, code)
    client.grant(old, code, 100, id="pack")
    client.hold(old, code, 40, id="job")
    client.accounts.join(old, into=new)
    client.settle(old, code, "job", {code: 30})
    client.ingest(Event(new, code, 0, id="nothing"))
    client.void(new, code, id="nothing")  # compares the moved credits at once
    assert left(client, code, old, new) == [0, 70]
    (moved,) = client.grants(new, code)
    client.change_grant(new, code, moved.id, amount=20)
    assert left(client, code, old, new) == [0, 20]


@pytest.mark.long
def test_grants_with_the_same_id_stay_apart_in_a_join(client, code, old, new):
    sell(client, code)
    client.grant(old, code, 100, id="welcome")
    client.grant(new, code, 30, id="welcome")
    assert client.accounts.join(old, into=new).credits == {code: 100}
    client.change_grant(new, code, "welcome", amount=50)
    assert left(client, code, old, new) == [0, 150]
    client.accounts.separate(old)
    assert left(client, code, old, new) == [100, 50]


def test_the_joins_that_move_credits_of_an_account_are_limited(client, code, old, new, monkeypatch):
    monkeypatch.setattr("tallymark_protocol.rules.joins.WITH_CREDITS_MAX", 2)
    sell(client, code)
    client.grant(old, code, 100)
    for _ in range(2):
        client.accounts.join(old, into=new)
        client.accounts.separate(old)
    with pytest.raises(InvalidRequestError, match=r"2 times, which is the limit.*--leave-credits"):
        client.accounts.join(old, into=new)
    client.accounts.join(old, into=new, move_credits=False)
    assert left(client, code, old, new) == [100, 0]


def test_corrected_usage_of_a_joined_account_is_paid_once(client, code, old, new):
    """The moved credits follow an amended event, and the event that a revert puts back."""
    sell(client, code)
    client.grant(old, code, 1_000, id="paid")
    client.grant(new, code, 1, id="paid")
    client.ingest(Event(old, code, 300))
    client.accounts.join(old, into=new)
    client.corrections.apply(client.corrections.preview(code, ALWAYS, account=old, value=200), "less")
    assert (left(client, code, old, new), client.entitlement(old, code).overage) == ([0, 801], 0)
    client.accounts.separate(old)
    client.corrections.revert(code, "less")
    assert (left(client, code, old, new), client.entitlement(old, code).overage) == ([700, 1], 0)


@pytest.mark.parametrize(("agg", "credited"), [(AggType.SUM, ["-9"]), (AggType.MAX, ["-1"])])
def test_an_adjustment_goes_to_the_account_that_got_the_invoice(client, tally, code, old, new, agg, credited):
    """The sealed month stays joined.

    Its adjustment is the change of the common total: the peak falls from 9 to 8.
    """
    client.metrics.create(schema_of(code, agg))
    month = client.query(old, code, last_month()).period
    client.ingest([Event(old, code, 9, month.start_ns), Event(new, code, 8, month.start_ns)])
    client.accounts.join(old, into=new)
    seal(client, code)
    client.accounts.separate(old)
    client.corrections.apply(client.corrections.preview(code, month, account=old), "wrong")
    found = tally("export", "current", "--metric", code, "--adjustments", "run")
    rows = [(row["account"], row["total"]) for row in csv.DictReader(io.StringIO(found.stdout))]
    assert rows == [(new, total) for total in credited]
    assert len(client.adjustments.list(code)) == ("stay open" in found.stderr) == (not credited)


@pytest.mark.parametrize("then", ["join", "separate"])
@pytest.mark.parametrize(
    "stored", [one if one == 2 else pytest.param(one, marks=pytest.mark.long) for one in range(5)]
)
async def test_credits_arrive_once_wherever_a_step_fails(
    server, client, code, old, new, stored, then, monkeypatch, patient_requests
):
    """The join is held up before or after each of its events, and its caller gives up.

    A separation waits for its end.
    """
    sell(client, code)
    for name, amount in (("a", 100), ("b", 11)):
        client.grant(old, code, amount, id=name)
    ingest, sent, held_up = AsyncClient.ingest, [], threading.Event()

    async def ingest_some(self, event, **options):
        if len(sent) < stored:
            sent.append(await ingest(self, event, **options))
        if len(sent) == stored:
            held_up.set()
            raise UnavailableError("the leader is away")
        return sent[-1]

    monkeypatch.setattr(AsyncClient, "ingest", ingest_some)
    with pytest.raises(UnavailableError, match="continues in the background"):
        client.accounts.join(old, into=new, timeout=0.4)
    assert held_up.wait(30)
    assert [one.credits for one in client.accounts.joins() if one.account == old] == [None]
    monkeypatch.undo()
    async with AsyncClient([server]) as one, AsyncClient([server]) as other:
        more = {"into": new} if then == "join" else {}
        done = await asyncio.gather(*(getattr(each.accounts, then)(old, **more) for each in (one, other)))
    assert [found.credits for found in done] == [{code: 111}] * 2
    assert left(client, code, old, new) == ([0, 111] if then == "join" else [111, 0])


def test_overage_is_on_one_invoice(client, tally, code, old, new):
    sell(client, code)
    client.grant(new, code, 10, every="month", limit="soft", id="plan")
    client.ingest([Event(old, code, 5), Event(new, code, 12)])
    client.accounts.join(old, into=new)
    (row,) = csv.DictReader(io.StringIO(tally("export", "current", "--feature", code).stdout))
    assert (row["account"], row["used"], row["included"], row["over"]) == (new, "17", "10", "7")
    assert listed(client, f"tallymark.overage.{code}", ALWAYS) == {new: 7}
    assert client.entitlement(new, code).overage == 2


# ---------------------------------------------------------------- the command, and HTTP


def test_the_command_joins_lists_and_separates(client, tally, code, old, new):
    client.metrics.create(schema_of(code, decimals=2))
    client.features.create(Feature(code, [Draw(code)]))
    client.grant(old, code, 1_000, id="paid")
    client.ingest([Event(old, code, 150), Event(new, code, 100)])
    assert f"credits moved to {new}: 8.5 of {code}" in tally("accounts", "join", old, "--into", new).stdout
    (row,) = csv.DictReader(io.StringIO(tally("export", "current", "--metric", code).stdout))
    assert (row["account"], row["total"], row["events"]) == (new, "2.5", "2")
    (one,) = [one for one in json.loads(tally("accounts", "joins", "--json").stdout) if one["account"] == old]
    assert (one["into"], one["credits"]) == (new, {code: "8.5"})
    assert code in tally("accounts", "joins").stdout
    assert json.loads(tally("usage", old, code, "--alone", "--json").stdout)["total"] == "1.5"
    assert "into itself" in tally("accounts", "join", new, "--into", new, status=2).output
    assert "no longer counts" in tally("accounts", "separate", old).stdout
    assert left(client, code, old) == [850]


async def test_http_asks_for_the_same_rights(tmp_path):
    admin = "tmk_" + "a" * 40
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=admin)) as node,
        AsyncClient([node.address], key=admin) as client,
    ):

        def status_of(path, document, key):
            with contextlib.closing(http.client.HTTPConnection(node.api_address, timeout=30)) as connection:
                connection.request("POST", path, json.dumps(document), {"Authorization": f"Bearer {key}"})
                return connection.getresponse().status

        every = ["manage", "read", "credit"]
        keys = [
            (every[:2], {}),
            (every[1:], {}),
            (every[::2], {}),
            (every, {"accounts": [1, 2]}),
            (every, {}),
        ]
        for number, (rights, bounds) in enumerate(keys):
            key = (await client.keys.create(f"key {number}", rights, **bounds)).secret
            found = [
                await asyncio.to_thread(status_of, "/v1/joins", {"account": 1, "into": 2}, key),
                await asyncio.to_thread(status_of, "/v1/joins/separate", {"account": 1}, key),
            ]
            assert found == [200 if number == len(keys) - 1 else 403] * 2


def test_http_joins_lists_and_separates(client, api, code, old, new):
    sell(client, code)
    client.grant(old, code, 40, id="paid")
    client.ingest(Event(old, code, 15))
    status, made, _ = api("POST", "/v1/joins", {"account": old, "into": new})
    assert (status, made["is_joined"], made["credits"]) == (200, True, {code: "25"})
    assert made in api("GET", "/v1/joins")[1]["joins"]
    asked = f"account={new.replace(' ', '+')}&metric={code}"
    assert api("GET", f"/v1/usage?{asked}")[1]["total"] == "15"
    assert api("GET", f"/v1/usage?{asked}&alone=true")[1]["total"] == "0"
    assert api("GET", f"/v1/usage?metric={code}&alone=true")[0] == 400
    assert [line.get("account") for line in api("GET", f"/v1/explain?{asked}")[1]["lines"]] == [old]
    assert api("POST", "/v1/joins", {"account": new, "into": old})[0] == 400
    assert api("POST", "/v1/joins/separate", {"account": new})[0] == 404
    assert api("POST", "/v1/joins/separate", {"account": old})[1]["is_joined"] is False
