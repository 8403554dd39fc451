"""`/v1/senders`: usage that is reported to Stripe's billing meters, or to any HTTPS address."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import Backlog, Sender
from tallymark_api import limits
from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Route
from tallymark_protocol.definitions.senders import STRIPE_URL, ReportTime, SenderKind
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.limits import SENDER_CUSTOMERS_MAX
from tallymark_protocol.periods.instants import rfc3339, to_ns


class NewSender(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A sender to create."""

    metric: str
    url: Annotated[str, Meta(description=f"Stripe's is {STRIPE_URL}")]
    kind: Annotated[SenderKind, Meta(description="What the address takes.")]
    secret: Annotated[str, Meta(description="Stripe's secret key, or a bearer token.")] = ""
    event_name: Annotated[str, Meta(description="Of Stripe's meter; empty: the metric's code.")] = ""
    name: Annotated[str, Meta(description="Another name makes a further sender of the same kind.")] = ""
    accounts: Annotated[list[str], Meta(description="Only usage of these; empty: of all.")] = []
    start: Annotated[str | None, Meta(description="Report usage from then on; null: from now on.")] = None
    report_time: Annotated[
        ReportTime | None,
        Meta(
            description="Which second of an hour its reports carry: the last one or the first; null: the last."
        ),
    ] = None


class Resumption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How a sender goes on."""

    start: Annotated[str | None, Meta(description="Leave out usage before then; null: as before.")] = None


class ReportSettlement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether the address has a report."""

    identifier: str
    taken: bool


class BacklogOut(msgspec.Struct, frozen=True):
    """Usage that wasn't reported, in the metric's units."""

    amount: str
    accounts: int
    examples: list[str]


class UnclearOut(msgspec.Struct, frozen=True, kw_only=True):
    """A report that the address may have or not."""

    identifier: str
    account: str
    start: str
    end: str
    amount: str


class SenderOut(msgspec.Struct, frozen=True, kw_only=True):
    """A sender, without its secret, and how far it was behind at `checked_at`."""

    id: str
    kind: str
    url: str
    metric: str
    event_name: str
    name: str
    accounts: list[str]
    start: str
    created_at: str
    report_time: str  # which second of an hour its reports carry: "end" or "start"
    paused: str  # why nothing is sent; "" while it is
    last_error: str
    checked_at: str | None
    behind: BacklogOut
    without_customer: BacklogOut
    refused: BacklogOut
    too_old: BacklogOut
    unclear: list[UnclearOut]
    unclear_count: int
    notes: list[str]  # what to know, though reports go on


class SendersOut(msgspec.Struct, frozen=True):
    """All senders, the oldest first."""

    senders: list[SenderOut]


class CustomersOut(msgspec.Struct, frozen=True):
    """How many accounts have a stored customer."""

    count: int


def _backlog(found: Backlog) -> BacklogOut:
    return BacklogOut(f"{found.amount:f}", found.accounts, found.examples)


def _document(sender: Sender) -> SenderOut:
    return SenderOut(
        id=sender.id,
        kind=sender.kind,
        url=sender.url,
        metric=sender.metric_code,
        event_name=sender.event_name,
        name=sender.name,
        accounts=sender.accounts,
        start=rfc3339(to_ns(sender.start)),
        created_at=rfc3339(to_ns(sender.created_at)),
        report_time=sender.report_time,
        paused=sender.paused,
        last_error=sender.last_error,
        checked_at=None if sender.checked_at is None else rfc3339(to_ns(sender.checked_at)),
        behind=_backlog(sender.behind),
        without_customer=_backlog(sender.unknown),
        refused=_backlog(sender.refused),
        too_old=_backlog(sender.expired),
        unclear=[
            UnclearOut(
                identifier=one.identifier,
                account=one.account,
                start=rfc3339(one.period.start_ns),
                end=rfc3339(one.period.end_ns),
                amount=f"{one.amount:f}",
            )
            for one in sender.unclear
        ],
        unclear_count=sender.unclear_count,
        notes=sender.notes,
    )


async def list_senders(context: ApiContext, _: Call) -> Answer:
    """Return all senders."""
    found = await context.client.senders.list(timeout=limits.CALL_SECONDS)
    return Answer(200, SendersOut([_document(sender) for sender in found]))


async def create_sender(context: ApiContext, call: Call) -> Answer:
    """Create a sender."""
    wanted: NewSender = call.document
    made = await context.client.senders.create(
        wanted.metric,
        secret=wanted.secret,
        kind=wanted.kind,
        url=_url(wanted.url),
        event_name=wanted.event_name,
        name=wanted.name,
        account_ids=wanted.accounts,
        start=wanted.start,
        report_time=wanted.report_time,
        timeout=limits.CALL_SECONDS,
    )
    return Answer(201, _document(made))


def _url(url: str) -> str:
    """Return a URL. Raises InvalidRequestError where it is empty: the SDK would take Stripe's."""
    if not url:
        raise InvalidRequestError("a sender needs a URL")
    return url


async def get_sender(context: ApiContext, call: Call) -> Answer:
    """Return a sender."""
    return Answer(
        200, _document(await context.client.senders.get(call.path["id"], timeout=limits.CALL_SECONDS))
    )


async def delete_sender(context: ApiContext, call: Call) -> Answer:
    """Delete a sender."""
    await context.client.senders.delete(call.path["id"], timeout=limits.CALL_SECONDS)
    return Answer(204)


async def pause_sender(context: ApiContext, call: Call) -> Answer:
    """Have a sender send nothing."""
    found = await context.client.senders.pause(call.path["id"], timeout=limits.CALL_SECONDS)
    return Answer(200, _document(found))


async def resume_sender(context: ApiContext, call: Call) -> Answer:
    """Have a sender go on."""
    wanted: Resumption = call.document
    found = await context.client.senders.resume(
        call.path["id"], start=wanted.start, timeout=limits.CALL_SECONDS
    )
    return Answer(200, _document(found))


async def settle_report(context: ApiContext, call: Call) -> Answer:
    """Say whether the address has a report."""
    wanted: ReportSettlement = call.document
    found = await context.client.senders.settle(
        call.path["id"], wanted.identifier, taken=wanted.taken, timeout=limits.CALL_SECONDS
    )
    return Answer(200, _document(found))


async def set_customers(context: ApiContext, call: Call) -> Answer:
    """Store which Stripe customers accounts are."""
    async with context.customers:  # calls that run side by side would make each other start again
        count = await context.client.senders.set_customers(call.document, timeout=limits.CALL_SECONDS)
    return Answer(200, CustomersOut(count))


ROUTES = [
    Route("GET", "/v1/senders", "List senders", list_senders, {200: SendersOut}, MANAGING),
    Route(
        "POST",
        "/v1/senders",
        "Create a sender",
        create_sender,
        {201: SenderOut},
        MANAGING,
        body=NewSender,
        description="A metric's usage is reported to its URL, hour by hour, each unit once.",
    ),
    Route("GET", "/v1/senders/{id}", "Read a sender", get_sender, {200: SenderOut}, MANAGING),
    Route(
        "DELETE",
        "/v1/senders/{id}",
        "Delete a sender",
        delete_sender,
        {204: None},
        MANAGING,
        description="Its reports stay on record.",
    ),
    Route("POST", "/v1/senders/{id}/pause", "Pause a sender", pause_sender, {200: SenderOut}, MANAGING),
    Route(
        "POST",
        "/v1/senders/{id}/resume",
        "Resume a sender",
        resume_sender,
        {200: SenderOut},
        MANAGING,
        body=Resumption,
    ),
    Route(
        "POST",
        "/v1/senders/{id}/settle",
        "Settle an unclear report",
        settle_report,
        {200: SenderOut},
        MANAGING,
        body=ReportSettlement,
        description="A missing report is made anew, also one that the address had taken: it counts twice if the address has it.",
    ),
    Route(
        "PUT",
        "/v1/customers",
        "Set accounts' customers",
        set_customers,
        {200: CustomersOut},
        MANAGING,
        body=dict[str, str],
        bytes_max=limits.BODY_BYTES_MAX,
        values_max=SENDER_CUSTOMERS_MAX + 1,
        finishes=True,
        description='Which Stripe customer each account is, for all senders; "" for none any more.',
    ),
]
