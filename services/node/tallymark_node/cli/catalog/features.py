"""`tallymark features`: create, list, update and delete features."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.catalog.backdating import SINCE_HELP, SINCE_OPTIONS, date_back
from tallymark_node.cli.common import (
    YES,
    Options,
    client_command,
    confirm,
    connected,
    stacked,
    unless_unknown,
)
from tallymark_node.cli.results import report, report_table
from tallymark_node.cli.text import cap_text, rate_text
from tallymark_node.cli.text.allowances import EVERY, allowance_text, feature_measures, limit_terms
from tallymark_node.cli.text.amounts import Measure, amount_text, measure_of, parse_amount
from tallymark_protocol.definitions.features import amount_decimals, with_else_by_of
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError
from tallymark_protocol.limits import DECIMALS_MAX

if TYPE_CHECKING:
    from tallymark import AsyncClient, Draw, Feature, Plan, Unit

_PACE: Final = "pace"  # the value of --alert for `alert_on_pace`


@click.group(short_help="Define the features that accounts may use.")
def features() -> None:
    """Define the features that accounts may use, and the metrics that draw on them."""


# The arguments of `_defined`.
_DEFINITION = stacked(
    click.argument("code"),
    click.option(
        "--draw",
        "draws",
        multiple=True,
        metavar="METRIC[=RATE]",
        help="Metric whose events draw on the feature, at RATE (1 if omitted); repeatable.",
    ),
    click.option(
        "--rate",
        "prices",
        multiple=True,
        metavar="METRIC/DIMENSION/VALUE=RATE",
        help="Rate for the events of a --draw metric that have this dimension value, such as "
        "tokens/model/large=12; repeatable.",
    ),
    click.option(
        "--unit",
        metavar="NAME[/DECIMALS]",
        help="Unit of the feature's amounts: a currency, such as USD/9, or a word, such as credits. DECIMALS "
        "are those of the rates, and can't change: with USD/9, a RATE of 2500 is $0.0000025, and an AMOUNT "
        "of 5 or '$5' is $5.00.",
    ),
    click.option(
        "--default",
        metavar="AMOUNT[/EVERY]",
        help="Default allowance for accounts without a recurring grant: 1000/month, 5/day, unlimited, or a "
        "one-time amount such as 100.",
    ),
    click.option(
        "--overage",
        metavar="AMOUNT",
        help="Make the default allowance a soft limit with at most this much overage, or `unlimited`.",
    ),
    click.option(
        "--carry-debt/--no-carry-debt",
        default=None,
        help="Whether excess over a hard limit is a debt, which the next one-time grants pay.",
    ),
    click.option(
        "--alert",
        "alerts",
        multiple=True,
        metavar="PERCENT%|AMOUNT|pace",
        help="Raise an alert when an account has used this percentage of its recurring grants (80%), has "
        "less than this amount left (500), or is on course to run out (pace); repeatable.",
    ),
    click.option(
        "--cap",
        "caps",
        multiple=True,
        metavar=cap_text.METAVAR,
        help="Cap for every account, such as daily=50/day or member=10/hour,per=member. The terms are "
        f"{cap_text.TERMS}. Repeatable.",
    ),
    click.option(
        "--zone", default="UTC", show_default=True, help="IANA time zone in which days and months start."
    ),
    click.option("--name", help="Name for display, such as 'AI credits'."),
    click.option("--description", default="", help="Free-text description."),
)


async def _defined(
    client: AsyncClient,
    code: str,
    draws: tuple[str, ...],
    prices: tuple[str, ...],
    unit: str | None,
    default: str | None,
    overage: str | None,
    alerts: tuple[str, ...],
    zone: str,
    name: str | None,
    description: str,
    caps: tuple[str, ...],
    removed_caps: tuple[str, ...] = (),
    before: Feature | None = None,
    *,
    carry_debt: bool | None,
) -> Feature:
    """Return the feature that the arguments define.

    By default it has the name, the unit, the caps, the markup, `else_by` and `carry_debt` of `before`.
    """
    from tallymark import Allowance, Feature

    drawn = with_else_by_of(_draws(draws, prices), before.draws if before else [])
    named = {draw.metric for draw in drawn}
    schemas = [schema for schema in await client.metrics.list() if schema.code in named]
    new_unit = _unit(unit, before.unit if before else None)
    measure = measure_of(amount_decimals(schemas, new_unit), new_unit.name if new_unit else None)
    thresholds = [threshold for threshold in alerts if threshold != _PACE]
    allowance = None
    if default is not None:
        amount, _, every = default.partition("/")
        if every and every not in EVERY:
            raise click.UsageError(f"--default: {every!r} is not one of {', '.join(EVERY)}")
        terms = {"every": every or None, **limit_terms(overage, measure)}
        allowance = Allowance(parse_amount(amount, measure), **terms)
    elif overage is not None:
        raise click.UsageError("--overage requires --default: grants set their own overage")
    return Feature(
        code=code,
        draws=drawn,
        default=allowance,
        time_zone=zone,
        description=description,
        alert_at_percent=[
            _rate(threshold.removesuffix("%"), f"--alert {threshold}")
            for threshold in thresholds
            if threshold.endswith("%")
        ],
        alert_below=[
            parse_amount(threshold, measure) or 0 for threshold in thresholds if not threshold.endswith("%")
        ],
        caps=cap_text.changed_caps(before.caps if before else [], caps, removed_caps, measure),
        unit=new_unit,
        name=(before.name if before else "") if name is None else name,
        alert_on_pace=_PACE in alerts,
        carry_debt=before.carry_debt if before and carry_debt is None else carry_debt,
        markup=before.markup if before else None,
        markup_in_rates=before.markup_in_rates if before else None,
    )


def _unit(text: str | None, old: Unit | None) -> Unit | None:
    """Return the unit that --unit means. A name alone keeps the decimals of the old unit."""
    from tallymark import Unit

    if text is None:
        return old
    name, slash, digits = text.rpartition("/")
    if not slash:
        return Unit(text, old.decimals if old else 0) if text else None
    decimals = _rate(digits, f"--unit {text}")
    if not 0 <= decimals <= DECIMALS_MAX:
        raise click.UsageError(f"--unit {text}: the decimals must be 0 to {DECIMALS_MAX}")
    return Unit(name, decimals)


@features.command()
@_DEFINITION
@client_command
async def create(options: Options, **definition: Any) -> None:
    """Create the feature CODE.

    Without --draw, the feature is a plain on/off entitlement, such as single sign-on.
    """
    async with connected(options) as client:
        feature = await _defined(client, **definition)
        text = f"created feature {feature.code}"
        try:
            await client.features.create(feature)
        except AlreadyExistsError as error:
            if not error.identical:
                raise
            text = f"feature {feature.code} already exists with the same definition"
    report(options, feature, text)


@features.command(short_help="Replace a feature's definition.")
@_DEFINITION
@click.option(
    "--remove-cap", "removed_caps", multiple=True, metavar="CODE", help="Remove this cap; repeatable."
)
@click.option("--since", metavar="TIME", help=SINCE_HELP)
@SINCE_OPTIONS
@client_command
async def update(
    options: Options, since: str | None, only: tuple[str, ...], dry_run: bool, yes: bool, **definition: Any
) -> None:
    """Replace the whole definition of the feature CODE.

    The change applies to new events, and existing grants stay. The feature keeps its caps, unless --cap
    replaces one with the same code or --remove-cap names it. It keeps its unit, unless --unit renames it, or
    --unit '' removes a unit without decimals. The feature and its caps keep their names, unless --name or the
    term name= sets another. Only --carry-debt and --no-carry-debt change whether it carries debt. Its markup
    and the else_by of its draws stay: change them in the definitions file.

    With --since, lower rates also apply to earlier events, as in `features backdate`.
    """
    if (dry_run or only) and since is None:
        raise click.UsageError(f"{'--only' if only else '--dry-run'} requires --since")
    async with connected(options) as client:
        before = await client.features.get(definition["code"])
        feature = await _defined(client, **definition, before=before)
        if since is None:
            report(options, await client.features.update(feature), f"updated feature {feature.code}")
        else:
            await date_back(options, client, feature, since, only, dry_run=dry_run, yes=yes)


@features.command(short_help="Date a feature's lower rates back.")
@click.argument("code")
@click.option("--since", metavar="TIME", required=True, help=SINCE_HELP)
@SINCE_OPTIONS
@client_command
async def backdate(
    options: Options, code: str, since: str, only: tuple[str, ...], dry_run: bool, yes: bool
) -> None:
    """Apply the present rates of the feature CODE to earlier events where they are lower, after a preview.

    Run it after `tallymark apply` has stored a rate that came too late. Balances are recounted, and closed
    bills get adjustments. No event gets more expensive, so this can't be undone.
    """
    async with connected(options) as client:
        feature = await client.features.get(code)
        await date_back(options, client, feature, since, only, dry_run=dry_run, yes=yes, is_stored=True)


@features.command("list")
@click.option(
    "--rates", "shows_rates", is_flag=True, help="Also list every rate, with the price that it means."
)
@client_command
async def list_(options: Options, shows_rates: bool) -> None:
    """List all features."""
    async with connected(options) as client:
        found = await client.features.list()
        measures = await feature_measures(client)
        default_plan = None if options.as_json else await _default_plan(client)
    rows = (
        (
            feature.code,
            feature.name,
            rate_text.draws_text(feature),
            _default(feature, default_plan, measures.get(feature.code)),
            _alert_thresholds(feature, measures.get(feature.code)),
            feature.time_zone,
            feature.description,
        )
        for feature in found
    )
    columns = ("feature", "name", "drawn on by", "default allowance", "alerts", "zone", "description")
    empty = "there are no features yet; create one with `tallymark features create CODE`"
    report_table(options, found, columns, rows, empty=empty, optional={1})
    if not options.as_json:
        for feature in found:
            if feature.markup is not None:
                output.safe_line(
                    f"{feature.code}: a markup of {feature.markup:.15g}% on the costs of model calls"
                )
            for cap in feature.caps:
                terms = cap_text.cap_text(cap, measures.get(feature.code))
                output.safe_line(f"{feature.code}, cap {cap.code}: {terms}")
        _show_rates(found, shows_all=shows_rates)


def _show_rates(found: list[Feature], *, shows_all: bool) -> None:
    """Show a table of all rates, or a line for each draw of the features that have a unit."""
    draws = [(feature, draw) for feature in found for draw in feature.draws]
    if shows_all and draws:
        rows = [
            (one.code, draw.metric, *row)
            for one, draw in draws
            for row in rate_text.rate_rows(draw, one.unit)
        ]
        output.line()
        output.table(("feature", "metric", "events", "rate", "price"), rows, numbers={3, 4})
        return
    for feature, draw in draws:
        if feature.unit is not None:
            output.safe_line(f"{feature.code}, {rate_text.prices_text(draw, feature.unit)}")


@features.command()
@click.argument("code")
@YES
@client_command
async def delete(options: Options, code: str, yes: bool) -> None:
    """Delete the feature CODE and all its grants."""
    async with connected(options) as client:
        await client.features.get(code)
        if not yes:
            confirm(
                f"Delete feature {code}? This also deletes its grants, its overage and its recorded usage."
            )
        await client.features.delete(code)
    report(options, {"deleted": code}, f"deleted feature {code}")


def _draws(draws: tuple[str, ...], prices: tuple[str, ...]) -> list[Draw]:
    """Return the draws that --draw and --rate mean.

    Where a metric has a --rate, the rate of its --draw holds for other values.
    """
    from tallymark import Draw

    named = [draw.partition("=") for draw in draws]
    priced: dict[str, tuple[str, dict[str, int]]] = {}
    for price in prices:
        where, _, rate = price.rpartition("=")
        if where.count("/") < 2:
            raise click.UsageError(f"--rate {price}: write METRIC/DIMENSION/VALUE=RATE")
        metric, dimension, value = where.split("/", 2)
        if metric not in [code for code, _, text in named if text]:
            raise click.UsageError(
                f"--rate {price}: also give --draw {metric}=RATE, the rate for all other values"
            )
        by, rates = priced.setdefault(metric, (dimension, {}))
        if by != dimension or value in rates:
            raise click.UsageError(
                f"--rate {price}: a metric's rates must all use one dimension, with one rate per value"
            )
        rates[value] = _rate(rate, f"--rate {price}")
    found = []
    for metric, _, text in named:
        plain = _rate(text, f"--draw {metric}={text}") if text else 1
        found.append(Draw(metric, 1, *priced[metric], plain) if metric in priced else Draw(metric, plain))
    return found


def _rate(text: str, option: str) -> int:

    try:
        return parse.whole(text)
    except InvalidRequestError as error:
        raise InvalidRequestError(f"{option}: {error.message}") from None


async def _default_plan(client: AsyncClient) -> Plan | None:
    """Return the default plan; None also if the server's release has no plans."""
    return next((plan for plan in await unless_unknown(client.plans.list()) or () if plan.default), None)


def _default(feature: Feature, plan: Plan | None, measure: Measure) -> str:
    if plan is None or feature.code not in plan.features:
        return allowance_text(feature.default, measure)
    return f"{allowance_text(plan.features[feature.code], measure)} (plan {plan.code})"


def _alert_thresholds(feature: Feature, measure: Measure) -> str:
    below = [f"below {amount_text(threshold, measure, is_exact=True)}" for threshold in feature.alert_below]
    return "; ".join(
        [
            *(f"{threshold}%" for threshold in feature.alert_at_percent),
            *below,
            *[_PACE] * feature.alert_on_pace,
        ]
    )
