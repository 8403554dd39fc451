"""Caps through the SDK, on a server whose clock the tests move."""

import asyncio
import datetime as dt
import time
from zoneinfo import ZoneInfo

import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    LimitReachedError,
    MetricSchema,
    NotAllowedError,
    PeriodType,
    Plan,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol import limits
from tallymark_protocol.periods.instants import from_ns, to_ns
from tallymark_runtime.system.clock import RealClock

pytestmark = pytest.mark.ci

BERLIN = ZoneInfo("Europe/Berlin")
ADMIN = "an administrator's key for tests"
DAILY, MEMBER = Cap("daily", 50, "day"), Cap("member", 10, "hour", per="member", amounts={"boss": 30})
HOUR = dt.timedelta(hours=1)


def at(*fields, zone=dt.UTC):
    return dt.datetime(2031, *fields, tzinfo=zone)


class Site:
    """A server with the feature `api`, whose clock starts on Wednesday, 2031-03-12, at 10:20."""

    def __init__(self, folder, monkeypatch):
        self._folder, self._offset_ns = folder, 0
        monkeypatch.setattr(RealClock, "now_ns", lambda _: time.time_ns() + self._offset_ns)
        self.move_to(at(3, 12, 10, 20))

    def move_to(self, instant):
        self._offset_ns = to_ns(instant) - time.time_ns()

    async def start(self):
        self._running = dev.running(
            Settings(port=0, data_dir=str(self._folder), partition_count=1, admin_key=ADMIN)
        )
        self.node = await self._running.__aenter__()
        self.client = await AsyncClient(self.node.address, key=ADMIN).connect()

    async def stop(self):
        await self.client.close()
        await self._running.__aexit__(None, None, None)

    async def go_to(self, instant):
        """Start again at a later time: a running server doesn't trust a clock that jumps."""
        await self.stop()
        self.move_to(instant)
        await self.start()

    async def create(self):
        await self.client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        await self.client.features.create(Feature("api", [Draw("calls")], Allowance(1_000, limit="soft")))

    async def define(self, *caps):
        await self.client.features.update(
            Feature("api", [Draw("calls")], Allowance(1_000, limit="soft"), caps=[*caps])
        )

    async def take(self, value, account="acme", **properties):
        return await self.client.take(account, "calls", value, properties=properties)

    async def used(self, account="acme"):
        return {one.cap.code: one.used for one in await self.client.caps.list(account)}

    @property
    def counts(self):
        return self.node._store.store.partitions[0].judged.ledger.caps.counts


@pytest.fixture
async def site(tmp_path, monkeypatch):
    found = Site(tmp_path, monkeypatch)
    await found.start()
    await found.create()
    yield found
    await found.stop()


async def test_a_take_needs_room_in_every_cap_or_changes_nothing(site):
    await site.define(DAILY, MEMBER, Cap("large", 15, "week", where={"model": "large"}, if_missing="share"))
    assert await site.take(10, member="ann", model="large")
    refused = await site.take(1, member="ann", model="small")
    assert (refused.cap, refused.retry_at, refused.left) == ("member", at(3, 12, 11), 990)
    assert 2_390 < refused.retry_after <= 2_401
    assert (await site.take(6, member="bob")).cap == "large"
    refused = await site.take(6, member="ann", model="large")
    assert (refused.cap, refused.retry_at) == ("large", at(3, 17))  # the cap that has room again last
    assert await site.take(30, member="boss", model="small")
    answers = await site.client.take_all(
        [Event("acme", "calls", 6, properties={"member": one, "model": "small"}) for one in "xyy"]
    )
    assert [one.cap for one in answers] == [None, "daily", "daily"]
    assert await site.used() == {"daily": 46, "large": 10, "member": 0}
    (member,) = [one for one in await site.client.caps.list("acme", "api", limit=2) if one.cap.per]
    assert ([(one.value, one.used, one.left) for one in member.values], member.value_count) == (
        [("boss", 30, 0), ("ann", 10, 0)],
        3,
    )
    assert [(await site.client.caps.list("acme", value=name))[2].values[0].left for name in ("x", "new")] == [
        4,
        10,
    ]
    assert (await site.client.refusals("acme", "api")).last[0].cap == "daily"
    assert (await site.client.bill("acme")).features[0].used == 46


async def test_what_waiting_does_not_help(site):
    await site.define(MEMBER)
    late = await site.client.take("acme", "calls", timestamp=at(3, 12, 9), properties={"member": "ann"})
    answers = [await site.take(1), await site.take(11, member="ann"), late]
    assert [(one.cap, one.retry_after) for one in answers] == [("member", None)] * 3
    for answer, said in zip(
        answers, ("needs the property 'member'", "larger than", "before the running window"), strict=True
    ):
        assert said in answer.message


async def test_ingested_events_count_and_voids_give_back(site):
    await site.client.ingest(Event("acme", "calls", 7, id="before the cap"))
    await site.define(DAILY, Cap("monthly", 500, "month"))
    events = [Event("acme", "calls", 60, id="now"), Event("acme", "calls", 9, at(3, 11), id="yesterday")]
    assert (await site.client.ingest(events)).n_stored == 2
    assert (await site.used(), bool(await site.take(1))) == ({"daily": 60, "monthly": 76}, False)
    for name in ("before the cap", "yesterday"):
        await site.client.void("acme", "calls", id=name)
    await site.client.amend("acme", "calls", id="now", value=20)
    assert await site.used() == {"daily": 20, "monthly": 20}
    await site.client.take("acme", "calls", 30, id="taken")
    await site.go_to(at(3, 13, 1))
    await site.take(5)
    await site.client.void("acme", "calls", id="taken")
    assert await site.used() == {"daily": 5, "monthly": 25}


async def test_reservations_hold_room_in_caps(site):
    await site.define(MEMBER)
    async with site.client.reserve("acme", "api", 8, properties={"member": "ann"}) as reservation:
        assert (await site.take(3, member="ann")).cap == "member"
        assert await site.take(3, member="bob")
        with pytest.raises(LimitReachedError, match="the cap 'member'") as caught:
            await site.client.hold("acme", "api", 3, id="second", properties={"member": "ann"})
        assert (caught.value.cap, caught.value.retry_after > 2_000) == ("member", True)
        values = (await site.client.caps.list("acme"))[0].values
        assert [(one.value, one.used, one.held) for one in values] == [("ann", 0, 8), ("bob", 3, 0)]
        reservation.use({"calls": 6})
    assert [bool(await site.take(value, member="ann")) for value in (5, 4)] == [False, True]


async def test_a_settlement_counts_for_the_member_of_its_reservation(site):
    await site.define(MEMBER)
    await site.client.hold("acme", "api", 10, id="job", properties={"member": "ann"})
    await site.client.settle("acme", "api", "job", {"calls": 9})
    assert [(one.value, one.used) for one in (await site.client.caps.list("acme"))[0].values] == [("ann", 9)]


async def test_a_monthly_cap_has_the_usage_of_times_without_it(site):
    monthly = Cap("monthly", 500, "month")
    await site.client.caps.set("acme", "api", monthly)
    await site.take(1)
    await site.client.caps.remove("acme", "api", "monthly")
    await site.take(490)
    await site.client.caps.set("acme", "api", monthly)
    assert [bool(await site.take(value)) for value in (10, 9)] == [False, True]


async def test_a_budget_holds_for_a_take_of_the_month_before(site):
    await site.define(Cap("budget", 25, "month", counts="overage"))
    assert await site.take(1_025)
    await site.go_to(at(4, 1, 0, 1))
    assert (await site.client.take("acme", "calls", 25, timestamp=at(3, 31, 23, 59))).cap == "budget"


async def test_setting_a_cap_tells_no_usage_to_a_key_that_may_not_read(site):
    key = await site.client.keys.create("shop", allow=["credit"])
    async with AsyncClient(site.node.address, key=key.secret) as shop:
        assert await shop.caps.set("acme", "api", DAILY) == []
    assert await site.used() == {"daily": 0}


async def test_the_first_use_opens_a_window(site):
    await site.define(Cap("session", 10, "5 hours", from_first_use=True))
    assert (await site.client.caps.list("acme"))[0].resets_at is None
    assert await site.take(10)
    assert abs((await site.take(1)).retry_at - at(3, 12, 15, 20)) < HOUR / 60
    await site.go_to(at(3, 12, 18))
    assert await site.take(10)
    assert abs((await site.take(1)).retry_at - at(3, 12, 23)) < HOUR / 60


@pytest.mark.parametrize(("month", "day", "hours"), [(3, 30, 23), (10, 26, 25)])
async def test_days_of_23_and_25_hours(site, month, day, hours):
    await site.define(DAILY, Cap("hourly", 30, "hour"))
    await site.client.accounts.set_billing("acme", day=1, time_zone="Europe/Berlin")
    start = at(month, day, zone=BERLIN).astimezone(dt.UTC)
    for hour, value in ((0, 10), (2, 30), (3, 10)):
        await site.go_to(start + (hour + 0.5) * HOUR)
        assert await site.take(value)
        assert (await site.client.caps.list("acme"))[1].resets_at == start + (hour + 1) * HOUR
    await site.go_to(start + (hours - 0.1) * HOUR)
    assert (await site.take(1)).retry_at == start + hours * HOUR
    await site.go_to(start + hours * HOUR)
    assert await site.take(30)


async def test_a_changed_zone_gives_no_second_day(site):
    await site.define(DAILY)
    assert await site.take(50)
    await site.client.accounts.set_billing("acme", day=1, time_zone="Asia/Tokyo")
    await site.go_to(at(3, 12, 16))  # the next day in Tokyo
    assert (await site.take(1)).retry_at == at(3, 13)
    await site.go_to(at(3, 13, 1))
    assert await site.take(50)
    assert (await site.take(1)).retry_at == at(3, 13, 15)


async def test_plans_and_raises_keep_what_was_used(site):
    client = site.client
    for code, amount in (("free", 20), ("pro", 100), ("lite", 40)):
        await client.plans.create(
            Plan(code, {"api": Allowance(None, caps=[Cap("daily", amount, "day")])}, default=code == "free")
        )
    assert [bool(await site.take(20)), bool(await site.take(1))] == [True, False]
    await client.subscribe("acme", "pro")
    assert [bool(await site.take(81)), bool(await site.take(80))] == [False, True]
    (raised,) = await client.caps.set("acme", "api", Cap("daily", 130, "day"), expires_at=at(3, 12, 12))
    assert (raised.source, raised.left, bool(await site.take(20))) == ("account", 30, True)
    assert (await client.subscribe("acme", "lite")).next.plan == "lite"  # a lower cap is a downgrade
    await site.go_to(at(3, 12, 13))
    assert not await site.take(1)
    with pytest.raises(InvalidRequestError, match="is the plan's"):
        await site.client.caps.remove("acme", "api", "daily")
    await site.client.caps.set("acme", "api", Cap("daily", None, "day"))
    assert await site.take(1_000)
    assert [one.left for one in await site.client.caps.remove("acme", "api", "daily")] == [0]
    await site.go_to(at(4, 12, 1))
    assert [bool(await site.take(41)), bool(await site.take(40))] == [False, True]


async def test_a_temporary_cap_ends_alone_and_only_for_whoever_has_set_it(site):
    caps, end = site.client.caps, at(3, 20)
    await site.define(DAILY)
    await site.take(30)
    token = await site.client.keys.token("acme", sets_caps=True)
    async with AsyncClient(site.node.address, key=token) as customer:
        for caller, amount in ((caps, 100), (customer.caps, 40)):
            await caller.set("acme", "api", Cap("daily", amount, "day"))
            await caller.set("acme", "api", Cap("daily", 2 * amount, "day"), expires_at=end)
        found = await customer.caps.remove("acme", "api", "daily", temporary=True)
        assert [(one.source, one.left) for one in found] == [("account", 170), ("customer", 10)]
        with pytest.raises(InvalidRequestError, match="a customer can't remove it"):
            await customer.caps.remove("acme", "api", "daily", temporary=True)
    for _ in range(2):
        found = await caps.remove("acme", "api", "daily", temporary=True)
        assert [(one.left, one.expires_at) for one in found] == [(70, None), (10, None)]
    assert [one.left for one in await caps.remove("acme", "api", "daily")] == [20, 10]


async def test_a_customer_sets_a_budget_for_overage(site):
    await site.define(Cap("daily", 2_000, "day"))
    await site.take(1_010)
    tokens = [await site.client.keys.token("acme", sets_caps=allowed) for allowed in (False, True)]
    budget = Cap("budget", 25, "month", counts="overage")
    async with (
        AsyncClient(site.node.address, key=tokens[0]) as reader,
        AsyncClient(site.node.address, key=tokens[1]) as customer,
    ):
        for caller, account in ((reader, "acme"), (customer, 7)):
            with pytest.raises(NotAllowedError):
                await caller.caps.set(account, "api", budget)
        with pytest.raises(InvalidRequestError, match="can't be higher than the cap 'daily'"):
            await customer.caps.set("acme", "api", Cap("daily", 3_000, "day"))
        with pytest.raises(InvalidRequestError, match="a customer can't remove it"):
            await customer.caps.remove("acme", "api", "daily")
        await customer.caps.set("acme", "api", Cap("daily", None, "day"))
        await customer.caps.set("acme", "api", budget)
        found = [(one.cap.code, one.source, one.left) for one in await reader.caps.list("acme")]
    assert found == [("daily", "feature", 990), ("budget", "customer", 15), ("daily", "customer", None)]
    assert [(await site.take(value)).cap for value in (16, 15, 1)] == ["budget", None, "budget"]


async def test_alerts_name_the_cap_and_the_member_until_an_erasure(site):
    await site.define(Cap("member", 10, "hour", per="member", alert_at_percent=[50, 100]))
    for value in (4, 1, 1, 4):
        await site.take(value, member="ann@example.com")
    alerts = await site.client.list_alerts("acme")
    assert [(one.threshold_code, one.cap, one.cap_value, one.used, one.left) for one in alerts] == [
        ("50%", "member", "ann@example.com", 5, 5),
        ("100%", "member", "ann@example.com", 10, 0),
    ]
    assert from_ns(alerts[0].period.start_ns) == at(3, 12, 10)
    number = await site.client.account_number("acme")
    await site.client.accounts.erase("acme")
    assert [one.cap_value for one in await site.client.list_alerts(number)] == [None, None]
    await site.client.ingest(Event(5, "calls"))
    assert b"ann@" not in site.counts.texts.tobytes()


async def test_values_are_limited_and_leave_memory(site, monkeypatch):
    monkeypatch.setattr(limits, "CAP_VALUES_MAX", 2_000)
    await site.define(MEMBER)
    await site.client.ingest(
        [Event("acme", "calls", properties={"member": str(one)}) for one in range(2_100)]
    )
    refused = await site.take(1, member="one more")
    assert (refused.retry_at, "as many values" in refused.message) == (at(3, 12, 11), True)
    assert await site.take(1, member="7")
    assert len(site.counts.rows) == 2_001
    await site.go_to(at(3, 12, 11, 5))
    assert await site.take(1, member="one more")
    await site.client.query_realtime("acme", "calls")
    assert len(site.counts.rows) == 2


@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_counts_survive_a_restart(site, has_checkpoint):
    await site.define(MEMBER)
    await site.client.caps.set("acme", "api", DAILY)
    await asyncio.gather(*(site.take(2, member=f"m{number % 3}") for number in range(30)))
    await site.client.hold("acme", "api", 5, id="job", properties={"member": "ann"})
    before = await site.client.caps.list("acme")
    if has_checkpoint:
        await site.node._store.checkpointer.take()
    await site.stop()
    await site.start()
    assert await site.client.caps.list("acme") == before
    assert [
        (await site.take(value, member=name)).cap for value, name in ((1, "m0"), (6, "ann"), (16, "boss"))
    ] == ["member", "member", "daily"]


@pytest.mark.parametrize(
    ("cap", "said"),
    [
        (Cap("a b", 1, "day"), "the code of a cap"),
        (Cap("a", -1, "day"), "whole number from 0"),
        (Cap("a", 1, "year"), "every must be like"),
        (Cap("a", 1, "5 hours"), "set from_first_use"),
        (Cap("a", 1, "month", from_first_use=True), "every must be like"),
        (Cap("a", 1, "day", amounts={"x": 1}), "name it with per"),
        (Cap("a", 1, "day", where={"a": "1", "b": "2"}), "one dimension"),
        (Cap("a", 1, "day", counts="overage"), "is monthly"),
        (Cap("a", "1", "day"), "wrong type"),
    ],
)
async def test_invalid_caps_are_refused_before_they_are_sent(cap, said):
    with pytest.raises(InvalidRequestError, match=said):
        await AsyncClient("localhost:1").caps.set("acme", "api", cap)


async def test_an_entitlement_is_not_allowed_while_a_cap_on_the_whole_account_is_full(site):
    await site.define(DAILY, MEMBER)
    assert await site.take(10, member="ann")
    assert await site.client.entitlement("acme", "api")  # other members have room
    await site.client.ingest([Event("acme", "calls", 40)])
    found = await site.client.entitlement("acme", "api")
    assert (found.allowed, found.left) == (False, 950)
    await site.define(Cap("budget", 0, "month", counts="overage"))
    assert await site.client.entitlement("acme", "api")
    assert await site.take(950)
    assert not (await site.client.entitlements("acme"))["api"]
