"""Converts the plan lines of a period's bills into export rows, with seats or with usage of features."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from tallymark import Adjustment, AsyncClient, FeatureLine, Period, PlanLine
from tallymark.answers.bills import bills_of
from tallymark.answers.corrections import adjustment_of
from tallymark.answers.results import period_of_argument, wide
from tallymark.reading.bill_pages import bill_pages
from tallymark_documents.exports.adjustments import Selection, payer_of
from tallymark_documents.exports.rows import (
    FEATURE_COLUMNS,
    HARD_COLUMN,
    Line,
    Lines,
    amount_text,
)
from tallymark_protocol.definitions.features import grants_metric, overage_metric
from tallymark_protocol.messages import AdjustmentLine, QueryBills
from tallymark_protocol.metric_kinds import PLANS_CODE
from tallymark_protocol.periods.instants import rfc3339

_OF_PLAN: Final = ("version", "term", "is_trial", "is_default", "subscriber")
_SEAT_COLUMNS: Final = (
    "account",
    "account_id",
    "plan",
    "from",
    "to",
    "quantity",
    *_OF_PLAN,
    "bill_from",
    "bill_to",
)
_USAGE_COLUMNS: Final = (*FEATURE_COLUMNS, HARD_COLUMN, "plan", *_OF_PLAN)
_Figures = tuple[int, int, int]  # included, over, and the overage under a hard limit


class PlanRows:
    """Makes the rows of one export.

    Args:
        client: of the cluster.
        period: of the bills.
        features: whose usage the rows have, with a row without a plan for what no plan line has. Without any,
            rows have seats.
        has_ids: whether the last column is for the ids of adjustments.

    Attributes:
        columns: without that for ids.
        states: of the bills so far.
    """

    def __init__(
        self, client: AsyncClient, period: Any, features: Sequence[str], *, has_ids: bool = False
    ) -> None:
        self.columns = _USAGE_COLUMNS if features else _SEAT_COLUMNS
        self.states: set[str] = set()
        self._client = client
        self._period = period
        self._features = [*dict.fromkeys(features)]
        self._has_ids = has_ids

    async def of_bills(self) -> Lines:
        """Yield the lines of all bills, and the adjustments on closed bills."""
        await self._client.plans.list()  # refuses a key whose bills would lack their plan lines
        for code in self._features:
            await self._client.features.get(code)
        async for page in bill_pages(self._client, QueryBills(period_of_argument(self._period)), None):
            rows: list[Line] = []
            for stored, bill in zip(page.bills, bills_of(page), strict=True):
                self.states.add(bill.state)
                payer = [bill.account, str(bill.account_id)]
                rows += self._seat_rows(payer, bill.plans, bill.period, "")
                for code in self._features:
                    if lines := [one for one in bill.features if one.feature == code]:
                        total = tuple(map(sum, zip(*map(_figures, lines), strict=True)))
                        period = Period(lines[0].period.start_ns, lines[-1].period.end_ns)
                        rows += self._usage_rows(
                            [*payer, code], bill.plans, (period, total), lines[0].decimals, ""
                        )
                if bill.state == "closed":
                    for line, one in zip(stored.adjustments, bill.adjustments, strict=True):
                        rows += self._adjustment_rows(payer, line, one, one.decimals)
            yield rows

    async def of_selected(self, select: Selection) -> Lines:
        """Yield some adjustments that are on no bill."""
        codes = {overage_metric(code): code for code in self._features} or {PLANS_CODE: ""}
        for code, lines in (await select([*codes])).items():
            decimals = (
                (await self._client.metrics.get(grants_metric(codes[code]))).decimals if codes[code] else 0
            )
            for line in lines:
                yield self._adjustment_rows(
                    [*map(str, payer_of(line))], line, adjustment_of(line), decimals or 0
                )

    def _adjustment_rows(
        self, payer: list[str], line: AdjustmentLine, one: Adjustment, decimals: int
    ) -> list[Line]:
        if one.change.metric_code == PLANS_CODE:
            return self._seat_rows(payer, one.plans, one.change.period, one.id)
        for code in self._features:
            if one.change.metric_code == overage_metric(code):
                included, hard = (wide(line.details.included), line.details.hard) if line.details else (0, 0)
                whole = one.change.period, (included, one.change.difference, hard)
                return [*self._usage_rows([*payer, code], one.plans, whole, decimals, one.id)]
        return []

    def _seat_rows(self, payer: list[str], plans: Sequence[PlanLine], bill: Period, name: str) -> list[Line]:
        """Return the rows of plan lines.

        `bill` is the period of which they are parts, and by which a price is prorated.
        """
        bounds = rfc3339(bill.start_ns), rfc3339(bill.end_ns)
        return [
            (
                [*payer, line.plan],
                line.period.start_ns,
                line.period.end_ns,
                [str(line.quantity), *_cells(line), *bounds, *[name] * self._has_ids],
            )
            for line in plans
            if not self._features
        ]

    def _usage_rows(
        self,
        names: list[str],
        plans: Sequence[PlanLine],
        whole: tuple[Period, Sequence[int]],
        decimals: int,
        name: str,
    ) -> Iterator[Line]:
        """Yield the plan lines' parts of a feature's figures, and then the remainder.

        `names` ends with the feature's code.
        """

        def row(period: Period, figures: Sequence[int], plan: list[str]) -> Line:
            amounts = [amount_text(one, decimals) for one in (figures[0] + figures[1], *figures)]
            return names, period.start_ns, period.end_ns, [*amounts, *plan, *[name] * self._has_ids]

        period, rest = whole
        for line in plans:
            for part in line.features:
                if part.feature == names[-1]:
                    rest = [total - own for total, own in zip(rest, _figures(part), strict=True)]
                    yield row(line.period, _figures(part), [line.plan, *_cells(line)])
        if any(rest):
            yield row(period, rest, [""] * (1 + len(_OF_PLAN)))


def _figures(line: FeatureLine) -> _Figures:
    return line.included, line.over, line.over_hard_limit


def _cells(line: PlanLine) -> list[str]:
    return [
        str(line.version),
        line.term,
        str(line.is_trial).lower(),
        str(line.is_default).lower(),
        line.account,
    ]
