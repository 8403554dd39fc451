"""`tallymark send`: records one event, or sets a level."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    ACCOUNT,
    STATUS_REFUSED,
    Failure,
    Options,
    client_command,
    connected,
    metric,
)
from tallymark_node.cli.dates import WHEN, Dates
from tallymark_node.cli.parse import Zoneless
from tallymark_node.cli.results import report
from tallymark_node.cli.text.allowances import feature_measures
from tallymark_node.cli.text.amounts import Measure, amount_text

if TYPE_CHECKING:
    from tallymark import AsyncClient, Receipt, Taken


@click.command(short_help="Set an account's level of a metric.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@click.argument("value")
@click.option("--time", type=WHEN, metavar="WHEN", help="When the level takes effect. [default: now]")
@click.option(
    "--property",
    "-p",
    "pairs",
    multiple=True,
    metavar="KEY=VALUE",
    help="Each combination of dimension values has its own level; repeatable.",
)
@client_command
async def level(
    options: Options,
    account: int | str,
    code: str,
    value: str,
    time: int | Zoneless | None,
    pairs: tuple[str, ...],
) -> None:
    """Set ACCOUNT's level of METRIC, a time_sum or time_average metric.

    VALUE applies until the next level is set.
    """
    await _set_level(options, account, code, value, time, _properties(pairs))


@click.command(short_help="Record one event.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@click.argument("value", required=False)
@click.option(
    "--id",
    "event_id",
    metavar="ID",
    help="Idempotency key: the event counts once, however often it is sent.",
)
@click.option("--time", type=WHEN, metavar="WHEN", help="When the event happened. [default: now]")
@click.option(
    "--property",
    "-p",
    "pairs",
    multiple=True,
    metavar="KEY=VALUE",
    help="Property of the event; repeatable.",
)
@click.option("--remove", is_flag=True, help="Remove VALUE from the set of a count_unique metric.")
@click.option("--take", is_flag=True, help="Record the event only if the account has enough left.")
@click.option(
    "--level",
    "is_level",
    is_flag=True,
    help="Treat VALUE as the current level of a time_sum or time_average metric, not as a change.",
)
@client_command
async def send(
    options: Options,
    account: int | str,
    code: str,
    value: str | None,
    event_id: str | None,
    time: int | Zoneless | None,
    pairs: tuple[str, ...],
    remove: bool,
    take: bool,
    is_level: bool,
) -> int | None:
    """Record one event of METRIC for ACCOUNT.

    VALUE is in the metric's units; omit it for a count metric. Put -- before a negative value.

    Exit status: 1 if the event was refused.
    """
    from tallymark import AggType, Event, OperationType
    from tallymark_documents.values import value_of

    properties = _properties(pairs)
    if is_level:
        if value is None or event_id is not None or remove or take:
            raise click.UsageError("--level needs a VALUE, and takes no --id, --remove or --take")
        await _set_level(options, account, code, value, time, properties)
        return None
    async with connected(options) as client:
        schema = await metric(client, code)
        if (value is None) != (schema.agg_type is AggType.COUNT):
            problem = "needs a VALUE" if value is None else "counts events, and takes no VALUE"
            raise click.UsageError(f"the metric {code} {problem}")
        if remove and schema.agg_type is not AggType.COUNT_UNIQUE:
            raise click.UsageError(
                "--remove is for count_unique metrics; to undo an event, use `tallymark corrections void`"
            )
        operation = OperationType.REMOVE if remove else OperationType.NONE
        number = 1 if value is None else value_of(value, schema)
        time_ns = await Dates(options, client, account=account, metric=code).instant(time)
        event = Event(account, code, number, time_ns, properties, operation, id=event_id)
        if take:
            (taken,) = await client.take_all([event])
            return _show_taken(options, taken, await _measure_of_feature(client, code))
        return _show_receipt(options, await client.ingest(event))


def _show_receipt(options: Options, receipt: Receipt) -> int | None:
    from tallymark_documents.usage import Stored

    if receipt.rejected:
        raise Failure(receipt.rejected[0].message, STATUS_REFUSED, code="rejected")
    if receipt.conflicts:
        text = "another event is stored under this id; use a new id, or `tallymark corrections amend`"
        raise Failure(text, STATUS_REFUSED, code="conflict")
    if options.as_json:
        output.document(Stored(receipt.n_stored, receipt.n_duplicates))
    else:
        output.line("stored" if receipt.n_stored else "already stored: the event counts once")
    return None


def _show_taken(options: Options, taken: Taken, measure: Measure) -> int | None:
    from tallymark_node.cli import json_output

    if options.as_json:
        output.document(json_output.take(taken, measure))
    else:
        outcome = "stored" if taken else f"refused: {taken.message}"
        if taken and taken.left is not None:
            outcome += f"; {amount_text(taken.left, measure, 'down')} left"
        if taken.retry_at is not None:
            outcome += f"; retry at {output.moment(taken.retry_at)} UTC"
        output.line(outcome)
    return None if taken else STATUS_REFUSED


async def _measure_of_feature(client: AsyncClient, code: str) -> Measure:
    """Return the measure of the feature that a metric draws on."""
    measures = await feature_measures(client)
    drawn = (
        one.code for one in await client.features.list() if any(draw.metric == code for draw in one.draws)
    )
    return measures.get(next(drawn, ""))


def _properties(pairs: tuple[str, ...]) -> dict[str, str]:
    if any("=" not in pair for pair in pairs):
        raise click.BadParameter("write KEY=VALUE", param_hint="--property")
    properties = dict(pair.partition("=")[::2] for pair in pairs)
    if len(properties) < len(pairs):
        raise click.BadParameter("a key is given twice", param_hint="--property")
    return properties


async def _set_level(
    options: Options,
    account: int | str,
    code: str,
    value: str,
    time: int | Zoneless | None,
    properties: dict[str, str],
) -> None:
    from tallymark_protocol.values.scale import scale

    async with connected(options) as client:
        decimals = (await metric(client, code)).places or 0
        wanted = scale(value, decimals)
        time_ns = await Dates(options, client, account=account, metric=code).instant(time)
        change = await client.set_level(account, code, wanted, timestamp=time_ns, properties=properties)
    document = {
        "account": str(account),
        "metric": code,
        **output.exact(change=output.plain(change, decimals)),
    }
    text = f"the level is {output.number(wanted, decimals)}: a change of {output.number(change, decimals)}"
    report(options, document, text)
