"""Claims open adjustments for a sender of `tallymark.adjustments.METRIC`, and reopens unreported ones.

Such a sender reports a claim as usage of the hour in which it has made the claim.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from tallymark_alerts.senders.ports import SenderUsage
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.report_log import Fate, PlannedReport
from tallymark_alerts.senders.runs.survey import Surveyed
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import AdjustmentLine, AdjustmentsRestate, Settlement
from tallymark_protocol.periods.boundaries import HOUR_NS, hour_of
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_protocol.rules.carriers import divided, payable_of
from tallymark_runtime.system.clock import Clock

# By which a store's clock may be behind: no claim is timed before the sender's start.
_CLOCKS_NS: Final = 5 * SECOND_NS
_USAGE_FIRST_NS: Final = HOUR_NS // 6  # for which a new adjustment is left to a sender of the metric's usage


class AdjustmentClaims:
    """The claims of a sender of adjustments, with the methods of `UsageClaims`.

    `customer_of` returns the customer for an account's number and name; None if no report can name one.
    """

    needs_rerun = False

    def __init__(
        self,
        sender_id: str,
        sender: Sender,
        zone: ZoneTable,
        usage: SenderUsage,
        clock: Clock,
        customer_of: Callable[[int, str], str | None],
    ) -> None:
        self._claim = Settlement("invoice", sender_id)
        self._sender = sender
        self._zone = zone
        self._usage = usage
        self._clock = clock
        self._customer_of = customer_of
        self._has_ended = False
        self._customers: dict[int, str] = {}  # by account, for whom its last claim was made
        # By adjustment that was reopened: for whom it had been claimed. It is left to the bill, unless the
        # account gets another customer, or the sender is resumed.
        self._reopened: dict[str, str | None] = {}

    async def prepare(self, work: Sequence[Surveyed], tally: Tally) -> None:
        """Claim the open adjustments of the accounts that can be reported, and reopen those of the others."""
        self.needs_rerun = False
        with tally.unreadable.skipping():
            if self._sender.paused:
                if not self._has_ended:
                    await self.end()
                return
            expired = {account_id for scan, tasks in work if scan.is_expired for account_id in tasks}
            blocked = {
                account_id
                for one in work
                for account_id in one.tasks
                if self._customer_of(tally.stayed.get(account_id, account_id), tally.names[account_id])
                is None
            }
            if expired or blocked:
                oldest_ns = max([0, *(scan.span.end_ns for scan, _ in work if scan.is_expired)])
                await self._reopen(lambda one: one.change.account_id in blocked or one.settled_ns < oldest_ns)
            if self._clock.now_ns() >= self._sender.start_ns + _CLOCKS_NS:
                await self._claim_open()

    async def _claim_open(self) -> None:
        now_ns, chosen = self._clock.now_ns(), self._sender.account_ids
        found = [
            one
            for one in await self._usage.adjustments(only_open=True)
            if payable_of(one) and one.change.account_id in (chosen or [one.change.account_id])
        ]
        self._reopened = {one.id: self._reopened[one.id] for one in found if one.id in self._reopened}
        newest_ns = now_ns - _USAGE_FIRST_NS
        if any(one.created_ns > newest_ns for one in found) and await self._usage.has_usage_sender():
            found = [one for one in found if one.created_ns <= newest_ns]
        for one in found:
            customer = self._customer_for(one)
            if customer is not None and customer != self._reopened.get(one.id):
                self._customers[one.change.account_id] = customer
                part, rest = divided(one, payable_of(one))
                await self._restate(
                    one, [replace(part, settlement=self._claim, is_claim=True), *filter(None, [rest])]
                )

    def _customer_for(self, one: AdjustmentLine) -> str | None:
        account_id, name = one.payer or (one.change.account_id, one.change.account)
        return self._customer_of(account_id, name or str(account_id))

    async def _reopen(self, is_wanted: Callable[[AdjustmentLine], bool]) -> None:
        """Reopen some claims, if their hours have no report."""
        for one in await self._usage.adjustments(only_open=False):
            if one.is_claim and one.settlement == self._claim and is_wanted(one):
                account_id, hour = one.change.account_id, hour_of(one.settled_ns, self._zone)
                reports = [part.logged for part in await self._usage.parts(account_id, hour, "hour")]
                filed = await self._usage.filed(account_id, hour)
                if not any(part.amount for part in reports) and all(each.fate is Fate.GONE for each in filed):
                    self._reopened[one.id] = self._customers.get(account_id)
                    self.needs_rerun = True
                    await self._restate(one, [replace(one, settlement=None, is_claim=None)])

    async def _restate(self, one: AdjustmentLine, parts: list[AdjustmentLine]) -> None:
        """Replace an adjustment, unless a bill or a document has come first, or a store is too old."""
        with suppress(InvalidRequestError):
            await self._usage.restate(AdjustmentsRestate(one.change.account_id, [one], parts))

    def cuts(self, account_id: int, span: Period) -> list[int]:  # noqa: ARG002
        """Return nothing: the hours of these reports belong to no closed line."""
        return []

    async def claim(self, plans: Sequence[PlannedReport]) -> bool:  # noqa: ARG002
        """Return True: the usage in these reports is claimed already."""
        return True

    def note_sent(self, plans: Sequence[PlannedReport]) -> None:
        """Do nothing: the report log shows which claims are reported."""

    async def reopen(self, plans: Sequence[PlannedReport]) -> None:
        """Reopen the claims of reports that have failed, if the endpoint refuses their account."""
        account_id = plans[0].account_id
        await self._reopen(
            lambda one: one.change.account_id == account_id and self._customer_for(one) is None
        )

    async def end(self) -> None:
        """Reopen the claims without a report, because the sender is paused or deleted."""
        await self._reopen(lambda _: True)
        self._has_ended = True
