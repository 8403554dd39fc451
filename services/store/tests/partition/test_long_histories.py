"""A change goes on from the bookmarks of a long history: with the same results, and with no more work."""

import gc
import random
import sys
from collections import Counter

import pytest
from msgspec.structs import replace

from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.definitions.plans import PlanRecord, group_of
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    MigrationStep,
    Subscribe,
    SubscriptionCancel,
    SubscriptionPause,
    SubscriptionResume,
    SubscriptionUpdate,
    SubscriptionWithdraw,
)
from tallymark_protocol.model import Allowance, Draw, Feature, Plan, Rollover
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.zones import UTC, transitions
from tallymark_store.fold.rules import VERSION
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.decisions.subscription_changes import Schedule
from tallymark_store.ledger.records import SubscriptionChanges
from tallymark_store.ledger.rules.cap_months import budget_month
from tallymark_store.ledger.rules.phases import plan_started_ns
from tallymark_store.ledger.rules.terms import Calendar, term_end
from tallymark_store.ledger.storage import long_histories, subscriptions

START_NS = to_ns("2031-01-01T00:00:00Z")
UIDS = {"api": 1, "mails": 2}
MONTHLY = Allowance(3_000, limit="soft", per_seat=True)
PLANS = [
    Plan("pro", {"api": MONTHLY, "mails": Allowance(500, "day", per_seat=True)}, on_upgrade="prorated"),
    Plan("basic", {"api": Allowance(1_000, rollover=Rollover(months=2))}),
    Plan("yearly", {"api": MONTHLY, "mails": Allowance(9_000, "year")}, term="year", on_upgrade="prorated"),
    Plan("extra", {"api": Allowance(700)}, kind="add_on", on_upgrade="prorated"),
    Plan("other", {"api": Allowance(40)}, group="other"),
]
RECORDS = {
    (plan.code, version): PlanRecord(
        replace(plan, version=version), {one: UIDS[one] for one in plan.features}
    )
    for plan in PLANS
    for version in (1, 2)
}


class Shop:
    """A ledger with two features, whose accounts are billed on the 1st."""

    def __init__(self):
        self.ledger, self.offset, self.now_ns = Ledger(), 0, START_NS
        self.ledger.terms_ns, self.ledger.prorates_by_windows = 0, True
        for code in UIDS:
            self.define(code, 100)
        for record in RECORDS.values():
            self.ledger.subscriptions.add_plan(record, 0)
        for account in range(1, 4):
            self.ledger.billings.add(0, account, START_NS, 1, UTC, 0)

    def define(self, code, default):
        self.offset += 1
        feature = Feature(code, [Draw("m")], Allowance(default))
        record = FeatureRecord(UIDS[code], self.offset, feature, [9], UTC, tracking_uids=(7, 8))
        self.ledger.put_feature(record, self.offset, self.now_ns, VERSION)

    def changes(self, call):
        account = getattr(call, "account_id", 1)
        schedule = Schedule(self.ledger, account, self.ledger.subscriptions.plans, self.now_ns)
        record = RECORDS.get((call.plan, 1))
        group = record and group_of(record.plan)
        match call:
            case Subscribe():
                return schedule.changes({group: schedule.subscribe(call, record, None)})
            case SubscriptionUpdate():
                overrides = call.overrides and {UIDS[code]: one for code, one in call.overrides.items()}
                return schedule.changes({group: schedule.update(call, group, overrides)})
            case SubscriptionCancel():
                return schedule.changes(schedule.cancel(call, record))
            case SubscriptionWithdraw():
                return schedule.changes(schedule.withdraw(call))
            case MigrationStep():
                return (schedule.migrate(call, group) or (0, []))[1]
            case _:
                return schedule.changes(schedule.pause(call, record))

    def call(self, call, after_ns=10**9):
        """Make a call, and return its changes or its refusal."""
        self.offset, self.now_ns = self.offset + 1, self.now_ns + after_ns
        try:
            changes = self.changes(call)
        except InvalidRequestError as error:
            return str(error)
        self.ledger.apply_change(SubscriptionChanges(changes), self.offset, self.now_ns)
        return changes

    def results(self, time_ns):
        """Return all that follows from the first account's timelines."""
        ledger, timelines = self.ledger, self.ledger.subscriptions.of(1)
        calendar = Calendar(ledger.billings.months_of(1), UTC)
        return [
            [ledger.plan_grants(1, feature_index) for feature_index in range(len(UIDS))],
            [term_end(one, calendar, time_ns) for one in timelines.values()],
            [plan_started_ns(one, one[len(one) * 9 // 10]) for one in timelines.values() if one],
            budget_month(timelines, ledger.subscriptions.plans, 1, calendar, self.now_ns),
        ]


def random_call(rng, now_ns):
    dated = [now_ns + rng.randint(-days * DAY_NS, DAY_NS) // 1_000 * 1_000 for days in (1, 40)]
    when, plan = rng.choice((None, None, "now", "now", "month_end", *dated)), rng.choice(PLANS).code
    first_month, seats = rng.choice(("whole", "whole", "prorated")), rng.randint(1, 9)
    trial = {"trial_days": rng.randint(1, 20), "after_trial": rng.choice(("end", "continue"))}
    overrides = {"api": Allowance(rng.choice((None, 50, 8_000)))}
    rare = (
        Subscribe(1, plan, when=when, **trial),
        Subscribe(1, plan, when=when, first_month="new", anchor_ns=rng.choice((None, dated[1]))),
        Subscribe(1, plan, when=when, ends_ns=now_ns + rng.randint(2, 70) * DAY_NS),
        SubscriptionUpdate(1, plan, overrides=overrides, when=when),
        SubscriptionCancel(1, rng.choice(("", plan)), when=when),
        SubscriptionPause(1, when=when),
        SubscriptionResume(1, when=when),
        SubscriptionWithdraw(1),
        MigrationStep(0, plan, 2),
    )
    usual = (
        SubscriptionUpdate(1, plan, seats, when=when, first_month=first_month),
        Subscribe(1, plan, quantity=seats, when=when, first_month=first_month),
    )
    return rng.choice(rng.choice((usual, rare)))


def history(seed, count):
    """Yield what each of some random calls leads to, between other changes of the ledger."""
    rng, shop = random.Random(seed), Shop()
    for _ in range(count):
        after_ns = rng.choice((1_000, 3_600 * 10**9, DAY_NS, 9 * DAY_NS))
        yield shop.call(random_call(rng, shop.now_ns + after_ns), after_ns)
        match rng.randrange(40):
            case 0:
                shop.define("api", rng.randint(0, 2_000))
            case 1:
                zone = transitions(rng.choice(("UTC", "Asia/Tokyo")))
                shop.ledger.billings.add(shop.offset, 1, shop.now_ns, rng.randint(1, 28), zone, 0)
            case 2:
                shop.ledger.subscriptions.erase_texts(1, shop.offset)
        yield shop.results(shop.now_ns - rng.choice((0, 30 * DAY_NS)))
        yield shop.ledger.subscriptions.encode(shop.offset + 1), shop.ledger.subscriptions.memory_bytes


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(30))
def test_bookmarks_change_no_result(seed, monkeypatch):
    monkeypatch.setattr(subscriptions, "LONG_HISTORY_BYTES", 2**30)
    expected = list(history(seed, 100))
    monkeypatch.setattr(subscriptions, "LONG_HISTORY_BYTES", 1)
    # The results are compared at the end, so that a later change can't alter an earlier result unnoticed.
    assert list(history(seed, 100)) == expected


@pytest.mark.parametrize("change", ["billing day", "default allowance"])
def test_prorated_amounts_follow_a_backdated_change_of_something_else(change, monkeypatch):
    def grants(long_bytes):
        monkeypatch.setattr(subscriptions, "LONG_HISTORY_BYTES", long_bytes)
        shop = Shop()
        shop.call(Subscribe(1, "pro"), 5 * DAY_NS)
        for seats in (2, 3, 4):
            shop.call(SubscriptionUpdate(1, "pro", seats), 9 * DAY_NS)
        before = [one.steps for one in shop.ledger.plan_grants(1, 0).values()]
        if change == "billing day":
            shop.ledger.billings.add(shop.offset, 1, START_NS + 10 * DAY_NS, 11, UTC, 0)
        else:  # a base plan of another group replaces it
            shop.call(Subscribe(1, "other", when=START_NS + DAY_NS))
        after = [one.steps for one in shop.ledger.plan_grants(1, 0).values()]
        assert after[0] != before[0]
        return after

    assert grants(1) == grants(2**30)


def function_calls(shop, call):
    """Return the number of function calls that a call and the following reads make.

    Earlier tests mustn't add to it. cProfile would count their threads, and the garbage collector would run
    their finalizers.
    """
    events = Counter()
    gc.disable()
    sys.setprofile(lambda _, event, __: events.update([event]))
    try:
        shop.call(call)
        shop.results(shop.now_ns)
    finally:
        sys.setprofile(None)
        gc.enable()
    return events["call"] + events["c_call"]


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["at once", "dated", "before a cancellation"])
def test_a_change_of_seats_costs_no_more_after_many(kind):
    shop, costs = Shop(), []
    shop.call(Subscribe(1, "pro"))
    if kind == "before a cancellation":
        shop.call(SubscriptionCancel(1))
    for seats in range(2, 300):
        call = SubscriptionUpdate(1, "pro", seats, when=shop.now_ns + 1_000 if kind == "dated" else None)
        if seats in {40, 299}:
            costs.append(function_calls(shop, call))
        else:
            shop.call(call)
            shop.results(shop.now_ns)
    assert costs[1] < 1.2 * costs[0]


def with_seats(shop, account, count):
    shop.call(Subscribe(account, "pro"))
    for seats in range(2, count):
        shop.call(SubscriptionUpdate(account, "pro", seats))


def test_a_rollback_undoes_the_changes_of_a_long_history():
    shop = Shop()
    with_seats(shop, 1, 20)
    kept, offset = shop.ledger.subscriptions, shop.offset + 1
    before = kept.of(1), kept.facts_of(1, ""), kept.encode(offset), shop.results(shop.now_ns)
    shop.call(SubscriptionUpdate(1, "pro", 50, when=shop.now_ns - 5 * 10**9))
    assert kept.long_histories.get(1)
    assert kept.of(1) != before[0]
    kept.roll_back(offset)
    assert (kept.of(1), kept.facts_of(1, ""), kept.encode(2**40), shop.results(shop.now_ns)) == before


def test_the_cache_of_long_histories_is_bounded(monkeypatch):
    monkeypatch.setattr(long_histories, "MEMORY_BYTES_MAX", 100_000)
    shop = Shop()
    for account in range(1, 4):
        with_seats(shop, account, 20)
    cache = shop.ledger.subscriptions.long_histories
    assert [account for account in range(1, 4) if cache.get(account)] == [2, 3]
    assert cache.memory_bytes <= 100_000
    assert shop.ledger.subscriptions.of(1)[""][-1].quantity == 19
