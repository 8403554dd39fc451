"""`GET /v1/export`: exports every account's totals for a period as CSV, for invoicing."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Literal

import msgspec

from tallymark import InvalidRequestError
from tallymark_api.requests.large_responses import check_size
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_documents.exports import rows as exports
from tallymark_documents.exports.adjustments import Selection, reported_by_senders
from tallymark_documents.exports.plans import PlanRows
from tallymark_documents.exports.splits import SplitRows
from tallymark_documents.periods import RangeParams, period_of
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.permissions import Right

_CSV = "text/csv; charset=utf-8"


class ExportParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/export`."""

    # As for `/v1/usage`, such as 2026-11. It selects each account's billing months that end in the period.
    period: str
    metric: str | None = None  # Default: all metrics.
    # Export this feature instead of metrics: the amounts used and included, and the overage.
    feature: str | None = None
    # Export a row for each plan line, with its seats and dates; with `feature`, with its usage of the
    # feature.
    plans: Literal["true", "false"] = "false"
    # With `feature`: add a column for overage incurred under a hard limit.
    hard_limit: Literal["true", "false"] = "false"
    # With `feature`, without `plans`: add columns for the debt that was incurred and paid.
    debt: Literal["true", "false"] = "false"
    # Comma-separated dimensions, each of which gets a column. With `feature`, also `metric` and `day`:
    # the rows then have only the amount used.
    group_by: str | None = None
    # Add a row for each adjustment that a sender has reported while the bill was running. Don't invoice these
    # rows. The exports of all months then add up to what was used, but for what your documents settle.
    reported: Literal["true", "false"] = "false"


def _metrics(call: Call) -> list[str] | None:
    params: ExportParams = call.params
    if params.plans == "true":
        return None
    if params.feature is not None:
        return [grants_metric(params.feature)]
    return None if params.metric is None else [params.metric]


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/v1/export",
    {200: bytes},
    Permit((Right.READ,), metrics=_metrics),
    params=ExportParams,
    answer_media="text/csv",
)
async def export(context: ApiContext, call: Call) -> Answer:
    """Export every account's totals for a period.

    Returns the same CSV file as `tallymark bills export`: one row for each line of the period's bills, and
    one for each adjustment on a closed bill.
    """
    params: ExportParams = call.params
    client, period = context.client, period_of(RangeParams(period=params.period))
    has_plans, has_hard = params.plans == "true", params.hard_limit == "true"
    by = params.group_by.split(",") if params.group_by else []
    rows = exports.Rows(client, period, by, has_hard=has_hard, has_debt=params.debt == "true")
    columns: Sequence[str] = [*exports.METRIC_COLUMNS, *by]
    sources: list[Callable[[], exports.Lines]]
    of_selected: Callable[[Selection], exports.Lines]
    if has_plans and params.metric is not None:
        raise InvalidRequestError("plans and metrics have different columns: ask for two files")
    if has_hard and params.feature is None:
        raise InvalidRequestError("hard_limit needs a feature")
    if params.debt == "true" and (has_plans or params.feature is None):
        raise InvalidRequestError("debt needs a feature, without plans: debt belongs to no plan")
    if by and (has_plans or has_hard or params.debt == "true"):
        raise InvalidRequestError("group_by splits neither plans, nor overage, nor debt: ask for two files")
    if has_plans:
        features = [] if params.feature is None else [params.feature]
        plans = PlanRows(client, period, features)
        columns, codes, sources = plans.columns, [*map(grants_metric, features)], [plans.of_bills]
        of_selected = plans.of_selected
    elif params.feature is not None:
        if params.metric is not None:
            raise InvalidRequestError("features and metrics have different columns: ask for two files")
        columns = rows.feature_columns
        codes = [grants_metric(params.feature)]
        sources = [partial(rows.of_features, [params.feature])]
        of_selected = partial(rows.of_selected, [], [params.feature])
        if by:
            covered = None if call.permissions.metrics is None else sorted(call.permissions.metrics)
            split = SplitRows(client, period, [params.feature], by, covered=covered)
            columns, sources, of_selected = split.columns, [split.of_bills], split.of_selected
    else:
        schemas = (
            await exports.countable(client)
            if params.metric is None
            else [await client.metrics.get(params.metric)]
        )
        exports.check_dimensions(schemas, by)
        codes = [schema.code for schema in schemas]
        sources = [partial(rows.of_metrics, schemas, are_all=params.metric is None)]
        of_selected = partial(rows.of_selected, schemas, [])
    if params.reported == "true":
        sources.append(partial(of_selected, partial(reported_by_senders, client, period)))
    return await csv_answer(context, columns, codes, sources)


async def csv_answer(
    context: ApiContext,
    columns: Sequence[str],
    codes: Sequence[str],
    sources: Sequence[Callable[[], exports.Lines]],
) -> Answer:
    """Return a CSV file. The last two arguments are as for `write_lines`."""
    files: list[bytes] = []
    await exports.write_lines(context.client, codes, sources, partial(_writer, columns, files))
    return Answer(200, files[0], _CSV)


@contextlib.contextmanager
def _writer(columns: Sequence[str], files: list[bytes]) -> Iterator[Callable[[list[list[str]]], None]]:
    """Yield a function that writes rows, and add the file to `files` once it is whole."""
    file = io.TextIOWrapper(content := io.BytesIO(), "utf-8", newline="", write_through=True)
    write_rows = exports.csv_rows(file, columns)

    def write(rows: list[list[str]]) -> None:
        write_rows(rows)
        check_size(content.tell())

    yield write
    files.append(content.getvalue())
