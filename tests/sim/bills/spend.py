"""BILL-8: random splits of spend, compared row by row with the model's cost of each event."""

from __future__ import annotations

import datetime as dt
import random
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from tallymark import AsyncClient, InvalidRequestError, Spend
from tallymark_protocol.errors import ErrorCode

from ..world.loop import SimulationError
from .calendars import DAY, TICK, Anchor, Span
from .histories import ZONES, History, done
from .model import FEATURE, MEMBERS, MODELS

_DIMENSIONS = ("model", "member")
_FILTERS = {"model": MODELS, "member": MEMBERS, "metric": ("sum",)}


class _Cost(NamedTuple):
    """What one event has cost, and whom."""

    amount: int
    time: dt.datetime
    group: dict[str, str]  # the account is the payer's number
    bill: Span
    name: str  # of the bill
    is_erased: bool


class _Query(NamedTuple):
    """The arguments of `client.spend`."""

    account: int | None
    period: Span | str  # a name only with `billed`
    billed: bool
    group_by: Sequence[str] = ()
    unit: str | None = None
    time_zone: str | None = None
    filters: dict[str, str] | None = None

    def selects(self, cost: _Cost) -> bool:
        wanted = (self.filters or {}) | ({} if self.account is None else {"account": str(self.account)})
        if not wanted.items() <= cost.group.items():
            return False
        if isinstance(self.period, str):
            return cost.name == self.period
        return self.period[0] <= (cost.bill[1] - TICK if self.billed else cost.time) < self.period[1]

    def bucket(self, time: dt.datetime) -> dt.date | None:
        """Return the first day of the calendar's day or month that has an instant."""
        day = time.astimezone(ZoneInfo(self.time_zone or "UTC")).date()
        return {None: None, "day": day, "month": day.replace(day=1)}[self.unit]


class SpendCheck:
    """Compares spend with the facts of one round. `numbers` has the accounts by name."""

    def __init__(
        self,
        client: AsyncClient,
        histories: list[History],
        numbers: dict[str, str],
        rng: random.Random,
        counts: Counter[str],
    ) -> None:
        self._client, self._numbers, self._rng, self._counts = client, numbers, rng, counts
        self._costs: list[_Cost] = []
        for history in histories:
            facts = history.facts
            for event in facts.drawing():
                last = facts.month(event.account, event.time)[1] - TICK
                bill = facts.month(payer := facts.payer(event.account, last), last)
                group = {"account": numbers[payer], "metric": event.metric, "member": ""} | event.properties
                is_erased = history.is_erased and event.account == facts.accounts[1]
                self._costs.append(
                    _Cost(facts.cost(event), event.time, group, bill, facts.name(payer, bill), is_erased)
                )
        self._erased = {numbers[name] for one in histories if one.is_erased for name in one.facts.accounts}

    async def check_bill(self, number: str, month: Span, used: int) -> None:
        """Split a bill that has, with its adjustments, the amount `used`."""
        if used or self._rng.random() < 0.2:
            found = await self._check(query := self._with_split(_Query(int(number), month, billed=True)))
            self._counts["split_bills"] += 1
            if found.used != used:
                raise SimulationError(f"BILL-8: {query} has {found.used}, and the bill {used}")

    async def check_others(self, count: int) -> None:
        """Split the spend of one account or all, in months, days and any ranges, also with filters."""
        rng = self._rng
        for cost in rng.choices(self._costs, k=count) if self._costs else ():
            day = cost.time.replace(hour=0, minute=0, second=0)
            first, last = sorted((cost.time, rng.choice(self._costs).time))
            exact = first, last + (TICK if first == last else rng.randrange(2) * TICK)
            period = rng.choice((cost.name, Anchor().span(day), (day - 40 * DAY, day + DAY), exact))
            query = _Query(rng.choice((None, int(cost.group["account"]))), period, isinstance(period, str))
            if rng.random() < 0.3:
                key = "metric" if self._has_erased(query) else rng.choice(sorted(_FILTERS))
                query = query._replace(filters={key: rng.choice(_FILTERS[key])})
            try:
                found = await self._check(query := self._with_split(query))
            except InvalidRequestError as error:
                is_whole = query.billed or period == Anchor().span(day)
                may_divide_days = query.account is not None if query.filters else not is_whole
                if error.code != ErrorCode.EVENTS_DROPPED or not (
                    self._has_erased(query) and may_divide_days
                ):
                    raise SimulationError(f"BILL-8: {query} is refused: {error}") from error
                self._counts["refused_splits"] += 1
                continue
            if len(found.rows) > 2 and rng.random() < 0.3:
                cut = await self._ask(query, limit=2)
                if (cut.used, cut.rows) != (found.used, found.rows[:2]):
                    raise SimulationError(f"BILL-8: with a limit, {query} is {cut}, and without it {found}")

    def _has_erased(self, query: _Query) -> bool:
        return bool(self._erased) if query.account is None else str(query.account) in self._erased

    def _with_split(self, query: _Query) -> _Query:
        rng = self._rng
        keys = rng.sample(("account", "metric", *_DIMENSIONS), rng.randint(0, 4))
        if self._has_erased(query) and "account" not in keys:
            keys.append("account")
        unit = rng.choice((None, "day", "day", "month"))
        has_zone = unit == "day" or (unit == "month" and not query.billed)
        return query._replace(
            group_by=keys, unit=unit, time_zone=rng.choice((None, None, *ZONES)) if has_zone else None
        )

    async def _ask(self, query: _Query, **more: Any) -> Spend:
        return await done(self._client.spend, feature=FEATURE, **query._asdict(), **more)

    async def _check(self, query: _Query) -> Spend:
        found, costs = await self._ask(query), list(filter(query.selects, self._costs))
        # An erasure takes the properties of raw events, so only the sum of such a payer's rows is known.
        erased = {one.group["account"] for one in costs if one.is_erased}

        def key(group: dict[str, str], time: dt.datetime | None, bill: Span | None) -> str:
            group = {name: self._numbers.get(group[name], group[name]) for name in query.group_by}
            if group.get("account") in erased:
                return group["account"]
            return (
                f"{group} {bill if query.billed and query.unit == 'month' else time and query.bucket(time)}"
            )

        expected, rows = Counter[str](), Counter[str]()
        for cost in costs:
            expected[key(cost.group, cost.time, cost.bill)] += cost.amount
        for row in found.rows:
            span = row.period and (row.period.start, row.period.end)
            rows[key(row.group, span and span[0], span)] += row.used
        if query.filters:  # which doesn't find an erased account's days that can't be split
            for account in {one.group["account"] for one in costs if one.is_erased}:
                expected[account] = min(expected[account], rows[account])
        if len({(*one.group.values(), one.period) for one in found.rows if one.used > 0}) < len(found.rows):
            raise SimulationError(f"BILL-8: {query} has an empty or a repeated row: {found.rows}")
        if rows != expected or found.used != expected.total():
            raise SimulationError(
                f"BILL-8: {query} has {found.used} of {expected.total()}, with {dict(rows - expected)} "
                f"too much, and {dict(expected - rows)} too little"
            )
        order = [
            (one.period.start_ns, one.period.end_ns, -one.used) if one.period else (0, 0, -one.used)
            for one in found.rows
        ]
        if order != sorted(order):
            raise SimulationError(f"BILL-8: the rows of {query} are out of order: {found.rows}")
        self._counts.update(splits=1, spend_rows=len(found.rows))
        return found
