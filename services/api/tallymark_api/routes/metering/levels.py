"""`/v1/levels`: sets an account's level for a `time_sum` or `time_average` metric."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from tallymark import NotFoundError
from tallymark_api.requests.route import Answer, ApiContext, Call, Need, Permit, Reading, Routes
from tallymark_documents import values
from tallymark_documents.usage import Account
from tallymark_protocol.permissions import Right


class Level(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The amount that an account has, starting at an instant."""

    account: Account
    metric: str  # The code of a `time_sum` or `time_average` metric.
    value: Annotated[Any, Meta(extra_json_schema={"type": ["number", "string"]})]  # In units.
    time: str | None = None  # When the level takes effect: RFC 3339. Default: now.
    properties: dict[str, Any] = {}  # Each combination of dimension values has its own level.


class LevelSet(msgspec.Struct, frozen=True):
    """The result of setting a level."""

    change: str  # The change of the amount at that instant, in units.


async def _needs(_: ApiContext, call: Call) -> Reading:
    """The change is worked out from the account's totals, and the answer tells it."""
    account, metric = values.account(call.document.account), call.document.metric
    return Reading(
        call.document, [Need((right,), [account], [metric]) for right in (Right.INGEST, Right.READ)]
    )


ROUTES = Routes()


@ROUTES.add(
    "POST", "/v1/levels", {200: LevelSet}, Permit((Right.INGEST,), reads=_needs), body=Level, finishes=True
)
async def set_level(context: ApiContext, call: Call) -> Answer:
    """Set a level.

    The amount applies until the next level; other changes are added to it. The request is safe to retry. The
    key also needs the right `read`.
    """
    wanted: Level = call.document
    schema = await context.metrics.lookup(wanted.metric)
    if schema is None:
        raise NotFoundError(f"there is no metric {wanted.metric!r:.80}")
    level = values.checked_number(wanted.value, schema.places, "a level's value must be a number")
    change = await context.client.set_level(
        values.account(wanted.account),
        wanted.metric,
        level,
        timestamp=wanted.time,
        properties={key: values.property_of(key, given) for key, given in wanted.properties.items()},
    )
    return Answer(200, LevelSet(values.shown(change, schema.places)))
