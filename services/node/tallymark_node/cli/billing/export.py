"""`tallymark bills export`: writes the lines of a period's bills as CSV or Parquet, for invoicing."""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from tallymark_node.cli.common import BY, Options, client_command, connected, metric, tell
from tallymark_node.output import many
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.limits import DECIMALS_MAX

if TYPE_CHECKING:
    from tallymark_documents.exports.rows import Rows

_ADJUSTMENT: Final = "adjustment"  # the column with an adjustment's id
OUTPUT: Final = click.option(
    "--output",
    "-o",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="File to write: Parquet if the name ends with .parquet, otherwise CSV. [default: CSV on standard "
    "output]",
)


@click.command(short_help="Export a period's bill lines as CSV or Parquet.")
@click.argument("period")
@click.option(
    "--metric",
    "-m",
    "codes",
    multiple=True,
    metavar="METRIC",
    help="Only this metric; repeatable. [default: all]",
)
@click.option(
    "--feature",
    "-f",
    "features",
    multiple=True,
    metavar="FEATURE",
    help="Export this feature's used, included and overage amounts instead of metrics; repeatable.",
)
@click.option(
    "--plans",
    "has_plans",
    is_flag=True,
    help="Export a row for each plan line, with its seats and dates; with --feature, with its usage of the "
    "feature.",
)
@click.option(
    "--hard-limit",
    "has_hard",
    is_flag=True,
    help="With --feature: add a column for the overage that occurred under a hard limit or in a trial.",
)
@click.option(
    "--debt",
    "has_debt",
    is_flag=True,
    help="With --feature: add columns for the overage that became debt, and for the debt that was paid.",
)
@BY
@click.option(
    "--adjustments",
    "invoice",
    metavar="RUN",
    help="Add a row for each open adjustment, and mark it as settled by the invoice run RUN, such as "
    "2026-12.",
)
@click.option(
    "--reported",
    "has_reported",
    is_flag=True,
    help="Add a row for each adjustment that a sender has reported while the bill was running. Don't invoice "
    "these rows.",
)
@OUTPUT
@client_command
async def export(
    options: Options,
    period: str,
    codes: tuple[str, ...],
    features: tuple[str, ...],
    has_plans: bool,
    has_hard: bool,
    has_debt: bool,
    by: tuple[str, ...],
    invoice: str | None,
    has_reported: bool,
    output: Path | None,
) -> None:
    """Export the lines of all bills of PERIOD, for invoicing.

    PERIOD is a month such as 2026-11, or one of last-month, last, month and current.

    The columns are account, account_id, metric, from, to, total, events, and one column per --by KEY. Totals
    are in the metric's units. With --feature, the columns are account, account_id, feature, from, to, used,
    included and over. With --feature and --by, a column for each KEY replaces included and over, and KEY may
    also be `metric` or `day`.

    With --plans, the columns are account, account_id, plan, from, to, quantity, version, term, is_trial,
    is_default, subscriber (the account that had the plan), and bill_from and bill_to (the period of which the
    row is a part). With --plans and --feature, each row of the feature is divided among its plan lines, and a
    row without a plan has the rest.

    An adjustment on a closed bill is a row with the earlier period and the differences. With --adjustments,
    the column `adjustment` holds its id. Exporting again with the same RUN repeats the adjustments that the
    run settled, and they appear on no bill.

    With --reported, the exports of all months add up to what was used, except for the adjustments that your
    own documents have settled.
    """
    from tallymark_documents.exports.adjustments import Selection, reported_by_senders, settled_by_run
    from tallymark_documents.exports.plans import PlanRows
    from tallymark_documents.exports.rows import (
        METRIC_COLUMNS,
        Lines,
        Rows,
        check_dimensions,
        countable,
        write_lines,
    )
    from tallymark_documents.exports.splits import SplitRows
    from tallymark_documents.periods import RangeParams, period_of

    wanted = period_of(RangeParams(period=period))
    if features and codes:
        raise click.UsageError("--feature exports different columns from --metric: write two files")
    if by and (has_hard or has_debt):
        raise click.UsageError("--by splits what is used, and not overage or debt: write two files")
    if has_plans and (codes or by):
        raise click.UsageError("--plans exports different columns from --metric and --by: write two files")
    if has_hard and not features:
        raise click.UsageError("--hard-limit requires --feature")
    if has_debt and (has_plans or not features):
        raise click.UsageError("--debt requires --feature, without --plans: debt belongs to no plan")
    if invoice is not None and _ADJUSTMENT in by:
        raise click.BadParameter(f"--adjustments needs the column {_ADJUSTMENT!r}", param_hint="--by")
    async with connected(options) as client:
        schemas = (
            [await metric(client, code) for code in codes]
            if codes or features or has_plans
            else await countable(client)
        )
        check_dimensions(schemas, () if features else by)
        rows = Rows(client, wanted, by, has_ids=invoice is not None, has_hard=has_hard, has_debt=has_debt)
        lines: list[Callable[[], Lines]] = [
            partial(rows.of_metrics, schemas, are_all=not (codes or features)),
            partial(rows.of_features, features),
        ]
        columns = [*(rows.feature_columns if features else METRIC_COLUMNS), *by]
        selections: list[Selection] = [partial(reported_by_senders, client, wanted)] * has_reported
        if invoice is not None:
            selections.append(partial(settled_by_run, client, invoice))
        lines += [partial(rows.of_selected, schemas, features, one) for one in selections]
        if has_plans or (features and by):
            parts = (
                PlanRows(client, wanted, features, has_ids=invoice is not None)
                if has_plans
                else SplitRows(client, wanted, features, by, has_ids=invoice is not None)
            )
            lines, columns, rows.states = [parts.of_bills], [*parts.columns], parts.states
            lines += [partial(parts.of_selected, one) for one in selections]
        if invoice is not None:
            columns.append(_ADJUSTMENT)
        decimals = max([DECIMALS_MAX, *(schema.total_decimals for schema in schemas)])
        codes = (*(schema.code for schema in schemas), *map(grants_metric, features))
        written = await write_lines(client, codes, lines, partial(row_writer, output, columns, decimals))
        await _tell_later_bills(rows, features)
    if rows.hard_lines and not has_hard:
        tell(
            f"{rows.hard_lines:,} of the lines have overage that occurred under a hard limit or in a trial: "
            "--hard-limit shows how much"
        )
    if "closed" in rows.states and len(rows.states) > 1:
        tell(
            "only some of the bills are closed: the others may still change, and this export has no "
            "adjustments for them"
        )
    if output is not None:
        tell(f"{output} has {many(written.lines, 'line')}")
    if written.running and len(written.ends) > 1:
        tell(
            f"{written.running:,} of the lines are for billing months that haven't ended: the last one ends "
            f"at {max(written.ends)}"
        )


async def _tell_later_bills(rows: Rows, features: tuple[str, ...]) -> None:
    from tallymark_runtime.system.clock import RealClock

    with contextlib.suppress(TallymarkError):  # the export is complete, so a hint must not fail it
        if features and (count := await rows.count_later(features, RealClock().now_ns())):
            tell(
                "a bill that begins in this month and ends in the next is in the next month's export, with "
                f"all its usage: this applies to at least {many(count, 'account')}"
            )


@contextlib.contextmanager
def row_writer(path: Path | None, columns: list[str], decimals: int = DECIMALS_MAX) -> Iterator[Any]:
    """Yield a function that writes rows.

    They appear, in a file or on standard output, once they are whole. Parquet has `decimals`.
    """
    from tallymark_documents.exports.rows import csv_rows

    if path is None:
        with tempfile.TemporaryFile("w+", newline="", encoding="utf-8") as kept:
            yield csv_rows(kept, columns)
            kept.seek(0)
            shutil.copyfileobj(kept, sys.stdout)
        return
    part = path.with_name(f"{path.name}.part")
    try:
        if path.suffix == ".parquet":
            with _parquet(part, columns, decimals) as write:
                yield write
        else:
            with part.open("w", newline="", encoding="utf-8") as file:
                yield csv_rows(file, columns)
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)


@contextlib.contextmanager
def _parquet(path: Path, columns: list[str], decimals: int) -> Iterator[Any]:
    import pyarrow as pa
    import pyarrow.parquet as pq

    from tallymark_documents.exports.rows import (
        DEBT_COLUMNS,
        FEATURE_COLUMNS,
        FIRST_TEXTS,
        HARD_COLUMN,
        TOTAL,
    )

    amounts = [*FEATURE_COLUMNS[TOTAL:], HARD_COLUMN, *DEBT_COLUMNS] if columns[2] == "feature" else ["total"]
    if first_text := FIRST_TEXTS.get(tuple(columns)):
        amounts = columns[TOTAL : columns.index(first_text)]
    kinds = {"account_id": pa.uint64(), "events": pa.int64()} | dict.fromkeys(
        amounts, pa.decimal128(38, decimals)
    )
    if columns[2] != "metric":  # a metric's dimensions may have these names
        kinds |= {
            "quantity": pa.int64(),
            "version": pa.int64(),
            "is_trial": pa.bool_(),
            "is_default": pa.bool_(),
        }
    if columns[TOTAL] == "used" and tuple(columns[: len(FEATURE_COLUMNS)]) != FEATURE_COLUMNS:
        kinds = {name: kinds[name] for name in ("account_id", "used")}  # the keys of a split are text
    schema = pa.schema([(name, kinds.get(name, pa.string())) for name in columns])

    def write(rows: list[list[str]]) -> None:
        texts = [pa.array([row[index] or None for row in rows], pa.string()) for index in range(len(columns))]
        file.write_table(
            pa.table(
                [text.cast(field.type) for text, field in zip(texts, schema, strict=True)], schema=schema
            )
        )

    with pq.ParquetWriter(path, schema) as file:
        yield write
