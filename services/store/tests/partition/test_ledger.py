"""The ledger beside a plain model of what accounts may use, through crashes, lost leaderships and
checkpoints.
"""

from __future__ import annotations

import itertools
import random
from typing import Any

import msgspec
import pytest

from tallymark_protocol.definitions.features import (
    UNLIMITED,
    FeatureRecord,
    change_event,
    encode_feature,
    grant_event,
    grants_metric,
    grants_schema,
)
from tallymark_protocol.definitions.metrics import Part, make_record
from tallymark_protocol.definitions.voids import PLACE, STORED, copy_properties
from tallymark_protocol.errors import Reason
from tallymark_protocol.model import AggType, Allowance, Draw, Event, Feature
from tallymark_protocol.periods.boundaries import month_of, window_of
from tallymark_protocol.periods.zones import TIME_END_NS, transitions
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.engine.backlog import Backlog
from tallymark_store.engine.logged_runs import replay
from tallymark_store.fold.rules import V6_VOID_REFUNDS, VERSION
from tallymark_store.wal import RecordKind

from ..payload_builder import event
from ..store_driver import BASE, DAY, Driver, metric

HOUR = DAY // 24
ZONE = transitions("Europe/Berlin")
CALLS, TOKENS, OTHER = (
    metric(11, code="calls"),
    metric(12, code="tokens", agg_type=AggType.SUM),
    metric(13, code="other"),
)
VOIDS = {  # the copies of voided events, by metric
    "calls": metric(14, code="tallymark.part.calls"),
    "tokens": metric(15, code="tallymark.part.tokens", agg_type=AggType.SUM),
}
RATES = {
    "large": 12,
    "": 2,
    "free": 0,
    "größer": 5,
    "small": 1,
    "largest": 40,
}  # of tokens; 3 for other models
FEATURE = Feature(
    "api",
    draws=[Draw("calls"), Draw("tokens", by="model", rates=RATES, otherwise=3)],
    default=Allowance(20),
    time_zone="Europe/Berlin",
)
RECORD = FeatureRecord(uid=20, version=1, feature=FEATURE, metrics=[11, 12], zone=ZONE)
GRANTS = make_record(20, grants_schema(FEATURE, None))


class Grant:
    """A grant as the model has it."""

    def __init__(self, terms: Event, append_ns: int, number: int) -> None:
        properties = terms.properties
        self.amount = None if properties.get("amount") == "unlimited" else terms.value
        self.every = properties.get("every")
        self.starts = append_ns
        self.expires = TIME_END_NS
        self.number = number
        self.window = self.window_at(append_ns)
        self.used = self.beyond = 0

    def window_at(self, now: int) -> tuple[int, int]:
        if self.every is None:
            return self.starts, TIME_END_NS
        found = window_of(self.starts, self.every, now, ZONE)  # type: ignore[arg-type]
        return found.start_ns, found.end_ns

    def renew(self, now: int) -> None:
        if self.window != self.window_at(now):
            self.window, self.used, self.beyond = self.window_at(now), 0, 0

    def left(self) -> int:
        return 2**100 if self.amount is None else max(self.amount - self.used, 0)


class Default(Grant):
    """The feature's default allowance of an account."""

    def __init__(self) -> None:
        self.amount, self.starts, self.expires, self.number = 20, 0, TIME_END_NS, -1
        self.window, self.used, self.beyond = (0, 0), 0, 0

    def window_at(self, now: int) -> tuple[int, int]:
        found = month_of(now, ZONE)
        return found.start_ns, found.end_ns


def with_default(in_force: list[Grant], grants: dict[Any, Grant]) -> list[Grant]:
    """Return grants with the default allowance, unless one of them that comes anew takes its place."""
    return in_force if any(grant.every for grant in in_force) else [*in_force, grants[None]]


def cost_of(sent: Event) -> int:
    """Return how much of the feature an event uses."""
    rate = RATES.get(sent.properties.get("model", "none"), 3)
    return {"calls": 1, "tokens": rate * int(sent.value), "other": 0}[sent.metric_code]


class Model:
    """What each account may use, by the plainest rules."""

    def __init__(self) -> None:
        self.grants: dict[int, dict[Any, Grant]] = {}

    def take(self, sent: Event, now: int, number: int) -> None:
        grants = self.grants.setdefault(int(sent.account_id), {None: Default()})
        if sent.metric_code == grants_metric("api"):
            changed = sent.properties.get("changes")
            if changed is None:
                grants[encode_event_id(sent.id or 0).hex()] = Grant(sent, now, number)
                return
            grant = grants[changed]
            grant.renew(now)
            if "amount" in sent.properties:
                amount = sent.properties["amount"]
                grant.amount = None if amount == "unlimited" else int(amount)
            if "expires_at" in sent.properties:
                grant.expires = now
            return
        cost = cost_of(sent)
        time = now if sent.timestamp is None else sent.timestamp
        in_force = [
            grant for key, grant in grants.items() if key is not None and grant.starts <= now < grant.expires
        ]
        chosen = with_default(in_force, grants)
        for grant in chosen:
            grant.renew(now)
        chosen = [grant for grant in chosen if grant.window[0] <= time]  # type: ignore[operator]
        chosen.sort(key=lambda grant: (min(grant.window[1], grant.expires), grant.starts, grant.number))
        for grant in chosen:
            part = min(cost, grant.left())
            if part > 0:
                grant.used += part
                cost -= part
        if cost > 0 and chosen:
            chosen[0].beyond += cost

    def give_back(self, voided: Event, stored: int, number: int, now: int) -> None:
        """Take back what an event had used, which was stored with a number."""
        grants = self.grants.setdefault(int(voided.account_id), {None: Default()})
        cost = cost_of(voided)
        time = stored if voided.timestamp is None else min(voided.timestamp, stored)  # type: ignore[type-var]
        granted = [
            grant
            for key, grant in grants.items()
            if key is not None and grant.number < number and grant.starts <= stored < grant.expires
        ]
        chosen = [
            grant
            for grant in with_default(granted, grants)
            if grant.window[0] <= time  # type: ignore[operator]
            and stored < min(grant.window[1], grant.expires)  # type: ignore[operator]
        ]
        chosen.sort(key=lambda grant: (min(grant.window[1], grant.expires), grant.starts, grant.number))
        for grant in chosen:
            part = min(max(cost, 0), grant.beyond)
            grant.beyond -= part
            cost -= part
        for grant in reversed([grant for grant in chosen if now < min(grant.window[1], grant.expires)]):
            part = min(max(cost, 0), grant.used)
            grant.used -= part
            cost -= part

    def balances(self, account: int, now: int) -> list[tuple[Any, ...]]:
        grants = self.grants.get(account, {None: Default()})
        for grant in grants.values():
            if min(now, grant.expires - 1) >= grant.window[1]:
                grant.renew(min(now, grant.expires - 1))
        return sorted(
            (
                grant.number,
                UNLIMITED if grant.amount is None else max(grant.amount, grant.used),
                grant.used,
                grant.beyond,
                grant.window,
            )
            for grant in grants.values()
        )


class Run:
    """A store and the model, which take the same random events."""

    def __init__(self, seed: int, *, version: int = VERSION) -> None:
        self.rng = random.Random(seed)
        self.driver = Driver(seed=seed)
        self.now = BASE
        self.sent: list[tuple[int, int, Event]] = []  # offset, append time, event
        self.bases: dict[int, int] = {}  # by an event's offset that of its record
        self.voided: set[int] = set()  # offsets
        self.sequence = 0
        self.driver.raise_rules(0, BASE, version)
        for record in (CALLS, TOKENS, OTHER, GRANTS, *VOIDS.values()):
            self.driver.schema(0, record, BASE)
        for record in (CALLS, TOKENS):
            voids = Part(VOIDS[record.schema.code].uid, "", subtracts=True, spans=[0, TIME_END_NS])
            self.driver.schema(0, msgspec.structs.replace(record, version=2, parts=[voids]), BASE)
        encoded = encode_feature(RECORD)
        self.driver.control(0, RecordKind.FEATURE, encoded, RECORD, BASE)  # type: ignore[arg-type]
        self.driver.sync()

    def store(self, events: list[Event]) -> list[int]:
        """Append events, and return their verdicts."""
        rows = [
            event(
                one.account_id,
                one.metric_code,
                value=one.value,
                time=one.timestamp,
                properties=one.properties,
                id=None if one.id is None else encode_event_id(one.id),
            )
            for one in events
        ]
        self.sequence += 1
        base = self.driver.partitions[0].log_end
        prepared = self.driver.append(
            0, rows, [(5, self.sequence, self.now, len(rows), self.sequence)], self.now
        )
        item = prepared.item
        assert item is not None
        verdicts = [0] * len(events) if item.verdicts is None else item.verdicts.tolist()
        for row, (one, verdict) in enumerate(zip(events, verdicts, strict=True)):
            if verdict == 0:
                self.sent.append((base + row, item.append_ns, one))
                self.bases[base + row] = base
        return verdicts

    def random_event(self) -> Event:
        rng, account = self.rng, self.rng.randrange(4)
        known = [
            e
            for _, _, e in self.sent
            if e.account_id == account and "every" in e.properties | {"every": e.id}
        ]
        granted = [
            e.id for e in known if e.metric_code == GRANTS.schema.code and "changes" not in e.properties
        ]
        kind = rng.random()
        drawing = [one for one in self.sent if one[2].metric_code in VOIDS and one[0] not in self.voided]
        if kind < 0.15 and drawing:
            offset, append_ns, one = rng.choice(drawing)
            self.voided.add(offset)
            return Event(
                one.account_id,
                VOIDS[one.metric_code].schema.code,
                one.value,
                append_ns if one.timestamp is None else one.timestamp,
                copy_properties(
                    one.properties, 0, offset, append_ns, "", [*one.properties][: rng.randrange(3)]
                ),
            )
        kind = rng.random()
        if kind < 0.08:
            every = rng.choice([None, "day", "month", "year"])
            amount = rng.choice([None, 0, 5, 30, 300])
            event_id = rng.getrandbits(40)
            return grant_event(account, "api", amount, every=every, id=event_id)  # type: ignore[arg-type]
        if kind < 0.12 and granted:
            terms: dict[str, Any] = {"amount": rng.choice([None, 0, 10, 100])}
            if rng.random() < 0.3:
                terms = {"expires_at": self.now}
            changed, event_id = rng.choice(granted), rng.getrandbits(40)
            return change_event(account, "api", changed, **terms, id=event_id)  # type: ignore[arg-type]
        time = None if rng.random() < 0.7 else self.now - rng.choice([0, HOUR, 3 * DAY, 40 * DAY])
        code, value = rng.choice([("calls", 7), ("tokens", rng.choice([-4, 0, 1, 9])), ("other", 2)])
        models = [*RATES, "larger", "smalL", "larg"]
        keys = rng.sample(["model", "mode", "area", "modell"], rng.randrange(4))
        return Event(account, code, value, time, {key: rng.choice(models) for key in keys})

    def lose_leadership(self) -> None:
        """Take uncommitted records back, and count them again as they are read from the log."""
        partition = self.driver.partitions[0]
        partition.demote()
        self.check(partition.applied)
        self.driver.backlogs[0] = Backlog()
        self.driver.wal.sync_all()
        replay(self.driver.wal, partition)
        partition.high_watermark = partition.log_end

    def check(self, end: int | None = None, accounts: int = 4) -> None:
        """Compare the first accounts with the model of the events below an offset."""
        model = Model()
        last = BASE
        known = {offset: (append_ns, one) for offset, append_ns, one in self.sent}
        for _, group in itertools.groupby(self.sent, lambda sent: self.bases[sent[0]]):
            events = list(group)
            append_ns = events[0][1]
            record = [(offset, one) for offset, _, one in events if end is None or offset < end]
            for _, copy in record:
                if PLACE in copy.properties:
                    offset = int(copy.properties[PLACE].removeprefix("0:"))
                    stored, voided = known[offset]
                    model.give_back(voided, stored, offset, append_ns)
            for offset, one in record:
                if PLACE not in one.properties:
                    model.take(one, append_ns, offset)
            if record:
                last = append_ns
        now = max(last, self.now if end is None else last)
        ledger = self.driver.partitions[0].judged.ledger
        for account in range(accounts):
            found = ledger.grant_balances(account, 0, now)
            assert sorted(
                (b.offset, b.amount, b.used, b.beyond, (b.window.start_ns, b.window.end_ns)) for b in found
            ) == (model.balances(account, now))


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.ci
def test_any_history_agrees_with_the_model(seed: int) -> None:
    """GRANT-1: each event uses up the right grants, once, whatever happens to leaderships, memory and
    files.
    """
    run = Run(seed)
    for _ in range(40):
        run.store([run.random_event() for _ in range(run.rng.choice((1, 1, 4, 30)))])
        run.check()
        step = run.rng.random()
        if step < 0.5:
            run.driver.sync()
            run.driver.check_digests()
        elif step < 0.65:
            run.lose_leadership()
            run.driver.check_digests()
        elif step < 0.75:
            run.driver.sync()
            run.driver.checkpoint(0)
            run.driver.crash()
            run.driver.check_digests()
        run.check()
        run.now += run.rng.choice((0, 1, HOUR, DAY, 20 * DAY))


@pytest.mark.ci
def test_grants_are_found_after_their_index_has_moved() -> None:
    """The index moves in the middle of a record, which is rolled back and counted again."""
    run, accounts = Run(1), 5_000
    ledger = run.driver.partitions[0].judged.ledger
    small = ledger.tables._index.table
    run.store([grant_event(account, "api", 100 + account, id="first") for account in range(accounts)])
    assert ledger.tables._index.table is not small
    run.store([Event(account, "calls") for account in range(accounts)])
    run.lose_leadership()
    run.check(accounts=accounts)
    run.driver.check_digests()


def test_a_grant_is_made_once_for_ever() -> None:
    """A payment's webhook that is repeated after the window of event ids grants nothing."""
    run = Run(1)
    paid = grant_event(1, "api", 100, id="payment-1")
    other = grant_event(1, "api", 200, id="payment-1")
    assert run.store([paid]) == [0]
    run.driver.sync()
    for _ in range(2):
        assert run.store([paid, other]) == [Reason.GRANTED_BEFORE, Reason.GRANT_CONFLICT]
        run.driver.sync()
        run.now += 400 * DAY
    assert run.store([grant_event(2, "api", 100, id="payment-1")]) == [0], "ids are those of one account"
    run.check()
    run.driver.check_digests()


def test_what_is_no_grant_is_refused() -> None:
    """Programs in other languages may send anything."""
    run = Run(1)
    code = GRANTS.schema.code
    bad = [
        Event(1, code, 5),
        Event(1, code, -5, id="a"),
        Event(1, code, 5, id="b", properties={"every": "week"}),
        Event(1, code, 5, id="c", properties={"expires_at": "soon"}),
        Event(1, code, 5, id="d", properties={"changes": "xyz"}),
        change_event(1, "api", "unknown", amount=5, id="e"),
    ]
    assert run.store([*bad, Event(1, "calls")]) == [*[Reason.INVALID_GRANT] * 5, Reason.UNKNOWN_GRANT, 0]
    run.check()


def test_a_window_that_is_over_says_when_the_next_one_ends() -> None:
    """Also where no event has begun the next one yet; and a lowered amount is in force then."""
    run = Run(1)
    run.store([grant_event(1, "api", 10, every="day", id="plan")])
    run.store([Event(1, "calls") for _ in range(8)])
    run.store([change_event(1, "api", "plan", amount=3, id="smaller")])
    ledger = run.driver.partitions[0].judged.ledger
    later = run.now + DAY + HOUR
    assert ledger.balance(1, 0, run.now, run.now)[:2] == (0, run.now + DAY)
    assert ledger.balance(1, 0, later, later)[:2] == (3, run.now + 2 * DAY)


def test_an_event_has_nothing_of_what_began_after_it() -> None:
    """Then it would use nothing up; and two grants without a limit are one."""
    run = Run(1)
    run.store([grant_event(1, "api", 10, id="old")])
    began, run.now = run.now, run.now + DAY
    run.store([grant_event(1, "api", 5, id="new")])
    ledger = run.driver.partitions[0].judged.ledger
    assert [ledger.balance(1, 0, run.now, time).left for time in (run.now, run.now - 1, began - 1)] == [
        35,
        30,
        20,
    ]
    run.store([grant_event(1, "api", None, id=name) for name in ("all", "everything")])
    assert ledger.balance(1, 0, run.now, run.now).left == UNLIMITED


@pytest.mark.parametrize(("version", "left"), [(V6_VOID_REFUNDS, 6), (VERSION, 0)])
def test_voided_overage_gives_back_nothing_that_others_have_used(version: int, left: int) -> None:
    """Also once the grant that has the overage is over; but logs keep the meaning that they had."""
    run = Run(1, version=version)
    run.store([grant_event(1, "api", 30, id="credits")])
    run.store([grant_event(1, "api", 10, id="trial", expires_at=run.now + HOUR)])
    run.store([Event(1, "tokens", 20)])  # the default allowance and both grants
    run.store([Event(1, "tokens", 2)])
    offset, append_ns, _ = run.sent[-1]
    run.now += 2 * HOUR
    run.store(
        [Event(1, "tallymark.part.tokens", 2, append_ns, {PLACE: f"0:{offset}", STORED: str(append_ns)})]
    )
    assert run.driver.partitions[0].judged.ledger.balance(1, 0, run.now, run.now).left == left


def test_a_voided_event_gives_back_to_a_plan_that_ended_before_it() -> None:
    """The plan's end became known late, and the event used the plan: the default allowance stays as it
    was.
    """
    run = Run(1)
    run.store([Event(1, "tokens", 5)])
    run.store([grant_event(1, "api", 100, every="month", id="plan")])
    ended, run.now = run.now + HOUR, run.now + 2 * HOUR
    run.store([Event(1, "tokens", 4)])
    offset, append_ns, _ = run.sent[-1]
    run.now += HOUR
    run.store([change_event(1, "api", "plan", expires_at=ended, id="end")])
    ledger = run.driver.partitions[0].judged.ledger
    assert ledger.balance(1, 0, run.now, run.now).left == 5
    run.store(
        [Event(1, "tallymark.part.tokens", 4, append_ns, {PLACE: f"0:{offset}", STORED: str(append_ns)})]
    )
    assert ledger.balance(1, 0, run.now, run.now).left == 5
    run.check()
