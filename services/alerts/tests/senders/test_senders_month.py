"""A month of usage with late events reaches Stripe exactly once, whatever happens to the sender and to
Stripe's answers.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from tests.plugins.tiers import rest_for_release

from tallymark_alerts.senders.runs import reporter
from tallymark_protocol.messages import SenderBacklog

from ..alerts_virtual import BASE_NS, LoopClock, run_virtual
from .senders_fakes import MemoryOutlet, MemoryUsage, reporter_of, sender_from
from .stripe_account import DAY, HOUR, SECOND, StripeAccount

pytestmark = pytest.mark.ci

ACCOUNTS = 3
DAYS = 30
START_NS = BASE_NS // DAY * DAY


class Month:
    """A month of usage, and instances that report it and are killed at random moments."""

    def __init__(self, seed: int, *, is_corrected: bool, has_typos: bool) -> None:
        self.is_corrected = is_corrected  # whether usage moves from one hour to another
        self.has_typos = has_typos  # whether accounts have wrong customers for a time
        self.customers: dict[int, str] = {}
        self.heard_ns = 0  # as the coordinator has it
        self.rng = random.Random(seed)
        self.clock = LoopClock()
        self.usage = MemoryUsage(self.clock.now_ns)
        self.account = StripeAccount(self.clock.now_ns, calls_per_second=4)
        self.account.page_size = 100  # each new instance lists all subscriptions
        self.faults = 0.0  # the fraction of requests with a fault
        self.outlet = MemoryOutlet(self.account, self.fault)
        self.usage.step = self.step
        self.sender = sender_from(START_NS)
        self.instances = [self.instance() for _ in range(2)]
        self.kills = 0
        self.moves = 0
        self.steps_left = 0  # until the running instances are killed; 0: they aren't
        if has_typos:
            self.account.customers = {f"cus_{account}" for account in range(1, ACCOUNTS + 1)}

    def instance(self) -> Any:
        return reporter_of(
            self.sender,
            self.usage,
            self.outlet,
            self.clock,
            customers=self.customers,
            seed=self.rng.getrandbits(32),
            heard_ns=self.heard_ns,
        )

    def fault(self) -> str:
        return self.rng.choice(["refused", "before", "after"]) if self.rng.random() < self.faults else ""

    async def step(self) -> None:
        """Be a moment at which a process may die, before or after a call has had its effect."""
        if self.steps_left:
            self.steps_left -= 1
            if not self.steps_left:
                self.kills += 1
                for task in self.running:
                    task.cancel()
        await asyncio.sleep(0)

    def use(self) -> None:
        """Store an hour's events, some of them late by up to a month, and some that take usage back."""
        now_ns = self.clock.now_ns()
        for account in range(1, ACCOUNTS + 1):
            for _ in range(self.rng.randrange(3)):
                age_ns = HOUR * (self.rng.randrange(24 * DAYS) if self.rng.random() < 0.1 else 0)
                value = self.rng.choice([1, 2, 7, 1_000, -1])
                self.usage.use(account, max(now_ns - age_ns, START_NS), value)
        if self.is_corrected and self.rng.random() < 0.05:
            self.move()
        if self.has_typos and self.rng.random() < 0.1:
            self.customers[self.rng.randrange(1, ACCOUNTS + 1)] = f"cus_typo{self.rng.randrange(3)}"
            self.account.looks_later = self.rng.random() < 0.7
        elif self.rng.random() < 0.2:
            self.customers.clear()
        if self.rng.random() < 0.1:  # a billing period ends in the middle of an hour
            ended_ns = now_ns - self.rng.randrange(3_600) * SECOND
            self.account.end_period(f"cus_{self.rng.randrange(1, ACCOUNTS + 1)}", ended_ns)

    def move(self) -> None:
        """Correct the time of some usage: the account's sum stays."""
        account = self.rng.randrange(1, ACCOUNTS + 1)
        hours = [hour for hour, (amount, events) in self.usage.used[account].items() if amount > 0 and events]
        if len(hours) > 1:
            self.moves += 1
            correct = self.rng.choice([self.usage.move, self.usage.replace])
            correct(account, *self.rng.sample(hours, 2))

    async def run_once(self) -> None:
        """Let one instance do a run, or two at once; perhaps they die in it."""
        self.steps_left = self.rng.randrange(1, 60) if self.rng.random() < 0.3 else 0
        chosen = self.instances if self.rng.random() < 0.2 else [self.rng.choice(self.instances)]
        self.running = [asyncio.create_task(self.later(one)) for one in chosen]
        ended = await asyncio.gather(*self.running, return_exceptions=True)
        for result in ended:
            if isinstance(result, asyncio.CancelledError):
                self.instances = [self.instance() for _ in range(2)]
            elif isinstance(result, BaseException):
                raise result

    async def later(self, instance: Any) -> None:
        """Do a run that begins in the middle of another one."""
        await asyncio.sleep(self.rng.random() * 5)
        await asyncio.gather(instance.run(self.usage.corrections), instance.follow())
        self.heard_ns = instance.progress.heard_ns

    def expected(self) -> dict[tuple[str, int], int]:
        """Return what every customer used in every hour."""
        return {
            (f"cus_{account}", hour): used[0]
            for account, hours in self.usage.used.items()
            for hour, used in hours.items()
            if used[0]
        }


async def prove(seed: int, *, is_corrected: bool = False, has_typos: bool = False) -> None:
    """Let a month pass, and compare both sides."""
    month = Month(seed, is_corrected=is_corrected, has_typos=has_typos)
    for hour in range(24 * DAYS):
        month.use()
        month.faults = 0.9 if hour % 168 < 12 else 0.1  # an outage of half a day each week
        await asyncio.sleep(3_600)
        await month.run_once()
    month.faults = 0.0
    month.customers.clear()
    for _ in range(4):  # the last hours, and reports that were left open
        await asyncio.sleep(3_600)
        month.steps_left = 0
        state = None
        for one in month.instances:
            await one.follow()
            state = (await one.run(month.usage.corrections)).state("snd", 6, owner="")
    assert state is not None
    assert (state.unclear, state.behind, state.expired) == ([], SenderBacklog(), SenderBacklog())
    assert month.account.sums() == month.expected()
    assert min(month.kills, month.account.repeats, month.account.limited) > 10
    assert (month.moves > 10) is is_corrected
    assert (len(month.account.rejected) > 10) is has_typos


@pytest.mark.parametrize("seed", rest_for_release(range(12), 3))
def test_a_month_reaches_stripe_exactly_once(seed: int) -> None:
    """The sums on both sides are equal for each customer and hour, after kills, lost answers, refusals and
    rate limits.
    """
    run_virtual(prove(seed))


@pytest.mark.long
@pytest.mark.parametrize("seed", rest_for_release(range(12), 1))
def test_a_month_of_many_accounts_does(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where many accounts have something to report, their hours are read in another way."""
    monkeypatch.setattr(reporter, "FEW", 0)
    run_virtual(prove(seed))


@pytest.mark.parametrize("seed", rest_for_release(range(6), 1))
@pytest.mark.parametrize("few", [reporter.FEW, 0])
def test_a_month_with_corrections_does(seed: int, few: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Events are amended, and loads replaced: usage moves from one hour to another while the sums stay."""
    monkeypatch.setattr(reporter, "FEW", few)
    run_virtual(prove(seed, is_corrected=True))


@pytest.mark.long
@pytest.mark.parametrize("seed", rest_for_release(range(6), 1))
def test_a_month_with_wrong_customers_does(seed: int) -> None:
    """Stripe refuses some reports at once and rejects others later, of which it names few."""
    run_virtual(prove(seed, has_typos=True))
