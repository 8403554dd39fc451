"""A sender's report log: records what was reported, as events of a metric. Pure.

A report is an account's usage in one hour that no earlier report covers. Its **plan** is an event in the
report log, timed in that hour, and is stored before the report is sent. Plans are numbered within their hour:
the number is the count of earlier plans. The event id consists of the hour and the number, so if two
instances plan at the same time, only one plan is stored.

    event id              step        value     meaning
    <hour>/<n>            planned     +amount   report n may be sent, by the process that stored this event
    <hour>/<n>/again      adopted     0         any process may send report n, under the same identifier
                          withdrawn   -amount   the endpoint certainly did not accept report n
    <hour>/<n>/end        sent        0         the endpoint accepted report n
                          withdrawn   -amount   the endpoint lacks report n, according to the endpoint or to
                                                an operator
    <hour>/<n>/rejected   rejected    -amount   the endpoint accepted report n, but doesn't count it

Only the process that stored a plan knows all attempts, so only that process may withdraw the report under the
id `again`. Adoption uses the same id, so this withdrawal fails once another process has adopted the report.
Only a sent report can be rejected, so no report is subtracted twice. An hour has at most one **open** plan,
which is neither sent nor withdrawn. The sum of an hour's events is the amount that is reported or open, and
usage minus that sum is **due**.

A **deferred** report carries a time in a later billing period (ADR 61). Its plan stays in the hour of its
usage. A **pointer** is stored with the plan, so that the reports of that billing period can be found: an
event with the report's time, the value 0 and the id `<hour>/<n>/to/<time>`.

Usage that a bill or a document has **carried** as an adjustment is recorded like a sent report, so that it
isn't due (ADR 82). The endpoint never gets it.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from tallymark_protocol.definitions.senders import CARRIED, REPORT_END, REPORT_UNSENT, ledger_code
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.limits import VALUE_MAX
from tallymark_protocol.model import AggType, DeliveryMode, DimensionFilter, Event, MetricSchema, PeriodType
from tallymark_protocol.periods.instants import SECOND_NS, Period

STEP: Final = "step"  # the report log's dimension
# Further properties.
TIME: Final = "time"  # that the endpoint gets, in seconds; without it the last second of the hour
# For release 0.2.0, a step `sent` has `TIME` if an earlier run's attempt has arrived: it is that of the plan.
CUSTOMER: Final = "customer"  # whom the report named; in a rejection: whom Stripe doesn't know
PAYER: Final = "payer"  # the account that the report named: its number, or "own"
CAUSE: Final = "cause"  # why a report was rejected
_POINTER: Final = re.compile(r"(\d{1,10})/\d+/to/\d+")
_CAUSE_CHARACTERS_MAX: Final = 200

_IN_UNITS: Final = ", in its units"


class Step(enum.StrEnum):
    """What an event of the report log says about a report."""

    PLANNED = "planned"
    ADOPTED = "adopted"
    SENT = "sent"
    WITHDRAWN = "withdrawn"
    REJECTED = "rejected"


# The steps that the report log's dimension names. Report logs of earlier releases name no others, so later
# steps count as "other" in all.
DECLARED: Final = (Step.PLANNED, Step.ADOPTED, Step.SENT, Step.WITHDRAWN)


class ReportCounts(NamedTuple):
    """What the report log has for a span of time."""

    amount: int = 0  # reported, or open
    planned: int = 0  # reports
    ended: int = 0  # of them sent or withdrawn
    rejected: int = 0  # of the sent ones

    @property
    def open(self) -> int:
        """The number of reports whose outcome isn't known."""
        return self.planned - self.ended

    def add(self, step: str | None, count: int, amount: int) -> ReportCounts:
        """Return a copy with further events of one step; None: of a step that the dimension doesn't name."""
        return ReportCounts(
            self.amount + amount,
            self.planned + (count if step == Step.PLANNED else 0),
            self.ended + (count if step in {Step.SENT, Step.WITHDRAWN} else 0),
            self.rejected + (0 if step in DECLARED else count),
        )


NO_REPORTS: Final = ReportCounts()


class PlannedReport(NamedTuple):
    """A report that the report log has, or that is about to be written there."""

    account_id: int
    hour: Period  # the hour ends early if a billing period ends within it
    number: int  # the report's number within its hour, from 0
    amount: int
    stored_ns: int = 0  # when the report log got it, or shortly before
    customer: str = ""  # the Stripe customer that all attempts name; "" in report logs of earlier releases
    time_ns: int = 0  # the time that the report carries; 0: the last second of the hour
    payer: int | None = None  # the account that all attempts name; None in report logs of earlier releases
    is_repeat: bool = False  # whether a later run has found that the endpoint had the report already
    # Set if the report is too old for Stripe and can't be deferred: the reason with which it is listed as
    # uninvoiced. Such a report counts as sent, although no request is made. So does one that is `carried`.
    unsent: str = ""

    @property
    def carried(self) -> str:
        """The id of the adjustment with which a bill or a document has carried the amount; else ""."""
        return self.unsent.removeprefix(CARRIED) if self.unsent.startswith(CARRIED) else ""

    @property
    def is_deferred(self) -> bool:
        """Whether the report carries a later time than its usage."""
        return self.time_ns >= self.hour.end_ns

    @property
    def key(self) -> str:
        """Its name among the reports of its account."""
        return f"{self.hour.start_ns // SECOND_NS}/{self.number}"

    @property
    def usage_ns(self) -> int:
        """The time that the endpoint gets."""
        return self.time_ns or self.hour.end_ns - SECOND_NS

    @property
    def named_id(self) -> int:
        """The account that the report names."""
        return self.account_id if self.payer is None else self.payer


class Fate(enum.Enum):
    """What became of a report."""

    OPEN = "open"  # nobody knows yet
    SENT = "sent"  # the endpoint has it
    GONE = "gone"  # it was withdrawn or rejected: another report has its usage, or will


class Refusal(NamedTuple):
    """Why a report was rejected."""

    cause: str = ""  # a sentence; "": a person said so
    customer: str = ""  # whom Stripe doesn't know; "" for other causes


class Filed(NamedTuple):
    """A report as the report log has it, with what became of it."""

    plan: PlannedReport
    fate: Fate
    # When the report log got to know that the endpoint has the report; 0: it doesn't know that.
    sent_ns: int = 0
    refusal: Refusal | None = None
    refused_ns: int = 0  # when the report log got to know of the refusal


def report_log_schema(sender_id: str, usage: MetricSchema, *, sends_units: bool = False) -> MetricSchema:
    """Return the metric that is a sender's report log.

    It outlasts the sender, so it records `Sender.sends_units`.
    """
    return MetricSchema(
        code=ledger_code(sender_id),
        agg_type=AggType.SUM,
        period_type=PeriodType.LIFETIME,
        time_zone=usage.time_zone,
        filters=[DimensionFilter(key=STEP, values=[str(step) for step in DECLARED])],
        decimals=usage.places,
        description=f"What was reported of {usage.code}{_IN_UNITS if sends_units else ''}",
    )


def is_in_units(report_log: MetricSchema) -> bool:
    """Return the `sends_units` with which a report log was made."""
    return report_log.description.endswith(_IN_UNITS)


def next_plan(
    account_id: int, hour: Period, logged: ReportCounts, due: int, most: int = VALUE_MAX
) -> PlannedReport:
    """Return the next report of an hour without an open one.

    Usage beyond the largest amount follows in further reports.
    """
    assert logged.open == 0, "an hour has one open report at most"
    assert 0 < most <= VALUE_MAX, "an event holds 64 bits"
    return PlannedReport(account_id, hour, logged.planned, min(max(due, -most), most))


def event_of(
    sender_id: str, plan: PlannedReport, step: Step, refusal: Refusal | None = None, *, is_end: bool = False
) -> Event:
    """Return the event that records a step of a report.

    `refusal` is required for a rejection. Set `is_end` for a withdrawal that ends an adopted report.
    """
    assert (step is Step.REJECTED) == (refusal is not None), (
        "a rejection has a refusal, and nothing else has one"
    )
    properties = {STEP: str(step), REPORT_END: str(plan.hour.end_ns // SECOND_NS)}
    suffix = ""
    if refusal is not None:
        suffix = "/rejected"
        said = {CAUSE: refusal.cause[:_CAUSE_CHARACTERS_MAX], CUSTOMER: refusal.customer}
        properties |= {key: text for key, text in said.items() if text}
    elif step is Step.SENT or is_end:
        suffix = "/end"
        if plan.is_repeat:
            properties[TIME] = str(plan.stored_ns // SECOND_NS)
    elif step is not Step.PLANNED:
        suffix = "/again"
    else:
        payer = "" if plan.payer is None else "own" if plan.payer == plan.account_id else str(plan.payer)
        said = {
            CUSTOMER: plan.customer,
            TIME: str(plan.time_ns // SECOND_NS or ""),
            PAYER: payer,
            REPORT_UNSENT: plan.unsent,
        }
        properties |= {key: text for key, text in said.items() if text}
    value = {Step.PLANNED: plan.amount, Step.WITHDRAWN: -plan.amount, Step.REJECTED: -plan.amount}.get(
        step, 0
    )
    return Event(
        plan.account_id,
        ledger_code(sender_id),
        value,
        timestamp=plan.hour.start_ns,
        properties=properties,
        delivery_mode=DeliveryMode.SYNC,
        id=plan.key + suffix,
    )


def events_of(sender_id: str, steps: Sequence[tuple[PlannedReport, Step]]) -> list[Event]:
    """Return the event of each step, followed by a pointer for each deferred report that a step plans."""
    pointers = [
        Event(
            plan.account_id,
            ledger_code(sender_id),
            0,
            timestamp=plan.time_ns,
            properties={STEP: str(Step.ADOPTED)},  # the only step that `ReportCounts` doesn't count
            delivery_mode=DeliveryMode.SYNC,
            id=f"{plan.key}/to/{plan.time_ns // SECOND_NS}",
        )
        for plan, step in steps
        if step is Step.PLANNED and plan.is_deferred
    ]
    return [event_of(sender_id, plan, step) for plan, step in steps] + pointers


def deferred_from(entries: Iterable[tuple[object, Event, int]], before_ns: int) -> Period | None:
    """Return a span with the hours before `before_ns` that pointers in `entries` name; None if none do."""
    pointers = filter(None, (_POINTER.fullmatch(str(event_id)) for event_id, _, _ in entries))
    hours = [hour_ns for one in pointers if (hour_ns := int(one[1]) * SECOND_NS) < before_ns]
    return Period(min(hours), max(hours) + 1) if hours else None


def plan_of(event_id: object, event: Event, stored_ns: int) -> PlannedReport | None:
    """Return the report that an event of the report log plans; None for any other event."""
    if event.properties.get(STEP) != Step.PLANNED or not isinstance(event_id, str):
        return None
    hour, _, number = event_id.partition("/")
    end = event.properties.get(REPORT_END, "")
    if not (hour.isdecimal() and number.isdecimal() and end.isdecimal()):
        return None  # no sender wrote this event
    assert isinstance(event.account_id, int), "stored events have numbers"
    assert isinstance(event.value, int), "a ledger is a SUM metric"
    span = Period(int(hour) * SECOND_NS, int(end) * SECOND_NS)
    customer, time = event.properties.get(CUSTOMER, ""), event.properties.get(TIME, "")
    time_ns = int(time) * SECOND_NS if time.isdecimal() else 0
    named = event.properties.get(PAYER, "")
    payer = event.account_id if named == "own" else int(named) if named.isdecimal() else None
    return PlannedReport(
        event.account_id,
        span,
        int(number),
        event.value,
        stored_ns,
        customer,
        time_ns,
        payer,
        unsent=event.properties.get(REPORT_UNSENT, ""),
    )


def filed_in(entries: Iterable[tuple[object, Event, int]]) -> list[Filed]:
    """Return the reports of an account, with what became of each, by hour and number.

    Args:
        entries: the report log's events of some hours: each event's id, the event, and when it was stored.
    """
    found: dict[str, Filed] = {}
    steps: list[tuple[str, str, Event, int]] = []
    for event_id, event, stored_ns in entries:
        plan = plan_of(event_id, event, stored_ns)
        if plan is not None:
            found[plan.key] = Filed(plan, Fate.OPEN)
        elif isinstance(event_id, str):
            key, _, suffix = event_id.rpartition("/")
            steps.append((key, suffix, event, stored_ns))
    for key, suffix, event, stored_ns in sorted(steps, key=lambda step: step[1] == "rejected"):
        filed = found.get(key)
        if filed is None:
            continue  # somebody else wrote it
        step = event.properties.get(STEP)
        if suffix == "rejected":
            refusal = Refusal(event.properties.get(CAUSE, ""), event.properties.get(CUSTOMER, ""))
            filed = filed._replace(fate=Fate.GONE, refusal=refusal, refused_ns=stored_ns)
        elif step == Step.WITHDRAWN:
            filed = filed._replace(fate=Fate.GONE)
        elif step == Step.SENT and filed.fate is Fate.OPEN:
            filed = Filed(filed.plan, Fate.SENT, stored_ns)
        found[key] = filed
    return sorted(found.values(), key=lambda one: (one.plan.hour.start_ns, one.plan.number))


def identifier_of(sender_id: str, ledger_uid: int, plan: PlannedReport) -> str:
    """Return the identifier under which a report is sent, each time the same.

    A recreated report log has other identifiers.
    """
    hour = plan.hour.start_ns // SECOND_NS
    return f"{sender_id}.{ledger_uid}.{plan.account_id}.{hour}.{plan.number}"


def parse_identifier(sender_id: str, ledger_uid: int, identifier: str) -> tuple[int, int, int]:
    """Return the account, the hour's start in nanoseconds, and the report's number in an identifier.

    Raises:
        InvalidRequestError: the sender has made no such identifier.
    """
    head, _, rest = identifier.partition(f"{sender_id}.{ledger_uid}.")
    parts = rest.split(".")
    if head or len(parts) != 3 or not all(part.isascii() and part.isdecimal() for part in parts):
        raise InvalidRequestError(f"{identifier!r:.120} is no report of the sender {sender_id}")
    account_id, hour, number = map(int, parts)
    return account_id, hour * SECOND_NS, number
