"""`GET /v1/export`: every account's totals of a period as a CSV file, for invoices."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import InvalidRequestError
from tallymark_api import invoice_lines, limits
from tallymark_api.long_answers import check_size
from tallymark_api.periods import RangeParams, period_of
from tallymark_api.routes import Answer, Call, Permit, Route, Surroundings
from tallymark_protocol.access import Right
from tallymark_protocol.features import grants_metric

_CSV = "text/csv; charset=utf-8"


class ExportParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/export`."""

    period: Annotated[
        str,
        Meta(
            description="As for `/v1/usage`, such as 2026-11; it stands for an account's own months that end in it."
        ),
    ]
    metric: Annotated[str | None, Meta(description="Default: all metrics.")] = None
    feature: Annotated[
        str | None,
        Meta(description="In place of metrics: how much of a feature was used, included and over."),
    ] = None
    hard_limit: Annotated[
        bool, Meta(description="With a feature: a column for the overage that came under a hard limit.")
    ] = False


async def export(around: Surroundings, call: Call) -> Answer:
    """Return the file that `tallymark export` writes."""
    params: ExportParams = call.params
    client, period = around.client, period_of(RangeParams(period=params.period))
    rows = invoice_lines.Rows(client, period, has_hard=params.hard_limit)
    columns: Sequence[str] = invoice_lines.METRIC_COLUMNS
    if params.feature is not None:
        if params.metric is not None:
            raise InvalidRequestError("a feature has other columns than a metric: ask for two files")
        columns = [*invoice_lines.FEATURE_COLUMNS, *[invoice_lines.HARD_COLUMN] * params.hard_limit]
        codes = [grants_metric(params.feature)]
        sources = [partial(rows.of_features, [params.feature])]
    elif params.hard_limit:
        raise InvalidRequestError("hard_limit goes with a feature")
    else:
        schemas = (
            await invoice_lines.countable(client)
            if params.metric is None
            else [await client.metrics.get(params.metric, timeout=limits.CALL_SECONDS)]
        )
        codes = [schema.code for schema in schemas]
        sources = [partial(rows.of_metrics, schemas, are_all=params.metric is None)]
    files: list[bytes] = []
    await invoice_lines.write_lines(client, codes, sources, partial(_writer, columns, files))
    return Answer(200, files[0], _CSV)


@contextlib.contextmanager
def _writer(columns: Sequence[str], files: list[bytes]) -> Iterator[Callable[[list[list[str]]], None]]:
    """Yield a function that writes rows, and add the file to `files` once it is whole."""
    file = io.TextIOWrapper(content := io.BytesIO(), "utf-8", newline="", write_through=True)
    write_rows = invoice_lines.csv_rows(file, columns)

    def write(rows: list[list[str]]) -> None:
        write_rows(rows)
        check_size(content.tell())

    yield write
    files.append(content.getvalue())


def _metrics(call: Call) -> list[str] | None:
    params: ExportParams = call.params
    if params.feature is not None:
        return [grants_metric(params.feature)]
    return None if params.metric is None else [params.metric]


ROUTES = [
    Route(
        "GET",
        "/v1/export",
        "Export every account's totals of a period",
        export,
        {200: bytes},
        Permit((Right.READ,), metrics=_metrics),
        params=ExportParams,
        answer_media="text/csv",
        description="The CSV file of `tallymark export`: a row for each line of the period's bills, and for each adjustment on a closed bill.",
    )
]
