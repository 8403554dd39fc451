"""`/v1/shares`: reserve a part of what an account has left, from which a client answers takes itself."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from tallymark import internal
from tallymark.limits.shares import InUse
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Repeats, Routes
from tallymark_api.routes.allowances.takes import TAKING, rate_decimals, stored_value
from tallymark_documents import values
from tallymark_documents.usage import Account
from tallymark_protocol.limits import SHARES_CHECKED_MAX, VALUE_MAX
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339
from tallymark_protocol.permissions import Right


class NewShare(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How much of a metric a client expects to take in the next seconds."""

    account: Account
    metric: str
    id: str  # The id of the reservation. A retry reserves nothing more.
    # In units of the metric; for a COUNT metric, in events.
    wanted: Annotated[Any, Meta(extra_json_schema={"type": ["number", "string"]})]


class ShareAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """What the client may take without asking."""

    granted: str  # As `wanted`. 0: nothing is reserved, and `/v1/take` decides each take.
    feature: str | None  # Null: the metric doesn't draw on a feature.
    left: str | None  # The amount of the feature left besides the share. Null: unlimited.
    over: str  # The account's overage in the current window.
    resets_at: str | None  # When an allowance next resets; null: never.
    usable_seconds: float  # For how long the answer holds, from when the request was sent.
    now: str  # The server's time, by which the client times the share's events.
    count_only: bool  # Whether each event takes 1, whatever its value.
    rate: int  # The amount of the feature reserved for each unit of `granted`.
    rate_decimals: int  # The decimals of `rate`: those of the feature's unit.


class ShareInUse(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A share that a client answers takes from."""

    account: Account
    metric: str
    feature: str  # As in the share.
    rate: Annotated[int, Meta(ge=1, le=VALUE_MAX)]  # As in the share.


class SharesToCheck(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A client's usable shares."""

    shares: Annotated[list[ShareInUse], Meta(max_length=SHARES_CHECKED_MAX)]


class EndedShares(msgspec.Struct, frozen=True):
    """The shares that must answer no more takes."""

    ended: list[int]  # Their positions in the request, from 0.


ROUTES = Routes()


@ROUTES.add(
    "POST", "/v1/shares", {200: ShareAnswer}, TAKING, body=NewShare, finishes=True, repeats=Repeats.BY_IDS
)
async def share(context: ApiContext, call: Call) -> Answer:
    """Reserve a share for local takes.

    The server chooses the size. Store the events that you take from the share with `/v1/events`, then release
    the share with `/v1/reservations/settle`.
    """
    asked: NewShare = call.document
    wanted, decimals = await stored_value(context, asked.metric, asked.wanted)
    covered = call.permissions.metrics
    found = await internal.reserve_share(
        context.client,
        values.account(asked.account),
        asked.metric,
        asked.id,
        wanted,
        covered=None if covered is None else sorted(covered),
    )
    more = await rate_decimals(context, asked.metric) if found.feature else 0
    return Answer(
        200,
        ShareAnswer(
            granted=values.shown(found.granted, decimals) if found.granted else "0",
            feature=found.feature or None,
            left=values.shown_amount(found.left, (decimals or 0) + more),
            over=values.shown(found.over, (decimals or 0) + more),
            resets_at=None if found.resets_ns is None else rfc3339(found.resets_ns),
            usable_seconds=found.usable_ns / SECOND_NS,
            now=rfc3339(found.now_ns),
            count_only=found.count_only,
            rate=found.rate,
            rate_decimals=more,
        ),
    )


@ROUTES.add(
    "POST",
    "/v1/shares/check",
    {200: EndedShares},
    Permit(
        (Right.INGEST,),
        lambda call: [values.account(one.account) for one in call.document.shares],
        lambda call: [one.metric for one in call.document.shares],
    ),
    body=SharesToCheck,
    repeats=Repeats.HARMLESS,
)
async def check_shares(context: ApiContext, call: Call) -> Answer:
    """Ask which shares have ended.

    A share ends when its account's terms no longer cover it. Ask twice a second.
    """
    asked: SharesToCheck = call.document
    shares = [InUse(values.account(one.account), one.metric, one.feature, one.rate) for one in asked.shares]
    return Answer(200, EndedShares(await internal.ended_shares(context.client, shares)))
