"""`GET /v1/operations`: running operations, and the audit log."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from tallymark import internal
from tallymark.cluster.operations import operation_of
from tallymark_api import limits
from tallymark_api.requests import cursors
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes, always
from tallymark_api.requests.scopes import nothing
from tallymark_documents import values
from tallymark_documents.fields.conversion import convert
from tallymark_documents.operations import OperationOut
from tallymark_protocol.limits import AUDIT_PAGE_MAX
from tallymark_protocol.messages import AuditList, AuditPage
from tallymark_protocol.permissions import Right


class OperationParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/operations`."""

    account: str | None = None  # Only changes that name this account.
    key: str | None = None  # Only changes by the key with this name.
    running: Literal["true", "false"] = "false"  # Only unfinished operations.
    limit: Annotated[int, Meta(ge=1, le=AUDIT_PAGE_MAX)] = 100
    cursor: str = ""  # The `next` value of the previous page.


class OperationsOut(msgspec.Struct, frozen=True):
    """A page of the audit log, the newest entry first."""

    operations: list[OperationOut]
    next: str | None  # The cursor of the next page. A page may be empty even if more pages follow.


def _accounts(call: Call) -> list[int | str]:
    return [] if call.params.account is None else [values.account(call.params.account)]


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/v1/operations",
    {200: OperationsOut},
    Permit((Right.MANAGE, Right.ADMIN), _accounts, nothing),
    params=OperationParams,
    is_short=always,
)
async def list_operations(context: ApiContext, call: Call) -> Answer:
    """List operations and the audit log.

    Shows who changed what, when and why. A key sees only changes within its scope; seeing changes to keys
    needs `admin`.
    """
    params: OperationParams = call.params
    account = (
        None
        if params.account is None
        else await context.client.account_number(values.account(params.account))
    )
    position = cursors.unpacked(params.cursor, tuple[int, str])
    asked = AuditList(account, params.key, params.running == "true", position, params.limit)
    page: AuditPage = await internal.call_new(context.client, asked, AuditPage, limits.CALL_SECONDS)
    following = page.following and cursors.packed(page.following)
    return Answer(
        200,
        OperationsOut(
            [convert(OperationOut, operation_of(one, page.names)) for one in page.entries], following
        ),
    )
