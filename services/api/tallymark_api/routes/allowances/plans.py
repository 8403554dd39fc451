"""`/v1/plans`: creates, reads, changes and deletes plans, and migrates their subscribers."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from tallymark import AlreadyExistsError, InvalidRequestError, Plan
from tallymark_api import limits
from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Permit, Repeats, Route, nothing
from tallymark_api.routes.allowances.features import decimals_by_feature
from tallymark_documents.plans import (
    MigrationDocument,
    PlanDocument,
    migration_document,
    plan_document,
    plan_of,
    with_cap_names,
)
from tallymark_documents.what_if import WhatIfDocument, what_if_document
from tallymark_protocol.permissions import Right


class PlanDocuments(msgspec.Struct, frozen=True):
    """Plans, or the versions of one plan."""

    plans: list[PlanDocument]


class SubscriberCounts(msgspec.Struct, frozen=True):
    """By plan and version, the number of accounts that are subscribed or scheduled to be."""

    subscribers: dict[str, dict[int, int]]


class MigrationRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which subscribers get which version, and when."""

    version: int | None = None  # Default: the current version.
    from_version: int | None = None  # Default: every earlier version.
    # Default: a smaller allowance waits for the end of each account's term.
    when: Literal["now", "month_end", "term_end"] | None = None
    preview: bool = False  # Only return what would change.


class WhatIfRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which plan is tried, on which accounts, and for how long."""

    plan: PlanDocument  # A changed plan, a new plan, or a stored version.
    instead_of: str | None = None  # The plan whose accounts are replayed. Default: the code of `plan`.
    versions: list[int] | None = None  # Only the subscribers of these versions.
    months: int = 3  # Whole billing months before the current one, up to 12.
    limit: Annotated[int, Meta(ge=0, le=limits.SHORT_PAGE)] = 100  # Accounts listed for each feature.


async def _plan_in(context: ApiContext, call: Call) -> Plan:
    document: PlanDocument = call.document
    if document.code != call.path.get("code", document.code):
        raise InvalidRequestError("the code in the body differs from the code in the path")
    if any(allowance.caps for allowance in document.features.values()):
        for current in await context.client.plans.list():
            if current.code == document.code:
                document = with_cap_names(document, current)
    return plan_of(document, await decimals_by_feature(context, document.features))


async def _document_of(context: ApiContext, plan: Plan) -> PlanDocument:
    return plan_document(plan, await decimals_by_feature(context, plan.features))


async def create_plan(context: ApiContext, call: Call) -> Answer:
    """Create a plan; the same one again is no error."""
    plan, plans = await _plan_in(context, call), context.client.plans
    try:
        return Answer(201, await _document_of(context, await plans.create(plan)))
    except AlreadyExistsError as error:
        if not error.identical:
            raise
    return Answer(200, await _document_of(context, await plans.get(plan.code)))


async def update_plan(context: ApiContext, call: Call) -> Answer:
    """Store a new version of a plan."""
    found = await context.client.plans.update(await _plan_in(context, call))
    return Answer(200, await _document_of(context, found))


async def preview_plan(context: ApiContext, call: Call) -> Answer:
    """Check a new or changed plan."""
    found = await context.client.plans.preview(await _plan_in(context, call))
    return Answer(200, await _document_of(context, found))


async def what_if(context: ApiContext, call: Call) -> Answer:
    """Replay a plan's accounts under another plan."""
    asked: WhatIfRequest = call.document
    plan = plan_of(asked.plan, await decimals_by_feature(context, asked.plan.features))
    found = await context.client.plans.what_if(
        plan, instead_of=asked.instead_of, versions=asked.versions, months=asked.months
    )
    decimals = await decimals_by_feature(context, [one.feature for one in found.features])
    return Answer(200, what_if_document(found, decimals, asked.limit))


async def list_plans(context: ApiContext, _: Call) -> Answer:
    """Return the current version of every plan."""
    found = await context.client.plans.list()
    return Answer(200, PlanDocuments([await _document_of(context, plan) for plan in found]))


async def get_plan(context: ApiContext, call: Call) -> Answer:
    """Return a plan."""
    found = await context.client.plans.get(call.path["code"])
    return Answer(200, await _document_of(context, found))


async def list_versions(context: ApiContext, call: Call) -> Answer:
    """Return all versions of a plan."""
    found = await context.client.plans.versions(call.path["code"])
    return Answer(200, PlanDocuments([await _document_of(context, plan) for plan in found]))


async def delete_plan(context: ApiContext, call: Call) -> Answer:
    """Delete a plan."""
    await context.client.plans.delete(call.path["code"])
    return Answer(204)


async def count_subscribers(context: ApiContext, _: Call) -> Answer:
    """Return how many accounts each version has."""
    return Answer(200, SubscriberCounts(await context.client.plans.subscriber_counts()))


async def migrate(context: ApiContext, call: Call) -> Answer:
    """Migrate a plan's subscribers, or preview that."""
    options = msgspec.structs.asdict(call.document)
    found = await context.client.plans.migrate(call.path["code"], **options)
    decimals = await decimals_by_feature(context, [one.feature for one in found.changes])
    return Answer(200, migration_document(found, decimals))


_READING = Permit((Right.READ, Right.MANAGE, Right.CREDIT), nothing)
ROUTES = [
    Route("GET", "/v1/plans", "List plans", list_plans, {200: PlanDocuments}, _READING),
    Route(
        "POST",
        "/v1/plans",
        "Create a plan",
        create_plan,
        {201: PlanDocument, 200: PlanDocument},
        MANAGING,
        body=PlanDocument,
        description="201: the plan was created. 200: an identical plan already exists.",
    ),
    Route("GET", "/v1/plans/{code}", "Read a plan", get_plan, {200: PlanDocument}, _READING),
    Route(
        "PUT",
        "/v1/plans/{code}",
        "Change a plan",
        update_plan,
        {200: PlanDocument},
        MANAGING,
        body=PlanDocument,
        description="Stores a new version. Subscribers keep their version until they are migrated.",
    ),
    Route(
        "DELETE",
        "/v1/plans/{code}",
        "Delete a plan that has no subscribers",
        delete_plan,
        {204: None},
        MANAGING,
    ),
    Route(
        "GET",
        "/v1/plans/{code}/versions",
        "List a plan's versions",
        list_versions,
        {200: PlanDocuments},
        _READING,
    ),
    Route(
        "POST",
        "/v1/plans/{code}/preview",
        "Check a new or changed plan without storing it",
        preview_plan,
        {200: PlanDocument},
        MANAGING,
        body=PlanDocument,
        repeats=Repeats.HARMLESS,
    ),
    Route(
        "POST",
        "/v1/plans/{code}/migrate",
        "Move a plan's subscribers to another version",
        migrate,
        {200: MigrationDocument},
        MANAGING,
        body=MigrationRequest,
        description="Also needs the right `credit`, except for a preview.",
    ),
    Route(
        "POST",
        "/v1/what-if",
        "Replay a plan's accounts under another plan, without storing anything",
        what_if,
        {200: WhatIfDocument},
        Permit((Right.READ,)),
        body=WhatIfRequest,
        repeats=Repeats.HARMLESS,
    ),
    Route(
        "GET",
        "/v1/subscriber-counts",
        "Count the subscribers of each plan",
        count_subscribers,
        {200: SubscriberCounts},
        Permit((Right.READ, Right.MANAGE)),
    ),
]
