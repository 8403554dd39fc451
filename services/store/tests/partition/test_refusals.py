"""Refusals follow from the log: they take fixed memory, and outlast crashes, checkpoints and leaderships."""

from __future__ import annotations

import msgspec
import pytest

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import reserve_event
from tallymark_protocol.errors import Reason
from tallymark_protocol.messages import RefusalRow
from tallymark_protocol.model import Allowance, Cap, Event
from tallymark_store.checkpoints.checkpoint_contents import judge_parts
from tallymark_store.engine.logged_runs import replay
from tallymark_store.fold.rules import VERSION
from tallymark_store.partition.account_names import NamesChange, encode_names
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.refusals import Refusal, Refusals
from tallymark_store.wal import RecordKind

from .. import store_driver
from ..store_driver import BASE, DAY
from .test_usage_tracking import ACCOUNTS, HOUR, Run

CAPS = [
    Cap("hourly", 30, "hour"),
    Cap("member", 40, "day", per="member"),
    Cap("budget", 20, "month", counts="overage"),
]


def refuse(refusals, account, time_ns, cap="", amount=1):
    refusals.add(0, [Refusal(account, 0, RefusalRow(time_ns, amount, 0, 0, False, cap))])
    refusals.advance(1, time_ns)


def test_refusals_take_fixed_memory():
    """An account that hammers a limit drives no other out; `since` says what has been forgotten."""
    refusals = Refusals(5)
    refuse(refusals, 1, 10)
    for time_ns in range(11, 10_011):
        refuse(refusals, 2, time_ns, amount=2**80)
    found = refusals.refusals_of(2, 0, "api")
    assert (found.count, [row.time_ns for row in found.last]) == (10_000, list(range(10_010, 10_000, -1)))
    assert refusals.refusals_of(1, 0, "api").last == [RefusalRow(10, 1, 0, 0, is_reservation=False)]
    for account in range(3, limits.REFUSED_ACCOUNTS_MAX + 2):
        refuse(refusals, account, 20_000)
    found = [refusals.refusals_of(account, 0, "api") for account in (1, 2)]
    assert [(one.count, one.since_ns) for one in found] == [(0, 10), (10_000, 5)]


def test_yesterday_is_known_after_hundreds_of_refusals_today():
    refusals, today = Refusals(1), 100 * DAY
    for day in range(40, 99):
        refuse(refusals, 1, day * DAY)
    refuse(refusals, 1, today - 5, "daily")
    refuse(refusals, 1, today - 1, "daily")
    for number in range(500):
        refuse(refusals, 1, today + number, "daily" if number % 5 else "")
    days = [msgspec.structs.astuple(day) for day in refusals.refusals_of(1, 0, "api").days]
    assert days[:3] == [
        (today + 1, today + 499, 400, "daily", ""),
        (today, today + 495, 100, "", ""),
        (today - 5, today - 1, 2, "daily", ""),
    ]
    assert len(days) == limits.REFUSAL_DAYS_MAX
    assert refusals.counts(0) == {1: (561, today + 499)}
    assert refusals.counts(0, today - HOUR) == {1: (502, today + 499)}
    assert refusals.counts(0, today + DAY) == refusals.counts(1) == {}


def capped_run(seed=1):
    run = Run(seed, Allowance(100, "month", "soft", 30), version=VERSION)
    run.feature = msgspec.structs.replace(run.feature, caps=CAPS)
    run.put_feature(2, (4, 5))
    return run


def refused_take(run, account):
    event = Event(account, "tokens", 16, properties={"member": "ann"})
    assert run.store(event, takes=True) == Reason.LIMIT_REACHED


def random_event(run):
    rng = run.rng
    account, amount = rng.choice(ACCOUNTS), rng.choice((1, 3, 8, 20))
    properties = rng.choice(({"member": "ann"}, {"member": "ann"}, {"member": "bob"}, {}))
    if rng.random() < 0.2:
        return reserve_event(
            account, "api", amount, id=rng.randrange(10**6), seconds=3_600, properties=properties
        )
    time_ns = rng.choice((None, None, None, run.now - 2 * DAY))
    return Event(account, "tokens", amount, time_ns, properties, id=rng.choice((None, rng.randrange(30))))


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 30))])
def test_a_replica_finds_the_reasons_that_the_leader_has_found(seed):
    run = capped_run(seed)
    replica = Partition(0, dedup_window_ns=run.driver.window_ns, indexes=run.driver.wal.partitions)
    causes = set()
    for _ in range(120):
        run.wait(run.rng.choice((1, 1, 1, HOUR, DAY, 9 * DAY)))
        run.store(*(random_event(run) for _ in range(run.rng.choice((1, 1, 6)))), takes=True)
        if run.rng.random() < 0.5:
            run.driver.sync()
            replay(run.driver.wal, replica)
            for account in ACCOUNTS:
                found = run.partition.refusals.refusals_of(account, 0, "api")
                assert replica.refusals.refusals_of(account, 0, "api") == found
                causes.update(row.cap for row in found.last)
            assert replica.digest() == run.partition.digest()
    assert causes >= {"hourly", "member"}


def test_refusals_outlast_a_crash_behind_a_checkpoint():
    run = capped_run()
    refused_take(run, 1)
    run.driver.sync()
    run.driver.checkpoint(0)
    run.wait(HOUR)
    refused_take(run, 1)
    run.driver.sync()
    before = run.partition.refusals.refusals_of(1, 0, "api")
    assert (before.count, before.since_ns, before.last[0].cap_left) == (2, BASE, 30)
    run.driver.crash()
    assert run.partition.refusals.refusals_of(1, 0, "api") == before
    run.restart()
    assert run.partition.refusals.refusals_of(1, 0, "api") == before


def test_a_refusal_counts_once_though_its_leader_steps_down():
    run = capped_run()
    run.driver.sync()
    refused_take(run, 1)
    run.partition.demote()
    assert not run.partition.refusals.refusals_of(1, 0, "api").count
    run.driver.wal.sync_all()
    replay(run.driver.wal, run.partition)
    assert run.partition.refusals.refusals_of(1, 0, "api").count == 1


def test_an_erasure_removes_refusals_from_memory_and_checkpoints():
    run = capped_run()
    for account in (1, 2):
        refused_take(run, account)
    change = NamesChange(forgotten=[1], erased=[1])
    run.driver.control(0, RecordKind.NAMES, encode_names(change), change, run.now)
    assert run.store(Event(1, "tokens", 16), takes=True) == Reason.ACCOUNT_ERASED
    for step in (run.driver.sync, run.driver.crash, run.restart):
        step()
        assert list(run.partition.refusals.counts(0)) == [2]


def test_a_checkpoint_of_an_earlier_release_claims_no_earlier_refusals(monkeypatch):
    def without_refusals(partition):
        manifest, parts = judge_parts(partition)
        del parts["refusals"]
        return manifest, parts

    monkeypatch.setattr(store_driver, "judge_parts", without_refusals)
    run = capped_run()
    run.wait(HOUR)
    refused_take(run, 1)
    run.restart()
    found = run.partition.refusals.refusals_of(1, 0, "api")
    assert (found.count, found.since_ns) == (0, run.now)
