"""`/api/v1/subjects`: exposes accounts as OpenMeter subjects.

Accounts don't have to be created. A subject's display name and metadata aren't stored.
"""

from __future__ import annotations

from typing import Any

import msgspec

from tallymark import InvalidRequestError
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_documents import values
from tallymark_protocol.permissions import Right


class Subject(msgspec.Struct, frozen=True, rename="camel", kw_only=True):
    """An account."""

    id: str
    key: str
    display_name: str
    created_at: str = "1970-01-01T00:00:00Z"
    updated_at: str = "1970-01-01T00:00:00Z"


class SubjectChange(msgspec.Struct, frozen=True, rename="camel", kw_only=True, forbid_unknown_fields=True):
    """A subject that is created or changed."""

    key: str
    display_name: str | None = None
    metadata: dict[str, Any] | None = None
    current_period_start: str | None = None
    current_period_end: str | None = None
    stripe_customer_id: str | None = None


def _check(subject: SubjectChange) -> None:
    """Refuse what an account doesn't have, and its bill would miss. Raises InvalidRequestError."""
    if subject.current_period_start is not None or subject.current_period_end is not None:
        raise InvalidRequestError(
            "billing periods belong to metrics: leave currentPeriodStart and currentPeriodEnd out, and ask "
            "for usage by `from` and `to`"
        )
    if subject.stripe_customer_id is not None:
        raise InvalidRequestError(
            "subjects have no stripeCustomerId here: leave it out, and name Stripe's customers by PUT "
            "/v1/customers"
        )


async def _subject(context: ApiContext, key: str) -> Subject:
    number = await context.client.account_number(values.account(key))
    return Subject(id=str(number), key=key, display_name=key)


ROUTES = Routes()


@ROUTES.add("GET", "/api/v1/subjects", {200: None}, Permit((Right.READ,)))
async def listed(context: ApiContext, _: Call) -> Answer:
    """Return the accounts with names."""
    found: list[Subject] = []
    after = ""
    while True:
        page = await context.client.accounts.page(after=after, limit=limits.PAGE_MAX)
        found += [
            Subject(id=str(item.account_id), key=item.account, display_name=item.account) for item in page
        ]
        if len(page) < limits.PAGE_MAX:
            return Answer(200, found)
        after = page[-1].account


@ROUTES.add(
    "POST",
    "/api/v1/subjects",
    {200: None},
    Permit((Right.INGEST, Right.MANAGE), lambda call: [values.account(one.key) for one in call.document]),
    body=list[SubjectChange],
)
async def upsert(context: ApiContext, call: Call) -> Answer:
    """Answer as if subjects were created: accounts exist without that."""
    wanted: list[SubjectChange] = call.document
    for one in wanted:
        _check(one)
    return Answer(200, [await _subject(context, one.key) for one in wanted])


@ROUTES.add(
    "GET",
    "/api/v1/subjects/{subject}",
    {200: None},
    Permit((Right.READ,), lambda call: [values.account(call.path["subject"])]),
)
async def get(context: ApiContext, call: Call) -> Answer:
    """Return an account."""
    return Answer(200, await _subject(context, call.path["subject"]))
