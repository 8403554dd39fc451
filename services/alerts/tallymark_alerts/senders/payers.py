"""Decides which account a report names, when the events' account is or was joined into another. Pure.

New usage goes to the account whose bill covers its hour. A correction goes to the account whose reports
contain the usage. The report log records amounts and not events, so if usage of one hour was reported for two
accounts, the amounts decide.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from tallymark_alerts.senders.report_log import Fate, Filed, PlannedReport
from tallymark_protocol.periods.instants import Period


class Payers(NamedTuple):
    """The accounts that may pay for the events of one account."""

    account_id: int
    names: dict[int, str]
    terms: Sequence[tuple[Period, int]]  # the times in which another account's bills have the events
    joined_ns: int  # since when the account is joined; 0: it is separated

    def at(self, hour: Period) -> int:
        """Return the account whose bill has an hour."""
        found = (payer for span, payer in self.terms if span.start_ns < hour.end_ns <= span.end_ns)
        return next(found, self.account_id)

    def of(self, plan: PlannedReport) -> int:
        """Return the account that a report has named."""
        if plan.payer is not None:
            return plan.payer if plan.payer in self.names else self.at(plan.hour)
        return self.account_id if plan.stored_ns < self.joined_ns else self.at(plan.hour)

    def choose(self, hour: Period, due: int, filed: Sequence[Filed]) -> tuple[int, int]:
        """Return whom the next report of an hour names, and how much of what is due the report may have."""
        sent = [(self.of(one.plan), one.plan.amount) for one in filed if one.fate is Fate.SENT]
        totals: Counter[int] = Counter()
        for payer, amount in sent:
            totals[payer] += amount
        for payer, amount in reversed(sent):
            if amount == -due and (due > 0 or totals[payer] >= amount):  # the report undoes that one
                return payer, due
        billed = self.at(hour)
        holders = [payer for payer in (billed, *totals) if totals[payer] > 0]
        if due > 0 or not holders:
            return billed, due
        payer = next((one for one in holders if totals[one] >= -due), holders[0])
        return payer, max(due, -totals[payer])
