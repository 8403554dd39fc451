"""`/v1/metrics/{code}/loads`: manages loads, sets of events that are applied and reverted together."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import internal
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import metric_in_path
from tallymark_documents.loads import LoadOut, load_out
from tallymark_protocol.definitions.loads import MARK_DIGITS
from tallymark_protocol.messages import LoadsRequest
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.permissions import Right


class NewLoad(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A load to begin."""

    name: str
    # Begin a new version of the load. The applied version counts until the new version is applied.
    replace: bool = False


class VersionToApply(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The version of a load to apply."""

    version: str = ""  # The version's code, as returned by the API. Empty: the newest complete version.


class LoadsToApply(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The loads that one file created."""

    name: str
    # The version code for each metric, as returned by `POST /v1/files`.
    versions: Annotated[dict[str, Annotated[str, Meta(min_length=1)]], Meta(min_length=1)]


class RepeatsParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of `…/repeats`."""

    version: str = ""  # The code of a version. Default: the newest one.


class LoadsOut(msgspec.Struct, frozen=True):
    """The loads of a metric, the oldest first."""

    loads: list[LoadOut]


class RepeatedEvent(msgspec.Struct, frozen=True):
    """An event that the metric also received outside the load."""

    account: str
    time: str
    id: str


class RepeatsOut(msgspec.Struct, frozen=True):
    """The events of a load that the metric also received outside the load."""

    events: int
    first: list[RepeatedEvent]  # The first of the repeated events.
    in_loads: int = 0  # further events that equal those of other loads which count


_PATH = "/v1/metrics/{code}/loads"
_READING = Permit((Right.READ, Right.MANAGE), metrics=metric_in_path)
_MANAGING = Permit((Right.MANAGE,), metrics=metric_in_path)
ROUTES = Routes()


@ROUTES.add("GET", _PATH, {200: LoadsOut}, _READING)
async def list_loads(context: ApiContext, call: Call) -> Answer:
    """List a metric's loads."""
    code = call.path["code"]
    found = await context.client.loads.list(code)
    return Answer(200, LoadsOut([load_out(load) for load in found]))


@ROUTES.add("POST", _PATH, {200: LoadOut}, _MANAGING, body=NewLoad)
async def create_load(context: ApiContext, call: Call) -> Answer:
    """Begin a load.

    Events sent with the load's `code` as their metric are stored, and count for the metric once the load is
    applied. Repeating the request resumes a load that is still staged.
    """
    wanted: NewLoad = call.document
    made = await context.client.loads.create(
        call.path["code"], wanted.name, replace=wanted.replace, mark=call.seed.hex()[:MARK_DIGITS]
    )
    return Answer(200, load_out(made))


@ROUTES.add(
    "POST", f"{_PATH}/{{name}}/apply", {200: LoadOut}, _MANAGING, body=VersionToApply, may_lack_body=True
)
async def apply_load(context: ApiContext, call: Call) -> Answer:
    """Apply a load.

    From then on all totals include the load, which replaces its earlier version. 404: the requested version
    was replaced by a later version.
    """
    code, name, loads = call.path["code"], call.path["name"], context.client.loads
    wanted: VersionToApply = call.document
    # All callers share the client, so the version that it has begun last is nobody's.
    version = wanted.version or await loads.get(code, name)
    return Answer(200, load_out(await loads.apply(code, name, version)))


@ROUTES.add(
    "POST",
    "/v1/loads/apply",
    {200: LoadsOut},
    _MANAGING._replace(metrics=lambda call: call.document.versions),
    body=LoadsToApply,
    finishes=True,
)
async def apply_loads(context: ApiContext, call: Call) -> Answer:
    """Apply a file's loads to several metrics.

    A single operation applies all the loads, so an export includes all of them or none.
    """
    wanted: LoadsToApply = call.document
    await internal.run_operation(
        context.client.operations, LoadsRequest(wanted.name, wanted.versions), limits.CALL_SECONDS
    )
    found = [await context.client.loads.get(code, wanted.name) for code in wanted.versions]
    return Answer(200, LoadsOut([load_out(load) for load in found]))


@ROUTES.add("GET", f"{_PATH}/{{name}}/repeats", {200: RepeatsOut}, _READING, params=RepeatsParams)
async def repeats(context: ApiContext, call: Call) -> Answer:
    """Find events that a load would count twice.

    Returns the load's events whose ids the metric also received outside the load, within 35 days.
    """
    code = call.path["code"]
    params: RepeatsParams = call.params
    found = await context.client.loads.repeats(code, call.path["name"], params.version or None)
    first = [
        RepeatedEvent(event.account, rfc3339(event.timestamp_ns), event.id_text) for event in found.first
    ]
    return Answer(200, RepeatsOut(found.events, first, found.in_loads))


@ROUTES.add("POST", f"{_PATH}/{{name}}/revert", {200: LoadOut}, _MANAGING)
async def revert_load(context: ApiContext, call: Call) -> Answer:
    """Revert a load.

    Removes the load from all totals except those of sealed periods. The load can be applied again.
    """
    found = await context.client.loads.revert(call.path["code"], call.path["name"])
    return Answer(200, load_out(found))


@ROUTES.add("DELETE", f"{_PATH}/{{name}}", {204: None}, _MANAGING)
async def discard_load(context: ApiContext, call: Call) -> Answer:
    """Discard a load.

    If the load is applied, only its staged versions are discarded.
    """
    code, name, loads = call.path["code"], call.path["name"], context.client.loads
    found = await loads.get(code, name)
    last = found.versions[-1].code if found.versions else found  # as for `apply_load`
    await loads.discard(code, name, last)
    return Answer(204)
