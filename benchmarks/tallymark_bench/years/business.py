"""A subscription business that replaces 5% of its customers each month, and its own record of what they used.

There are four metrics: a sum with a declared and an undeclared dimension, a count, a unique count and an
amount over time. One plan has two features, rollover and a daily cap. Each month has late events, voids and
top-ups.
"""

from __future__ import annotations

import datetime as dt
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Bill,
    Cap,
    DimensionFilter,
    Draw,
    Feature,
    MetricSchema,
    OperationType,
    Period,
    PeriodType,
    Plan,
    PropertySets,
    Rollover,
)
from tallymark_bench.harness.workloads import for_each
from tallymark_protocol.periods.boundaries import DAY_NS, SECOND_NS
from tallymark_protocol.periods.instants import from_ns, to_ns

Ints = npt.NDArray[np.int64]

HOUR_NS: Final = 3_600 * SECOND_NS
METRICS: Final = ("tokens", "calls", "users", "storage")
_FIRST_YEAR: Final = 2040
_MODELS: Final = ("small", "medium", "large")
_MEMBERS: Final = 5  # of a customer
_INCLUDED: Final = 32_000  # tokens a month
_CARRIED_MAX: Final = 20_000
_CARRIED_MONTHS: Final = 3
_ACTIVE_FRACTION: Final = 0.7  # of a customer's days
_BATCH: Final = 20_000
_CHECKED_MAX: Final = 500  # customers whose totals are read


def month_start_ns(month: int) -> int:
    """Return the first instant of a month. The first month is 1."""
    years, index = divmod(month - 1, 12)
    return to_ns(dt.datetime(_FIRST_YEAR + years, index + 1, 1, tzinfo=dt.UTC))


def month_name(month: int) -> str:
    """Return a month as calls name it."""
    return f"{from_ns(month_start_ns(month)):%Y-%m}"


class _Events(NamedTuple):
    customers: Ints
    times_ns: Ints


class Business:
    """The business. A customer is an index into its arrays.

    Attributes:
        accounts: the account number of each customer.
        active: the customers that have a subscription, the oldest first.
        customer_count: so far.
        event_count: so far.
    """

    def __init__(self, size: int, months: int) -> None:
        capacity = size + (months + 1) * max(size // 20, 1)
        self.accounts = np.zeros(capacity, np.uint64)
        self.active: Ints = np.zeros(0, np.int64)
        self.customer_count = self.event_count = 0
        self._size = size
        self._rng = np.random.default_rng(1)
        self._first_month = np.zeros(capacity, np.int64)
        self._gigabytes = np.zeros(capacity, np.int64)
        # By metric, month and customer. Storage is in gigabyte-seconds.
        self._used = {metric: np.zeros((months + 2, capacity), np.int64) for metric in METRICS}
        self._to_void: list[tuple[int, int, int]] = []  # customer, event id and value
        self._invoiced: dict[int, dict[int, tuple[int, ...]]] = {}  # by month and account

    def account(self, customer: int) -> int:
        """Return a customer's account number."""
        return int(self.accounts[customer])

    def _sample(self, customers: Ints, one_in: int) -> Ints:
        return self._rng.choice(customers, max(len(customers) // one_in, 1), replace=False)

    # ------------------------------------------------------------ a month

    async def define(self, client: AsyncClient) -> None:
        """Create the metrics, the features and the plan."""
        dimensions = [DimensionFilter(key="model", values=list(_MODELS)), DimensionFilter(key="member")]
        kinds: dict[str, dict[str, Any]] = {
            "tokens": {"agg_type": AggType.SUM, "filters": dimensions},
            "calls": {"agg_type": AggType.COUNT},
            "users": {"agg_type": AggType.COUNT_UNIQUE},
            "storage": {"agg_type": AggType.TIME_SUM, "time_unit": "second"},
        }
        for code, fields in kinds.items():
            await client.metrics.create(MetricSchema(code=code, period_type=PeriodType.CALENDAR, **fields))
        await client.features.create(Feature("ai", draws=[Draw("tokens")], alert_at_percent=[80, 100]))
        await client.features.create(Feature("api", draws=[Draw("calls")]))
        rollover, caps = Rollover(max=_CARRIED_MAX, months=_CARRIED_MONTHS), [Cap("daily", 10_000, "day")]
        allowances = {
            "ai": Allowance(_INCLUDED, limit="soft", rollover=rollover, caps=caps),
            "api": Allowance(1_000, limit="soft"),
        }
        await client.plans.create(Plan("pro", allowances))

    async def sign_up(self, client: AsyncClient, month: int) -> None:
        """Subscribe new customers from a month's first day on. Some customers buy credits."""
        start_ns, first = month_start_ns(month), self.customer_count
        self.customer_count += self._size - len(self.active)
        new = np.arange(first, self.customer_count)
        subscriptions = await for_each(
            lambda one: client.subscribe(f"customer-{one:07d}", "pro", when=start_ns), new.tolist()
        )
        self.accounts[new] = [one.account_id for one in subscriptions]
        self._first_month[new] = month
        self.active = np.concatenate([self.active, new])
        await for_each(
            lambda one: client.grant(self.account(one), "api", 500, id=f"top-up {month}", starts_at=start_ns),
            self._sample(self.active, 50).tolist(),
        )

    async def use(self, client: AsyncClient, month: int) -> None:
        """Send a month's usage, in its last hour. Some customers delete their storage, and cancel."""
        rng, start_ns, end_ns = self._rng, month_start_ns(month), month_start_ns(month + 1)
        rows, days = np.nonzero(
            rng.random((len(self.active), (end_ns - start_ns) // DAY_NS)) < _ACTIVE_FRACTION
        )

        def events(daily: int) -> _Events:
            times_ns = rng.integers(2 * 3_600, 22 * 3_600, daily * len(rows)) * SECOND_NS
            return _Events(self.active[rows].repeat(daily), start_ns + days.repeat(daily) * DAY_NS + times_ns)

        requests, first_id = events(3), self.event_count
        tokens = rng.integers(1, 1_000, len(requests.customers))
        await self._send_tokens(client, month, requests, tokens)
        voided = rng.choice(len(tokens), max(self._size // 500, 1), replace=False).tolist()
        self._to_void = [(requests.customers.item(one), first_id + one, tokens.item(one)) for one in voided]
        await self.send_calls(client, month, events(2))
        visits = events(1)
        members = visits.customers * _MEMBERS + rng.integers(0, _MEMBERS, len(visits.customers))
        await self._send(client, "users", visits, members, operations=OperationType.ADD)
        np.add.at(self._used["users"][month], np.unique(members) // _MEMBERS, 1)

        self._used["storage"][month] = self._gigabytes * ((end_ns - start_ns) // SECOND_NS)
        uploads = _Events(*(column[::7] for column in events(1)))
        await self._change_storage(client, month, uploads, rng.integers(1, 10, len(uploads.customers)))
        leaving = self._sample(self.active, 20)
        deletions = _Events(leaving, np.full(len(leaving), end_ns - 3 * HOUR_NS // 2))
        await self._change_storage(client, month, deletions, -self._gigabytes[leaving])
        await for_each(lambda one: client.cancel(self.account(one)), leaving.tolist())
        self.active = np.setdiff1d(self.active, leaving)

    async def close(self, client: AsyncClient, month: int) -> None:
        """Close a month."""
        await client.close_bills(month_name(month))

    def note_invoices(self, month: int) -> None:
        """Note what the bills of a month that was just closed must say for ever."""
        customers = np.flatnonzero(self._used["tokens"][month])
        columns = [self._used[metric][month, customers].tolist() for metric in METRICS]
        overages = [self.overages(one, month)[month] for one in customers.tolist()]
        lines = zip(*columns, overages, strict=True)
        self._invoiced[month] = dict(zip(self.accounts[customers].tolist(), lines, strict=True))

    async def correct(self, client: AsyncClient, month: int) -> None:
        """Send late events for a closed month, and void some of its events."""
        await self.send_late(client, month, self._sample(self.active, 100), 700)
        for customer, event_id, tokens in self._to_void:
            await client.void(self.account(customer), "tokens", id=event_id, reason="sent by mistake")
            self._used["tokens"][month, customer] -= tokens

    async def send_late(self, client: AsyncClient, month: int, customers: Ints, tokens: int) -> None:
        """Send an event of an ended month for each of some customers."""
        times_ns = np.full(len(customers), month_start_ns(month + 1) - 3 * HOUR_NS)
        await self._send_tokens(client, month, _Events(customers, times_ns), np.full(len(customers), tokens))

    async def send_calls(self, client: AsyncClient, month: int, events: tuple[Ints, Ints]) -> None:
        """Send calls, given their customers and times."""
        await self._send(client, "calls", _Events(*events), np.ones(len(events[0]), np.int64))
        np.add.at(self._used["calls"][month], events[0], 1)

    async def _send_tokens(self, client: AsyncClient, month: int, events: _Events, tokens: Ints) -> None:
        kinds = _MEMBERS * len(_MODELS)
        labels = events.customers * kinds + self._rng.integers(0, kinds, len(tokens))
        await self._send(client, "tokens", events, tokens, labels)
        np.add.at(self._used["tokens"][month], events.customers, tokens)

    async def _change_storage(self, client: AsyncClient, month: int, events: _Events, changes: Ints) -> None:
        await self._send(client, "storage", events, changes)
        np.add.at(self._gigabytes, events.customers, changes)
        seconds = (month_start_ns(month + 1) - events.times_ns) // SECOND_NS
        np.add.at(self._used["storage"][month], events.customers, changes * seconds)

    async def _send(
        self,
        client: AsyncClient,
        metric: str,
        events: _Events,
        values: Ints,
        labels: Ints | None = None,
        **options: Any,
    ) -> None:
        for first in range(0, len(values), _BATCH):
            part = slice(first, first + _BATCH)
            count = len(values[part])
            receipt = await client.ingest_columns(
                metric,
                account_ids=self.accounts[events.customers[part]],
                timestamps_ns=events.times_ns[part],
                values=values[part],
                ids=np.arange(self.event_count, self.event_count + count),
                properties=None if labels is None else _properties_of(labels[part]),
                **options,
            )
            if receipt.n_stored != count:
                raise RuntimeError(
                    f"{count - receipt.n_stored} events weren't stored: {receipt.rejected[:1]}"
                )
            self.event_count += count

    # ------------------------------------------------------------ what is right

    def customers_of(self, month: int) -> Ints:
        """Return the customers that had usage in a month, those that are still active first."""
        customers = np.flatnonzero(self._used["tokens"][month])
        return customers[np.argsort(~np.isin(customers, self.active), kind="stable")]

    def overages(self, customer: int, last_month: int) -> dict[int, int]:
        """Return a customer's tokens beyond the allowance by month, by the manual's rules of rollover."""
        found, left = {}, dict[int, int]()  # what is left of each month's allowance, the oldest first
        for month in range(self._first_month.item(customer), last_month + 1):
            left[month] = _INCLUDED
            found[month] = _take(left, self._used["tokens"].item(month, customer))
            left.pop(month - _CARRIED_MONTHS, None)
            _take(left, max(sum(left.values()) - _CARRIED_MAX, 0))
        return found

    async def wrong_figures(self, client: AsyncClient) -> list[str]:
        """Compare the noted months' closed bills with the invoices, and their totals with all events."""
        wrong = []
        for month, invoices in self._invoiced.items():
            name = month_name(month)
            bills = {
                one.account_id: _lines_of(one) async for one in client.bills(name) if one.state == "closed"
            }
            wrong += [
                f"the bill of account {account} for {name} has {bills.get(account)}, not {lines}"
                for account, lines in invoices.items()
                if bills.get(account) != lines
            ]
            for metric in METRICS:
                wrong += await self._wrong_totals(client, metric, month)
        return wrong

    async def _wrong_totals(self, client: AsyncClient, metric: str, month: int) -> list[str]:
        customers = self.customers_of(month)[:_CHECKED_MAX].tolist()
        period, used = Period(month_start_ns(month), month_start_ns(month + 1)), self._used[metric][month]
        answers = await for_each(lambda one: client.query(self.account(one), metric, period), customers)
        return [
            f"account {self.account(one)} has {answer.total} {metric} in {month_name(month)}, not {used[one]}"
            for one, answer in zip(customers, answers, strict=True)
            if int(answer.total or 0) != used[one]
        ]


def _take(left: dict[int, int], amount: int) -> int:
    """Take an amount from what expires first. Return the part that nothing covers."""
    for month, rest in left.items():
        left[month], amount = max(rest - amount, 0), max(amount - rest, 0)
    return amount


def _properties_of(labels: Ints) -> PropertySets:
    distinct, positions = np.unique(labels, return_inverse=True)
    pairs = (divmod(label, len(_MODELS)) for label in distinct.tolist())
    sets = [{"model": _MODELS[model], "member": f"user-{member:08d}"} for member, model in pairs]
    return PropertySets(positions + 1, sets)


def _lines_of(bill: Bill) -> tuple[int, ...]:
    totals = {line.metric_code: int(line.total or 0) for line in bill.usage}
    over = sum(line.over for line in bill.features if line.feature == "ai")
    return (*(totals.get(metric, 0) for metric in METRICS), over)
