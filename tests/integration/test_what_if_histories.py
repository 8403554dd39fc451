"""A replay under another plan equals the bills of a second server that really has had that plan, and the same
events.

Each history has its own plans and its own account. The second server gets the other plan by an update and a
migration at the start of the first replayed month, and tries each event as a take.
"""

import datetime as dt
import os
import random
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace
from tests.plugins.tiers import rest_for_release

from tallymark import AggType, Allowance, DimensionFilter, Draw, Event, Feature, MetricSchema, Plan, Rollover
from tallymark.testing import Server

pytestmark = pytest.mark.long

START, END = dt.datetime(2027, 1, 1, tzinfo=dt.UTC), dt.datetime(2027, 7, 20, tzinfo=dt.UTC)
HISTORIES = 5  # of one seed
FIRST_SEED = int(os.environ.get("TALLYMARK_FIRST_SEED", "0"))
RATES = {"small": 1, "large": 3}


def allowance(rng):
    every = rng.choice(["month"] * 6 + ["day", "year", None])
    amount = rng.randrange(50, 600) * {"day": 1, "month": 2}.get(every, 6) // 3
    limit = rng.choice(["hard", "soft"])
    rolls = every in {"month", "year"} and rng.random() < 0.4
    months = [None, 12, 24] if every == "year" else [None, 1, 2]
    return Allowance(
        None if not rolls and rng.random() < 0.05 else amount,
        every,
        limit,
        rng.choice([None, 80]) if limit == "soft" else None,
        per_seat=rng.random() < 0.3,
        rollover=Rollover(rng.choice([None, 200]), rng.choice(months)) if rolls else None,
    )


def allowances(rng):
    return {
        code: allowance(rng) for code, fraction in (("api", 0.95), ("ai", 0.6)) if rng.random() < fraction
    }


class History:
    """An account's calls, each with its time.

    They name their instants, so that both servers date them alike.
    """

    def __init__(self, rng, number):
        self.account = account = f"account-{number}"
        self.plan, self.other = (Plan(f"{code}-{number}", allowances(rng)) for code in ("pro", "starter"))
        self.add_on = Plan(f"extra-{number}", {"api": Allowance(rng.randrange(100))}, kind="add_on")
        self.draft = replace(self.plan, features=allowances(rng))
        self.months = rng.choice([0, 1, 3, 3, 3, 5])

        def instant():
            return START + dt.timedelta(
                seconds=rng.randrange(3_600, int((END - START).total_seconds()) - 3_600)
            )

        first, *later = sorted(instant() for _ in range(rng.choice([1, 2, 4, 6])))
        first = rng.choice([first, START + (first - START) // 10_000_000 * 1_000_000])
        zone = rng.choice(["UTC", "UTC", "Pacific/Auckland", "America/New_York"])
        anchor = {"anchor": first} if rng.random() < 0.4 else {}
        trial = {"trial_days": 20, "after_trial": "continue"} if rng.random() < 0.2 else {}
        code = self.plan.code
        self.calls = [
            (first, "subscribe", (account, code), {"when": first, "time_zone": zone, **anchor, **trial})
        ]
        for time in later:
            first_month = rng.choice(["whole", "prorated"])
            self.calls.append(
                rng.choice(
                    [
                        (
                            time,
                            "subscribe",
                            (account, self.other.code),
                            {"when": time, "first_month": first_month},
                        ),
                        (time, "subscribe", (account, self.add_on.code), {"when": time}),
                        (
                            time,
                            "subscribe",
                            (account, code),
                            {"when": time, "quantity": 3, "first_month": first_month},
                        ),
                        (
                            time,
                            "subscribe",
                            (account, code),
                            {"when": time, "overrides": {"ai": Allowance(300)}},
                        ),
                        (time, "pause", (account,), {"when": time}),
                        (time, "cancel", (account,), {"when": time}),
                        (time, "grant", (account, "api", 150), {"id": str(time), "starts_at": time}),
                    ]
                )
            )
        if later:  # the account is on the plan in the end
            last = later[-1] + dt.timedelta(seconds=rng.randrange(1, int((END - later[-1]).total_seconds())))
            self.calls.append((last, "subscribe", (account, code), {"when": last}))
        for count in range(rng.randrange(15, 45)):
            time, metric = instant(), rng.choice(["calls", "calls", "tokens"])
            properties = {"model": rng.choice(["small", "large", "new"])} if metric == "tokens" else {}
            event = Event(account, metric, rng.randrange(1, 200), time, properties=properties, id=f"e{count}")
            self.calls.append((time, "void" if rng.random() < 0.05 else "use", (event,), {}))


def define(client, histories, zone):
    client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, time_zone=zone))
    model = DimensionFilter(key="model")
    client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM, time_zone=zone, filters=[model]))
    client.features.create(Feature("api", [Draw("calls", 2)], Allowance(100)))
    client.features.create(Feature("ai", [Draw("tokens", by="model", rates=RATES, otherwise=2)]))
    for history in histories:
        for plan in (history.plan, history.other, history.add_on):
            client.plans.create(plan)


def live(server, calls, use):
    for time, name, arguments, options in sorted(calls, key=lambda call: call[0]):
        if time > server.now():
            server.advance(to=time)
        if name == "use":
            use(*arguments)
        elif name == "void":
            server.client.ingest(*arguments)
            server.client.void(arguments[0].account_id, arguments[0].metric_code, id=arguments[0].id)
        elif name == "migrate":
            server.client.plans.update(*arguments)
            server.client.plans.migrate(arguments[0].code, when="now")
        else:
            getattr(server.client, name)(*arguments, **options)
    server.advance(to=END)


class Watched:
    """Stores events, and notes the first days on which the server has counted overage, or has refused a
    take.
    """

    def __init__(self, client, zone):
        self._client, self._zone = client, ZoneInfo(zone)
        self.overage, self.refusals = [], []

    def use(self, event):
        client, feature = self._client, "api" if event.metric_code == "calls" else "ai"
        before = client.entitlement(event.account_id, feature, period="current").over
        if not client.take_all([event])[0]:
            self.refusals.append((event.account_id, feature, event.timestamp))
            client.ingest(event)
        if client.entitlement(event.account_id, feature, period="current").over > before:
            self.overage.append((event.account_id, feature, event.timestamp))

    def first_day(self, noted, row):
        start = row.actual.months[0].period.start
        times = [time for *whose, time in noted if whose == [row.account, row.feature] and time >= start]
        return min(times).astimezone(self._zone).date() if times else None


def check(server, watched, row, outcome):
    client = server.client
    assert outcome.months[-1].period.start <= END < outcome.months[-1].period.end
    for month in outcome.months:
        if month.period.end <= START:
            assert month.used == 0
            continue
        bill = client.bill(row.account, month.period)
        assert bill.period == month.period
        lines = [(line.included, line.over) for line in bill.features if line.feature == row.feature]
        assert (month.included, month.over) == (lines or [(0, 0)])[0], month.period
    assert outcome.left == client.entitlement(row.account, row.feature).left
    assert outcome.are_days_exact
    assert outcome.over_from == watched.first_day(watched.overage, row)
    assert outcome.refused_from == watched.first_day(watched.refusals, row)


@pytest.mark.parametrize("seed", rest_for_release(range(FIRST_SEED, FIRST_SEED + 40), 1))
def test_a_replay_equals_the_bills_of_a_server_that_has_had_the_plan(seed):
    rng = random.Random(seed)
    histories, zone = [History(rng, number) for number in range(HISTORIES)], rng.choice(["UTC", "Asia/Tokyo"])
    calls, rows = [call for history in histories for call in history.calls], []
    with Server(False, start=START) as server:
        define(server.client, histories, zone)
        live(server, calls, (watched := Watched(server.client, zone)).use)
        for history in histories:
            found = server.client.plans.what_if(history.draft, months=history.months)
            changed = {
                code
                for code in ("api", "ai")
                if history.plan.features.get(code) != history.draft.features.get(code)
            }
            assert {(row.account, row.feature) for row in found.accounts} == {
                (history.account, one) for one in changed
            }
            assert {one.kind for one in found.unknown} <= {"refused", "window"}
            for row in found.accounts:
                assert len(row.actual.months) == history.months + 1
                check(server, watched, row, row.actual)
            if found.accounts:
                rows += found.accounts
                start = found.accounts[0].what_if.months[0].period.start
                calls.append((max(start, START), "migrate", (history.draft,), {}))
            assert server.client.plans.get(history.plan.code).version == 1
    with Server(False, start=START) as server:
        define(server.client, histories, zone)
        live(server, calls, (watched := Watched(server.client, zone)).use)
        for row in rows:
            check(server, watched, row, row.what_if)
