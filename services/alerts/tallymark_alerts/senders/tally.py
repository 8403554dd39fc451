"""The result of a scan of all accounts: how far a sender is behind, and why. Pure."""

from __future__ import annotations

import heapq
from typing import Final

from tallymark_alerts.senders.ports import Used
from tallymark_alerts.senders.records import State
from tallymark_alerts.senders.report_log import PlannedReport, identifier_of
from tallymark_alerts.senders.unreadable import Unreadable
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import SenderBacklog, UnclearReport

EXAMPLES_MAX: Final = 10
UNCLEAR_MAX: Final = 50


class Tally:
    """The figures of one run. Amounts are by account, in the metric's stored numbers.

    Attributes:
        names: each account's name, or its number as text.
        stayed: by joined account, the account that its reports name.
        left: what is still to be sent.
        expired: what is too old to be sent.
        unknown: the accounts without a customer.
        shared: the accounts that share their customer, each with that customer.
        payers: the names of the accounts that pay for usage which isn't too old to be sent.
        has_all_payers: False if the totals of some of that usage can't be read.
        reported: the names of the accounts that have any report in the report log.
        waiting: the credits in `left` that exceed their period's usage.
        withheld: the overage that isn't payable.
        uninvoiced: what was reported, and is on no invoice.
        refused: why the endpoint refuses an account.
        last_error: the error of the last failed report; "" if a later report was accepted.
        unreadable: what the run has skipped because of damage.
        seen_ns: when all accounts were scanned; 0: they weren't yet.
    """

    def __init__(self, seen_ns: int = 0) -> None:
        self.seen_ns = seen_ns
        self.names: dict[int, str] = {}
        self.stayed: dict[int, int] = {}
        self.left: dict[int, int] = {}
        self.expired: dict[int, int] = {}
        self.unknown: set[int] = set()
        self.shared: dict[int, str] = {}
        self.payers: dict[int, str] = {}
        self.has_all_payers = True
        self.reported: dict[int, str] = {}
        self.waiting: dict[int, int] = {}
        self.withheld: dict[int, int] = {}
        self.uninvoiced: dict[int, Used] = {}
        self.refused: dict[int, str] = {}
        self.last_error = ""
        self.unreadable = Unreadable()
        self._unclear: list[PlannedReport] = []

    @property
    def accounts_behind(self) -> int:
        """The number of accounts with usage to report."""
        return sum(map(bool, self._behind().values()))

    def _behind(self) -> dict[int, int]:
        return {one: amount - self.waiting.get(one, 0) for one, amount in self.left.items()}

    @property
    def unclear_count(self) -> int:
        """The number of reports of which nobody knows whether the endpoint has them."""
        return len(self._unclear)

    def name(self, account_id: int, used: Used) -> None:
        """Take whom the reports of an account name."""
        self.names[account_id] = used.account
        if used.into_id is None:
            self.stayed.pop(account_id, None)
        else:
            self.stayed[account_id] = used.into_id

    def count(self, account_id: int, used: Used, *, is_expired: bool) -> None:
        """Add an account's figures for one span, whether or not anything is due."""
        if used.logged.planned:
            self.reported[account_id] = used.account
        if used.amount and not is_expired:
            self.payers[account_id if used.into_id is None else used.into_id] = used.account
        if used.withheld:
            self.name(account_id, used)
            self.withheld[account_id] = self.withheld.get(account_id, 0) + used.withheld

    def unclear(self, plan: PlannedReport) -> None:
        """Take a report of which nobody knows whether the endpoint has it."""
        self._unclear.append(plan)

    def add(self, account_id: int, amount: int) -> None:
        """Take usage that is still to be sent."""
        self.left[account_id] = self.left.get(account_id, 0) + amount

    def wait(self, plan: PlannedReport) -> None:
        """Take a report of an earlier run that the endpoint may lack."""
        self.add(plan.account_id, plan.amount)

    def sent(self, plan: PlannedReport) -> None:
        """Take a report that the endpoint has."""
        self.add(plan.account_id, -plan.amount)

    def state(self, sender_id: str, ledger_uid: int, *, owner: str) -> State:
        """Return the figures as the coordinator keeps them."""
        refused = self.unreadable.accounts | self.refused
        errors = self.unreadable.error, self.last_error
        unreported = dict(self.expired)
        for one in {*self.unknown, *refused, *self.shared}:
            unreported[one] = unreported.get(one, 0) + self.left.get(one, 0)
        return State(
            checked_ns=self.seen_ns,
            owner=owner,
            last_error="; ".join(filter(None, errors)),
            behind=self._backlog(self._behind()),
            waiting_credit=self._backlog(self.waiting, {}),
            unknown=self._backlog({one: self.left.get(one, 0) for one in self.unknown}),
            refused=self._backlog({one: self.left.get(one, 0) for one in refused}, refused),
            expired=self._backlog(self.expired),
            shared=self._backlog({one: self.left.get(one, 0) for one in self.shared}, self.shared),
            withheld=self._backlog(self.withheld, {}),
            uninvoiced=self._backlog({one: used.amount for one, used in self.uninvoiced.items()}, {}),
            unreported=self._backlog(unreported, {}),
            unclear=[
                UnclearReport(
                    identifier=identifier_of(sender_id, ledger_uid, plan),
                    account=self.names.get(plan.account_id, str(plan.account_id)),
                    start_ns=plan.hour.start_ns,
                    end_ns=plan.hour.end_ns,
                    amount=plan.amount,
                    planned_ns=plan.stored_ns,
                )
                for plan in sorted(self._unclear, key=_order)[:UNCLEAR_MAX]
            ],
            unclear_count=len(self._unclear),
        )

    def _backlog(self, amounts: dict[int, int], causes: dict[int, str] | None = None) -> SenderBacklog:
        causes = self.refused if causes is None else causes
        found = sorted(account for account, amount in amounts.items() if amount)
        largest = heapq.nlargest(EXAMPLES_MAX, found, key=lambda account: abs(amounts[account]))
        return SenderBacklog(
            int128.to_bytes(sum(amounts[account] for account in found)),
            len(found),
            [self._example(account, causes.get(account)) for account in found[:EXAMPLES_MAX]],
            [(self._example(account, None), int128.to_bytes(amounts[account])) for account in largest],
        )

    def _example(self, account_id: int, cause: str | None) -> str:
        listed = self.uninvoiced.get(account_id)
        name = self.names.get(account_id, str(account_id)) if listed is None else listed.account
        return name if cause is None else f"{name}: {cause}"


def _order(plan: PlannedReport) -> tuple[int, int, int]:
    return plan.hour.start_ns, plan.account_id, plan.number
