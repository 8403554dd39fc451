"""Every way out: each returns the same entries, by account, metric or feature's amount, and end of the
period.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from fractions import Fraction
from functools import partial
from types import SimpleNamespace
from typing import Any

from tallymark import AsyncClient, Bill
from tallymark_alerts.senders.ports import Answer, Report, Verdict
from tallymark_api.requests.route import ApiContext, Call
from tallymark_api.routes.billing import bills as bill_routes
from tallymark_documents.exports import rows as exports
from tallymark_documents.exports.adjustments import reported_by_senders
from tallymark_documents.periods import RangeParams, period_of
from tallymark_protocol.messages import EntitlementList, EntitlementsResult
from tallymark_protocol.periods.instants import from_ns

from ..world.loop import SimulationError
from .histories import done
from .model import FEATURE

Key = tuple[str, str, dt.datetime]


class Figures(dict[Key, Fraction]):
    """Sums, without those of 0."""

    def add(self, account: str, subject: str, end: dt.datetime | str, amount: Any) -> None:
        """Add an amount."""
        key = account, subject, dt.datetime.fromisoformat(end) if isinstance(end, str) else end
        self[key] = self.get(key, 0) + Fraction(amount or 0)
        if not self[key]:
            del self[key]


def of_bills(bills: Sequence[Bill], *, with_adjustments: bool = True) -> Figures:
    """Return the figures of the SDK's bills."""
    found = Figures()
    for bill in bills:
        account = str(bill.account_id)
        for line in bill.usage:
            found.add(account, line.metric_code, line.period.end, line.total)
        for line in bill.features:
            found.add(account, "included", line.period.end, line.included)
            found.add(account, "over", line.period.end, line.over)
        for one in bill.adjustments if with_adjustments else ():
            found.add(
                account, "over" if one.feature else one.change.metric_code, one.change.period.end, one.total
            )
            found.add(account, "included", one.change.period.end, one.included)
    return found


async def all_adjustments(client: AsyncClient, metrics: Sequence[str]) -> list[tuple[str, Any]]:
    """Return the adjustments of some metrics and of the feature as the server has them, each with its
    subject.
    """
    codes = {code: code for code in metrics} | {f"tallymark.overage.{FEATURE}": "over"}
    return [
        (subject, one)
        for code, subject in codes.items()
        for one in await done(client.adjustments._lines, code, None, None)
    ]


async def plan_overage_left(client: AsyncClient, account: str) -> int | None:
    """Return how much more overage an account's only plan allows; None if there is no limit."""
    call = EntitlementList(await done(client.account_number, account))
    found = (await done(client._call_new, call, EntitlementsResult, None)).features[FEATURE]
    (plan,) = (
        one for one in found.grants if one.is_of_plan and one.starts_ns <= found.now_ns < one.expires_ns
    )
    return None if plan.overage_max < 0 else max(plan.overage_max - int.from_bytes(plan.beyond, "little"), 0)


def add_adjustment(figures: Figures, subject: str, one: Any, sign: int = 1) -> None:
    """Add an adjustment as the server has it."""
    before, after, included = (
        int.from_bytes(value or b"", "little", signed=True)
        for value in (one.change.before, one.change.after, one.details.included)
    )
    unit = 10**6 if subject in {"average", "time_sum", "time_average"} else 1
    account, end = str(one.change.account_id), from_ns(one.change.end_ns)
    figures.add(account, subject, end, sign * Fraction(after - before, unit))
    figures.add(account, "included", end, sign * included)


def compare(rule: str, what: str, found: Figures, expected: Figures) -> None:
    """Raise SimulationError where figures differ."""
    wrong = [
        f"{key}: {float(found.get(key, 0))}, not {float(expected.get(key, 0))}"
        for key in sorted({*found, *expected})
        if found.get(key) != expected.get(key)
    ]
    if wrong:
        raise SimulationError(f"{rule}: {what} has {'; '.join(wrong[:4])}")


async def by_http(client: AsyncClient, month: str, numbers: dict[str, str]) -> Figures:
    """Return the figures of `GET /v1/bills`. `numbers` has the accounts by name."""
    found, cursor = Figures(), ""
    while cursor is not None:
        params = bill_routes.BillParams(period=month, cursor=cursor, limit=7)
        answer = await bill_routes.list_bills(
            ApiContext(client, SimpleNamespace(unit_name=lambda _: None), None, None),
            Call({}, params, {}, b"", None, {}),
        )
        page = json.loads(b"".join(answer.document))
        for bill in page["bills"]:
            account = numbers.get(bill["account"], bill["account"])
            for line in bill["usage"]:
                found.add(account, line["metric"], line["period"]["end"], line["total"])
            for line in bill["features"]:
                found.add(account, "included", line["period"]["end"], line["included"])
                found.add(account, "over", line["period"]["end"], line["over"])
            for one in bill["adjustments"]:
                found.add(
                    account,
                    "over" if one["feature"] else one["metric"],
                    one["period"]["end"],
                    one["difference"],
                )
                found.add(account, "included", one["period"]["end"], one["included"])
        cursor = page["next"]
    return found


async def exported(client: AsyncClient, month: str, *, has_reported: bool = False) -> Figures:
    """Return the figures of a month's exports, perhaps with the adjustments that senders have reported."""
    found = Figures()

    @contextlib.contextmanager
    def writer() -> Iterator[Any]:
        rows: list[list[str]] = []
        yield rows.extend
        for _, account, code, _, end, total, *more in rows:
            amounts = zip(("included", "over"), more, strict=True) if code == FEATURE else [(code, total)]
            for subject, amount in amounts:
                found.add(account, subject, end, amount)

    period = period_of(RangeParams(period=month))
    rows = exports.Rows(client, period)
    schemas = await exports.countable(client)
    sources = [partial(rows.of_metrics, schemas), partial(rows.of_features, [FEATURE])]
    if has_reported:
        sources.append(
            partial(rows.of_selected, schemas, [FEATURE], partial(reported_by_senders, client, period))
        )
    await exports.write_lines(client, [schema.code for schema in schemas], sources, writer)
    return found


class Receiver:
    """The endpoint of a sender.

    Attributes:
        received: by account the sum of the reports.
        refuses: whether it refuses all accounts.
    """

    def __init__(self) -> None:
        self.refuses = False
        self.received: Counter[int] = Counter()
        self.reports: dict[str, Report] = {}

    async def send(self, report: Report) -> Answer:
        """Take a report, once."""
        if self.refuses:
            return Answer(Verdict.REFUSED, "unknown account")
        if self.reports.setdefault(report.identifier, report) is report:
            self.received[report.account_id] += report.amount
        return Answer(Verdict.TAKEN)
