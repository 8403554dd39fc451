"""`/v1/roll-forward`: how the paid credits have changed in a calendar month, in money."""

from __future__ import annotations

from functools import partial
from typing import Literal

import msgspec

from tallymark_api.requests.large_responses import with_rows
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.routes.billing.exports import csv_answer
from tallymark_documents.exports.roll_forward import COLUMNS, By, roll_forward_lines
from tallymark_documents.fields.conversion import convert
from tallymark_documents.grants import RollForwardDocument, RollForwardFeature, RollForwardLine
from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.permissions import Right


class _MonthParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    month: str  # A calendar month, such as 2026-11 or `last-month`.
    feature: str | None = None  # Default: all features.


class RollForwardParams(_MonthParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/roll-forward`."""

    # Whether each account has its own lines, with the movements of each grant.
    by_account: Literal["true", "false"] = "false"


class RollForwardExportParams(_MonthParams, frozen=True, kw_only=True):
    """The query parameters of `/v1/roll-forward/export`."""

    by: By = "account"  # A row for each account and currency, or for each movement of a grant.


def _metrics(call: Call) -> list[str] | None:
    return None if call.params.feature is None else [grants_metric(call.params.feature)]


_READING = Permit((Right.READ,), metrics=_metrics)

ROUTES = Routes()


@ROUTES.add("GET", "/v1/roll-forward", {200: RollForwardDocument}, _READING, params=RollForwardParams)
async def read_roll_forward(context: ApiContext, call: Call) -> Answer:
    """Read how the paid credits have changed in a calendar month."""
    params: RollForwardParams = call.params
    found = await context.client.roll_forward(
        params.month, params.feature, by_account=params.by_account == "true"
    )
    turns, features = Turns(), []
    for feature in found.features:
        lines = []
        for line in feature.lines:
            lines.append(convert(RollForwardLine, line))
            await turns.step()
        features.append(convert(RollForwardFeature, feature, lines=lines))
    return Answer(
        200, await with_rows(convert(RollForwardDocument, found, features=[]), "features", features)
    )


@ROUTES.add(
    "GET",
    "/v1/roll-forward/export",
    {200: bytes},
    _READING,
    params=RollForwardExportParams,
    answer_media="text/csv",
)
async def export_roll_forward(context: ApiContext, call: Call) -> Answer:
    """Export a roll-forward by account, or by grant.

    Returns the same CSV file as `tallymark grants roll-forward --by`.
    """
    params: RollForwardExportParams = call.params
    lines = partial(roll_forward_lines, context.client, params.month, params.feature, params.by)
    return await csv_answer(context, COLUMNS[params.by], _metrics(call) or [], [lines])
