"""Previews or loads an uploaded file of CloudEvents."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from tallymark import AsyncClient, MetricSchema
from tallymark_api import limits
from tallymark_files.formats.tables import BadRow, Table
from tallymark_files.ingestion.cloud_events import (
    CloudTable,
    Counting,
    StoredLines,
    add_months,
    cloud_table,
    counted_lines,
    counting_of,
    store_lines,
)
from tallymark_files.ingestion.load_codes import LoadCodes
from tallymark_files.ingestion.preview import ACCOUNTS_MAX, FilePreview, MetricPreview, open_times
from tallymark_files.rows.skipped import FILTERED

_NO_METRIC: Final = "types that no metric counts"


class CloudFile(NamedTuple):
    """What a file's CloudEvents count."""

    table: CloudTable | None  # None: the file has no rows
    counting: Counting
    schemas: dict[str, MetricSchema]
    look: FilePreview


def read_cloud_file(
    table: Table,
    where: Sequence[str],
    schemas: dict[str, MetricSchema],
    on_rows: Callable[[int], None],
    now_ns: int,
) -> CloudFile | None:
    """Read a file of CloudEvents of which metrics count some; return None for any other file.

    `where` has the conditions of a filter. `on_rows` is told the number of lines so far. Periods are sealed
    as at `now_ns`.
    """
    found = cloud_table(table, where)
    counting = counting_of(schemas.values())
    if found is None or not counting:
        return None
    look = FilePreview()
    open_ns = open_times(schemas.values(), now_ns)
    for part in counted_lines(found, counting):
        look.rows += part.lines
        look.rejected += len(part.rejected)
        look.refused += part.rejected[: limits.FILE_REFUSED_MAX - len(look.refused)]
        if part.left_out:
            look.left_out[_NO_METRIC] = look.left_out.get(_NO_METRIC, 0) + part.left_out
        add_months(look.metrics, part.events, schemas)
        sealed = [
            (event, position)
            for event, position in zip(part.events, part.indexes, strict=True)
            if isinstance(event.timestamp, int) and event.timestamp < open_ns.get(event.metric_code, 0)
        ]
        add_months(look.sealed, [event for event, _ in sealed], schemas)
        look.add_sealed_rows([*{part.numbers[position] for _, position in sealed}])
        for code in part.metrics:
            look.metrics.setdefault(code, MetricPreview())
        if len(look.accounts) < ACCOUNTS_MAX:
            look.accounts |= {event.account_id for event in part.events}
        on_rows(look.rows)
    look.rows += found.filtered
    look.warnings = found.warnings
    if found.filtered:
        look.left_out[FILTERED] = found.filtered
    return CloudFile(found, counting, schemas, look) if look.metrics else None


async def store_cloud_file(client: AsyncClient, file: CloudFile, codes: LoadCodes | None) -> StoredLines:
    """Store a file's events. Arguments and errors are those of `store_lines`."""
    stored = duplicates = differing = 0
    refused: list[BadRow] = []
    for part in () if file.table is None else counted_lines(file.table, file.counting):
        done = await store_lines(client, part, codes)
        stored += done.stored
        duplicates += done.duplicates
        differing += done.differing
        refused += done.refused
    return StoredLines(stored, duplicates, differing, refused)
