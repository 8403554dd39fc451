"""`/v1/plans`: creates, reads, changes and deletes plans, and migrates their subscribers."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from tallymark import AlreadyExistsError, InvalidRequestError, Plan
from tallymark_api import limits
from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Permit, Repeats, Routes
from tallymark_api.requests.scopes import nothing
from tallymark_api.routes.allowances.features import decimals_by_feature
from tallymark_documents.plans import (
    MigrationDocument,
    PlanDocument,
    migration_document,
    plan_document,
    plan_of,
    with_kept_fields,
)
from tallymark_documents.what_if import WhatIfDocument, what_if_document_steps
from tallymark_framing.turns import in_steps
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
    for current in await context.client.plans.list():
        if current.code == document.code:
            document = with_kept_fields(document, await _document_of(context, current))
    return plan_of(document, await decimals_by_feature(context, document.features))


async def _document_of(context: ApiContext, plan: Plan) -> PlanDocument:
    return plan_document(plan, await decimals_by_feature(context, plan.features))


_READING = Permit((Right.READ, Right.MANAGE, Right.CREDIT), nothing)
ROUTES = Routes()


@ROUTES.add("GET", "/v1/plans", {200: PlanDocuments}, _READING)
async def list_plans(context: ApiContext, _: Call) -> Answer:
    """List plans."""
    found = await context.client.plans.list()
    return Answer(200, PlanDocuments([await _document_of(context, plan) for plan in found]))


@ROUTES.add("POST", "/v1/plans", {201: PlanDocument, 200: PlanDocument}, MANAGING, body=PlanDocument)
async def create_plan(context: ApiContext, call: Call) -> Answer:
    """Create a plan.

    201: the plan was created. 200: an identical plan already exists.
    """
    plan, plans = await _plan_in(context, call), context.client.plans
    try:
        return Answer(201, await _document_of(context, await plans.create(plan)))
    except AlreadyExistsError as error:
        if not error.identical:
            raise
    return Answer(200, await _document_of(context, await plans.get(plan.code)))


@ROUTES.add("GET", "/v1/plans/{code}", {200: PlanDocument}, _READING)
async def get_plan(context: ApiContext, call: Call) -> Answer:
    """Read a plan."""
    found = await context.client.plans.get(call.path["code"])
    return Answer(200, await _document_of(context, found))


@ROUTES.add("PUT", "/v1/plans/{code}", {200: PlanDocument}, MANAGING, body=PlanDocument)
async def update_plan(context: ApiContext, call: Call) -> Answer:
    """Change a plan.

    Stores a new version. Subscribers keep their version until they are migrated.
    """
    found = await context.client.plans.update(await _plan_in(context, call))
    return Answer(200, await _document_of(context, found))


@ROUTES.add("DELETE", "/v1/plans/{code}", {204: None}, MANAGING)
async def delete_plan(context: ApiContext, call: Call) -> Answer:
    """Delete a plan that has no subscribers."""
    await context.client.plans.delete(call.path["code"])
    return Answer(204)


@ROUTES.add("GET", "/v1/plans/{code}/versions", {200: PlanDocuments}, _READING)
async def list_versions(context: ApiContext, call: Call) -> Answer:
    """List a plan's versions."""
    found = await context.client.plans.versions(call.path["code"])
    return Answer(200, PlanDocuments([await _document_of(context, plan) for plan in found]))


@ROUTES.add(
    "POST",
    "/v1/plans/{code}/preview",
    {200: PlanDocument},
    MANAGING,
    body=PlanDocument,
    repeats=Repeats.HARMLESS,
)
async def preview_plan(context: ApiContext, call: Call) -> Answer:
    """Check a new or changed plan without storing it."""
    found = await context.client.plans.preview(await _plan_in(context, call))
    return Answer(200, await _document_of(context, found))


@ROUTES.add("POST", "/v1/plans/{code}/migrate", {200: MigrationDocument}, MANAGING, body=MigrationRequest)
async def migrate(context: ApiContext, call: Call) -> Answer:
    """Move a plan's subscribers to another version.

    Also needs the right `credit`, except for a preview.
    """
    options = msgspec.structs.asdict(call.document)
    found = await context.client.plans.migrate(call.path["code"], **options)
    decimals = await decimals_by_feature(context, [one.feature for one in found.changes])
    return Answer(200, migration_document(found, decimals))


@ROUTES.add(
    "POST",
    "/v1/what-if",
    {200: WhatIfDocument},
    Permit((Right.READ,)),
    body=WhatIfRequest,
    repeats=Repeats.HARMLESS,
)
async def what_if(context: ApiContext, call: Call) -> Answer:
    """Replay a plan's accounts under another plan, without storing anything."""
    asked: WhatIfRequest = call.document
    plan = plan_of(asked.plan, await decimals_by_feature(context, asked.plan.features))
    found = await context.client.plans.what_if(
        plan, instead_of=asked.instead_of, versions=asked.versions, months=asked.months
    )
    decimals = await decimals_by_feature(context, [one.feature for one in found.features])
    return Answer(200, await in_steps(what_if_document_steps(found, decimals, asked.limit)))


@ROUTES.add("GET", "/v1/subscriber-counts", {200: SubscriberCounts}, Permit((Right.READ, Right.MANAGE)))
async def count_subscribers(context: ApiContext, _: Call) -> Answer:
    """Count the subscribers of each plan."""
    return Answer(200, SubscriberCounts(await context.client.plans.subscriber_counts()))
