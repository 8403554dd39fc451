"""Suspends the accounts whose rejected reports are in the report log."""

from __future__ import annotations

from tallymark_alerts.senders.ports import SenderUsage
from tallymark_alerts.senders.report_log import Refusal
from tallymark_alerts.senders.runs.dispatch import HOLD_NS, Dispatch, Suspension
from tallymark_alerts.senders.runs.survey import Surveyed
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.periods.zones import TIME_END_NS


class Refusals:
    """Reads the rejections of one sender. A rejection up to `retried_ns` suspends no account.

    Attributes:
        unreadable: the accounts whose rejections this run can't read. The caller clears it before a run.
    """

    def __init__(self, usage: SenderUsage, dispatch: Dispatch, *, retried_ns: int) -> None:
        self.unreadable: set[int] = set()
        self._usage = usage
        self._dispatch = dispatch
        self._retried_ns = retried_ns
        # By account and `ScanSpan.key`: how many rejected reports have a known cause.
        self._rejected: dict[tuple[int, tuple[bool, int]], int] = {}

    async def learn(self, surveyed: Surveyed, tally: Tally) -> None:
        """Suspend the accounts whose accepted reports Stripe has rejected, according to the report log."""
        scan, tasks = surveyed
        for account_id, task in tasks.items():
            count = task.used.logged.rejected
            if scan.is_expired or count == self._rejected.get((account_id, scan.key), 0):
                continue
            filed = None
            with tally.unreadable.skipping(account_id):
                filed = await self._usage.filed(account_id, scan.span)
            if filed is None:
                self.unreadable.add(account_id)
                continue
            self._rejected[account_id, scan.key] = count
            refused_ns, refusal = max(
                ((one.refused_ns, one.refusal) for one in filed if one.refusal), default=(0, Refusal())
            )
            if refusal.cause and refused_ns > self._retried_ns:
                # A customer that Stripe doesn't know will never exist, so that suspension has no end.
                until_ns = TIME_END_NS if refusal.customer else refused_ns + HOLD_NS
                self._dispatch.refuse(
                    account_id, Suspension(refusal.customer or None, until_ns, refusal.cause)
                )
