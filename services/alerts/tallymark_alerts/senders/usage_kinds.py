"""The usage readers for reports that aren't plain totals: overage, amounts over time, and adjustments."""

from __future__ import annotations

import math
from fractions import Fraction
from itertools import accumulate
from typing import Final

from tallymark import AsyncClient, Totals, internal
from tallymark.answers.corrections import change_of
from tallymark_alerts.senders.ports import UsageSpan, Used
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.usage import TIMEOUT_S, ClusterUsage
from tallymark_protocol.definitions.senders import reported_metric, withheld_metric
from tallymark_protocol.errors import LOST_MONTH, ErrorCode, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    AdjustmentLine,
    JoinTerm,
    Settlement,
)
from tallymark_protocol.periods.bill_periods import month_bounds, month_name, month_number
from tallymark_protocol.periods.boundaries import DAY_NS, HOUR_NS
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.carriers import payable_of

_READS_MAX: Final = 8  # of one account's overage, while its withheld part changes
_TWO_HOURS_NS: Final = 2 * HOUR_NS  # longer than any hour, also one that a change of clocks has lengthened


class OverageUsage(ClusterUsage):
    """The usage reader for payable overage: a feature's overage minus the sum of its alerts metric (ADR 48).

    A record may change both metrics between two reads. The withheld overage is therefore read before and
    after the overage.
    """

    @property
    def _withheld_code(self) -> str:
        return withheld_metric(self._sender.metric_code)

    async def _usage(self, span: Period) -> dict[int, Used]:
        before = {row.account_id: row async for row in self._listed(span, self._withheld_code)}
        found = await super()._usage(span)
        async for row in self._listed(span, self._withheld_code):
            withheld, earlier = row.value, before.get(row.account_id)
            over = found.get(row.account_id, Used(row.account))
            amount = over.amount - withheld.sum
            if earlier is None or (earlier.value.sum, earlier.value.count) != (withheld.sum, withheld.count):
                amount = sum(part for _, part, _ in await self._series(row.account_id, span, None))
            found[row.account_id] = over._replace(
                amount=amount,
                events=over.events + withheld.count,
                has_negative=over.has_negative or (withheld.min or 0) < 0,
                withheld=withheld.sum,
            )
        return found

    async def _series(self, account_id: int, span: Period, unit: str | None) -> list[tuple[Period, int, int]]:
        """Without a `unit`, return the span as one part."""
        withheld = await self._sums(account_id, self._withheld_code, span, unit)
        for _ in range(_READS_MAX):
            over = await self._sums(account_id, self._sender.metric_code, span, unit)
            before, withheld = withheld, await self._sums(account_id, self._withheld_code, span, unit)
            if before == withheld:
                pairs = zip(over, withheld, strict=True)
                return [(part, total - less, count + more) for (part, total, count), (_, less, more) in pairs]
        raise UnavailableError(f"the overage of account {account_id} keeps changing", code=ErrorCode.CHANGED)

    async def _sums(
        self, account_id: int, code: str, span: Period, unit: str | None
    ) -> list[tuple[Period, int, int]]:
        client = self._client
        if unit is None:
            whole = await client.query(
                account_id, code, span, alone=True, consistency="quorum", timeout=TIMEOUT_S
            )
            return [(span, whole.value.sum, whole.value.count)]
        parts = await client.series(
            account_id, code, span, unit=unit, alone=True, consistency="quorum", timeout=TIMEOUT_S
        )
        return [(part, value.sum, value.count) for part, value in parts]


class AmountUsage(ClusterUsage):
    """The usage reader for a metric of amount times time.

    Reports are whole numbers, and an hour's total isn't. So a span's amount is by how much the total of all
    time, rounded down, grows in it. Amounts of hours add up to those of days then, and no fraction is lost.
    """

    async def _usage(self, span: Period) -> dict[int, Used]:
        # A change that comes between the two questions moves less than one whole number.
        before = {row.account_id: _exact(row.value) async for row in self._listed(Period(0, span.start_ns))}
        return {
            row.account_id: Used(
                row.account,
                _grown(before.get(row.account_id, 0), row.value),
                row.value.count,
                has_negative=row.value.count
                > 0,  # the cells have no least value, and any change may be a removal
            )
            async for row in self._listed(span)
        }

    async def _series(self, account_id: int, span: Period, unit: str) -> list[tuple[Period, int, int]]:
        client, code = self._client, self._sender.metric_code
        earlier = await client.query(
            account_id, code, Period(0, span.start_ns), alone=True, consistency="quorum", timeout=TIMEOUT_S
        )
        total, found = _exact(earlier.value), []
        for part, value in await client.series(
            account_id, code, span, unit=unit, alone=True, consistency="quorum", timeout=TIMEOUT_S
        ):
            found.append((part, _grown(total, value), value.count))
            total += _exact(value)
        return found


def _exact(totals: Totals) -> Fraction:
    assert totals.held is not None, "the metric is one over time"
    return Fraction(totals.held.dividend, totals.held.divisor)


def _grown(before: Fraction | int, totals: Totals) -> int:
    return math.floor(before + _exact(totals)) - math.floor(before)


class AdjustmentUsage(ClusterUsage):
    """The usage reader for a sender of adjustments.

    An adjustment that the sender has settled is usage of that moment (`runs.carriers`). A lost month may have
    the only record of such a claim, however much later it was made. Its report would then look like one too
    many, so an hour whose reports the remaining claims don't explain is refused like a damaged file.
    """

    def __init__(self, sender_id: str, sender: Sender, client: AsyncClient) -> None:
        super().__init__(sender_id, sender, client)
        # By joined account for which an earlier release has made adjustments.
        self._earlier: dict[int, JoinTerm] = {}

    def _terms_of(self, account_id: int) -> list[JoinTerm]:
        """Return nothing for adjustments that are stored at the account whose bill they adjust."""
        return [self._earlier[account_id]] if account_id in self._earlier else []

    async def take_corrections(self) -> int:
        """Return 0: the usage of this sender changes only by its own claims."""
        return 0

    async def adjustments(self, *, only_open: bool) -> list[AdjustmentLine]:
        """Leave an open adjustment to the next bill if only lost months would have its claim."""
        found = await super().adjustments(only_open=only_open)
        if not (only_open and found and await self._lost_months(None)):
            return found
        lost = {one: await self._lost_months(one) for one in sorted({one.change.account_id for one in found})}
        return [
            one
            for one in found
            if not {month_number(one.created_ns), month_number(one.change.end_ns - 1)}.issubset(
                lost[one.change.account_id]
            )
        ]

    async def totals(self, span: Period) -> dict[int, Used]:
        """Also check the reports if the span is an hour, as when many accounts are read at once."""
        found = await super().totals(span)
        if span.end_ns - span.start_ns < _TWO_HOURS_NS:
            for account_id, used in found.items():
                await self._check_reports(account_id, UsageSpan(span, used.amount, used.events, used.logged))
        return found

    async def parts(self, account_id: int, span: Period, unit: str) -> list[UsageSpan]:
        """Also check the reports of a day's hours. A single hour is only read again, or for its reports."""
        found = await super().parts(account_id, span, unit)
        if unit == "hour" and span.end_ns - span.start_ns >= _TWO_HOURS_NS:
            for hour in found:
                await self._check_reports(account_id, hour)
        return found

    async def _check_reports(self, account_id: int, hour: UsageSpan) -> None:
        """Raise UnavailableError if an hour may have reports of claims that are lost."""
        if not (hour.logged.amount and hour.due and (lost := await self._lost_months(account_id))):
            return
        # A billing period that ends within the hour has the claims before its end reported first.
        claims = sorted(await self._settled(account_id, hour.span), key=lambda one: one.settled_ns)
        if hour.logged.amount not in accumulate(map(payable_of, claims)):
            raise UnavailableError(
                f"account {account_id} has reports of adjustments that are lost with "
                f"{', '.join(map(month_name, lost))}: these reports stand, and nothing more is reported for "
                "their day",
                code=ErrorCode.PARTITION_DAMAGED,
            )

    async def _lost_months(self, account_id: int | None) -> list[int]:
        """Return the lost months that had settled adjustments. For all accounts, some may be left out."""
        code, since_ns = reported_metric(self._sender.metric_code), 0
        lost: list[int] = []
        while True:
            try:
                await internal.adjustment_lines(
                    self._client.adjustments, code, account_id, TIMEOUT_S, needed_since_ns=since_ns
                )
            except TallymarkError as error:
                month = error.details.get(LOST_MONTH)
                if not isinstance(month, int) or month in lost:
                    raise
                lost.append(month)
                since_ns = month_bounds(month).end_ns + DAY_NS
            else:
                return lost

    async def _settled(self, account_id: int | None, span: Period) -> list[AdjustmentLine]:
        """Return the adjustments that the sender has settled within a span."""
        code = reported_metric(self._sender.metric_code)
        own = []
        for one in await internal.adjustment_lines(
            self._client.adjustments, code, account_id, TIMEOUT_S, needed_since_ns=span.start_ns
        ):
            if one.settlement == Settlement("invoice", self._sender_id):
                own.append(one)
                if one.payer is not None:
                    self._earlier[one.change.account_id] = JoinTerm(
                        one.change.account_id, *one.payer, 0, TIME_END_NS
                    )
        return [one for one in own if span.start_ns <= one.settled_ns < span.end_ns]

    async def _usage(self, span: Period) -> dict[int, Used]:
        found: dict[int, Used] = {}
        for one in await self._settled(None, span):
            change = change_of(one.change)
            known = found.get(change.account_id, Used(change.account))
            found[change.account_id] = Used(
                change.account,
                known.amount + payable_of(one),
                known.events + 1,
                has_negative=True,
                withheld=known.withheld + one.withheld,
            )
        return found

    async def _series(self, account_id: int, span: Period, unit: str) -> list[tuple[Period, int, int]]:
        settled = await self._settled(account_id, span)
        found = []
        for part, _ in await self._client.series(
            account_id, self._ledger, span, unit=unit, timeout=TIMEOUT_S
        ):
            own = [payable_of(one) for one in settled if part.start_ns <= one.settled_ns < part.end_ns]
            found.append((part, sum(own), len(own)))
        return found


def usage_of(sender_id: str, sender: Sender, client: AsyncClient) -> ClusterUsage:
    """Return the usage reader of a sender."""
    if reported_metric(sender.metric_code) != sender.metric_code:
        return AdjustmentUsage(sender_id, sender, client)
    if sender.is_overage:
        return OverageUsage(sender_id, sender, client)
    return (AmountUsage if sender.is_over_time else ClusterUsage)(sender_id, sender, client)
