"""Lower rates that are dated back, on a server with a test clock."""

import asyncio
import datetime as dt
import json
import random

import pytest
from msgspec.structs import replace
from tests.plugins.tiers import rest_for_release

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
    InvalidRequestError,
    LoweredRate,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Plan,
    Rollover,
    UnavailableError,
    Unit,
)
from tallymark_ingest.operations import backdating, calls
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol import limits, release
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_store.corrections.rates import run
from tallymark_store.fold import rules
from tallymark_store.replication import fitness

from ..storage import test_node_move as moves
from .test_node_draws import Site, at, no_background

__all__ = ["no_background"]

pytestmark = pytest.mark.ci

KEYS = [DimensionFilter(key="model"), DimensionFilter(key="priced_as")]
CALLS = MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR, filters=KEYS)


def priced(otherwise=10, **rates):
    return Feature("api", [Draw("calls", by="model", rates=rates, otherwise=otherwise)])


def call(value, time=None, model="small", account="acme", metric="calls", **properties):
    name = properties.pop("id", None)
    return Event(account, metric, value, time, {"model": model, **properties}, id=name)


@pytest.fixture
async def shop(tmp_path):
    """On 13 May, every model costs 10. Acme has bought 2,000, and made 150 small calls on the 10th."""
    site = Site(tmp_path)
    await site.start()
    await site.client.metrics.create(CALLS)
    await site.client.features.create(priced())
    await site.client.grant("acme", "api", 2_000)
    await site.go_to(5, 13)
    await site.client.ingest([call(100, at(5, 10, 9), id="first"), call(50, at(5, 10, 12), id="second")])
    yield site
    await site.stop()


async def used(shop, month=5, account="acme"):
    """Return a month's usage, which its spend by model must match without a remainder."""
    total = sum(await shop.month(month, account))
    spend = await shop.client.spend(account, "api", f"2041-{month:02}", group_by=["model"])
    assert sum(row.used for row in spend.rows if row.group["model"] != "(all)") == spend.used == total
    return total


async def test_a_model_that_was_shipped_before_its_rate_gets_that_rate(shop):
    client = shop.client
    await client.ingest([call(1, at(5, 9)), call(2, at(5, 11), "large"), call(1, None, "large", "globex")])
    preview = await client.features.backdate(priced(small=1), at(5, 10), preview=True)
    assert (preview.accounts, preview.amount, preview.closed_bills, preview.raised) == (1, 1_350, 0, [])
    assert (await shop.left(), await client.features.get("api")) == (470, priced())
    assert await client.features.update(priced(small=1), since=at(5, 10)) == priced(small=1)
    assert await shop.left() == 2_000 - 150 - 30
    assert (await client.features.backdate(priced(small=1), at(5, 10))).amount == 0
    entries = [one.subject async for one in client.operations.list() if one.kind.endswith("_rates")]
    assert entries == ["api since 2041-05-10T00:00:00Z"]

    await shop.stop()
    await shop.start()
    await shop.client.ingest([call(7, at(5, 10)), call(1, at(5, 9, 23))])
    await shop.client.void("acme", "calls", id="first")
    assert await used(shop) == 57 + 40


async def test_an_earlier_cut_of_another_rate_is_dated_back_only_on_purpose(shop, monkeypatch):
    features, since, both = shop.client.features, at(5, 10), priced(large=8, small=1)
    await shop.client.ingest(call(10, at(5, 11), "large"))
    await features.update(priced(large=8))
    await shop.go_to(5, 14)
    for options, text in (
        ({"since": since}, r'calls:large from 10 to 8\. .* only=\["small"\]'),
        ({"since": since, "only": ["small", "smal"]}, "'smal', but"),
        ({"since": since, "only": []}, "is empty"),
        ({"since": since, "only": [1]}, "list of strings"),
        ({"only": ["small"]}, "requires `since`"),
    ):
        with pytest.raises(InvalidRequestError, match=text):
            await features.update(both, **options)
    assert (await features.get("api"), await used(shop)) == (priced(large=8), 1_600)
    for lowered in ([LoweredRate("calls", "small", 10, 1)], []):
        assert (await features.backdate(both, since, only=["small"])).in_units.lowered == lowered
        assert (await features.get("api"), await used(shop)) == (both, 250)
    await shop.client.ingest([call(1, at(5, 11), model) for model in ("small", "large", "other")])
    assert await used(shop) == 250 + 21

    found = await features.backdate(both, since)
    assert (found.lowered, found.amount) == ([LoweredRate("calls", "large", 10, 8)], 22)
    monkeypatch.setattr(limits, "BACKDATED_RATES_LISTED_MAX", 1)
    found = await features.backdate(priced(0), since, preview=True)
    assert found.lowered == [LoweredRate("calls", "otherwise", 10, 0)]
    found = await features.backdate(priced(0, small=0), since, preview=True)
    assert (len(found.lowered), found.lowered_count) == (1, 2)


async def test_no_event_gets_dearer(shop, caplog):
    client = shop.client
    await client.features.update(priced(small=2, large=4))
    await shop.go_to(5, 15)
    events = [call(1, at(5, 14), priced_as=name) for name in ("batch", "fast")] + [
        call(1, at(5, 14), "large")
    ]
    await client.ingest(events)
    draw = Draw(
        "calls", by="priced_as", else_by="model", rates={"batch": 0, "small": 3, "fast": 30}, otherwise=9
    )
    await client.features.update(Feature("api", [draw]), since=at(5, 1))
    assert "higher rates of calls aren't dated back" in caplog.text
    assert await used(shop) == 450 + 6
    await client.ingest(events)
    await client.take_all(events)
    assert await used(shop) == 450 + 18
    await shop.go_to(5, 16)
    await client.ingest(call(1, priced_as="fast"))
    assert await used(shop) == 450 + 18 + 30


async def test_a_closed_bill_gets_an_adjustment_also_in_a_shed_month(shop):
    client = shop.client
    await client.grant("globex", "api", 100, every="month", limit="soft", starts_at=at(5, 1))
    await client.ingest(call(150, at(5, 11), account="globex"))
    await client.features.update(priced(small=1))
    await shop.go_to(7, 20)
    await client.close_bills("2041-05")
    await shop.node._store.recounts.shed(shop.node._store.store.partitions[0])
    assert shop.ledger.shed.latest_ns
    found = await client.features.backdate(priced(small=1), at(5, 10))
    assert (found.accounts, found.amount, found.closed_bills) == (2, 2_700, 2)
    assert (await client.bill("globex", "2041-05")).features[0].over == 1_400
    (line,) = (await client.bill("globex", "2041-06")).adjustments
    assert (line.included, line.change.difference) == (0, -1_350)
    assert (await client.query("globex", "tallymark.overage.api", ALL_TIME)).value.sum == 50
    assert await shop.left() == 1_850


async def test_caps_count_the_lower_costs(shop):
    client, caps = shop.client, [Cap("month", 5_000, "month"), Cap("member", 500, "day", per="member")]
    await client.ingest(call(1, member="ann"))  # before the cap of members
    await client.features.update(replace(priced(), caps=caps))
    await client.ingest([call(2, member="ann"), call(3, member="ann", id="wrong"), call(4, member="bob")])
    await client.ingest([call(5, at(5, 11), member="ann"), call(1, None, "large", member="ann")])
    await client.hold("acme", "api", 100, id="job", properties={"member": "bob"})
    await client.settle("acme", "api", "job", {"calls": 6}, properties={"model": "small"})
    await client.void("acme", "calls", id="wrong")
    await client.features.update(replace(priced(small=1), caps=caps), since=at(5, 1))
    counts = {one.cap.code: one for one in await client.caps.list("acme")}
    assert counts["month"].used == await used(shop) == 178
    assert {one.value: one.used for one in counts["member"].values} == {"ann": 12, "bob": 10}


@pytest.mark.usefixtures("no_background")
@pytest.mark.parametrize("step", ["_read", "run"])
async def test_a_monthly_cap_that_begins_during_a_backdating_counts_the_lower_costs(shop, monkeypatch, step):
    client, original, runs = shop.client, getattr(run._Repricing, step), []
    await client.caps.set("acme", "api", Cap("own", 5_000, "month"))

    async def and_use(self, *arguments, **options):
        found = await original(self, *arguments, **options)
        runs.append(self)
        if len(runs) == 2:  # the first is the preview
            await client.ingest(call(1))
        return found

    monkeypatch.setattr(run._Repricing, step, and_use)
    await client.features.update(priced(small=1), since=at(5, 1))
    assert (await client.caps.list("acme"))[0].used == await used(shop) == 151


async def test_what_arrives_while_the_events_are_priced_is_repriced_once(shop, monkeypatch):
    client, read, rounds = shop.client, run._Repricing._read, []

    async def read_and_change(self, offsets, overlay):
        await read(self, offsets, overlay)
        if not self._blocks:
            rounds.append(offsets)
            await client.ingest(call(1, at(5, 11), id=f"late-{len(rounds)}"))
            if len(rounds) in {1, 5}:
                await client.void("acme", "calls", id=f"late-{max(len(rounds) - 2, 1)}")
            if len(rounds) == 4:  # splits the interval whose differences are summed
                await client.grant("acme", "api", 1_000, starts_at=at(5, 10, 10), expires_at=at(5, 20))

    monkeypatch.setattr(run._Repricing, "_read", read_and_change)
    await client.features.update(replace(priced(small=1), caps=[Cap("new", 900, "month")]), since=at(5, 1))
    assert (len(rounds), await used(shop), (await client.caps.list("acme"))[0].used) == (5, 153, 153)
    await shop.go_to(5, 21)
    assert await shop.left() == 1_900


@pytest.mark.long
async def test_a_step_whose_answer_is_lost_counts_once(shop, monkeypatch):
    whole = run._Repricing.run

    async def lose_answer(self, *, is_preview):
        found = await whole(self, is_preview=is_preview)
        if is_preview:
            return found
        raise UnavailableError("the leader is gone")

    monkeypatch.setattr(run._Repricing, "run", lose_answer)
    assert (await shop.client.features.backdate(priced(small=0), at(5, 1))).amount == 1_500
    assert await shop.left() == 2_000


async def test_a_refusal_changes_nothing(shop, monkeypatch):
    features = shop.client.features
    monkeypatch.setattr(limits, "BACKDATED_SUMS_MAX", 0)
    for feature, since, text in (
        (priced(small=1), at(5, 14), "must be in the past"),
        (priced(small=1), 2_000_000_000, "seems to be in seconds"),
        (priced(small=1), at(5, 1), "a later time first"),
        (Feature("api"), at(5, 1), "removal of the metric 'calls'"),
        (Feature("api", [Draw("calls", by="team", otherwise=1)]), at(5, 1), "no dimension 'team'"),
    ):
        with pytest.raises(InvalidRequestError, match=text):
            await features.update(feature, since=since)
    with pytest.raises(NotFoundError):
        await features.update(Feature("other"), since=at(5, 1))
    assert (await features.get("api"), await shop.left()) == (priced(), 500)


@pytest.mark.long
async def test_an_erased_account_keeps_its_costs_and_a_joined_account_gets_the_rate(shop):
    client = shop.client
    await client.ingest([call(1, account="gone"), call(20, account="team")])
    await client.accounts.erase("gone")
    await client.accounts.join("team", into="acme")
    found = await client.features.backdate(priced(small=1), at(5, 1))
    assert (found.accounts, found.amount, found.erased_accounts) == (2, 1_530, 1)
    assert (await client.bill("acme", "2041-05")).features[0].used == 170


@pytest.mark.long
async def test_rates_go_back_to_the_oldest_kept_event_of_all_partitions(tmp_path):
    archiving = {"archive_events": 1, "archive_interval_seconds": 0.05}
    settings = Settings(
        port=0, data_dir=str(tmp_path), partition_count=2, test_clock="2041-05-01", **archiving
    )
    accounts = range(1, 7)
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(replace(CALLS, retain_raw_days=3))
        await client.features.create(priced())
        for day in (3, 19):
            await client.advance_clock(to=at(5, day + 1))
            await client.ingest([call(1, at(5, day, one), account=one) for one in accounts])
        earliest = "dated back to 2041-05-03T06:00:01Z at the earliest"
        async with asyncio.timeout(120):
            while True:
                await client.ingest([call(0, account=one) for one in accounts])  # log time goes on
                try:
                    await client.features.backdate(priced(small=1), at(5, 1), preview=True)
                except InvalidRequestError as error:
                    if earliest in error.message:
                        break
        with pytest.raises(InvalidRequestError, match=earliest) as refused:
            await client.features.update(priced(small=1), since=at(5, 1))
        assert await client.features.get("api") == priced()
        found = await client.features.backdate(priced(small=1), refused.value.details["earliest_ns"])
        assert (found.accounts, found.amount) == (6, 54)
        assert (await client.entitlement(1, "api", period="current")).used == 11


@pytest.mark.long
async def test_a_sealed_month_keeps_its_figures_and_gets_an_adjustment(shop):
    client = shop.client
    await client.metrics.update(replace(CALLS, grace_seconds=60))
    await shop.go_to(6, 3)
    await client.features.update(priced(small=1), since=at(5, 1))
    assert (await client.bill("acme", "2041-05")).features[0].used == 1_500
    bills = [await client.bill("acme", month) for month in ("2041-05", "2041-06")]
    assert [line.included for bill in bills for line in bill.adjustments] == [-1_350]
    assert await shop.left() == 1_850


@pytest.mark.long
async def test_an_update_during_the_operation_holds_from_its_own_time(shop, monkeypatch):
    update = backdating._update

    async def update_twice(*arguments):
        found = await update(*arguments)
        await shop.client.features.update(priced(small=5))
        await shop.client.ingest(call(1))
        return found

    monkeypatch.setattr(backdating, "_update", update_twice)
    await shop.client.features.update(priced(small=1), since=at(5, 1))
    assert await used(shop) == 155


@pytest.mark.long
async def test_rates_go_back_to_an_opening_balance_once_all_nodes_are_upgraded(tmp_path, monkeypatch):
    site = Site(tmp_path)
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V12_PLANS_AND_BILLS - 1)
        earlier.setattr(calls, "FIRST_VERSION", release.VERSION)
        await site.start()
        await site.client.metrics.create(CALLS)
        await site.client.features.create(priced())
        await site.client.ingest(call(1))
        with pytest.raises(UnavailableError, match="can't date rates back"):
            await site.client.features.update(priced(small=1), since=at(5, 1), timeout=2)
        await site.stop()
    await site.start()
    try:
        with pytest.raises(InvalidRequestError, match="can't recount it") as refused:
            await site.client.features.update(priced(small=1), since=at(5, 1))
        await site.go_to(5, 3)
        await site.client.ingest(call(2))
        await site.client.features.update(priced(small=1), since=refused.value.details["earliest_ns"])
        assert await used(site) == 12
    finally:
        await site.stop()


@pytest.mark.long
async def test_backdated_rates_outlast_a_move_and_pass_the_check_of_the_data(tmp_path):
    events = [call(3, moves.FIRST, account=one) for one in moves.ACCOUNTS]
    async with moves.Site(tmp_path) as site:
        await site.client.metrics.create(CALLS)
        await site.client.features.create(priced())
        for account in moves.ACCOUNTS:
            await site.client.grant(account, "api", 100, starts_at=moves.FIRST)
        await site.client.ingest(events)
        await site.client.features.update(priced(small=2), since=moves.FIRST)
        await site.move(4)
        await site.client.ingest(events)
        assert (await site.client.features.backdate(priced(small=1), moves.FIRST)).amount == 6 * len(events)
        assert {(await site.client.entitlement(one, "api")).left for one in moves.ACCOUNTS} == {94}
    await moves.verified(site.data)


@pytest.mark.long
@pytest.mark.parametrize("seed", rest_for_release(range(8), 3))
async def test_the_ledger_ends_as_if_the_rates_had_always_been_right(shop, seed):
    """The features `late` and `right` get the same history, which begins before they exist."""
    client, rng, now, codes = shop.client, random.Random(seed), at(5, 13), ("late", "right")
    rates, ids, reverts = {"small": rng.choice([0, 1]), "large": 7}, [], []

    def feature(code, rates):
        return Feature(code, [Draw(code, by="model", rates=rates, otherwise=10)], carry_debt=bool(seed % 2))

    def earlier():
        return at(5, 1) + dt.timedelta(hours=rng.randrange((now - at(5, 1)).days * 24))

    async def use(metrics, name):
        drawn = [(rng.randint(-2, 30), earlier(), rng.choice([*rates, "new"])) for _ in range(5)]
        await client.ingest(
            [call(*one, id=f"{name}.{n}", metric=code) for code in metrics for n, one in enumerate(drawn)]
        )

    for code in codes:
        await client.metrics.create(replace(CALLS, code=code))
    await use(codes, "old")
    await client.features.create(feature("late", {}))
    await client.features.create(feature("right", rates))
    await client.plans.create(Plan("pro", dict.fromkeys(codes, Allowance(300, rollover=Rollover()))))
    await client.subscribe("acme", "pro")
    for step in range(24):
        name, kind = f"s{step}", rng.choice(["use", "use", "void", "grant", "load", "correct", "revert"])
        await client.advance_clock(to=(now := now + dt.timedelta(days=rng.randint(1, 7))))
        if step in {10, 16}:
            await client.features.update(feature("late", rates), since=earlier() if step == 10 else at(5, 1))
        elif kind == "grant":
            terms = {"starts_at": earlier(), "every": rng.choice([None, None, "day"])}
            for code in codes:
                await client.grant("acme", code, 20 if terms["every"] else 200, **terms)
        elif kind == "load":
            await use([(await client.loads.create(code, name)).code for code in codes], name)
            for code in codes if step % 2 else ():
                await client.loads.apply(code, name)
            reverts.append((client.loads.revert if step % 2 else client.loads.apply, name))
        elif kind == "revert" and reverts:
            revert, name = reverts.pop(0)
            for code in codes:
                await revert(code, name)
        elif kind == "void" and ids:
            name = ids.pop(0)
            for code in codes:
                await client.void("acme", code, id=f"{name}.0")
        elif kind == "correct" and ids:
            prefix = f"{ids.pop(0)}."
            for code in codes:
                await client.corrections.apply(
                    await client.corrections.preview(code, ALL_TIME, id_prefix=prefix), name
                )
            reverts.append((client.corrections.revert, name))
        else:
            await use(codes, name)
            ids.append(name)
        await shop.node._store.recounts.shed(shop.node._store.store.partitions[0])

    async def figures(code):
        present = await client.entitlement("acme", code)
        months = [
            await client.entitlement("acme", code, period=f"2041-{n:02}") for n in range(5, now.month + 1)
        ]
        overage = await client.query("acme", f"tallymark.overage.{code}", ALL_TIME)
        return present.left, present.debt, [(one.included, one.over) for one in months], overage.value.sum

    assert await figures("late") == await figures("right")


@pytest.mark.long
def test_the_command_previews_and_asks(server, tally):
    with Client(server) as client:
        client.metrics.create(CALLS)
        client.features.create(replace(priced(), unit=Unit("USD", 2)))
        client.ingest(call(150))
    since, update = ("--since", "2020-03-10"), ("features", "update", "api", "--draw")
    assert "1 account would cost $7.50 less" in tally(*update, "calls=5", *since, "--dry-run").stdout
    assert "--yes" in tally(*update, "calls=5", *since, status=2).stderr
    assert "requires --since" in tally(*update, "calls=5", "--dry-run", status=2).stderr
    assert "higher rates of calls aren't dated back" in tally(*update, "calls=20", *since, "--yes").stdout
    tally(*update, "calls=1")
    small = (*update, "calls=1", "--rate", "calls/model/small=0")
    assert "pass --only small" in tally(*small, *since, "--yes", status=2).stderr
    assert "--only requires --since" in tally(*small, "--only", "small", status=2).stderr
    shown = tally(*small, *since, "--only", "small", "--dry-run").stdout
    assert shown.startswith("calls:small from $0.20 to $0.00 each\nthe usage")
    found = json.loads(tally("features", "backdate", "api", *since, "--yes", "--json").stdout)
    assert (found["amount"], found["is_preview"]) == ("13.5", False)
