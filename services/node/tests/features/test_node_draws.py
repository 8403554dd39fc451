"""What usage, reservations and takes draw on, on a server with a test clock."""

import asyncio
import datetime as dt
import random

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    LimitReachedError,
    MetricSchema,
    PeriodType,
    Plan,
    Rollover,
    TallymarkError,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.periods.instants import to_ns
from tallymark_store.corrections.usage_rows import Measurement
from tallymark_store.engine import ledger_keeper
from tallymark_store.engine.ledger_keeper import LedgerKeeper
from tallymark_store.ledger.recount.recounter import recount_account
from tallymark_store.queries import raw_reads
from tallymark_store.queries.scan.value_pages import ValuesScan

pytestmark = pytest.mark.ci


def at(*fields):
    return dt.datetime(2041, *fields, tzinfo=dt.UTC)


class Site:
    """A server with the feature `api`, whose clock starts on 2041-05-01."""

    def __init__(self, folder):
        self._settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2041-05-01")

    async def start(self):
        self._running = dev.running(self._settings)
        self.node = await self._running.__aenter__()
        self.client = await AsyncClient(self.node.address).connect()

    async def stop(self):
        await self.client.close()
        await self._running.__aexit__(None, None, None)

    async def go_to(self, *fields):
        await self.client.advance_clock(to=at(*fields))

    async def use(self, value, time=None, account="acme"):
        await self.client.ingest(Event(account, "calls", value, time))

    async def month(self, number, account="acme"):
        """Return what is included and over in a month."""
        found = await self.client.entitlement(account, "api", period=f"2041-{number:02}")
        return found.included, found.over

    async def left(self, account="acme"):
        return (await self.client.entitlement(account, "api")).left

    @property
    def ledger(self):
        return self.node._store.store.partitions[0].judged.ledger


@pytest.fixture
async def site(tmp_path):
    found = Site(tmp_path)
    await found.start()
    schema = MetricSchema(
        code="calls",
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        filters=[DimensionFilter(key="model")],
    )
    await found.client.metrics.create(schema)
    await found.client.features.create(Feature("api", [Draw("calls")]))
    await found.client.plans.create(Plan("plain", {"api": Allowance(100)}))
    await found.client.plans.create(Plan("rolling", {"api": Allowance(100, rollover=Rollover())}))
    yield found
    await found.stop()


# ---------------------------------------------------------------- the order of grants


async def test_an_add_on_that_lapses_is_used_before_a_plan_that_rolls_over(site):
    await site.client.plans.create(Plan("boost", {"api": Allowance(40)}, kind="add_on"))
    orders = {"acme": ("rolling", "boost"), "globex": ("boost", "rolling"), "late": ("rolling", "boost")}
    for account, plans in orders.items():
        for plan in plans:
            await site.client.subscribe(account, plan)
    for account in ("acme", "globex"):
        await site.use(65, account=account)
    await site.go_to(6, 3)
    await site.use(65, at(5, 20), "late")
    assert [(await site.client.entitlement(one, "api")).rolled_over for one in orders] == [75] * 3


@pytest.mark.long
async def test_credits_are_used_between_the_parts_of_a_plan_that_expire_before_and_after_them(site):
    await site.client.plans.create(
        Plan("capped", {"api": Allowance(100, rollover=Rollover(max=30, months=2))})
    )
    await site.client.subscribe("acme", "capped")
    await site.client.grant("acme", "api", 10, expires_at=at(7, 15))
    await site.client.grant("acme", "api", 1_000)
    await site.use(85)  # the 70 that can't roll over, the credits that expire, and 5 of the 30
    await site.go_to(7, 20)
    assert (await site.client.entitlement("acme", "api")).left == 1_000 + 100 + 30
    await site.use(5, at(6, 9))
    await site.use(100, at(6, 10))  # May's 25, June's 70 that can't roll over, and 10 more
    assert (await site.client.entitlement("acme", "api")).rolled_over == 20


@pytest.mark.parametrize("seed", range(8))
async def test_a_recount_finds_what_the_core_has_drawn(site, seed):
    rng, client = random.Random(seed), site.client
    for code, kind in (("one", "base"), ("two", "base"), ("more", "add_on"), ("most", "add_on")):
        rollover = Rollover(rng.choice([None, 15, 60]), rng.choice([None, 1, 3]))
        allowance = Allowance(rng.choice([10, 40]), rollover=rng.choice([None, rollover, rollover]))
        await client.plans.create(Plan(code, {"api": allowance}, kind=kind))
    for plan in rng.sample(["one", "more", "most"], 3):
        await client.subscribe("acme", plan)
    for _ in range(25):
        now = await client.advance_clock(days=rng.choice([0, 0, 1, 20]))
        if rng.random() < 0.15:
            await client.grant("acme", "api", 12, expires_at=now + dt.timedelta(days=rng.randint(1, 120)))
        elif rng.random() < 0.15:
            await client.subscribe("acme", rng.choice(["one", "two"]), when="now")
        await site.use(rng.randint(1, 30))
        ledger = site.ledger
        account, now_ns = ledger.tables.grants["account"].item(0), to_ns(await client.advance_clock())
        drawn = {one.offset: (one.used, one.beyond) for one in ledger.grant_balances(account, 0, now_ns)}
        recount = recount_account(ledger, account, 0, now_ns, 0).recount
        assert (recount.months, recount.overage) == ([], [])
        for grant in recount.grants:
            assert drawn[grant.grant] == tuple(
                map(int128.from_bytes, (grant.present.used, grant.present.beyond))
            )


# ---------------------------------------------------------------- reservations that outlast an amount


async def test_a_reservation_draws_on_a_plan_or_credits_that_have_ended_since(site):
    client, accounts = site.client, ("leaves", "prepaid", "stays", "rolls", "shrinks")
    await client.plans.create(Plan("small", {"api": Allowance(10)}))
    for account, plan in (
        ("leaves", "plain"),
        ("stays", "plain"),
        ("rolls", "rolling"),
        ("shrinks", "plain"),
    ):
        await client.subscribe(account, plan)
    await client.cancel("leaves")
    await client.subscribe("shrinks", "small", when=at(5, 31, 23, 55))
    await client.grant("prepaid", "api", 100, expires_at=at(6, 1))
    await site.go_to(5, 31, 23, 50)
    for account in accounts:
        await client.hold(account, "api", 60, id="job", seconds=3_600)
    await site.go_to(6, 1, 0, 10)
    assert not await client.take("stays", "calls", 41, timestamp=at(5, 20))
    for account in accounts:
        await client.settle(account, "api", "job", {"calls": 70})
    assert [await site.month(6, one) for one in accounts] == [(60, 10), (60, 10), (70, 0), (70, 0), (70, 0)]
    assert [await site.month(5, one) for one in accounts] == [(0, 0)] * 5
    assert [await site.left(one) for one in accounts] == [0, 0, 90, 130, 0]


async def test_a_reservation_holds_of_a_new_term_only_what_its_own_term_does_not_cover(site):
    client = site.client
    await client.plans.create(Plan("free", {"api": Allowance(5)}, default=True))
    await client.plans.create(Plan("capped", {"api": Allowance(100, rollover=Rollover(max=70))}))
    plans = {"rolls": "rolling", "rolls some": "capped"}
    lefts = {"stays": 100, "leaves": 5, "left now": 5, "overdrawn": 70, "rolls": 140, "rolls some": 140}
    for account in lefts:
        await client.subscribe(account, plans.get(account, "plain"), anchor=at(5, 1))
    await client.cancel("leaves")
    await site.go_to(5, 31, 23, 58)
    for account in lefts:
        await client.hold(account, "api", 60, id="job", seconds=3_600)
    await client.cancel("left now", when="now")
    assert await site.left("left now") == 5
    assert not await client.take("left now", "calls", 41, timestamp=at(5, 20))
    await site.go_to(6, 1, 0, 2)
    assert await site.left("overdrawn") == 100
    await site.use(70, at(5, 20), "overdrawn")
    for account, left in lefts.items():
        assert await site.left(account) == left, account
        assert not await client.take(account, "calls", left + 1)
        await client.hold(account, "api", 2, id="next")
        assert (await client.take(account, "calls", left - 3, timestamp=at(6, 1, 0, 1))).left == 1
        taken = await client.take_all([Event(account, "calls", 1), Event(account, "calls", 1)])
        assert [bool(one) for one in taken] == [True, False]
        await client.settle(account, "api", "job", {"calls": 60})
        await client.settle(account, "api", "next", {"calls": 2})
        assert (await site.left(account), await site.month(6, account)) == (0, (left + 60, 0))


async def test_a_reservation_of_an_ended_term_still_counts_towards_caps(site):
    await site.client.subscribe("acme", "plain")
    await site.client.caps.set("acme", "api", Cap("daily", 80, "day"))
    await site.go_to(5, 31, 23, 58)
    await site.client.hold("acme", "api", 60, id="job", seconds=3_600)
    await site.go_to(6, 1, 0, 2)
    assert [bool(await site.client.take("acme", "calls", value)) for value in (21, 20)] == [False, True]
    assert await site.left() == 80


async def test_settled_usage_gets_only_what_was_left_and_follows_late_events_and_voids(site):
    await site.client.subscribe("acme", "plain")
    await site.go_to(5, 31, 23, 50)
    await site.client.hold("acme", "api", 60, id="job", seconds=3_600)
    await site.go_to(6, 1, 0, 10)
    await site.use(7)
    await site.client.settle("acme", "api", "job", {"calls": 50})
    await site.use(3)
    assert await site.left() == 90
    await site.use(80, at(5, 2))
    assert (await site.left(), await site.month(5), await site.month(6)) == (60, (80, 0), (60, 0))
    (settled,) = [
        one
        async for one in site.client.list_events("acme", at(6, 1), at(7, 1), metric_code="calls")
        if one.value == 50
    ]
    await site.client.void("acme", "calls", id=settled.id)
    assert (await site.left(), await site.month(6)) == (90, (10, 0))


@pytest.mark.long
async def test_a_queued_settlement_counts_by_its_time_after_an_outage_longer_than_the_reservation(site):
    times = {"in-time": at(6, 1, 0, 2), "too-late": at(6, 1, 0, 40)}
    for account in times:
        await site.client.grant(account, "api", 100, expires_at=at(6, 1))
    await site.go_to(5, 31, 23, 50)
    for account in times:
        await site.client.hold(account, "api", 60, id="job", seconds=1_200)
    await site.go_to(6, 2)
    for account in times:
        await site.use(1, account=account)
    await site.stop()
    await site.start()
    for account, time in times.items():
        await site.client.settle(account, "api", "job", {"calls": 50}, timestamp=time)
    await site.stop()
    await site.start()
    await site.use(1, at(5, 2), "in-time")
    assert [await site.month(6, account) for account in times] == [(50, 1), (0, 51)]


@pytest.mark.long
async def test_a_reservation_that_outlasts_nothing_leaves_no_note(site):
    await site.client.subscribe("acme", "plain")
    await site.client.hold("acme", "api", 60, id="job")
    await site.client.grant("acme", "api", 5)
    await site.client.settle("acme", "api", "job", {"calls": 50})
    assert (site.ledger.notes.all, await site.left()) == ([], 55)


# ---------------------------------------------------------------- no answer from a provisional balance


async def test_events_do_not_postpone_the_recount_of_a_backdated_grant(site, monkeypatch):
    """An event has used the account's turn for a recount, as a steady stream of events does every second."""
    monkeypatch.setattr(ledger_keeper, "RECOUNT_INTERVAL_S", 3_600)
    await site.go_to(5, 9)
    await site.client.ingest([Event("acme", "calls", 5, to_ns(at(5, day))) for day in (2, 4)])
    await site.go_to(6, 2)
    await site.use(1, at(5, 5))
    await site.client.grant("acme", "api", 100, starts_at=at(5, 3))
    async with asyncio.timeout(20):
        while site.ledger.stale_chains():  # noqa: ASYNC110 - a call would start the recount
            await asyncio.sleep(0.02)
    assert await site.left() == 94


@pytest.fixture
def no_background(monkeypatch):
    """Leave each recount of late events to the caller that needs it."""
    monkeypatch.setattr(LedgerKeeper, "_early_recounts", lambda *_: [])
    monkeypatch.setattr(LedgerKeeper, "claim_for_background", lambda *_: [])


@pytest.mark.usefixtures("no_background")
async def test_takes_reservations_and_checks_know_that_late_events_have_used_the_rollover(site, monkeypatch):
    await site.client.subscribe("acme", "rolling")
    await site.go_to(8, 2)
    assert (await site.client.take("acme", "calls", 1)).left == 399
    await site.use(100, at(5, 9))
    assert site.ledger.stale_chains()
    assert not await site.client.take("acme", "calls", 300)
    await site.use(100, at(6, 9))
    with pytest.raises(LimitReachedError):
        await site.client.hold("acme", "api", 200, id="job")
    monkeypatch.setattr(ledger_keeper, "expected_work", lambda *_: 10**9)  # as for a long history
    await site.use(60, at(7, 9))
    assert await site.left() == 139
    await site.use(40, at(7, 9))
    assert [bool(await site.client.take("acme", "calls", value)) for value in (100, 99)] == [False, True]
    assert await site.month(8) == (100, 0)


async def test_a_take_waits_for_raw_events_while_other_accounts_go_on(site, monkeypatch):
    for account in ("acme", "globex"):
        await site.client.subscribe(account, "plain")
    await site.use(10)
    await site.go_to(5, 20)
    await site.use(80)
    has_begun, may_end, run = asyncio.Event(), asyncio.Event(), Measurement.run

    async def slowly(self):
        has_begun.set()
        await may_end.wait()
        return await run(self)

    monkeypatch.setattr(Measurement, "run", slowly)
    monkeypatch.setattr(LedgerKeeper, "claim_for_background", lambda *_: [])
    await site.client.grant("acme", "api", 500, starts_at=at(5, 10), expires_at=at(5, 25))
    async with AsyncClient(site.node.address) as other:
        take = asyncio.ensure_future(other.take("acme", "calls", 1))
        await has_begun.wait()
        assert await site.client.take("globex", "calls", 1)
        assert not take.done()
        may_end.set()
        assert (await take).left == 509


# ---------------------------------------------------------------- backdated changes


async def test_a_change_that_is_dated_back_by_a_minute_reads_the_events_of_that_minute(site, monkeypatch):
    client = site.client
    prices = Draw("calls", by="model", rates={"large": 3}, otherwise=1)
    await client.features.update(Feature("api", [prices]))
    await client.plans.create(Plan("soft", {"api": Allowance(100, limit="soft")}))
    await client.subscribe("acme", "soft")
    await client.ingest([Event("acme", "calls", 1) for _ in range(500)])
    await site.go_to(5, 20, 12, 0, 30)
    late = [
        Event("acme", "calls", value, properties={"model": "large"}, id=f"e{value}") for value in (2, 5, -9)
    ]
    await client.ingest([*late, Event("acme", "calls", 4), Event("acme", "calls", 1, at(5, 20, 12, 30))])
    await client.void("acme", "calls", id="e5")
    await site.go_to(5, 20, 12, 1)
    read, values = [], ValuesScan.values
    monkeypatch.setattr(ValuesScan, "values", lambda self: read.append(values(self)) or read[-1])
    monkeypatch.setattr(raw_reads, "_PAGE_VALUES", 1)
    await client.grant("acme", "api", 1_000, starts_at=at(5, 20, 12))
    assert (await site.left(), await site.month(5)) == (989, (111, 400))
    assert 5 <= sum(len(page.values) for page in read) < 10  # with those of the overage
    overage = "tallymark.overage.api"
    spans = (at(5, 1), at(5, 20, 12)), (at(5, 20, 12), at(6, 1))
    assert [(await client.query("acme", overage, span)).total for span in spans] == [400, 0]


async def test_a_backdated_grant_takes_whole_days_from_cells_where_that_is_exact(site, monkeypatch):
    client, dimension = site.client, DimensionFilter(key="size", values=["s"])
    await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM, filters=[dimension]))
    draw = Draw("jobs", by="size", rates={"s": 2, "xl": 100}, otherwise=1)
    await client.features.create(Feature("work", [draw], default=Allowance(0, limit="soft")))

    def job(value, *time, size="s"):
        return Event("acme", "jobs", value, at(5, *time), {"size": size}, id=f"job {value}")

    await site.go_to(5, 2, 23, 30)
    await client.ingest(job(1, 3, 0, 15))  # draws on the day before
    await site.go_to(5, 20)
    plain = [job(10 + day, day, 12) for day in range(3, 9)]
    await client.ingest([*plain, job(-500, 5, 13), job(3, 6, 13, size="xl"), job(7, 7, 11), job(4, 19, 12)])
    await client.void("acme", "jobs", id="job 7")
    read, values = [], ValuesScan.values
    monkeypatch.setattr(ValuesScan, "values", lambda self: read.append(values(self)) or read[-1])
    await client.grant("acme", "work", 10_000, starts_at=at(5, 3))
    found = await client.entitlement("acme", "work", period="2041-05")
    assert (found.included, found.over) == (2 * sum(range(13, 19)) + 300 + 8, 2)
    assert {14, 17, 18}.isdisjoint(value for page in read for value in page.values.tolist())
    # A day's row is measured again where a later grant divides it.
    await client.grant("acme", "work", 1_000, starts_at=at(5, 8, 6), expires_at=at(5, 9), id="short")
    assert (await client.entitlement("acme", "work")).left == 10_000 - found.included + 36


@pytest.mark.usefixtures("no_background")
async def test_an_account_with_a_long_history_rests_between_the_recounts_for_its_takes(site, monkeypatch):
    for account in ("acme", "globex"):
        await site.client.subscribe(account, "rolling")
    await site.go_to(6, 2)
    monkeypatch.setattr(ledger_keeper, "expected_work", lambda *_: 10**9)
    for name in ("_COOLDOWN_FACTOR", "_COOLDOWN_S_MAX"):
        monkeypatch.setattr(ledger_keeper, name, 10**9)
    assert await site.client.take("acme", "calls", 1, timestamp=at(5, 9))
    assert await site.client.take("acme", "calls", 1, timestamp=at(5, 9))
    with pytest.raises(TallymarkError):
        await site.client.take("acme", "calls", 1, timeout=0.2)
    assert await site.client.take("globex", "calls", 1)
    site.node._store.store.ledger_keeper._cooldown_ends.clear()
    assert await site.left() == 198


@pytest.mark.usefixtures("no_background")
@pytest.mark.parametrize("source", ["plan", "default", "next grant"])
async def test_a_recount_just_after_the_end_of_a_window_leaves_the_alerts_rearmed(site, source, monkeypatch):
    default = Allowance(100) if source == "default" else None
    await site.client.features.update(Feature("api", [Draw("calls")], default=default, alert_below=[20]))
    if source == "plan":
        await site.client.subscribe("acme", "plain")
    elif source == "next grant":
        await site.client.grant("acme", "api", 100, expires_at=at(7, 1))
        await site.client.grant("acme", "api", 100, starts_at=at(7, 1))
    await site.go_to(6, 30)
    await site.use(90)
    await site.use(1, at(5, 9))
    (chain,) = site.ledger.stale_chains()
    with monkeypatch.context() as patch:  # the recount comes before the timer
        patch.setattr(ledger_keeper, "due_alert_check", lambda *_: None)
        patch.setattr(type(site.ledger), "stale_chains", lambda _: [])
        await site.go_to(7, 2)
        assert site.ledger.is_stale(*chain)
        assert await site.left() == 100
    await site.use(85)
    assert [alert.left for alert in await site.client.list_alerts("acme")] == [10, 15]
