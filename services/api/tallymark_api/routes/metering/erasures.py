"""`/v1/erasures`: erases accounts, and reports which of their data remains."""

from __future__ import annotations

import msgspec

from tallymark_api.requests.route import MANAGING, Answer, ApiContext, Call, Repeats, Routes
from tallymark_documents import values
from tallymark_documents.accounts import Erasure, erasure_document


class NewErasure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An account to erase."""

    account: str | int  # The account's name or number.


class Erasures(msgspec.Struct, frozen=True):
    """All erasures, the oldest first."""

    erasures: list[Erasure]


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


@ROUTES.add("GET", "/v1/erasures", {200: Erasures}, MANAGING)
async def list_erasures(context: ApiContext, _: Call) -> Answer:
    """List erasures."""
    found = await context.client.accounts.erasures()
    return Answer(200, Erasures([erasure_document(one) for one in found]))


@ROUTES.add("GET", "/v1/erasures/{account}", {200: Erasure}, MANAGING)
async def get_erasure(context: ApiContext, call: Call) -> Answer:
    """Read the status of an erasure."""
    found = await context.client.accounts.erasure(call.path["account"])
    return Answer(200, erasure_document(found))
