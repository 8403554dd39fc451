"""`tallymark explain`, `void` and `amend`: what a total is made of, and events that shouldn't be in it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from tallymark_node.cli.books import refusals_json, show_refusals
from tallymark_node.cli.common import (
    ACCOUNT,
    INSTANT,
    LOCAL_INSTANT,
    Options,
    Units,
    client_command,
    connected,
    metric,
)
from tallymark_node.cli.period import PERIODS_SHOWN, PeriodName, choose_period

if TYPE_CHECKING:
    from tallymark import Voided


def period_options(function: Any, default: str = "current") -> Any:
    """Add the options for a period."""
    for decorator in (
        click.option(
            "--to", "end_ns", type=LOCAL_INSTANT, metavar="WHEN", help="End of a range (exclusive)."
        ),
        click.option("--from", "start_ns", type=LOCAL_INSTANT, metavar="WHEN", help="Start of a range."),
        click.option("--period", type=PeriodName(), metavar=PERIODS_SHOWN, help=f"[default: {default}]"),
    ):
        function = decorator(function)
    return function


@click.command(short_help="Show what ACCOUNT's total of METRIC is made of.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@period_options
@client_command
async def explain(
    options: Options,
    account: int | str,
    code: str,
    period: str | None,
    start_ns: int | None,
    end_ns: int | None,
) -> None:
    """Show what ACCOUNT's total of METRIC is made of: events, loads and voided events, and what was refused."""
    from tallymark_node import output

    async with connected(options) as client:
        schema = await metric(client, code)
        bounds = choose_period(period, start_ns, end_ns, with_units=False, zone=schema.time_zone)
        found = await client.explain(account, code, bounds)
    refused = found.refused
    rejected = {reason.name.lower(): count for reason, count in refused.rejected.items()}
    if options.as_json:
        output.document(
            {
                "account": str(account),
                "metric": code,
                "period": output.period_json(found.period.start_ns, found.period.end_ns),
                "total": _shown(found.value.total),
                "events": found.value.count,
                "lines": [
                    {
                        "kind": line.kind,
                        "load": line.load or None,
                        "total": _shown(line.value.total),
                        "events": line.value.count,
                    }
                    for line in found.lines
                ],
                "duplicates": refused.duplicates,
                "rejected": rejected,
                **refusals_json(found.refusals),
            }
        )
        return
    names = {"events": "events", "voided": "voided events", "load": "load"}
    rows = [
        (
            f"{names[line.kind]} {line.load}".strip(),
            ("-" if line.kind == "voided" else "") + f"{line.value.total or 0:,}",
            f"{line.value.count:,}",
        )
        for line in found.lines
    ]
    output.table(
        ("part", "total", "events"),
        [*rows, ("in all", f"{found.value.total or 0:,}", f"{found.value.count:,}")],
        numbers={1, 2},
    )
    if refused.duplicates:
        output.line(f"{refused.duplicates:,} events came again, and count once")
    for name, count in rejected.items():
        output.line(f"{count:,} events were refused: {name.replace('_', ' ')}")
    show_refusals(found.refusals, schema.places or 0)


@click.command(short_help="List ACCOUNT's voided events of METRIC.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@client_command
async def voided(options: Options, account: int | str, code: str) -> None:
    """List ACCOUNT's voided events of METRIC, with the reasons. Amended events are among them."""
    from tallymark_node import output
    from tallymark_node.cli.events import event_json, event_row

    async with connected(options) as client:
        units = Units([await metric(client, code)], scaled=False)
        found = [one async for one in client.list_voided(account, code)]
    if options.as_json:
        output.document([{**event_json(one.event, units), "reason": one.reason} for one in found])
    elif found:
        rows = []
        for one in found:
            time, _, value, properties, _, place = event_row(one.event, units)
            rows.append((time, value, properties, place, one.reason))
        output.table(("time (UTC)", "value", "properties", "place", "reason"), rows, numbers={1})
    else:
        output.line(f"no event of {account} was voided in {code}")


def _event_options(function: Any) -> Any:
    for decorator in (
        click.option("--reason", default="", help="Why, for those who read the account's history."),
        click.option(
            "--place", metavar="PARTITION:OFFSET", help="Its place, as `tallymark events` shows it."
        ),
        click.option("--id", "event_id", metavar="ID", help="The event's id."),
    ):
        function = decorator(function)
    return function


@click.command(short_help="Take an event out of every total.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@_event_options
@client_command
async def void(
    options: Options, account: int | str, code: str, event_id: str | None, place: str | None, reason: str
) -> None:
    """Take an event of ACCOUNT and METRIC out of every total. Name it by --id or by --place."""
    async with connected(options) as client:
        units = Units([await metric(client, code)], scaled=False)
        found = await client.void(account, code, id=event_id, place=_place(place), reason=reason)
    _tell(options, found, units, "voided")


@click.command(short_help="Correct an event.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@_event_options
@click.option("--value", help="The right value.")
@click.option("--time", "time_ns", type=INSTANT, metavar="WHEN", help="The right time.")
@click.option(
    "--property", "-p", "given", multiple=True, metavar="KEY=VALUE", help="A right property; repeatable."
)
@client_command
async def amend(
    options: Options,
    account: int | str,
    code: str,
    event_id: str | None,
    place: str | None,
    reason: str,
    value: str | None,
    time_ns: int | None,
    given: tuple[str, ...],
) -> None:
    """Void an event of ACCOUNT and METRIC, and store another one in its place. Fields without an option stay as they were."""
    from tallymark.history.finding import find
    from tallymark_protocol.scale import scale

    if value is None and time_ns is None and not given:
        raise click.UsageError("say what is right: --value, --time or --property")
    async with connected(options) as client:
        schema = await metric(client, code)
        units = Units([schema], scaled=False)
        properties = None
        if given:
            event = await find(client, account, code, id=event_id, place=_place(place), timeout=None)
            properties = {**event.properties, **dict(item.partition("=")[::2] for item in given)}
        found = await client.amend(
            account,
            code,
            id=event_id,
            place=_place(place),
            value=None if value is None else scale(value, schema.places or 0),
            timestamp=time_ns,
            properties=properties,
            reason=reason,
        )
    _tell(options, found, units, "amended", right=value)


def _place(text: str | None) -> tuple[int, int] | None:
    if text is None:
        return None
    partition, _, offset = text.partition(":")
    if not (partition.isdecimal() and offset.isdecimal()):
        raise click.BadParameter("must be a partition and an offset, such as 3:17", param_hint="--place")
    return int(partition), int(offset)


def _tell(options: Options, found: Voided, units: Units, what: str, *, right: str | None = None) -> None:
    from tallymark_node import output
    from tallymark_node.cli.events import event_json

    if options.as_json:
        output.document(
            {"event": event_json(found.event, units), "reason": found.reason, "is_new": found.is_new}
        )
        return
    value = output.number(found.event.value, units.of(found.event.metric_code))
    when = output.moment(found.event.timestamp_ns)
    if found.is_new:
        change = f"with the value {value}" if right is None else f"from the value {value} to {right}"
        output.line(f"{what} the event of {when} {change}")
        for other in found.counted_before:
            output.line(
                f"{other} has the event among its earlier ones: `tallymark metrics backfill {other}` corrects it"
            )
    else:
        output.line(
            f"the event of {when} with the value {value} was voided before: {found.reason or 'no reason given'}"
        )


def _shown(total: Any) -> str | None:
    return None if total is None else str(total)
