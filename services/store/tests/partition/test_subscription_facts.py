"""Calls become facts, and facts a timeline: without a server, and also on the timelines of rules 12."""

import datetime as dt
import random

import msgspec
import pytest

from tallymark_protocol import limits
from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    MigrationStep,
    Subscribe,
    SubscriptionCancel,
    SubscriptionPause,
    SubscriptionResume,
    SubscriptionUpdate,
    SubscriptionWithdraw,
)
from tallymark_protocol.model import Allowance, Plan
from tallymark_protocol.periods.anchors import Anchor
from tallymark_protocol.periods.instants import from_ns, to_ns
from tallymark_protocol.periods.zones import UTC, transitions
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.decisions.subscription_changes import Schedule
from tallymark_store.ledger.rules.legacy_timelines import LEGACY_FIELDS
from tallymark_store.ledger.rules.phases import phase_at
from tallymark_store.ledger.rules.plan_grants import grants_of_group
from tallymark_store.ledger.storage.subscriptions import Subscriptions

RECORDS = {
    (code, version): PlanRecord(
        Plan(code, {"api": Allowance(amount * version, per_seat=True)}, version=version), {"api": 1}
    )
    for code, amount in (("small", 10), ("large", 1_000))
    for version in (1, 2)
}


def at(text):
    """Return the instant of a date, which is in 2031 unless it has a year."""
    return to_ns(
        dt.datetime.fromisoformat(text if text[:4].isdigit() else f"2031-{text}").replace(tzinfo=dt.UTC)
    )


class Account:
    """An account that is billed on the 1st."""

    def __init__(self, *, has_terms=True):
        self.ledger, self.offset = Ledger(), 1
        self.ledger.billings.add(0, 1, at("01-01"), 1, UTC, 0)
        for record in RECORDS.values():
            self.ledger.subscriptions.add_plan(record, 0)
        if has_terms:
            self.ledger.terms_ns, self.ledger.prorates_by_windows = 0, True

    @property
    def timeline(self):
        return self.ledger.subscriptions.of(1).get("", ())

    def call(self, now, call):
        """Make a call, and return whether it writes a record."""
        schedule = Schedule(self.ledger, 1, self.ledger.subscriptions.plans, at(now) + self.offset * 1_000)
        record = RECORDS.get((call.plan, 1))
        match call:
            case Subscribe():
                changes = schedule.changes({"": schedule.subscribe(call, record, None)})
            case SubscriptionUpdate():
                changes = schedule.changes({"": schedule.update(call, "", None)})
            case SubscriptionCancel():
                changes = schedule.changes(schedule.cancel(call, record))
            case SubscriptionWithdraw():
                changes = schedule.changes(schedule.withdraw(call))
            case MigrationStep():
                changes = schedule.migrate(call, "")[1]
            case _:
                changes = schedule.changes(schedule.pause(call, record))
        for change in changes:
            self.ledger.subscriptions.apply_change(change, self.offset)
        self.offset += 1
        return bool(changes)

    def shown(self):
        """Return for each phase its first day, and its plan, version and quantity."""
        return [
            f"{from_ns(one.start_ns):%m-%d}"
            + (f" {one.plan}/{one.version}x{one.quantity}" if one.plan else "")
            + " trial" * bool(one.trial_ends_ns)
            for one in self.timeline
        ]


def test_an_anchor_keeps_its_day_through_short_months_and_changes_of_the_clocks():
    anchor = Anchor.at(at("01-31 01:30"), transitions("Europe/Berlin"))
    starts = [anchor.period_at(at(f"{month:02}-15")).start_ns for month in (1, 3, 4, 5)]
    assert [f"{from_ns(one):%m-%d %H:%M}" for one in starts] == [
        "12-31 01:30",
        "02-28 01:30",
        "03-31 00:30",
        "04-30 00:30",
    ]
    assert anchor.period_at(at("01-31 01:29"), 12).end_ns == at("01-31 01:30")


@pytest.mark.parametrize("seed", range(20))
def test_dated_calls_give_one_timeline_in_any_order(seed):
    rng = random.Random(seed)
    days = sorted(rng.sample(range(200), 9))
    instants = [at("01-02") + day * 86_400 * 10**9 for day in days]
    makers = (
        lambda when: Subscribe(1, rng.choice(("small", "large")), quantity=rng.choice((None, 3)), when=when),
        lambda when: Subscribe(1, "small", when=when, anchor_ns=when, ends_ns=when + 40 * 86_400 * 10**9),
        lambda when: Subscribe(1, "large", when=when, trial_ends_ns=when + 10**15, after_trial="continue"),
        lambda when: SubscriptionUpdate(1, "small", rng.randint(2, 9), when=when),
        lambda when: SubscriptionCancel(1, rng.choice(("", "small")), when),
        lambda when: SubscriptionPause(1, "", when),
        lambda when: SubscriptionResume(1, "", when),
    )
    calls = [makers[0](instants[0]), *(rng.choice(makers)(one) for one in instants[1:])]
    timelines = []
    for _ in range(6):
        account = Account()
        for call in calls:
            account.call("12-01", call)
        timelines.append([msgspec.structs.replace(one, number=0) for one in account.timeline])
        assert not any(account.call("12-02", call) for call in calls), "a repeat writes nothing"
        rng.shuffle(calls)
    assert all(one == timelines[0] for one in timelines)


def test_a_late_subscribe_withdraws_nothing_that_was_announced_after_its_instant():
    account = Account()
    account.call("03-01", Subscribe(1, "small"))
    account.call("03-10", SubscriptionCancel(1))
    account.call("03-12", Subscribe(1, "large", when=at("03-05")))
    assert account.shown() == ["03-01 small/1x1", "03-05 large/1x1", "04-01"]
    account.call("03-12", Subscribe(1, "large", when=at("03-11")))
    assert account.shown() == ["03-01 small/1x1", "03-05 large/1x1"]


def test_seats_withdraw_only_seats_that_wait():
    account = Account()
    account.call("03-01", Subscribe(1, "large", quantity=5))
    account.call("03-02", Subscribe(1, "small", quantity=2))
    account.call("03-03", SubscriptionUpdate(1, "large", 20, when=at("09-01")))
    account.call("03-04", SubscriptionUpdate(1, "large", 6))
    assert account.shown() == ["03-01 large/1x5", "03-04 large/1x6", "04-01 small/1x6", "09-01 small/1x20"]
    assert not account.call("03-05", SubscriptionUpdate(1, "large", 6))
    account.call("03-06", SubscriptionWithdraw(1, kind="plan"))
    assert account.shown()[2:] == ["09-01 large/1x20"]


def test_a_waiting_cancellation_moves_with_the_end_of_its_term():
    account = Account()
    account.call("03-01", Subscribe(1, "small"))
    account.call("03-20", SubscriptionCancel(1))
    account.call("03-21", Subscribe(1, "large", when=at("03-15"), anchor_ns=at("03-15"), first_month="new"))
    assert account.shown() == ["03-01 small/1x1", "03-15 large/1x1", "04-15"]


def test_a_cancellation_in_a_trial_is_never_lost_and_ends_no_other_plan():
    converted = Account()
    converted.call("03-10", Subscribe(1, "large", trial_days=60))
    converted.call("03-11", Subscribe(1, "large", when="month_end"))
    converted.call("03-12", SubscriptionCancel(1))
    assert converted.shown() == ["03-10 large/1x1 trial", "04-01 large/1x1", "05-01"]
    replaced = Account()
    replaced.call("03-01", Subscribe(1, "small"))
    replaced.call("03-10", Subscribe(1, "large", trial_days=7, after_trial="continue"))
    replaced.call("03-11", SubscriptionCancel(1, "small"))
    assert replaced.shown() == ["03-01 small/1x1", "03-10 large/1x1 trial", "03-17 large/1x1"]


@pytest.mark.parametrize("days", [7, 14])
@pytest.mark.parametrize("is_paused", [False, True])
def test_changes_of_plan_and_their_repeats_make_no_trial_longer(days, is_paused):
    account = Account()
    account.call("03-01", Subscribe(1, "small", trial_days=14, after_trial="continue"))
    for day, plan in ((9, "large"), (11, "small"), (13, "large")):
        if is_paused:
            account.call(f"03-{day:02}", SubscriptionPause(1))
        call = Subscribe(1, plan, trial_days=days, after_trial="continue")
        account.call(f"03-{day:02} 12:00", call)
        assert not account.call(f"03-{day + 1}", call)
    assert account.shown()[-2:] == ["03-13 large/1x1 trial", "03-15 large/1x1"]
    assert not account.call("03-16", call), "a late repeat begins no trial"


def test_scheduled_changes_are_bounded(monkeypatch):
    monkeypatch.setattr(limits, "SUBSCRIPTION_SCHEDULED_MAX", 3)
    account = Account()
    account.call("03-01", Subscribe(1, "small"))
    for month in (4, 5, 6):
        account.call("03-02", SubscriptionUpdate(1, "small", month, when=at(f"0{month}-01")))
    with pytest.raises(InvalidRequestError, match="at most 3 scheduled changes"):
        account.call("03-02", SubscriptionUpdate(1, "small", 7, when=at("07-01")))
    assert account.call("03-02", SubscriptionCancel(1, when="now"))


def test_only_the_changes_of_twelve_months_count_towards_their_limit(monkeypatch):
    monkeypatch.setattr(limits, "SUBSCRIPTION_CHANGES_MAX", 4)
    account = Account()
    account.call("03-01", Subscribe(1, "small"))
    for seats, day in enumerate(("03-02", "03-03", "09-01"), 2):
        account.call(day, SubscriptionUpdate(1, "small", seats, when="now"))
    with pytest.raises(InvalidRequestError, match="at most 4 changes in twelve months"):
        account.call("2032-02-25", SubscriptionUpdate(1, "small", 5, when="now"))
    for seats in (5, 6, 7):
        account.call("2032-03-05", SubscriptionUpdate(1, "small", seats, when="now"))
    assert [phase.quantity for phase in account.timeline] == [1, 2, 3, 4, 5, 6, 7]
    with pytest.raises(InvalidRequestError, match="at most 4 changes in twelve months"):
        account.call("2032-03-06", SubscriptionUpdate(1, "small", 8, when="now"))
    with pytest.raises(InvalidRequestError, match="more than twelve months back"):
        account.call("2033-06-01", SubscriptionUpdate(1, "small", 9, when=at("04-01")))
    assert account.call("2032-03-07", SubscriptionCancel(1, when="now"))


def test_facts_are_rolled_back_and_checkpointed_with_their_timeline():
    account = Account()
    account.call("03-01", Subscribe(1, "small", trial_days=7, after_trial="continue"))
    subscriptions = account.ledger.subscriptions
    before, facts = subscriptions.encode(2), subscriptions.facts_of(1, "")
    account.call("03-02", SubscriptionPause(1))
    assert subscriptions.encode(2) == before != subscriptions.encode(3)
    restored = Subscriptions(subscriptions.encode(3))
    assert (restored.of(1), restored.facts_of(1, "")) == (subscriptions.of(1), subscriptions.facts_of(1, ""))
    subscriptions.roll_back(2)
    assert (subscriptions.encode(3), subscriptions.facts_of(1, "")) == (before, facts)


def test_rules_12_get_no_facts_and_refuse_what_needs_them():
    account = Account(has_terms=False)
    account.call("03-01", Subscribe(1, "small"))
    account.call("03-02", Subscribe(1, "large", trial_days=7))
    account.call("03-03", SubscriptionUpdate(1, "large", 4))
    assert account.shown() == [
        "03-01 small/1x1",
        "03-02 large/1x1 trial",
        "03-03 large/1x4 trial",
        "03-09 small/1x1",
    ]
    _, timelines = msgspec.msgpack.decode(account.ledger.subscriptions.encode(9))
    assert {len(phase) for phase in timelines[1][""]} == {LEGACY_FIELDS}
    for call in (
        Subscribe(1, "large", anchor_ns=at("03-01")),
        Subscribe(1, "large", term="year"),
        SubscriptionPause(1),
    ):
        with pytest.raises(UnavailableError, match="finish the upgrade"):
            account.call("03-04", call)


def test_a_pause_ends_with_its_contract_also_when_only_later_phases_are_derived():
    account = Account()
    account.call("03-01", Subscribe(1, "large", when=at("04-04")))
    account.call("03-02", Subscribe(1, "small", when=at("02-20"), ends_ns=at("03-25")))
    account.call("03-19", SubscriptionPause(1))
    account.call("04-10", SubscriptionUpdate(1, "large", 2, when="now"))
    assert account.shown()[-2:] == ["04-04 large/1x1", "04-10 large/1x2"]


def test_a_timeline_of_rules_12_keeps_its_past_and_what_it_has_scheduled():
    account = Account(has_terms=False)
    account.call("02-10", Subscribe(1, "large", quantity=2, first_month="prorated"))
    account.call("03-02", MigrationStep(0, "large", 2, when="month_end"))
    account.call("03-03", Subscribe(1, "large", quantity=1))
    account.call("03-04", SubscriptionCancel(1, when=at("08-01")))
    past, account.ledger.terms_ns = account.timeline[0], at("03-05")
    account.call("03-06", SubscriptionUpdate(1, "large", 3))
    assert account.shown() == ["02-10 large/1x2", "03-06 large/1x3", "04-01 large/2x3", "08-01"]
    assert account.timeline[0] == past
    account.call("03-07", SubscriptionWithdraw(1))
    assert account.shown()[2:] == ["04-01 large/2x3"]


def test_a_trial_of_rules_12_keeps_sharing_the_paid_grant():
    account = Account(has_terms=False)
    account.call("03-01", Subscribe(1, "small"))
    account.call("03-02", Subscribe(1, "large", trial_days=7))
    account.ledger.terms_ns = at("03-03")
    account.call("03-04", SubscriptionUpdate(1, "large", 2))
    account.call("03-05", SubscriptionCancel(1, "small"))
    assert account.shown()[2:] == ["03-04 large/1x2 trial", "03-09 small/1x1", "04-01"]
    assert len(grants_of_group("", account.timeline, account.ledger.subscriptions.plans, 1, at("03-03"))) == 1
    account.call("03-20", Subscribe(1, "large", trial_days=3))
    assert phase_at(account.timeline, at("03-21")).trial_starts_ns
