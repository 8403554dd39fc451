"""Compares what a cluster answers with the customers' facts."""

from __future__ import annotations

import datetime as dt
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from fractions import Fraction
from functools import partial
from typing import Any

from tallymark import Bill, BreakdownRow, InvalidRequestError, current_billing_period
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.periods.instants import from_ns

from ..bills.calendars import DAY, FIRST, MINUTE, NEVER, Months, Span
from ..bills.model import FEATURE, Drawn
from ..bills.readers import Figures, add_adjustment, all_adjustments, compare, of_bills
from ..world.loop import SimulationError
from .customers import DIMENSIONS, LIFETIME, METRICS, STORAGE, SUM, UNIQUE, Business, Customer


class Audit:
    """The checks of one business. Its methods raise SimulationError."""

    def __init__(self, business: Business, customers: list[Customer]) -> None:
        self._business = business
        self._customers = customers
        self._closed: dict[tuple[int, dt.datetime], Bill] = {}  # as they were first seen

    async def _read(self, what: str, span: Span, kept: dt.datetime, call: Any, *, goes: bool = True) -> Any:
        """Return the answer about a range, or None where retention may refuse it.

        The range is answered if it begins at `kept` or later. With `goes`, it is refused if it ends well
        before.
        """
        try:
            found = await self._business.done(call)
        except InvalidRequestError as error:
            if error.code != ErrorCode.EVENTS_DROPPED or span[0] >= kept:
                raise SimulationError(f"YEAR-5: {what} of {_text(span)} is refused: {error}") from error
            self._business.counts["reads_refused"] += 1
            return None
        if goes and span[1] <= kept - 2 * DAY:
            raise SimulationError(f"YEAR-5: {what} of {_text(span)} is deleted, and answered with {found}")
        return found

    # ------------------------------------------------------------ bills

    async def bills(self, name: str) -> list[Bill]:
        """Return the bills of a month."""
        return [one async for one in self._business.client.bills(name, group_by=DIMENSIONS)]

    async def check_bills(self, names: Iterable[str], *, are_just_closed: bool = False) -> None:
        """Check the ended bills of some months, with their adjustments."""
        adjusted: dict[tuple[int, dt.datetime], Figures] = {}
        for subject, one in await self._business.done(all_adjustments, self._business.client, METRICS):
            key = one.change.account_id, from_ns(one.change.end_ns)
            add_adjustment(adjusted.setdefault(key, Figures()), subject, one)
        drawn = {one: one.facts.replay().drawn for one in self._customers}
        for name in names:
            span = Months().span(dt.datetime.fromisoformat(f"{name}-01T00:00Z"))
            kept = self._business.kept.start
            found = await self._read("the bills", (span[0], span[0] + DAY), kept, partial(self.bills, name))
            if found is None:
                continue
            bills = {(one.account_id, one.period.end): one for one in found if one.state != "running"}
            for customer in self._customers:
                for month in (one for one in customer.months() if customer.name_of(one) == name):
                    key = customer.number, month[1]
                    bill = bills.pop(key, None)
                    is_new = are_just_closed and key not in self._closed and key not in adjusted
                    self._check_unchanged(customer, month, bill)
                    self._check_lines(customer, month, bill, adjusted.get(key, Figures()), drawn[customer])
                    if bill is not None and (is_new or bill.state == "ended"):
                        groups = next((one.groups for one in bill.usage if one.metric_code == SUM), [])
                        if groups is not None or not customer.is_erased:
                            _compare_groups("BILL-1", customer, month, groups)
            compare("BILL-1", f"nobody in {name}", of_bills(list(bills.values())), Figures())

    def _check_unchanged(self, customer: Customer, month: Span, bill: Bill | None) -> None:
        key, is_closed = (customer.number, month[1]), month in customer.closed
        if bill is not None and (bill.state, bill.period.start) != (
            "closed" if is_closed else "ended",
            month[0],
        ):
            raise SimulationError(f"BILL-1: {customer.word} has {bill} for {_text(month)}")
        first = self._closed.get(key, bill)
        if is_closed and bill is not None:
            self._closed[key] = first
        # An erasure takes the name and the undeclared values away.
        if first != bill and not (customer.is_erased and bill and of_bills([first]) == of_bills([bill])):
            raise SimulationError(f"BILL-2: a closed bill of {customer.word} was {first}, and is {bill}")

    def _check_lines(
        self, customer: Customer, month: Span, bill: Bill | None, adjusted: Figures, drawn: list[Drawn]
    ) -> None:
        found, expected = of_bills([] if bill is None else [bill], with_adjustments=False), Figures()
        for entry, amount in adjusted.items():
            found.add(*entry, amount)
        totals = {metric: customer.facts.total(customer.name, metric, month) for metric in METRICS}
        for subject, amount in (totals | _feature_usage(drawn, month)).items():
            expected.add(str(customer.number), subject, month[1], amount)
        compare("BILL-3" if month in customer.closed else "BILL-1", customer.word, found, expected)

    # ------------------------------------------------------------ totals and balances

    async def check_month(self, customer: Customer, month: Span) -> None:
        """Check a customer's totals and level in one of its months."""
        client, kept, number = self._business.client, self._business.kept, customer.number

        def read(what: str, kept: dt.datetime, call: Callable[..., Any], **options: Any) -> Awaitable[Any]:
            # A month without events has nothing to delete, and may be answered with 0.
            is_used = any(month[0] <= one.time < month[1] for one in customer.facts.counting(what))
            asked, goes = partial(call, number, what, month, **options), is_used and what in {SUM, UNIQUE}
            return self._read(f"{what} of {customer.word}", month, kept, asked, goes=goes)

        for metric in METRICS:
            # A month of a lifetime metric is a sum of days.
            if usage := await read(
                metric, kept.daily_start if metric == LIFETIME else kept.start, client.query
            ):
                expected = customer.facts.total(customer.name, metric, month)
                _compare(f"{metric} in {_text(month)}", customer, Fraction(usage.total or 0), expected)
                if metric == STORAGE:
                    _compare(
                        f"the level at {month[1]}", customer, usage.value.amount, customer.level(month[1])
                    )
        if (
            rows := await read(SUM, kept.daily_start, client.breakdown, group_by=_known_keys(customer))
        ) is not None:
            _compare_groups("YEAR-1", customer, month, rows)

    async def check_present(self, customer: Customer) -> None:
        """Check what depends on a customer's whole past: the balance, the level and the lifetime total."""
        client, now = self._business.client, self._business.now + MINUTE
        if not customer.is_erased:
            left = (await self._business.done(client.entitlement, customer.number, FEATURE)).left
            _compare("the balance", customer, left, customer.facts.left(customer.name, now))
        usage = await self._business.done(client.query, customer.number, STORAGE, current_billing_period())
        _compare("the level", customer, usage.value.amount, customer.level(now))
        usage = await self._business.done(client.query, customer.number, LIFETIME, current_billing_period())
        _compare(
            "the lifetime total",
            customer,
            usage.total,
            customer.facts.total(customer.name, LIFETIME, (FIRST, NEVER)),
        )

    async def check_all_accounts(self, time: dt.datetime) -> None:
        """Check the sum of all accounts in the calendar month that has an instant."""
        span, kept = Months().span(time), self._business.kept
        call = partial(self._business.client.query, None, SUM, span)
        if usage := await self._read("the sum of all accounts", span, kept.daily_start, call, goes=False):
            expected = sum(one.groups(span).total() for one in self._customers)
            if usage.total != expected:
                raise SimulationError(
                    f"YEAR-1: all accounts have {usage.total} in {_text(span)}, not {expected}"
                )


def _text(span: Span) -> str:
    return f"{span[0]:%F %R} to {span[1]:%F %R}"


def _feature_usage(drawn: list[Drawn], month: Span) -> dict[str, int]:
    own = [one for one in drawn if month[0] <= one.time < month[1]]
    return {"included": sum(one.included for one in own), "over": sum(one.over for one in own)}


def _compare(what: str, customer: Customer, found: object, expected: object, rule: str = "YEAR-1") -> None:
    if found != expected:
        raise SimulationError(f"{rule}: {what} of {customer.word} is {found}, not {expected}")


def _known_keys(customer: Customer) -> Sequence[str]:
    """Return the dimensions whose values are kept: an erasure leaves only the declared one."""
    return DIMENSIONS[:1] if customer.is_erased else DIMENSIONS


def _compare_groups(rule: str, customer: Customer, month: Span, rows: Sequence[BreakdownRow] | None) -> None:
    found, expected, keys = Counter[Any](), Counter[Any](), _known_keys(customer)
    for row in rows or ():
        found[tuple(row.group[key] for key in keys)] += row.value.sum
    for group, amount in customer.groups(month).items():
        expected[group[: len(keys)]] += amount
    _compare(f"the groups in {_text(month)}", customer, found, expected, rule)
