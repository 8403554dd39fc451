"""A customer with random terms that asks for the same usage each week, and holds its estimates to the facts.

It knows no rule of the ledger: the facts are the answers to its takes. All terms change at midnight in UTC,
and each take has one unit, so an estimate must be right to the unit and to the day.
"""

from __future__ import annotations

import datetime as dt
import random
from collections import Counter
from typing import NamedTuple

from tallymark import Allowance, AsyncClient, Cap, Entitlement, Event, Plan, Rollover

from ..bills.calendars import DAY
from ..world.loop import SimulationError

FEATURE, METRIC = "api", "calls"
# A weekly pattern needs two weeks of usage. If they begin with an idle weekend, the Friday before it shows
# whether a limit had blocked the account.
STEADY_DAYS = 16
_DAYS = {"day": 1, "week": 7, "month": 30, "year": 60}  # the days of usage that an amount roughly covers


class Day(NamedTuple):
    """What has become of one day's takes."""

    served: int
    has_run_out: bool  # some unit was overage, or was refused for lack of grants or by a budget
    caps: set[str]  # the caps that have refused


class Reading(NamedTuple):
    """An estimate from the start of a day."""

    day: dt.datetime
    entitlement: Entitlement
    month_used: int
    cap_ends: dict[str, dt.datetime]  # of the running windows of the weekly and monthly caps on usage
    has_credits: bool


class Customer:
    """One account."""

    def __init__(self, name: str, rng: random.Random) -> None:
        self.name, self._rng = name, rng
        pace = rng.randint(6, 20)
        self._week = rng.choice(([pace] * 7, [pace] * 5 + [0, 0], [rng.randint(4, 20) for _ in range(7)]))
        self._days: dict[dt.datetime, Day] = {}
        self._readings: list[Reading] = []
        self.terms: list[object] = [self._week]  # for the trace

    def past_events(self, today: dt.datetime) -> list[Event]:
        """Return three weeks of usage, up to and including today."""
        days = (today - number * DAY for number in range(21))
        return [Event(self.name, METRIC, self._week[day.weekday()], day) for day in days]

    def _amount(self, days: int) -> int:
        return max(round(sum(self._week) / 7 * days * self._rng.uniform(0.4, 1.4)), 1)

    def _caps(self, fraction: float) -> list[Cap]:
        caps = [Cap(every, self._amount(_DAYS[every]) + 3, every) for every in ("day", "week", "month")]
        caps.append(Cap("budget", self._amount(4), "month", counts="overage"))
        return [cap for cap in caps if self._rng.random() < fraction * (2 if cap.counts == "overage" else 1)]

    async def _new_plan(self, client: AsyncClient, kind: str = "base") -> str:
        rng = self._rng
        every, limit = rng.choice(["month"] * 5 + ["day", "year"]), rng.choice(("hard", "soft"))
        rollover = Rollover(rng.choice((None, self._amount(10))), rng.choice((None, 1, 2)))
        allowance = Allowance(
            self._amount(_DAYS[every]) // (1 if kind == "base" else 4),
            every,
            limit,
            rng.choice((None, self._amount(5))) if limit == "soft" else None,
            rollover=rollover if every == "month" and rng.random() < 0.5 else None,
            caps=self._caps(0.15),
            trial_overage=rng.choice((None, 0, self._amount(3))) if limit == "soft" else None,
        )
        plan = Plan(
            f"{self.name}-{len(self.terms)}",
            {FEATURE: allowance},
            kind=kind,
            on_upgrade=rng.choice((None, "prorated")),
        )
        self.terms.append(plan)
        await client.plans.create(plan)
        return plan.code

    async def sign_up(self, client: AsyncClient, today: dt.datetime) -> None:
        """Give the account its terms, including changes that are scheduled."""
        rng = self._rng

        def later() -> dt.datetime:
            return today + rng.randint(3, 50) * DAY

        async def call(method, *arguments, **options) -> None:
            self.terms.append((method.__name__, arguments, options))
            await method(self.name, *arguments, **options)

        if rng.random() < 0.85:
            trial = {"trial_days": rng.choice((7, 14, 45)), "after_trial": "continue"}
            options = rng.choice(({}, {"billing_day": rng.randint(1, 31)}, trial))
            await call(client.subscribe, await self._new_plan(client), when=today, **options)
            if rng.random() < 0.25:
                options = rng.choice(({}, {"anchor": today - 9 * DAY}))
                await call(client.subscribe, await self._new_plan(client, "add_on"), when=today, **options)
            if (choice := rng.random()) < 0.25:
                await call(client.subscribe, await self._new_plan(client), when=later())
            elif choice < 0.35:
                await call(client.cancel, when=later())
        for _ in range(rng.choice((0, 0, 1, 1, 2))):
            options = rng.choice(
                ({}, {"expires_at": later()}, {"expires_at": later()}, {"starts_at": later()})
            )
            await call(client.grant, FEATURE, self._amount(10), id=str(len(self.terms)), **options)
        for cap in self._caps(0.08):
            await call(client.caps.set, FEATURE, cap, expires_at=rng.choice((None, later())))

    async def read(self, client: AsyncClient, today: dt.datetime) -> Entitlement:
        """Read the estimate, and keep it if no limit has disturbed the pace."""
        found = await client.entitlement(self.name, FEATURE)
        if all(
            one.served == self._week[day.weekday()] for day, one in list(self._days.items())[-STEADY_DAYS:]
        ):
            month = await client.entitlement(self.name, FEATURE, period="current")
            caps = await client.caps.list(self.name, FEATURE)
            ends = {one.cap.code: one.resets_at for one in caps if one.cap.code in {"week", "month"}}
            grants = await client.grants(self.name, FEATURE)
            has_credits = any(
                one.left and one.every is None and not one.expires_at and one.starts_at < found.as_of
                for one in grants
            )
            self._readings.append(Reading(today, found, month.included + month.over, ends, has_credits))
        return found

    async def use(self, client: AsyncClient, today: dt.datetime, left: int) -> None:
        """Take today's usage, unit by unit. `left` is what the grants had left before."""
        events = [Event(self.name, METRIC, 1) for _ in range(self._week[today.weekday()])]
        answers = await client.take_all(events) if events else []
        served, caps = sum(map(bool, answers)), {one.cap for one in answers if not one}
        self._days[today] = Day(served, left < len(events) and left <= served, caps)

    def check(self) -> Counter[str]:
        """Check all kept estimates as far as their time has come, and return the numbers of checks."""
        counts = Counter[str]()
        for reading in self._readings:
            estimate = reading.entitlement.estimate
            said = f"on {reading.day.date()}, {self.name} had {estimate}"
            days = {day: one for day, one in self._days.items() if day >= reading.day}
            if estimate.month_ends_at <= max(days) + DAY:
                counts["totals"] += 1
                total = reading.month_used + sum(
                    one.served for day, one in days.items() if day < estimate.month_ends_at
                )
                if total != estimate.month_total:
                    raise SimulationError(f"PACE-1: {said}, and the month ended at {total}")
            if estimate.has_run_out or not reading.entitlement.left:
                continue
            stops = (
                day
                for day, one in days.items()
                if one.has_run_out or any(day < reading.cap_ends.get(cap, day) for cap in one.caps)
            )
            stop, expected = next(stops, None), self.day_of_date(estimate.runs_out_at)
            is_foreseeable = stop and (reading.has_credits or stop < (reading.entitlement.resets_at or stop))
            if (expected and (stop or expected in days)) or is_foreseeable:
                counts["dates"] += 1
                if expected != stop:
                    raise SimulationError(f"PACE-2: {said}, and it ran out on {stop}")
        return counts

    def day_of_date(self, runs_out_at: dt.datetime | None) -> dt.datetime | None:
        """Return the first day with usage that a run-out date concerns."""
        day = runs_out_at and runs_out_at.replace(hour=0, minute=0, second=0, microsecond=0)
        while day and not self._week[day.weekday()]:
            day += DAY
        return day
