"""`tallymark usage` and `tallymark metrics top`: totals, breakdowns, series and rankings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal, get_args

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    ACCOUNT,
    BY,
    SCALED,
    Options,
    Units,
    client_command,
    clocks,
    connected,
    counts_what,
    metric,
    stacked,
    tell,
)
from tallymark_node.cli.dates import Dates
from tallymark_node.cli.parse import Zoneless
from tallymark_node.cli.period import (
    bucket_text,
    check_period,
    period_of_bills,
    period_of_options,
    period_options,
)
from tallymark_node.cli.querying.spend import period_text, show_spend
from tallymark_node.cli.text.allowances import feature_decimals
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.limits import SPEND_TOP_MAX

if TYPE_CHECKING:
    from tallymark import AsyncClient, MetricSchema
    from tallymark_protocol.periods.zones import ZoneTable

Consistency = Literal["leader", "stale", "quorum"]
TOP_LIMIT_MAX = 10_000

_SELECTION = stacked(
    period_options(
        periods="The metric's current or last billing period, this or the last calendar month in the "
        "metric's time zone, all time, or a month such as 2026-11"
    ),
    click.option(
        "--consistency",
        type=click.Choice(get_args(Consistency)),
        default="leader",
        show_default=True,
        help="Which replica responds: the leader, any replica (stale), or the leader after a quorum confirms "
        "its leadership.",
    ),
    click.option(
        "--filter",
        "-f",
        "where",
        multiple=True,
        metavar="KEY=VALUE",
        help="Count only events with this dimension value; repeatable.",
    ),
)


@click.command(short_help="Show an account's usage of a metric, or spend.")
@click.argument("account", type=ACCOUNT, required=False)
@click.argument("code", metavar="[METRIC]", required=False)
@click.option("--feature", metavar="FEATURE", help="Show this feature's spend instead of a metric.")
@_SELECTION
@BY
@click.option(
    "--unit", type=click.Choice(("hour", "day", "month")), help="Show one row per hour, day or month."
)
@click.option(
    "--now",
    "--realtime",
    "realtime",
    is_flag=True,
    help="Show the running total of the current billing period.",
)
@click.option(
    "--alone", is_flag=True, help="Count only the events that were sent for ACCOUNT, ignoring joins."
)
@SCALED
@click.option("--limit", type=click.IntRange(1, TOP_LIMIT_MAX), help="With --feature: the most rows to show.")
@click.option(
    "--top",
    "largest",
    type=click.IntRange(1, SPEND_TOP_MAX),
    help="With --feature and --by: show so many groups, the largest of the period, and add up the others.",
)
@click.option("--billed", is_flag=True, help="With --feature: the period names bills, as in `bills show`.")
@client_command
async def usage(
    options: Options,
    account: int | str | None,
    code: str | None,
    feature: str | None,
    period: str | None,
    start: int | Zoneless | None,
    end: int | Zoneless | None,
    where: tuple[str, ...],
    consistency: Consistency,
    by: tuple[str, ...],
    unit: str | None,
    realtime: bool,
    alone: bool,
    scaled: bool,
    limit: int | None,
    largest: int | None,
    billed: bool,
) -> None:
    """Show ACCOUNT's usage of METRIC, or the spend of a feature.

    The total covers exactly the events whose event time is in the period. For a time_sum or time_average
    metric, it covers the level during the period.

    Spend is a feature's usage in its unit, such as dollars. Without ACCOUNT, it is that of all accounts. --by
    also takes `metric`, `account` and `day`, and goes together with --unit.
    """
    wanted = parse.filters(where)
    if feature is not None:
        unfit = {"METRIC": code is not None, "--now": realtime, "--alone": alone, "--scaled": scaled}
        unfit |= {"--consistency": consistency != "leader", "--unit hour": unit == "hour"}
        if given := [name for name, is_given in unfit.items() if is_given]:
            raise click.UsageError(f"--feature doesn't go together with {given[0]}")
        if "day" in by:  # as in `bills show`
            if unit == "month":
                raise click.UsageError("--by day means --unit day: give one unit")
            by, unit = tuple(key for key in by if key != "day"), "day"
        by = tuple("day" if key == "properties.day" else key for key in by)
        when = (period, start, end)
        await _spend(
            options, account, feature, when, by, unit, filters=wanted, limit=limit, top=largest, billed=billed
        )
        return
    if account is None or code is None:
        missing = "ACCOUNT" if account is None else "METRIC"
        raise click.UsageError(f"Missing argument '{missing}'. For spend, give --feature.")
    if limit is not None or billed:
        raise click.UsageError("--limit and --billed require --feature")
    if largest is not None:
        raise click.UsageError("--top requires --feature")
    if by and unit:
        raise InvalidRequestError("--by and --unit don't go together: give one or the other")
    if realtime and (alone or period or wanted or by or unit or start is not None or end is not None):
        raise InvalidRequestError(
            "--now shows the whole running total: it takes no period, filter, --by, --unit or --alone"
        )
    check_period(period, start, end)
    async with connected(options) as client:
        schema = await _metric_of_usage(client, code)
        dates = Dates(options, client, account=account, metric=code)
        bounds = await period_of_options(dates, period, start, end, with_units=unit is not None)
        _check_dimensions(schema, [*wanted, *by])
        zones = {} if options.as_json else await clocks(client, [schema])
        number = await client.account_number(account)
        show = _Shown(
            options, schema, (str(account), number), zones.get(code), Units([schema], scaled=scaled).of(code)
        )
        scope: dict[str, Any] = {"filters": wanted, "alone": alone, "consistency": consistency}
        if by:
            rows = await client.breakdown(account, code, bounds, group_by=list(by), **scope)
            show.breakdown(rows, list(by), await client.query(account, code, bounds, **scope))
        elif unit:
            series = await client.series(account, code, bounds, unit=unit, **scope)
            show.series(series, unit, trim=period == "all" or start is None or end is None)
        elif realtime:
            show.total(await client.query_realtime(account, code, consistency=consistency))
        else:
            show.total(await client.query(account, code, bounds, **scope))
        if period not in {None, "current", "last", "all"} and not options.as_json:
            await _name_bill(client, account)


async def _metric_of_usage(client: AsyncClient, code: str) -> MetricSchema:
    try:
        return await metric(client, code)
    except NotFoundError as error:
        if code not in await feature_decimals(client):
            raise
        message = f"{code!r} is a feature, not a metric: give --feature {code}"
        raise NotFoundError(message, code=error.code) from None


async def _spend(
    options: Options,
    account: int | str | None,
    code: str,
    when: tuple[str | None, int | Zoneless | None, int | Zoneless | None],
    by: Sequence[str],
    unit: str | None,
    **scope: Any,
) -> None:
    from tallymark_documents.spend import spend_document, spend_rows

    check_period(*when)
    async with connected(options) as client:
        feature = await client.features.get(code)
        dates = Dates(options, client, account=account, feature=code)
        is_of_all_bills = scope["billed"] and account is None
        bounds = period_of_bills(*when) if is_of_all_bills else await period_of_options(dates, *when)
        found = await client.spend(account, code, bounds, group_by=by, unit=unit, **scope)
        if options.as_json:
            output.document(spend_document(found, [*spend_rows(found)]))
            return
        who = "all accounts" if account is None else f"account {account}"
        span = period_text(
            *when, (await dates.zone()).name, of_account=account is not None, is_billed=scope["billed"]
        )
        show_spend(found, feature, by, unit, f"{who}, {code}, {span}")
        if account is not None and when[0] not in {None, "current", "last", "all"} and not scope["billed"]:
            await _name_bill(client, account)


async def _name_bill(client: AsyncClient, account: int | str) -> None:
    """Say that a calendar month isn't what an account is billed for, if it has months of its own."""
    billing = await client.accounts.billing(account)
    if billing is not None:
        tell(
            f"this is the calendar month; the account's billing months begin on day {billing.day} "
            f"({billing.time_zone}): `tallymark bills show {account} MONTH` shows what it is billed for"
        )


@click.command()
@click.argument("code", metavar="METRIC")
@_SELECTION
@click.option(
    "--limit",
    type=click.IntRange(1, TOP_LIMIT_MAX),
    default=10,
    show_default=True,
    help="Number of accounts to show.",
)
@SCALED
@client_command
async def top(
    options: Options,
    code: str,
    where: tuple[str, ...],
    consistency: Consistency,
    limit: int,
    scaled: bool,
    **when: Any,
) -> None:
    """Show the accounts with the highest usage of METRIC."""
    from tallymark_node.cli import json_output

    wanted = parse.filters(where)
    check_period(**when)
    async with connected(options) as client:
        schema = await metric(client, code)
        bounds = await period_of_options(Dates(options, client, metric=code), **when)
        _check_dimensions(schema, list(wanted))
        # Ask for one more than is shown, to know whether there are more.
        rows = await client.top_accounts(
            code, bounds, limit=min(limit + 1, TOP_LIMIT_MAX), filters=wanted, consistency=consistency
        )
    decimals = Units([schema], scaled=scaled).of(code)
    more = len(rows) > limit
    shown = rows[:limit]
    if options.as_json:
        output.document([json_output.account_row(row, schema.aggregation, decimals) for row in shown])
        if more or limit == len(rows) == TOP_LIMIT_MAX:
            there = "there are" if more else "there may be"
            output.say_more(f"{there} more than {limit:,} accounts: see --limit and --filter", as_json=True)
        return
    if not rows:
        output.line("no account has any usage in this period")
        return
    units = output.total_decimals(schema.aggregation, decimals)
    output.table(
        ("", "account", code, "events"),
        [
            (
                str(rank),
                row.account,
                output.number(output.total(schema.aggregation, row.value), units),
                output.number(row.value.count),
            )
            for rank, row in enumerate(shown, 1)
        ],
        numbers={0, 2, 3} | ({1} if all(row.account.isdecimal() for row in shown) else set()),
    )


def _check_dimensions(schema: MetricSchema, keys: Sequence[str]) -> None:

    declared = [item.key for item in schema.filters]
    for key in keys:
        if key not in declared:
            hint = parse.closest(key, declared) if declared else "; it declares none"
            raise InvalidRequestError(f"metric {schema.code} has no dimension {key!r:.80}{hint}")


class _Shown:
    """Prints answers about one account and metric."""

    def __init__(
        self,
        options: Options,
        schema: MetricSchema,
        account: tuple[str, int],
        zone: ZoneTable | None,
        decimals: int,
    ) -> None:

        self._as_json = options.as_json
        self._schema = schema
        self._aggregation = schema.aggregation
        self._account, self._number_of_account = account
        self._decimals = decimals
        self._units = output.total_decimals(schema.aggregation, decimals)
        self._zone = zone  # the zone in which times are shown; None: UTC

    def total(self, answer: Any) -> None:
        """Print one total."""
        from tallymark_node.cli import json_output

        stats, bounds = answer.value, answer.period
        crossed = [
            item.code for bit, item in enumerate(self._schema.thresholds) if stats.alert_flags >> bit & 1
        ]
        if self._as_json:
            shown = json_output.usage(answer, self._account, self._schema, self._decimals)
            shown |= {"agg_type": self._schema.agg_type.name, "thresholds_crossed": crossed}
            output.document(shown | self._origin(answer))
            return
        facts = [
            ("account", self._account),
            ("metric", f"{self._schema.code} ({counts_what(self._schema)})"),
            ("period", output.span(bounds.start_ns, bounds.end_ns, self._zone)),
            ("total", self._number(self._value(stats))),
            ("events", output.number(stats.count)),
        ]
        if self._aggregation.is_over_time:
            facts += [
                ("amount", output.number(stats.held.amount, self._decimals)),
                ("average", self._number(stats.held.average)),
            ]
        elif self._aggregation.has_units and stats.count:
            facts += [
                ("smallest", output.number(stats.min, self._decimals)),
                ("largest", output.number(stats.max, self._decimals)),
            ]
        if behind := sum(answer.lag.values()):
            facts.append(
                ("behind", f"{output.number(behind)} events are stored that this replica has not counted yet")
            )
        if heard := heard_text(answer.silence_ms):
            facts.append(("answered", heard))
        if crossed:
            facts.append(("thresholds crossed", ", ".join(crossed)))
        output.facts(facts)

    def breakdown(self, rows: Any, keys: list[str], whole: Any) -> None:
        """Print a row for each group, the greatest first, and their total.

        Args:
            rows: the groups.
            keys: the dimensions.
            whole: the answer to the same question without groups. It has the instants of a named period, and
                the total for aggregations whose total doesn't follow from the groups.
        """
        from tallymark_documents.fields.kinds import interval
        from tallymark_node.cli import json_output

        bounds = whole.period
        if self._as_json:
            groups = [json_output.group_row(row, keys, self._aggregation, self._decimals) for row in rows]
            more = {"agg_type": self._schema.agg_type.name, "period": interval(bounds), **self._origin(rows)}
            output.document(json_output.usage_rows(self._account, self._schema, groups, **more))
            return
        span = output.span(bounds.start_ns, bounds.end_ns, self._zone)
        title = f"account {self._account}, {self._schema.code}, {span}"
        if not rows:
            output.line(f"{title}: no usage")
            return
        ordered = sorted(rows, key=lambda row: self._rank(row.value))
        output.table(
            (*keys, self._schema.code, "events"),
            [
                (
                    *(group_text(row.group[key]) for key in keys),
                    self._number(self._value(row.value)),
                    output.number(row.value.count),
                )
                for row in ordered
            ]
            + [self._all_groups(rows, keys, whole.value)],
            title=title,
            numbers={len(keys), len(keys) + 1},
        )
        self._tell_age(rows.silence_ms)

    def _all_groups(self, rows: list[Any], keys: list[str], whole: Any) -> tuple[str, ...]:
        from tallymark import AggType

        # Take the total from the rows if possible, because events may have come between the two answers.
        values = [value for row in rows if (value := self._value(row.value)) is not None]
        if self._aggregation.adds_up:
            total: int | None = sum(values)
        elif self._schema.agg_type is AggType.MAX:
            total = max(values, default=None)
        else:
            total = self._value(whole)
        events = output.number(sum(row.value.count for row in rows))
        return ("(total)", *[""] * (len(keys) - 1), self._number(total), events)

    def series(self, series: Any, unit: str, *, trim: bool) -> None:
        """Print a row for each bucket; with `trim` without the empty ones at both ends."""
        from tallymark_node.cli import json_output

        origin, silence_ms = self._origin(series), series.silence_ms
        if trim:
            used = [number for number, (_, stats) in enumerate(series) if stats.has_usage]
            series = series[used[0] : used[-1] + 1] if used else []
        if self._as_json:
            buckets = [
                json_output.bucket_row(bounds, stats, self._aggregation, self._decimals)
                for bounds, stats in series
            ]
            output.document(json_output.usage_rows(self._account, self._schema, buckets, unit=unit, **origin))
            return
        title = f"account {self._account}, {self._schema.code} by {unit} ({output.zone_name(self._zone)})"
        labels = [bucket_text(output.moment(bounds.start_ns, self._zone), unit) for bounds, _ in series]
        # When clocks are set back, an hour comes twice.
        twice = {label for label, count in Counter(labels).items() if count > 1}
        labels = [
            f"{label} {output.utc_offset(bounds.start_ns, self._zone)}" if label in twice else label
            for label, (bounds, _) in zip(labels, series, strict=True)
        ]
        if not series:
            output.line(f"{title}: no usage")
            return
        rows = [
            (label, self._number(self._value(stats)), output.number(stats.count))
            for label, (_, stats) in zip(labels, series, strict=True)
        ]
        output.table((unit, self._schema.code, "events"), rows, title=title, numbers={1, 2})
        self._tell_age(silence_ms)

    def _tell_age(self, silence_ms: dict[int, int]) -> None:
        if heard := heard_text(silence_ms):
            output.line(f"answered {heard}")

    def _origin(self, answer: Any) -> dict[str, Any]:
        """Return for JSON the account's number, the offsets that the answer covers, and the replicas' lag."""
        freshness = {"as_of": answer.as_of, "lag": answer.lag, "silence_ms": answer.silence_ms}
        return output.exact(account_id=self._number_of_account) | freshness

    def _value(self, stats: Any) -> int | None:
        return output.total(self._aggregation, stats)

    def _rank(self, stats: Any) -> tuple[bool, int]:
        value = self._value(stats)
        return (value is None, -(value or 0))

    def _number(self, value: int | None) -> str:
        return output.number(value, self._units)


def heard_text(silence_ms: dict[int, int]) -> str:
    """Return how old an answer from replicas may be, in words; "" for an answer of leaders."""
    if not silence_ms:
        return ""
    if min(silence_ms.values()) < 0:
        return "from a replica that has not heard from a leader since it started"
    return f"from a replica that heard from its leader {max(silence_ms.values()):,} ms ago"


def group_text(value: Any) -> str:
    """Return a group's value for people.

    Missing and undeclared values are in brackets, unlike any real value.
    """
    from tallymark import OTHER

    if value is None:
        return "(missing)"
    if value is OTHER:
        return "(other)"
    return '""' if value == "" else str(value)
