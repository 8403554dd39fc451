"""`GET /v1/operations`: running operations, and the audit log."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError, Operation
from tallymark.cluster.operations import operation_of
from tallymark_api import cursors, limits, values
from tallymark_api.routes import Answer, Call, Permit, Route, Surroundings, always, nothing
from tallymark_protocol.access import Right
from tallymark_protocol.limits import AUDIT_PAGE_MAX
from tallymark_protocol.messages import AuditList, AuditPage


class OperationParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/operations`."""

    account: Annotated[str | None, Meta(description="Only changes that name this account.")] = None
    key: Annotated[str | None, Meta(description="Only changes by the key with this name.")] = None
    running: Annotated[Literal["true", "false"], Meta(description="Only unfinished operations.")] = "false"
    limit: Annotated[int, Meta(ge=1, le=AUDIT_PAGE_MAX)] = 100
    cursor: Annotated[str, Meta(description="`next` of the page before.")] = ""


class OperationOut(msgspec.Struct, frozen=True, kw_only=True):
    """An operation, or a change of a definition, a grant or a key."""

    name: str
    kind: Annotated[str, Meta(description="Such as `correct`, `grant` or `key_create`.")]
    state: Literal["running", "done", "failed"]
    requested_at: str | None
    finished_at: str | None
    key: Annotated[str | None, Meta(description="The name of the caller's key; null: there was none.")]
    accounts: Annotated[list[str], Meta(description="Empty: no particular account.")]
    metrics: list[str]
    subject: Annotated[str, Meta(description="Such as the name of a correction, a load or a key.")]
    reason: str
    error: Annotated[str | None, Meta(description="Why the operation has failed.")]
    done: Annotated[int, Meta(description="Of `total` units of work.")]
    total: int
    waits_for: Annotated[str | None, Meta(description="Why a running operation makes no progress.")]


class OperationsOut(msgspec.Struct, frozen=True):
    """A page of the audit log, the newest entry first."""

    operations: list[OperationOut]
    next: Annotated[
        str | None, Meta(description="The next page's cursor. A page before the last may be empty.")
    ]


def operation_out(found: Operation) -> OperationOut:
    """Return an entry as documents have it."""
    shown = {
        "requested_at": values.shown_instant(found.requested_at),
        "finished_at": values.shown_instant(found.finished_at),
        **{field: getattr(found, field) or None for field in ("key", "error", "waits_for")},
    }
    return OperationOut(**msgspec.structs.asdict(found) | shown)


async def list_operations(around: Surroundings, call: Call) -> Answer:
    """Return a page of the entries that the caller's key covers."""
    params: OperationParams = call.params
    account = (
        None if params.account is None else await around.client.account_number(values.account(params.account))
    )
    asked = AuditList(account, params.key, params.running == "true", _position(params.cursor), params.limit)
    page: AuditPage = await around.client._call_new(asked, AuditPage, limits.CALL_SECONDS)
    following = page.following and cursors.encoded(msgspec.msgpack.encode(page.following))
    return Answer(
        200, OperationsOut([operation_out(operation_of(one, page.names)) for one in page.entries], following)
    )


def _position(cursor: str) -> tuple[int, str] | None:
    try:
        return msgspec.msgpack.decode(cursors.decoded(cursor), type=tuple[int, str]) if cursor else None
    except (ValueError, RecursionError):
        raise InvalidRequestError(f"{cursor!r:.40} is no cursor") from None


def _accounts(call: Call) -> list[int | str]:
    return [] if call.params.account is None else [values.account(call.params.account)]


ROUTES = [
    Route(
        "GET",
        "/v1/operations",
        "List operations, and the audit log",
        list_operations,
        {200: OperationsOut},
        Permit((Right.MANAGE, Right.ADMIN), _accounts, nothing),
        params=OperationParams,
        is_short=always,
        description="Who has changed what, when and why. A key sees the changes that it covers; those of keys need `admin`.",
    )
]
