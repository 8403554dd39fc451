"""A ledger that sheds each month as soon as it ends, beside one that never sheds: both must give the same
numbers.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress

import pytest
from tests.plugins.tiers import rest_for_release

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import (
    EVERY_PLAN,
    change_event,
    end_event,
    grant_event,
    reserve_event,
    revision_event,
    settlement_event,
)
from tallymark_protocol.definitions.plans import PlanRecord, group_of
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import (
    Subscribe,
    SubscriptionCancel,
    SubscriptionPause,
    SubscriptionResume,
    SubscriptionUpdate,
)
from tallymark_protocol.model import Allowance, Event, Plan, Rollover
from tallymark_protocol.periods.bill_periods import month_bounds, month_number, month_spec
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.names import to_spec
from tallymark_protocol.periods.zones import UTC
from tallymark_store.fold.rules import V12_PLANS_AND_BILLS, VERSION
from tallymark_store.ledger import ledger_parts
from tallymark_store.ledger.decisions.billing_changes import next_microsecond
from tallymark_store.ledger.decisions.subscription_changes import Schedule, plans_including
from tallymark_store.ledger.reads.monthly_usage import months_with_usage
from tallymark_store.ledger.records import Recount, SetBilling, SubscriptionChanges
from tallymark_store.ledger.recount.recounter import UnreadMonthsError, recount_account
from tallymark_store.ledger.recount.replay import interval_usages_of
from tallymark_store.ledger.recount.shedding import NO_MONTH, chains_to_shed

from ..store_driver import BASE, DAY
from .test_recounts import RecountedRun, day_of_month
from .test_usage_tracking import AUCKLAND, DEFAULTS, HOUR, Run

PLANS = {
    plan.code: PlanRecord(plan, {"api": 3})
    for plan in (
        Plan("plain", {"api": Allowance(80, per_seat=True)}, version=1),
        Plan("rolling", {"api": Allowance(100, limit="soft", rollover=Rollover(150, 3))}, version=1),
        Plan("saving", {"api": Allowance(60, rollover=Rollover())}, version=1),
        Plan("daily", {"api": Allowance(15, "day", "soft")}, version=1),
        Plan("yearly", {"api": Allowance(700, "year", rollover=Rollover(900, 24))}, version=1),
        Plan("once", {"api": Allowance(300, None)}, version=1),
        Plan("more", {"api": Allowance(30, rollover=Rollover(None, 1))}, kind="add_on", version=1),
    )
}


class History(RecountedRun):
    """A random history of two accounts.

    The seed alone decides the steps, whether the ledger `sheds` or not.
    """

    def __init__(self, seed, default=None, *, sheds, version=VERSION):
        self.sheds, self.logged_overage, self.written, self.reads_records = sheds, Counter(), [], 0
        super().__init__(seed, default, version=version)
        self.copies, self.grants, self.count = [], [], 0

    def recount(self):
        for account, _ in self.ledger.stale_chains() if self.recounts else ():
            if self.replayed(account).unmeasured is not None:
                assert self.replayed(account, self.measured(account)).unmeasured is None

    def replayed(self, account, measured=(), last_month=NO_MONTH):
        arguments = self.ledger, account, 0, self.now, self.sealed_ns, measured
        try:
            found = recount_account(*arguments, last_month=last_month)
        except UnreadMonthsError:
            found = recount_account(*arguments, last_month=last_month, ended=self.ended)
            self.reads_records += 1
        self.written = (
            [month for month, _ in found.recount.shedding.records] if found.recount.shedding else []
        )
        self.write(Recount(3, [found.recount]))
        return found

    @property
    def opened_ns(self):
        """Neither a measurement nor a billing day reaches into an opening balance."""
        beginning = self.ledger.versions.recount_starts[0]
        return beginning.append_ns * beginning.has_opening_balance

    def measured(self, account):
        since_ns = max(self.ledger.shed.of(account, 0).point.time_ns, self.opened_ns)
        return [row for row in super().measured(account) if row.start_ns >= since_ns]

    def send(self, account, value, time_ns=None):
        self.recounts = False  # until the stand-in for the raw events has the event
        copy = super().send(account, value, time_ns)
        self.recounts = True
        self.recount()
        return copy

    def shed(self):
        last_month = month_number(self.now) - 1
        for account, _ in (
            chains_to_shed(self.ledger, last_month) if self.sheds and self.ledger.terms_ns <= self.now else ()
        ):
            self.replayed(account, last_month=last_month)
        self.recount()

    def write_pending(self, most=1_000):
        for row in self.ledger.pending_events.waiting:
            if row["kind"] == 0:
                month = self.ledger.month_of(int(row["account"]), 0, int(row["time"]))
                self.logged_overage[int(row["account"]), month.start_ns] += int(row["value"])
        super().write_pending(most)

    def call(self, call):
        record = PLANS.get(call.plan)
        self.now = next_microsecond(self.now) + 1_000
        schedule = Schedule(self.ledger, call.account_id, plans_including(self.ledger, record), self.now)
        with suppress(InvalidRequestError, NotFoundError, UnavailableError):
            if isinstance(call, Subscribe):
                changes = {group_of(record.plan): schedule.subscribe(call, record, None)}
            elif isinstance(call, SubscriptionUpdate):
                changes = {group_of(record.plan): schedule.update(call, group_of(record.plan), None)}
            elif isinstance(call, SubscriptionCancel):
                changes = schedule.cancel(call, record)
            else:
                changes = schedule.pause(call, record)
            billing, from_ns = None, max(self.now - self.rng.choice((0, 0, 50 * DAY)), self.opened_ns)
            if not self.ledger.billings.rows_of(call.account_id):
                billing = SetBilling(call.account_id, from_ns, day_of_month(from_ns), UTC, self.now)
            if found := schedule.changes(changes):
                self.write(SubscriptionChanges(found, record, billing))
        self.now += 1_000

    def subscribe(self, account):
        rng, plan = self.rng, self.rng.choice([*PLANS, "rolling", "plain"])
        when = rng.choice(("now", "now", "month_end", self.now - rng.randrange(-40, 150) * DAY))
        start_ns = when if isinstance(when, int) else self.now
        terms = rng.choice(
            (
                {},
                {},
                {"first_month": "prorated"},
                {"trial_days": rng.choice((5, 33)), "after_trial": "continue"},
                {"anchor_ns": start_ns - rng.randrange(20) * DAY},
                {"anchor_ns": start_ns, "first_month": "new"},
                {"ends_ns": start_ns + rng.choice((32, 62, 200)) * DAY},
            )
        )
        others = (
            SubscriptionUpdate(account, "plain", rng.randint(1, 3), when=when, first_month="prorated"),
            *(
                kind(account, when=when)
                for kind in (SubscriptionCancel, SubscriptionPause, SubscriptionResume)
            ),
            SubscriptionResume(account, when=when),
        )
        self.call(rng.choice(others) if rng.random() < 0.5 else Subscribe(account, plan, when=when, **terms))

    def grant(self, account):
        rng, name = self.rng, f"grant {self.count}"
        starts_ns = self.now - rng.choice((0, 0, -3 * DAY, 20 * DAY, 100 * DAY))
        expires_ns = rng.choice((None, starts_ns + 10 * DAY, starts_ns + 70 * DAY))
        every, limit = rng.choice((None, None, None, "day", "month", "year")), rng.choice(("hard", "soft"))
        terms = {"every": every, "starts_at": starts_ns, "expires_at": expires_ns, "limit": limit}
        self.store(grant_event(account, "api", rng.choice((5, 40, 200)), id=name, **terms))
        self.grants.append((account, name))

    def change(self, _):
        account, name = self.rng.choice(self.grants)
        changes = (
            change_event(account, "api", name, amount=self.rng.choice((10, 300)), id=self.count),
            change_event(
                account, "api", name, expires_at=self.now + self.rng.choice((1, 50 * DAY)), id=self.count
            ),
            revision_event(account, "api", name, self.rng.choice((-20, 50)), id=self.count),
        )
        self.store(self.rng.choice(changes))

    def bill_anew(self, account):
        billings = self.ledger.billings.months_of(account).billings
        start_ns = max(self.now - self.rng.choice((0, 0, 80 * DAY)) * (not billings), self.opened_ns)
        zone = self.rng.choice((UTC, AUCKLAND))
        self.now += 1_000
        self.write(SetBilling(account, next_microsecond(start_ns), day_of_month(start_ns), zone, self.now))

    def settle_next_month(self, account):
        """Reserve shortly before the account's month ends, and settle afterwards."""
        end_ns = self.ledger.month_of(account, 0, self.now).end_ns
        self.wait(max(end_ns - self.rng.choice((1, 20)) * HOUR - self.now, 1))
        name, value = f"held {self.count}", self.rng.choice((5, 30))
        if self.rng.random() < 0.3:
            self.store(grant_event(account, "api", 40, id=name + "!", expires_at=self.now + HOUR // 2))
        self.store(reserve_event(account, "api", 40, 86_400, id=name))
        self.wait(22 * HOUR)
        self.shed()
        self.used.append((account, value, self.now))
        self.store(
            settlement_event(account, "api", "x", id=name + " used"),
            Event(account, "tokens", value),
            end_event(account, "api", name, id=name + " ends"),
        )

    def store(self, *events, takes=False):
        verdict = Run.store(self, *events, takes=takes)
        self.recount()
        return verdict

    def step(self):
        rng, account = self.rng, self.rng.randrange(2)
        self.count += 1
        self.now = next_microsecond(self.now)
        self.wait(rng.choice((HOUR, HOUR, DAY, 4 * DAY, 4 * DAY, 12 * DAY, 40 * DAY)))
        if rng.random() < 0.8:
            self.shed()
        if (kind := rng.random()) < 0.55:
            late_ns = rng.choice((0, 0, 0, DAY, rng.randrange(self.now - BASE + 40 * DAY)))
            copy = self.send(account, rng.choice((3, 10, 30, 80)), self.now - late_ns if late_ns else None)
            self.copies.append((copy, self.used[-1]))
        elif kind < 0.62 and self.copies:
            copy, used = self.copies.pop(rng.randrange(len(self.copies)))
            self.used.remove(used)
            self.store(copy)
        elif kind < 0.80 and self.ledger.recount_starts:
            self.subscribe(account)
        elif kind < 0.86:
            self.grant(account)
        elif kind < 0.90 and self.grants:
            self.change(account)
        elif kind < 0.92 and self.ledger.recount_starts:
            self.bill_anew(account)
        elif kind < 0.96:
            self.settle_next_month(account)
        elif kind < 0.98:
            self.restart()
        else:
            self.lose_leadership()
        self.write_pending()

    def lose_leadership(self):
        """Shed, and change shed months, in records that never get committed."""
        self.driver.sync()
        now, used, before = self.now, list(self.used), self.partition.digest()
        self.now += 70 * DAY
        self.shed()
        self.send(0, 500, BASE)
        self.store(grant_event(1, "api", 9, id="lost", starts_at=BASE + DAY))
        self.shed()
        assert self.partition.digest() == before
        self.partition.demote()
        assert (self.partition.digest(), self.ledger.shed.unfolded) == (before, {})
        self.driver.crash(lose_all=True)
        self.now, self.used = now, used

    def numbers(self):
        """Return what a caller can see."""
        rows = months_with_usage(
            self.ended, 0, to_spec(Period(BASE - 400 * DAY, self.now + 70 * DAY)), self.now, 0
        ).rows
        balances = [
            sorted(
                (*one[:7], one.carried)
                for one in self.ledger.grant_balances(account, 0, self.now)
                if one.starts_ns <= self.now and (self.now < one.expires_ns or not one.every & EVERY_PLAN)
            )
            for account in range(2)
        ]
        months = [row for row in rows if any(row.included + row.over)]
        return months, balances, {key: amount for key, amount in self.logged_overage.items() if amount}

    def draws(self):
        """Return for each month what has covered its usage."""
        found = Counter()
        for row in self.numbers()[0]:
            month = self.ledger.month_of(row.account_id, 0, row.start_ns)
            for use in interval_usages_of(self.ended, row.account_id, 0, month):
                for source, amount in use.covered:
                    found[row.account_id, row.start_ns, source.every, source.starts_ns] += amount
        return +found


@pytest.mark.ci
@pytest.mark.parametrize("seed", rest_for_release(range(1, 100), 20))
def test_shedding_changes_no_month_balance_or_overage(seed):
    compare(seed, 70)


def compare(seed, steps):
    default = DEFAULTS[seed % len(DEFAULTS)]
    twins = [
        History(
            seed,
            default,
            sheds=sheds,
            version=(VERSION, VERSION, VERSION, V12_PLANS_AND_BILLS, V12_PLANS_AND_BILLS - 1)[seed % 5],
        )
        for sheds in (True, False)
    ]
    for step in range(steps):
        for run in twins:
            if step == 15:
                run.driver.raise_rules(0, run.now)
            run.step()
            if seed % 3 == 2:
                run.sealed_ns = run.now - 20 * DAY
        if step % 5 == 4:
            assert twins[0].numbers() == twins[1].numbers(), step
    assert twins[0].draws() == twins[1].draws()
    twins[0].driver.sync()
    twins[0].driver.check_digests()


def subscriber(months, plan="rolling"):
    """Return a run in which an account has used 180 of its 100 a month, but for the first month, and has shed
    those months.
    """
    run = History(1, sheds=True)
    run.now = month_bounds(month_number(BASE) + 1).start_ns
    run.write(SetBilling(0, run.now, 1, UTC))
    run.call(Subscribe(0, plan))
    run.first_month = month_number(run.now)
    for month in range(run.first_month, run.first_month + months):
        run.send(0, 10 if month == run.first_month else 90)
        run.now = month_bounds(month).end_ns + HOUR
        run.shed()
        run.write_pending()
    run.first_ns = month_bounds(run.first_month).start_ns + DAY
    return run


def overs(run):
    return [int128.from_bytes(row.over) for row in run.numbers()[0]]


def test_what_memory_keeps_of_an_account_does_not_grow_with_its_months():
    sizes = []
    for months in (4, 16):
        run = subscriber(months)
        run.restart()
        parts = ledger_parts(run.ledger, run.partition.applied, run.now)
        sizes.append(sum(len(bytes(part)) for part in parts.values()))
        assert overs(run) == [0, 0, *[80] * (months - 2)]
    assert sizes[1] == sizes[0]


def test_a_recount_starts_before_the_change_and_stops_where_nothing_differs():
    run = subscriber(14)
    run.send(0, 90)
    assert run.reads_records == 0
    run.send(0, 25, run.first_ns)  # leaves 50 less to the second month
    assert overs(run) == [0, 50, *[80] * 13]
    assert run.written == [run.first_month + months for months in range(4)]
    run.send(0, 1, run.first_ns + 200 * DAY)
    assert (overs(run)[6], run.written) == (82, [run.first_month + months for months in (6, 7, 8)])


def test_a_cancellation_reads_no_shed_month_and_a_backdated_grant_only_the_later_ones():
    run = subscriber(8)
    run.call(SubscriptionCancel(0))
    run.send(0, 1, run.now - HOUR // 2)
    assert run.reads_records == 0
    run.store(grant_event(0, "api", 100, id="refund", starts_at=month_bounds(run.first_month + 5).start_ns))
    assert (overs(run)[:8], min(run.written)) == ([0, 0, 80, 80, 80, 0, 60, 80], run.first_month + 5)


def test_a_recount_starts_at_the_oldest_month_that_retention_has_left():
    run = subscriber(8, "once")
    run.driver.sync()
    run.partition.fold.month_records.drop_before(run.first_month + 1)
    assert overs(run) == [0, 80, *[180] * 5]
    run.call(SubscriptionCancel(0, when="now"))  # changes the end of the window that began in the first month
    run.send(0, 5, run.first_ns + 31 * DAY)
    assert overs(run) == [0, 90, *[180] * 5]


def test_the_judge_knows_which_grants_would_need_the_raw_events_of_shed_months():
    run = subscriber(4)
    second = month_bounds(run.first_month + 1)
    instants = (BASE, second.start_ns, second.start_ns + DAY, run.now - DAY)
    assert [run.ledger.needs_raw_events(0, 0, one) for one in instants] == [False, False, True, False]


@pytest.mark.ci
def test_pages_of_months_lose_no_account_while_months_are_shed():
    run = History(1, Allowance(100), sheds=True)
    run.store(*(Event(account, "tokens", 1) for account in range(300)))
    run.now += 40 * DAY
    spec = month_spec(month_number(BASE))
    page = months_with_usage(run.ended, 0, spec, run.now, 0)
    run.shed()
    rows = page.rows + months_with_usage(run.ended, 0, spec, run.now, page.cursor).rows
    assert (len(run.ledger.tables.months), [row.account_id for row in rows]) == (0, list(range(300)))


def test_a_month_that_one_recount_cuts_short_and_sheds_leaves_no_usage_in_the_next():
    run = History(1, sheds=True)
    month = month_bounds(month_number(BASE) + 1)
    run.now = month.start_ns + 20 * DAY
    run.write(SetBilling(0, run.now, 21, UTC))
    run.call(Subscribe(0, "plain"))
    run.send(0, 16)
    cut_ns, run.now, run.recounts = month.start_ns + 25 * DAY, month.end_ns + HOUR, False
    run.write(SetBilling(0, cut_ns, 26, UTC, run.now))
    run.replayed(0, last_month=month_number(cut_ns))
    ended, _ = run.ended.month_at(0, 0, cut_ns - 1)
    assert (ended.end_ns, ended.included) == (cut_ns, 32)  # at a rate of 2
    assert run.ended.month_at(0, 0, cut_ns) is None


def test_a_month_that_is_cut_short_into_a_shed_utc_month_keeps_its_usage():
    run = History(1, sheds=True)
    month = month_bounds(month_number(BASE) + 1)
    run.now, run.recounts = month.start_ns + 10 * DAY, False
    run.call(Subscribe(0, "plain"))
    run.send(0, 1)
    run.now = month.start_ns + 20 * DAY
    run.write(SetBilling(0, run.now, 21, UTC))
    run.send(0, 16)
    run.now = month.end_ns + DAY
    run.send(0, 3)
    cut_ns, run.now = month.start_ns + 25 * DAY, month.end_ns + 40 * DAY
    run.replayed(0, last_month=month_number(cut_ns))
    assert run.ledger.shed.of(0, 0).point.time_ns == month.start_ns + 20 * DAY
    run.write(SetBilling(0, cut_ns, 26, UTC, run.now))
    run.recount()
    run.replayed(0, last_month=month_number(cut_ns) + 1)
    assert run.ledger.shed.of(0, 0).point.time_ns > cut_ns
    ended, _ = run.ended.month_at(0, 0, cut_ns - 1)
    assert (ended.end_ns, ended.included) == (cut_ns, 32)  # at a rate of 2
