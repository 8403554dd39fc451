"""The customers of a small business.

Each step is a call of the SDK, and the same change of the facts that `bills.model` replays.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from zoneinfo import ZoneInfo

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Plan,
    Reason,
    Rollover,
)
from tallymark_protocol.errors import ErrorCode, TallymarkError

from ..bills.calendars import DAY, FIRST, HOUR, MINUTE, SECOND, Anchor, Months, Span
from ..bills.histories import ZONES, done
from ..bills.model import BASE, FEATURE, Facts, Grant, Usage
from ..bills.plan_steps import in_round
from ..bills.timelines import Fact, Version
from ..world.loop import SimulationError

RATES: Final = {"small": 1, "large": 3}  # by the declared dimension
SUM, UNIQUE, STORAGE, LIFETIME = METRICS = ("sum", "count_unique", "time_sum", "lifetime")
DIMENSIONS: Final = ("model", "member")


class Kept(NamedTuple):
    """What retention has left."""

    start: dt.datetime = FIRST  # of the oldest month
    daily_start: dt.datetime = FIRST  # of the oldest month with days
    sealed: dt.datetime = FIRST  # earlier changes are refused


@dataclass
class Business:
    """What all customers share. The simulation keeps `client`, `now`, `kept` and `is_full` current."""

    plan: Version
    began: dt.datetime
    now: dt.datetime
    trace: Callable[..., None]
    counts: Counter[str]
    explains: Callable[[str], bool]  # whether an error's message names a file that was damaged
    client: AsyncClient = field(init=False)
    kept: Kept = field(default_factory=Kept)
    is_full: bool = False  # whether the stores are at their memory limit

    async def done(self, call: Callable[..., Awaitable[Any]], *args: Any, **options: Any) -> Any:
        """Repeat a call until it is answered, also if it needs a damaged file that no replica can replace."""
        while True:
            try:
                return await done(call, *args, **options)
            except TallymarkError as error:
                if error.code != ErrorCode.PARTITION_DAMAGED or not self.explains(error.message):
                    raise
                self.trace("callers", "are refused: %s", error)
                self.counts["refused_for_damage"] += 1
                await asyncio.sleep(0.2)

    async def define(self) -> None:
        """Create the metrics, the feature and the plan."""
        client, plan = self.client, self.plan
        monthly: dict[str, Any] = {"period_type": PeriodType.CALENDAR}
        dimensions = [DimensionFilter(key="model", values=list(RATES)), DimensionFilter(key="member")]
        for schema in (
            MetricSchema(code=SUM, agg_type=AggType.SUM, filters=dimensions, **monthly),
            MetricSchema(code=UNIQUE, agg_type=AggType.COUNT_UNIQUE, **monthly),
            MetricSchema(code=STORAGE, agg_type=AggType.TIME_SUM, time_unit="hour", **monthly),
            MetricSchema(code=LIFETIME, agg_type=AggType.SUM, period_type=PeriodType.LIFETIME),
        ):
            await client.metrics.create(schema)
        draws = [Draw(SUM, by="model", rates=RATES, otherwise=1)]
        await client.features.create(Feature(FEATURE, draws, alert_at_percent=[50]))
        allowance = Allowance(plan.amount, limit="soft", rollover=Rollover(plan.cap, plan.months))
        await client.plans.create(Plan(plan.plan, {FEATURE: allowance}))


@dataclass
class MemberUsage(Usage):
    """An event with a value of the undeclared dimension."""

    member: str = ""


class Customer:
    """One account, from its signup on.

    Attributes:
        word: is a part of its name, and of all its ids and undeclared values.
        closed: the months whose bills are closed.
        ends: when it has left; None while it is active.
    """

    number: int

    def __init__(self, index: int, business: Business, rng: random.Random) -> None:
        self.word = f"customer <{index}>"
        self.name = f"name of {self.word}"
        self.facts = Facts((self.name,), [(business.began, RATES)], lasts=600 * DAY)
        self.closed: set[Span] = set()
        self.ends: dt.datetime | None = None
        self.is_erased = False
        self._business = business
        self._rng = rng
        self._has_plan = rng.random() < 0.7
        self._zone = rng.choice(ZONES) if self._has_plan or rng.random() < 0.5 else None
        day = business.now.astimezone(ZoneInfo(self._zone or "UTC")) - rng.randint(1, 7) * DAY
        self.starts = day.replace(hour=0, minute=0, second=0, microsecond=0).astimezone(dt.UTC)
        self._used_until = self.starts
        self._combinations: list[tuple[str, str]] = []  # that the store has accepted
        if self._zone is not None:
            self.facts.billing[self.name] = Months([(FIRST, Anchor(day.day, self._zone))])

    def months(self) -> list[Span]:
        """Return the months that have ended."""
        found = [self.facts.month(self.name, self.starts)]
        while found[-1][1] <= self._business.now:
            found.append(self.facts.month(self.name, found[-1][1]))
        return found[:-1]

    def name_of(self, month: Span) -> str:
        """Return the name of a month."""
        return self.facts.name(self.name, month)

    def level(self, time: dt.datetime) -> int:
        """Return the stored amount just before an instant."""
        return sum(one.value for one in self.facts.counting(STORAGE) if one.time < time)

    def groups(self, span: Span) -> Counter[tuple[str, str]]:
        """Return the sums of a range, by the values of both dimensions."""
        found = Counter[tuple[str, str]]()
        for one in self.facts.counting(SUM):
            found[one.model, one.member] += one.value * (span[0] <= one.time < span[1])
        return +found

    # ------------------------------------------------------------ coming and going

    async def sign_up(self) -> None:
        """Subscribe, or buy credits."""
        client, plan = self._business.client, self._business.plan
        self.number = await self._business.done(client.account_number, self.name, registers=True)
        self._business.trace(self.word, "signs up from %s in %s as %d", self.starts, self._zone, self.number)
        if self._has_plan:
            await self._business.done(
                client.subscribe, self.name, plan.plan, when=self.starts, time_zone=self._zone
            )
            self._add_fact("plan", self.starts, version=plan)
            return
        if self._zone is not None:
            day = self.starts.astimezone(ZoneInfo(self._zone)).date()
            await self._business.done(
                client.accounts.set_billing, self.name, day=day.day, time_zone=self._zone, since=f"{day}"
            )
        await self._grant(self.starts)

    def _add_fact(self, kind: str, when: dt.datetime, **more: Any) -> None:
        fact = Fact(kind, self._business.now, when, self._business.plan.plan, announced=when, **more)
        self.facts.subscriptions.setdefault((self.name, BASE), []).append(fact)

    async def leave(self) -> None:
        """Delete the stored data, and cancel."""
        business = self._business
        self.ends = business.now - 40 * MINUTE
        await self._send([self._event(STORAGE, self.ends, -self.level(business.now))])
        if self._has_plan:
            await business.done(business.client.cancel, self.name, business.plan.plan, when=self.ends)
            self._add_fact("cancellation", self.ends)
        business.counts["departures"] += 1

    # ------------------------------------------------------------ events

    def _instant(self, start: dt.datetime, end: dt.datetime) -> dt.datetime:
        """Return a second that no other event has; sometimes at the edge of a billing month or of a month in
        UTC.
        """
        rng = self._rng
        while True:
            time = start + rng.randrange((end - start) // SECOND) * SECOND
            if rng.random() < 0.15:
                edge = rng.choice((Months(), self.facts.months(self.name))).span(time)[0]
                time = edge + rng.choice((-3_600, -1, 0, 3_600)) * SECOND
            if (
                start <= time < end
                and not in_round(time)
                and all(one.time != time for one in self.facts.events)
            ):
                return time

    def _old_instant(self) -> dt.datetime:
        """Return an instant of the customer's whole life, or of its last three months."""
        end = self.ends or self._business.now - HOUR
        return self._instant(self._rng.choice((self.starts, max(self.starts, end - 90 * DAY))), end)

    def _event(self, metric: str, time: dt.datetime, value: int | None = None) -> MemberUsage:
        rng = self._rng
        values = {SUM: (1, 25), UNIQUE: (1, 5), STORAGE: (-3, 9), LIFETIME: (1, 99)}[metric]
        model, member = rng.choice(list(RATES)), f"member {rng.randrange(3)} of {self.word}"
        if self._business.is_full and self._combinations:
            model, member = rng.choice(self._combinations)
        name = f"event {len(self.facts.events)} of {self.word}"
        value = rng.randint(*values) if value is None else value
        event = MemberUsage(name, self.name, metric, time, value, model, counts=False, member=member)
        self.facts.events.append(event)
        return event

    async def _send(self, events: list[MemberUsage]) -> None:
        business = self._business
        sent = [
            Event(self.name, one.metric, one.value, one.time, self._properties(one), id=one.id)
            for one in events
        ]
        receipt = await business.done(business.client.ingest, sent)
        reasons = {one.index: one.reason for one in receipt.rejected}
        for index, event in enumerate(events):
            business.trace(self.word, "sends %s: %s", event, reasons.get(index))
            combination, reason = (event.model, event.member), reasons.get(index)
            is_new = event.metric == UNIQUE or (event.metric == SUM and combination not in self._combinations)
            if reason is Reason.MEMORY_FULL and not (business.is_full and is_new):
                raise SimulationError(f"YEAR-7: {event} is refused for lack of memory")
            if reason is not Reason.MEMORY_FULL:
                self._check_outcome(event, event.time, reason, is_for_age=reason is Reason.PERIOD_SEALED)
            event.counts = reason is None
            if event.counts and event.metric == SUM and is_new:
                self._combinations.append(combination)

    @staticmethod
    def _properties(event: MemberUsage) -> dict[str, str]:
        return {"model": event.model, "member": event.member} if event.metric == SUM else {}

    def _check_outcome(self, change: object, time: dt.datetime, refusal: object, *, is_for_age: bool) -> None:
        """Check that a change was refused if retention has sealed its time, and only then."""
        sealed = self._business.kept.sealed
        if (time < sealed) != (refusal is not None) or (refusal is not None and not is_for_age):
            raise SimulationError(f"YEAR-5: {change} is answered with {refusal!r}; changes begin at {sealed}")
        self._business.counts["changes_refused"] += refusal is not None

    async def _change(self, what: object, time: dt.datetime, call: Any, *args: Any, **options: Any) -> bool:
        """Make a call that changes the past from an instant on, and return whether it was accepted."""
        refusal = None
        try:
            await self._business.done(call, *args, **options)
        except (InvalidRequestError, NotFoundError) as error:
            refusal = error
        self._business.trace(self.word, "%s: %r", what, refusal)
        # Retention deletes the raw event that a void looks for.
        is_for_age = isinstance(refusal, NotFoundError) or "retain_" in str(refusal)
        self._check_outcome(what, time, refusal, is_for_age=is_for_age)
        return refusal is None

    async def use(self) -> None:
        """Send the usage since the last call."""
        rng, span = self._rng, (self._used_until, self._business.now - HOUR)
        self._used_until = span[1]
        metrics = (
            [SUM] * rng.randint(0, 4) + [UNIQUE] * rng.randint(0, 2) + rng.sample((STORAGE, LIFETIME), 1)
        )
        await self._send([self._event(metric, self._instant(*span)) for metric in metrics])

    async def use_today(self, *, takes: bool) -> None:
        """Send an event of the last hours. With `takes`, also take one."""
        business = self._business
        span = business.now - 2 * HOUR, business.now - HOUR
        await self._send([self._event(SUM, self._instant(*span))])
        if not takes:
            return
        event = self._event(SUM, self._instant(*span))
        options = {"id": event.id, "timestamp": event.time, "properties": self._properties(event)}
        event.counts = bool(await done(business.client.take, self.name, SUM, event.value, **options))
        business.counts["takes"] += event.counts

    # ------------------------------------------------------------ changes of the past

    async def send_late(self, month: Span) -> None:
        """Send an event of an ended month, if the customer was there."""
        start, end = max(month[0], self.starts), min(month[1], self.ends or month[1])
        if start + DAY < end:
            await self._send([self._event(SUM, self._instant(start, end))])

    async def change_past(self) -> None:
        """Make one change, often in a month that has left memory."""
        step = self._rng.choice((self._late, self._late, self._void, self._backdate, self._repeat_grant))
        if (time := await step()) is not None and time < self._business.now - 100 * DAY:
            self._business.counts[f"old{step.__name__}"] += 1

    def _may_change(self, metric: str) -> bool:
        return metric != STORAGE or self.ends is None  # a departed customer's level stays 0

    async def _late(self) -> dt.datetime | None:
        metric = self._rng.choice([SUM, SUM, *filter(self._may_change, METRICS)])
        event = self._event(metric, self._old_instant())
        await self._send([event])
        return event.time if event.counts else None

    async def _void(self) -> dt.datetime | None:
        if not (events := [one for one in self.facts.events if one.counts and self._may_change(one.metric)]):
            return None
        event = self._rng.choice(events)
        call, reason = self._business.client.void, f"asked by {self.word}"
        if not await self._change(
            f"the void of {event}", event.time, call, self.name, event.metric, id=event.id, reason=reason
        ):
            return None
        event.counts = False
        return event.time

    async def _backdate(self) -> dt.datetime | None:
        starts = max(self._old_instant().replace(minute=15, second=0), self.starts)
        return starts if await self._grant(starts) else None

    def _terms(self, position: int, grant: Grant) -> dict[str, Any]:
        name = f"grant {position} of {self.word}"
        return {"id": name, "starts_at": grant.starts, "expires_at": grant.expires, "limit": "soft"}

    async def _grant(self, starts: dt.datetime) -> bool:
        rng, position = self._rng, len(self.facts.grants)
        # No two grants expire at the same instant, so that their age doesn't matter.
        expires = starts + rng.choice((45, 200, 900)) * DAY + (1 + position) * SECOND
        grant = Grant(self.name, rng.randint(20, 60 if self._has_plan else 600), starts, expires)
        call, terms = self._business.client.grant, self._terms(position, grant)
        if is_made := await self._change(grant, starts, call, self.name, FEATURE, grant.amount, **terms):
            self.facts.grants.append(grant)
        return is_made

    async def _repeat_grant(self) -> dt.datetime | None:
        return (
            await self.repeat_grant(self._rng.randrange(len(self.facts.grants)))
            if self.facts.grants
            else None
        )

    async def repeat_grant(self, position: int) -> dt.datetime:
        """Check that an earlier grant is a duplicate, and return its start."""
        grant = self.facts.grants[position]
        try:
            found = await self._business.done(
                self._business.client.grant, self.name, FEATURE, grant.amount, **self._terms(position, grant)
            )
        except InvalidRequestError as error:
            found = error
        if found is not False:
            raise SimulationError(f"YEAR-6: the repeat of {grant} is answered with {found!r}")
        return grant.starts
