"""`tallymark metrics`: create, list, update, backfill and delete metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click
import msgspec

from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    SCALED_DECIMALS,
    YES,
    Options,
    Units,
    client_command,
    confirm,
    connected,
    counts_what,
    metric,
)
from tallymark_node.cli.results import report, report_table
from tallymark_node.output import number
from tallymark_protocol.arithmetic.aggregations import AGGREGATION_NAMES
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError
from tallymark_protocol.limits import DECIMALS_MAX
from tallymark_protocol.model import TIME_UNITS

if TYPE_CHECKING:
    from tallymark import Backfilled, DimensionFilter, MetricSchema

PERIODS = {
    "30-days": "FIXED_30_DAYS",
    "calendar": "CALENDAR",
    "day": "DAY",
    "year": "YEAR",
    "lifetime": "LIFETIME",
}
UNIQUE_TYPES = ("uint64", "int64", "string")


class _Retention(click.ParamType[int]):
    """A retention in days, or `forever`, which converts to 0."""

    name = "retention"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse the argument."""
        return 0 if value == "forever" else int(click.IntRange(1).convert(value, param, ctx))


RETENTION = _Retention()


@click.group(short_help="Create, list, update and delete metrics.")
def metrics() -> None:
    """Create, list, update and delete metrics, which define what to count."""


_dimension_help = (
    "Property to filter and group by: KEY accepts any value, and KEY=A,B only the listed values; repeatable."
)
_threshold_help = (
    "Raise an alert when a billing period's total reaches VALUE; with :recurring, also at every multiple "
    "of VALUE; repeatable."
)


@metrics.command()
@click.argument("code")
@click.option(
    "--agg",
    type=click.Choice(AGGREGATION_NAMES, case_sensitive=False),
    default="count",
    show_default=True,
    help="How a period's events are aggregated into a total. For time_sum and time_average, each event is a "
    "change to a level.",
)
@click.option(
    "--time-unit",
    type=click.Choice(TIME_UNITS),
    help="With --agg time_sum: the unit of time; for example, hour turns gigabytes into gigabyte-hours. A "
    "day is 24 hours; calendar days and months follow --zone.",
)
@click.option(
    "--ends-with-period",
    is_flag=True,
    help="With --agg time_sum or time_average: reset levels to zero at the end of each billing period. "
    "[default: levels carry over]",
)
@click.option(
    "--period",
    type=click.Choice(list(PERIODS), case_sensitive=False),
    default="30-days",
    show_default=True,
    help="Billing period: calendar means months that start on --cycle-day; 30-days means fixed 30-day "
    "windows, independent of months.",
)
@click.option(
    "--cycle-day", type=click.IntRange(1, 28), help="With --period calendar: the day on which months start."
)
@click.option(
    "--zone", default="UTC", show_default=True, help="IANA time zone in which periods and days start."
)
@click.option("--dimension", "-d", "dimension", multiple=True, metavar="KEY[=A,B]", help=_dimension_help)
@click.option("--threshold", multiple=True, metavar="CODE=VALUE[:recurring]", help=_threshold_help)
@click.option(
    "--grace",
    metavar="DURATION",
    help="Grace period: how long after its end a period accepts late events, such as 3d.",
)
@click.option(
    "--unique",
    type=click.Choice(UNIQUE_TYPES, case_sensitive=False),
    help="With --agg count_unique: the type of the values. [default: uint64]",
)
@click.option(
    "--retain-raw-days",
    type=click.IntRange(1),
    metavar="DAYS",
    help="Delete raw events older than DAYS; totals are kept. [default: keep raw events forever]",
)
@click.option(
    "--decimals",
    type=click.IntRange(0, DECIMALS_MAX),
    help="Number of decimal places that values may have, such as 1 for 45.5. [default: whole numbers]",
)
@click.option(
    "--also", metavar="METRIC", help="Create a derived metric, which also counts the new events of METRIC."
)
@click.option(
    "--backfill-from",
    "counted",
    metavar="METRIC",
    help="Like --also, and backfill the earlier events of METRIC too.",
)
@click.option("--name", default="", help="Name for display, such as 'API calls'.")
@click.option("--description", default="", help="Free-text description.")
@click.option(
    "--scaled",
    is_flag=True,
    help="Read thresholds with up to six decimals. [default: the value of --decimals]",
)
@client_command
async def create(
    options: Options,
    code: str,
    agg: str,
    period: str,
    cycle_day: int | None,
    zone: str,
    dimension: tuple[str, ...],
    threshold: tuple[str, ...],
    grace: str | None,
    unique: str | None,
    decimals: int | None,
    also: str | None,
    counted: str | None,
    scaled: bool,
    **fields: Any,
) -> None:
    """Create the metric CODE.

    If the metric already exists with the same schema, the command does nothing. If it exists with a different
    schema, the command fails.
    """
    from tallymark import AggType, EventSource, MetricSchema, PeriodType, UniqueType

    if also is not None and counted is not None:
        raise click.UsageError("--backfill-from also counts the metric's later events: omit --also")
    of_thresholds = 0 if agg.upper() == AggType.COUNT.name else decimals or 0
    source = also if counted is None else counted
    schema = MetricSchema(
        code=code,
        agg_type=AggType[agg.upper()],
        filters=parse.dimensions(dimension),
        thresholds=parse.thresholds(threshold, SCALED_DECIMALS if scaled else of_thresholds),
        period_type=PeriodType[PERIODS[period]],
        billing_cycle_day=1 if cycle_day is None else cycle_day,
        time_zone=zone,
        unique_type=UniqueType[(unique or "uint64").upper()],
        grace_seconds=None if grace is None else parse.duration_seconds(grace),
        decimals=decimals,
        source=None if source is None else EventSource(metric=source),
        **fields,
    )
    # Events of sealed periods are refused, so the periods of a metric are sealed once it has its earlier
    # events.
    first = schema if counted is None else msgspec.structs.replace(schema, grace_seconds=None)
    async with connected(options) as client:
        try:
            made = await client.metrics.create(first)
        except AlreadyExistsError as error:
            if not error.identical:
                raise
            made = first
            text = f"metric {code} already exists with the same schema"
        else:
            text = f"created metric {code}"
        if counted is not None:
            text += f"; {_backfilled(await client.backfill(code), counted)}"
            if first != schema:
                made = await client.metrics.update(schema)
    report(options, made, text)


@metrics.command(short_help="Backfill a derived metric from its source metric.")
@click.argument("code")
@client_command
async def backfill(options: Options, code: str) -> None:
    """Backfill the derived metric CODE from the earlier events of its source metric, except voided events."""
    async with connected(options) as client:
        schema = await metric(client, code)
        found = await client.backfill(code)
    source = "" if schema.source is None else schema.source.metric
    report(options, schema, f"metric {code}: {_backfilled(found, source)}")


def _backfilled(found: Backfilled, source: str) -> str:
    return f"backfilled {found.events:,} earlier events of {source}, as the load {found.load!r}"


@metrics.command(name="list")
@click.option(
    "--scaled", is_flag=True, help="Show thresholds with six decimals. [default: the metric's decimals]"
)
@client_command
async def list_metrics(options: Options, scaled: bool) -> None:
    """List all metrics."""
    async with connected(options) as client:
        schemas = await client.metrics.list()
    units = Units(schemas, scaled=scaled)
    rows = (
        (
            schema.code,
            schema.name,
            _counts(schema),
            _period(schema),
            "; ".join(_dimension(item.key, item.values) for item in schema.filters),
            "; ".join(_threshold(item, units.of(schema.code)) for item in schema.thresholds),
            schema.description,
        )
        for schema in schemas
    )
    columns = ("metric", "name", "counts", "period", "dimensions", "thresholds", "description")
    empty = "there are no metrics yet; create one with `tallymark metrics create CODE`"
    report_table(options, schemas, columns, rows, empty=empty, optional={1})


@metrics.command(short_help="Change a metric's thresholds, dimensions or settings.")
@click.argument("code")
@click.option(
    "--dimension",
    "-d",
    "dimension",
    multiple=True,
    metavar="KEY=+A,+B",
    help="Add values to a dimension; repeatable.",
)
@click.option(
    "--threshold", multiple=True, metavar="CODE=VALUE[:recurring]", help="Add a threshold; repeatable."
)
@click.option(
    "--retire",
    multiple=True,
    metavar="CODE",
    help="Permanently stop a threshold from raising alerts; repeatable.",
)
@click.option("--name", help="Set the name for display.")
@click.option("--description", help="Set the description.")
@click.option(
    "--retain-raw-days",
    type=RETENTION,
    metavar="DAYS|forever",
    help="Delete raw events older than DAYS; totals are kept. Deleted events can't be restored.",
)
@click.option(
    "--decimals",
    type=click.IntRange(0, DECIMALS_MAX),
    help="Declare that stored values are units multiplied by 10^DECIMALS. Can be set only once.",
)
@click.option(
    "--grace",
    metavar="DURATION",
    help="Grace period: how long after its end a period accepts late events before it is sealed, such as 3d. "
    "Can be set only once.",
)
@click.option(
    "--scaled", is_flag=True, help="Read thresholds with up to six decimals. [default: the metric's decimals]"
)
@client_command
async def update(
    options: Options,
    code: str,
    dimension: tuple[str, ...],
    threshold: tuple[str, ...],
    retire: tuple[str, ...],
    grace: str | None,
    scaled: bool,
    **given: Any,
) -> None:
    """Update the metric CODE.

    You can add thresholds and dimension values, retire thresholds, and set the name, description, retention,
    decimals and grace period. Nothing else about a metric can change. A threshold or a value that the
    metric already has is ignored.
    """
    additions = parse.added_dimension_values(dimension)
    fields = {name: value for name, value in given.items() if value is not None}
    if not (additions or threshold or retire or fields) and grace is None:
        raise InvalidRequestError(
            "nothing to change: give --dimension, --threshold, --retire, --name, --description, "
            "--retain-raw-days, --decimals or --grace"
        )
    if grace is not None:
        fields["grace_seconds"] = parse.duration_seconds(grace)
    if fields.get("retain_raw_days") == 0:  # forever
        fields["retain_raw_days"] = None
    parse.thresholds(threshold, SCALED_DECIMALS)  # refuse nonsense without asking a server
    async with connected(options) as client:
        before = await metric(client, code)

        def edited(schema: MetricSchema) -> MetricSchema:
            schema = msgspec.structs.replace(schema, **fields)
            kept = _retired(schema, retire)
            added = parse.thresholds(threshold, Units([schema], scaled=scaled).of(code))
            thresholds = [*kept, *(item for item in added if item not in kept)]
            return msgspec.structs.replace(
                schema, filters=_with_values(schema, additions), thresholds=thresholds
            )

        changed = await client.metrics.edit(code, edited)
    report(options, changed, f"updated metric {code}" if changed != before else f"metric {code} is unchanged")


def _with_values(schema: MetricSchema, additions: dict[str, list[str]]) -> list[DimensionFilter]:
    """Return a metric's dimensions with further values.

    Raises InvalidRequestError where a dimension takes none.
    """
    from tallymark import DimensionFilter

    declared = [item.key for item in schema.filters]
    for key in additions:
        if key not in declared:
            hint = parse.closest(key, declared)
            raise InvalidRequestError(f"metric {schema.code} has no dimension {key!r:.80}{hint}")
    filters = []
    for item in schema.filters:
        if key_additions := additions.get(item.key):
            if not item.values:
                raise InvalidRequestError(f"dimension {item.key!r:.80} already accepts any value")
            new = [value for value in dict.fromkeys(key_additions) if value not in item.values]
            item = DimensionFilter(key=item.key, values=[*item.values, *new])
        filters.append(item)
    return filters


@metrics.command()
@click.argument("code")
@YES
@client_command
async def delete(options: Options, code: str, yes: bool) -> None:
    """Delete the metric CODE.

    New events for the metric are rejected, and its totals can't be queried any more.
    """
    async with connected(options) as client:
        await metric(client, code)
        if not yes:
            confirm(f"Delete metric {code}? Its totals can't be queried after that.")
        await client.metrics.delete(code)
    report(options, {"deleted": code}, f"deleted metric {code}")


def _counts(schema: MetricSchema) -> str:
    text = counts_what(schema)
    if schema.aggregation.counts_distinct:
        text += f" ({schema.unique_type.name.lower()})"
    if schema.places is not None:
        text += f", {schema.places} decimals"
    if schema.source is not None:
        text += f"; also {schema.source.metric or schema.source.type}"
    return text


def _period(schema: MetricSchema) -> str:
    text = next(shown for shown, name in PERIODS.items() if name == schema.period_type.name)
    if schema.billing_cycle_day != 1:
        text += f" from day {schema.billing_cycle_day}"
    if schema.time_zone != "UTC":
        text += f", {schema.time_zone}"
    if schema.grace_seconds is not None:
        text += f", sealed {_duration(schema.grace_seconds)} after its end"
    if schema.retain_raw_days is not None:
        text += f"; raw events for {schema.retain_raw_days} days"
    return text


def _duration(seconds: int) -> str:
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "m")):
        if seconds % size == 0:
            return f"{seconds // size}{unit}"
    return f"{seconds}s"


def _dimension(key: str, values: list[str]) -> str:
    if not values:
        return f"{key} (any)"
    shown = ", ".join(values[:8]) + (f", … ({len(values)})" if len(values) > 8 else "")
    return f"{key}={shown}"


def _retired(schema: MetricSchema, codes: tuple[str, ...]) -> list[Any]:
    """Return a metric's thresholds, with the named ones retired. Raises InvalidRequestError."""
    for code in codes:
        if all(item.code != code for item in schema.thresholds):
            raise InvalidRequestError(f"--retire: the metric has no threshold {code!r:.80}")
    return [
        msgspec.structs.replace(item, retired=item.retired or item.code in codes)
        for item in schema.thresholds
    ]


def _threshold(item: Any, decimals: int) -> str:

    every = "every " if item.recurring else ""
    return f"{item.code}: {every}{number(item.value, decimals)}{' (retired)' * item.retired}"
