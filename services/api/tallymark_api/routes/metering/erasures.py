"""`/v1/erasures`: erases accounts, and reports which of their data remains."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

import tallymark
from tallymark import internal
from tallymark.cluster.erasures import erasures_in
from tallymark_api.requests.cursors import packed, unpacked
from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Repeats, Routes
from tallymark_documents import values
from tallymark_documents.accounts import Erasure, erasure_document
from tallymark_protocol import limits
from tallymark_protocol.messages import ErasureList, ErasuresResult


class NewErasure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An account to erase."""

    account: str | int  # The account's name or number.


class Erasures(msgspec.Struct, frozen=True):
    """Erasures, the oldest first."""

    erasures: list[Erasure]
    cursor: str | None = None  # The cursor of the next page; null on the last page.


class ErasureParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of `/v1/erasures`."""

    cursor: str = ""  # The cursor from the previous page.
    # The size of a page. Without it, the response has all erasures, or is refused if there are over 100,000.
    limit: Annotated[int, Meta(ge=1, le=limits.ERASURES_PAGE_MAX)] | None = None


ROUTES = Routes()


# No answer is kept: a second erasure changes nothing, and a kept answer would be out of date.
@ROUTES.add(
    "POST", "/v1/erasures", {202: Erasure, 200: Erasure}, MANAGING, body=NewErasure, repeats=Repeats.HARMLESS
)
async def erase(context: ApiContext, call: Call) -> Answer:
    """Erase an account.

    Permanently removes the account's name, and the ids and properties of its events. Its totals are kept
    under its number. 202: the cluster is still clearing its files. 200: no data remains.
    """
    found = await context.client.accounts.erase(values.account(call.document.account))
    return Answer(200 if found.is_finished else 202, erasure_document(found))


@ROUTES.add("GET", "/v1/erasures", {200: Erasures}, MANAGING, params=ErasureParams)
async def list_erasures(context: ApiContext, call: Call) -> Answer:
    """List erasures."""
    params: ErasureParams = call.params
    question = ErasureList(params.limit or 0, unpacked(params.cursor, tuple[int, int]))
    page = await internal.call(context.client, question, ErasuresResult, None)
    # A gateway of release 0.2.0 answers with all erasures.
    found = [one for one in erasures_in(page) if question.after is None or _position(one) > question.after]
    following = page.following
    if params.limit and len(found) > params.limit:
        found, following = found[: params.limit], _position(found[params.limit - 1])
    return Answer(200, Erasures([erasure_document(one) for one in found], following and packed(following)))


def _position(erasure: tallymark.Erasure) -> tuple[int, int]:
    return erasure.requested_ns, erasure.account_id


@ROUTES.add("GET", "/v1/erasures/{account}", {200: Erasure}, MANAGING)
async def get_erasure(context: ApiContext, call: Call) -> Answer:
    """Read the status of an erasure."""
    found = await context.client.accounts.erasure(call.path["account"])
    return Answer(200, erasure_document(found))
