"""Records in the report log the usage that Stripe accepted and later rejected, so that it is due again.

Stripe is polled for its error reports (`error_reports`) after reports: polling needs no setup, and also finds
errors from a time when no sender was running. An error report names some of the rejected identifiers, and
only counts the rest. The error determines how the rest are found:

- Stripe has no such customer: the customers of all reports from that time are looked up at Stripe.
- The error concerns the meter: it affects all reports from that time, and the sender is paused.
- For other errors an operator has to find the reports, and the sender is paused.

Errors without any identifier may be caused by another program. They are attributed to the sender if they
concern its meter, at a time when it sent reports.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator
from functools import partial
from typing import Final
from urllib.parse import quote

from tallymark_alerts.senders.feedback import FeedbackSources
from tallymark_alerts.senders.ports import SenderUsage, Written
from tallymark_alerts.senders.redaction import without_secrets
from tallymark_alerts.senders.report_log import Fate, Filed, Refusal, Step, parse_identifier
from tallymark_alerts.senders.stripe import error_reports
from tallymark_alerts.senders.stripe.error_reports import NO_CUSTOMER, Cause, ErrorReport
from tallymark_alerts.senders.stripe.meter_checks import OwnMeter
from tallymark_alerts.senders.stripe.meters import METER_CODES, Meter, rejects_all
from tallymark_alerts.senders.stripe.poll_times import RejectionPolls
from tallymark_alerts.senders.stripe.queries import OVERLAP_NS, REFUSED_NS, UntoldError, ask, wait_ns_of
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_protocol.periods.instants import SECOND_NS, Period

CUSTOMER_PREFIX: Final = "cus_"  # of Stripe's customers
_DELAY_NS: Final = 3_600 * SECOND_NS  # between a report's arrival at Stripe and its validation, at most
_SKEW_NS: Final = 5 * SECOND_NS  # between Stripe's clock and this one
_PAGES_MAX: Final = 50  # that are read at a time
# Error reports that wait for an answer about customers; with more, no others are listed.
_UNRESOLVED_MAX: Final = 1_000


class _Customer(enum.Enum):
    """What Stripe says about a customer."""

    THERE = "there"
    DELETED = "deleted"
    MISSING = "missing"  # there never was one


async def take_back(usage: SenderUsage, filed: Filed, refusal: Refusal) -> bool:
    """Store that a report doesn't count, though the endpoint has taken it; return whether that is new.

    Its usage is due again.
    """
    plan = filed.plan
    if filed.fate is Fate.OPEN:
        if await usage.write([(plan, Step.ADOPTED)]) == [Written.CONFLICT]:
            return False  # the process that planned it has withdrawn it
        if await usage.end(plan, is_taken=False) is not Written.CONFLICT:
            return True
        # Its answer has come meanwhile, or somebody else has taken the report back.
        found = await usage.filed(plan.account_id, plan.hour)
        filed = next(one for one in found if one.plan.number == plan.number)
    if filed.fate is Fate.GONE:
        return False
    await usage.reject(plan, refusal)
    return True


class Rejections:
    """Follows Stripe's rejections of one sender's reports.

    Attributes:
        heard_ns: up to when error reports are known at present.
        problem: why the rejections can't be read; "" if they can.
        stopped: why Stripe rejects all reports; "" while it doesn't.
    """

    def __init__(self, sources: FeedbackSources, meter: OwnMeter) -> None:
        self.heard_ns = sources.progress.heard_ns
        self.problem = ""
        self.stopped = ""
        self._sender_id = sources.sender_id
        self._sender = sources.sender
        self._usage = sources.usage
        self._outlet = sources.outlet
        self._meter = meter
        self._clean = partial(without_secrets, secret=sources.sender.secret)
        self._polls = RejectionPolls()
        self._listed_ns = self.heard_ns  # up to when error reports were listed
        self._ask_ns = 0  # when Stripe is asked next
        self._done: set[str] = set()  # ids of error reports within the time that is asked for again
        # Error reports that wait, as Stripe doesn't say which customers it has.
        self._unresolved: dict[str, ErrorReport] = {}
        self._resolve_ns = 0  # when they are tried next
        self._untold = ""  # why they wait
        # What Stripe has said in this `follow`.
        self._customers: dict[str, _Customer] = {}
        self._meters: list[Meter] | None = None  # with the sender's event name

    def note_report(self, now_ns: int) -> None:
        """Note that a report was sent, or may have been."""
        self._polls.note_report(now_ns)

    async def follow(self, now_ns: int, span: Period) -> None:
        """Take in what is new. `span` has all usage that may be sent again. Raises as `SenderUsage` does."""
        if now_ns < self._ask_ns or not self._polls.is_due(now_ns, heard_ns=self.heard_ns):
            return
        self._polls.note_poll(now_ns, has_found=False)
        start_ns = max(self._listed_ns - OVERLAP_NS, now_ns - error_reports.KEPT_NS)
        end_ns = now_ns if len(self._unresolved) < _UNRESOLVED_MAX else start_ns
        try:
            while (found := await self._list(start_ns, end_ns)) is None:
                end_ns = (start_ns + end_ns) // 2  # the rest follows in the next runs
        except (UntoldError, RemoteProtocolError) as error:
            self.problem = f"can't find out which reports Stripe rejects after accepting them: {error}"
            self._ask_ns = now_ns + wait_ns_of(error)
            return
        self.problem = ""
        self._customers.clear()
        self._meters = None
        waiting = self._unresolved if now_ns >= self._resolve_ns else {}
        new = {one.id: one for one in found if one.id not in self._done and one.id not in self._unresolved}
        self._polls.note_poll(now_ns, has_found=bool(new))
        for report in sorted([*waiting.values(), *new.values()], key=lambda one: one.created_ns):
            try:
                await self._take_in(report, span)
                self._unresolved.pop(report.id, None)
            except (UntoldError, RemoteProtocolError) as error:
                self._resolve_ns = now_ns + REFUSED_NS
                self._unresolved[report.id] = report
                self._untold = str(error)
        if self._unresolved:
            self.problem = (
                "Stripe rejects reports without naming them all, and doesn't say which customers and "
                f"meters it has: {self._untold}"
            )
        if end_ns > start_ns:
            self._done = {one.id for one in found}
            self._listed_ns = end_ns
        self.heard_ns = min([self._listed_ns, *(one.created_ns for one in self._unresolved.values())])

    async def _list(self, start_ns: int, end_ns: int) -> list[ErrorReport] | None:
        """Return the error reports that were made in a time; None if they are too many."""
        found: list[ErrorReport] = []
        if start_ns == end_ns:
            return found
        path = error_reports.first_page(start_ns, end_ns)
        for _ in range(_PAGES_MAX):
            page, path = error_reports.read_page(await ask(self._outlet, path))
            found += page
            if not path:
                return found
        return None

    # ------------------------------------------------------------ one error report

    async def _take_in(self, report: ErrorReport, span: Period) -> None:
        for cause in report.causes:
            named: list[tuple[Filed, str]] = []
            for identifier, message in cause.named.items():
                filed = await self._filed(identifier)
                if filed is not None:
                    named.append((filed, self._clean(message)))
            # An error report may be read again, as after the sender was resumed.
            is_new = any(filed.fate is not Fate.GONE for filed, _ in named)
            if is_new and cause.code != NO_CUSTOMER:
                # The named reports are taken back last: they tell a further process that the work isn't done.
                await self._stop(report, span, cause, named[0][1])
            for filed, message in named:
                await take_back(self._usage, filed, _refusal(filed, cause.code, message))
            if cause.has_unnamed and (cause.code == NO_CUSTOMER or not named):
                await self._search(report, span, cause, is_own=bool(named))
            if cause.has_unnamed and not cause.named and cause.code not in {NO_CUSTOMER, *METER_CODES}:
                await self._stop_for_unnamed(report, span, cause)

    async def _stop(self, report: ErrorReport, span: Period, cause: Cause, message: str) -> None:
        """Have the sender paused if an error concerns all of its reports, or if a person has to find some."""
        if cause.code in METER_CODES:
            self.stopped = f"Stripe rejects all reports after accepting them: {message}"
            if cause.has_unnamed:
                await self._reject_unnamed(report, span, cause, message)
        elif cause.has_unnamed:
            self.stopped = (
                f"Stripe rejected {cause.errors} reports after accepting them ({message}), and names only "
                f"{len(cause.named)}: "
                "find the others at Stripe, and settle them as missing"
            )

    async def _stop_for_unnamed(self, report: ErrorReport, span: Period, cause: Cause) -> None:
        """Have the sender paused for errors without any identifier, if they may be the sender's."""
        # A resumed sender reads the error report again.
        if report.created_ns <= self._sender.retried_ns or not await self._is_own(report.meter):
            return
        if [filed async for filed in self._sent_before(report, span)]:
            self.stopped = (
                f"Stripe rejected {cause.errors} reports after accepting them ({self._clean(cause.code)}), "
                "and names none: "
                "find them at Stripe, and settle those of this sender as missing"
            )

    async def _search(self, report: ErrorReport, span: Period, cause: Cause, *, is_own: bool) -> None:
        """Take back what Stripe doesn't name, unless the errors are another program's.

        `is_own` says that some are the sender's.
        """
        message = "Stripe has no such customer"
        if cause.code != NO_CUSTOMER:
            message = "the meter doesn't accept such reports"
            is_own = cause.code in METER_CODES and rejects_all(
                await self._own_meters(), cause.code, report.meter, report.start_ns
            )
        if is_own or (cause.code == NO_CUSTOMER and await self._is_own(report.meter)):
            is_new = await self._reject_unnamed(report, span, cause, message)
            if is_new and cause.code in METER_CODES:
                self.stopped = f"Stripe rejects all reports after accepting them: {cause.code}"

    async def _is_own(self, meter_id: str) -> bool:
        """Return whether a meter is the sender's, or may be."""
        try:
            return any(one.id == meter_id for one in await self._own_meters())
        except UntoldError, RemoteProtocolError:
            return True

    async def _own_meters(self) -> list[Meter]:
        if self._meters is None:
            self._meters = await self._meter.find()
        return self._meters

    async def _filed(self, identifier: str) -> Filed | None:
        """Return the report with an identifier; None for one of another sender or program."""
        try:
            account_id, start_ns, number = parse_identifier(
                self._sender_id, self._sender.ledger_uid, identifier
            )
        except InvalidRequestError:
            return None
        found = await self._usage.filed(account_id, Period(start_ns, start_ns + 1))
        return next((filed for filed in found if filed.plan.number == number), None)

    async def _reject_unnamed(self, report: ErrorReport, span: Period, cause: Cause, message: str) -> bool:
        """Take back the reports that Stripe has rejected without a name; return whether there were any."""
        is_new = False
        async for filed in self._sent_before(report, span):
            if cause.code == NO_CUSTOMER:
                customer = filed.plan.customer
                if not customer.startswith(CUSTOMER_PREFIX):
                    continue  # nobody knows whom Stripe looked for
                state = await self._state_of(customer)
                was_there = _sent_ns(filed) < report.start_ns - _SKEW_NS
                if state is _Customer.THERE or (state is _Customer.DELETED and was_there):
                    continue
            is_new |= await take_back(self._usage, filed, _refusal(filed, cause.code, message))
        return is_new

    async def _sent_before(self, report: ErrorReport, span: Period) -> AsyncIterator[Filed]:
        """Yield the reports that still count, and that were sent in the time that an error report covers."""
        for account_id, used in (await self._usage.totals(span)).items():
            if not used.logged.planned and not self._sender.next_invoice_ns:
                continue
            for filed in await self._usage.timed_in(account_id, span):
                if (
                    filed.fate is not Fate.GONE
                    and _sent_ns(filed) >= report.start_ns - _DELAY_NS
                    and filed.plan.stored_ns <= report.end_ns + _SKEW_NS
                ):
                    yield filed

    async def _state_of(self, customer: str) -> _Customer:
        """Return whether Stripe has a customer (https://docs.stripe.com/api/customers/retrieve)."""
        state = self._customers.get(customer)
        if state is None:
            reply = await self._outlet.ask(f"/v1/customers/{quote(customer, safe='')}")
            if reply.status not in (200, 404):
                raise UntoldError(reply.error)
            state = _Customer.MISSING
            if reply.status == 200:
                state = _Customer.DELETED if error_reports.is_deleted(reply.body) else _Customer.THERE
            self._customers[customer] = state
        return state


def _sent_ns(filed: Filed) -> int:
    return filed.sent_ns or filed.plan.stored_ns  # a lost answer's report may be rejected, too


def _refusal(filed: Filed, code: str, message: str) -> Refusal:
    return Refusal(f"Stripe rejected it later: {message}", filed.plan.customer if code == NO_CUSTOMER else "")
