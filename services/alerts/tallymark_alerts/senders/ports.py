"""The ports of senders: access to usage and the report log, and the connection to an endpoint."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from tallymark_alerts.senders.invoicing.uninvoiced import Reasons
from tallymark_alerts.senders.payers import Payers
from tallymark_alerts.senders.report_log import NO_REPORTS, Filed, PlannedReport, Refusal, ReportCounts, Step
from tallymark_protocol.messages import AdjustmentLine, AdjustmentsRestate, FinalLines
from tallymark_protocol.periods.instants import Period


class Written(enum.Enum):
    """What became of an event for the report log."""

    STORED = "stored"  # by this call
    KNOWN = "known"  # an equal event was there
    CONFLICT = "conflict"  # the report log has another event with this id


class Used(NamedTuple):
    """An account's usage in a span of time, and what the report log has for it."""

    account: str  # the name, or the number as text; of a joined account, that of the account that stays
    amount: int = 0
    events: int = 0
    has_negative: bool = False  # whether some values are below 0
    logged: ReportCounts = NO_REPORTS
    into_id: int | None = None  # the account into which the account is joined
    withheld: int = 0  # overage that isn't payable, and that `amount` lacks

    @property
    def due(self) -> int:
        """The usage that no report has."""
        return self.amount - self.logged.amount


class UsageSpan(NamedTuple):
    """A day or an hour of an account."""

    span: Period
    amount: int
    events: int
    logged: ReportCounts

    @property
    def due(self) -> int:
        """The usage that no report has."""
        return self.amount - self.logged.amount

    def after(self, plan: PlannedReport) -> UsageSpan:
        """Return the hour as it is once the endpoint has taken its next report."""
        logged = self.logged
        assert plan.number == logged.planned, "reports of an hour follow each other"
        return self._replace(
            logged=ReportCounts(logged.amount + plan.amount, logged.planned + 1, logged.ended + 1)
        )


class SenderUsage(Protocol):
    """The usage that one sender reports, and its report log.

    All methods raise `TallymarkError` where the cluster can't answer.
    """

    async def totals(self, span: Period) -> dict[int, Used]:
        """Return every account that has usage, or entries in the report log, in a span of time.

        The usage is never older than the report log: else a report would take back usage that another one has
        just sent.
        """
        ...

    async def reported(self, span: Period) -> dict[int, Used]:
        """Return every account with entries in the report log in a span of time, without its usage."""
        ...

    async def parts(self, account_id: int, span: Period, unit: str) -> list[UsageSpan]:
        """Return the days or hours (`unit`) of a span in which an account has usage or report log entries.

        Otherwise as `totals`.
        """
        ...

    def payers(self, account_id: int) -> Payers | None:
        """Return who may pay for an account that `totals` has returned; None if it was never joined."""
        ...

    async def month_ends(self, account_id: int, span: Period) -> list[int]:
        """Return when months of an account with a billing day have ended within a span."""
        ...

    async def voided(self, code: str, span: Period) -> dict[int, int]:
        """Return how many events accounts lost by corrections.

        `code` is that of the metric with the copies of these events.
        """
        ...

    async def take_corrections(self) -> int:
        """Take in corrections, at the start of a run.

        Return a number that grows whenever one changes the usage.
        """
        ...

    async def follow(self, revision: int) -> None:
        """Wait until all totals go by the metrics as of a revision of the coordinator."""
        ...

    async def filed(self, account_id: int, span: Period) -> list[Filed]:
        """Return the reports that the report log has for some hours, by hour and number."""
        ...

    async def timed_in(self, account_id: int, span: Period) -> list[Filed]:
        """Return the reports that carry a time within a span, including deferred reports of earlier hours."""
        ...

    async def write(self, steps: Sequence[tuple[PlannedReport, Step]]) -> list[Written]:
        """Store steps in the report log, on a majority's disks."""
        ...

    async def end(self, plan: PlannedReport, *, is_taken: bool) -> Written:
        """Store whether the endpoint has a report that was adopted."""
        ...

    async def reject(self, plan: PlannedReport, refusal: Refusal) -> None:
        """Store that a report was sent, and doesn't count.

        Call `rejections.take_back`, which sees that this is so.
        """
        ...

    async def list_uninvoiced(self, reasons: Reasons) -> None:
        """Add reports to the list of those that are on no invoice, or take them off it."""
        ...

    async def listed(self, account_id: int, span: Period) -> dict[str, str]:
        """Return the reasons of an account's uninvoiced reports in a span, by `uninvoiced.key_of`."""
        ...

    async def uninvoiced(self, span: Period) -> dict[int, Used]:
        """Return by account the sum of that list in a span of time."""
        ...

    async def adjustments(self, *, only_open: bool) -> list[AdjustmentLine]:
        """Return the adjustments of the reported metric."""
        ...

    def billed_to(self, account_id: int) -> list[int]:
        """Return an account, and the accounts that were ever joined into it, as of the last `totals`."""
        ...

    async def final_lines(self, account_id: int, span: Period) -> FinalLines:
        """Return the closed or sealed lines that have an account's events of a span."""
        ...

    async def stored_before(self, account_id: int, span: Period, before_ns: int) -> int | None:
        """Return the usage of a span whose events were stored before an instant; None if they are gone."""
        ...

    async def restate(self, call: AdjustmentsRestate) -> bool:
        """Give parts of adjustments other carriers. Return False if they have changed since their read."""
        ...

    async def has_usage_sender(self) -> bool:
        """Return whether a sender that isn't paused reports the usage of the reported metric."""
        ...


class Customers(Protocol):
    """The stored customers of accounts."""

    async def catch_up(self) -> None:
        """Wait until all customers are known that were stored by this call. Raises UnavailableError."""
        ...

    def get(self, account_id: int) -> str:
        """Return an account's customer; "" where it has none."""
        ...

    def account_count(self, customer: str) -> int:
        """Return how many accounts have a customer."""
        ...


class Verdict(enum.Enum):
    """What an answer says about a report."""

    TAKEN = "taken"  # the endpoint has it, from this attempt or an earlier one
    REFUSED = "refused"  # the endpoint would refuse any report of the account
    STOPPED = "stopped"  # the endpoint would refuse any report, until a person acts
    LATER = "later"  # the endpoint is overloaded, has failed or can't be reached


class Answer(NamedTuple):
    """The outcome of an attempt to send a report."""

    verdict: Verdict
    error: str = ""  # a sentence; "" if the report was taken
    retry_after: str = ""  # the header, as it came
    may_be_taken: bool = False  # whether the endpoint may have the report all the same
    # Whether only this customer can't be reported now: another call concerns the customer.
    is_busy: bool = False
    is_repeat: bool = False  # whether the endpoint says that it has the report from an earlier attempt


class Report(NamedTuple):
    """A report as it is sent."""

    identifier: str
    account_id: int
    account: str  # as in `Used`
    customer: str  # of Stripe; "" for other endpoints
    hour: Period
    amount: int
    time_ns: int  # of the usage, as the endpoint gets it


class Reply(NamedTuple):
    """The endpoint's response to a query."""

    status: int  # 0: none came
    body: bytes = b""
    error: str = ""  # a sentence; "" for the status 200


class Outlet(Protocol):
    """The connection to one sender's endpoint."""

    async def send(self, report: Report) -> Answer:
        """Send a report once. A failure is an answer, too, and no exception."""
        ...

    async def ask(self, path: str) -> Reply:
        """Ask Stripe something. `path` is that of its API."""
        ...

    async def close(self) -> None:
        """Close the connections."""
        ...
