"""`tallymark corrections void` and `amend`: correct one event, or many events in one named correction."""

from __future__ import annotations

import getpass
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    ACCOUNT,
    STATUS_REFUSED,
    YES,
    Options,
    client_command,
    confirm,
    connected,
    metric,
    stacked,
)
from tallymark_node.cli.correcting.effects import EffectShown
from tallymark_node.cli.dates import WHEN, Dates
from tallymark_node.cli.parse import Zoneless
from tallymark_node.cli.period import period_of_options, period_options
from tallymark_node.cli.results import report
from tallymark_node.output import many
from tallymark_protocol.errors import NotFoundError

if TYPE_CHECKING:
    from tallymark import AsyncClient, CorrectionEffect, MetricSchema, Voided


@dataclass(frozen=True)
class _Request:
    """The arguments and options that both commands have."""

    names: tuple[str, ...]
    all_accounts: bool
    event_id: str | None
    place: str | None
    period: str | None
    start: int | Zoneless | None
    end: int | Zoneless | None
    where: tuple[str, ...]
    id_prefix: str
    load: str | None
    repeats: bool
    name: str | None
    reason: str
    author: str | None
    dry_run: bool
    yes: bool

    def __post_init__(self) -> None:
        if len(self.names) != 2 - self.all_accounts:
            raise click.UsageError("give an account and a metric, or --all-accounts and a metric")
        has_range = (self.period, self.start, self.end) != (None, None, None)
        has_choice = (
            has_range
            or self.all_accounts
            or self.where
            or self.id_prefix
            or self.load is not None
            or self.repeats
        )
        if self.is_of_one and has_choice:
            raise click.UsageError(
                "--id and --place select one event of one account: give no range and no other filter"
            )
        if not self.is_of_one and not has_range:
            raise click.UsageError(
                "select one event with --id or --place, or many with --period or --from and --to"
            )
        if self.is_correction and self.name is None and not self.dry_run:
            raise click.UsageError("give the correction a --name, or preview it with --dry-run")

    @property
    def account(self) -> int | str | None:
        """The account; None for all."""
        return None if self.all_accounts else ACCOUNT.convert(self.names[0], None, None)

    @property
    def code(self) -> str:
        """The metric's code."""
        return self.names[-1]

    def dates(self, options: Options, client: AsyncClient) -> Dates:
        """Return the reader of the request's dates."""
        return Dates(options, client, account=self.account, metric=self.code)

    @property
    def is_of_one(self) -> bool:
        """Whether one event is named."""
        return self.event_id is not None or self.place is not None

    @property
    def is_correction(self) -> bool:
        """Whether a correction with a name is asked for, or its preview."""
        return not self.is_of_one or self.name is not None or self.author is not None or self.dry_run

    @property
    def event(self) -> dict[str, Any]:
        """The arguments that name the one event."""
        partition, _, offset = (self.place or "0:0").partition(":")
        if not (partition.isdecimal() and offset.isdecimal()):
            raise click.BadParameter("must be a partition and an offset, such as 3:17", param_hint="--place")
        return {"id": self.event_id, "place": None if self.place is None else (int(partition), int(offset))}


_REQUEST = stacked(
    click.argument("names", nargs=-1, required=True, metavar="[ACCOUNT] METRIC"),
    click.option("--id", "event_id", metavar="ID", help="Select one event by its id."),
    click.option(
        "--place",
        metavar="PARTITION:OFFSET",
        help="Select one event by its place in the log, as shown by `tallymark events`.",
    ),
    period_options("none"),
    click.option("--all-accounts", is_flag=True, help="Select events of all accounts; omit ACCOUNT."),
    click.option(
        "--where", multiple=True, metavar="KEY=VALUE", help="Only events with this property; repeatable."
    ),
    click.option("--id-prefix", default="", metavar="TEXT", help="Only events whose id starts with TEXT."),
    click.option(
        "--load", metavar="NAME", help="Only events of this load; '' for events that belong to no load."
    ),
    click.option(
        "--repeats",
        is_flag=True,
        help="Only events with the same time, value and properties as an earlier event.",
    ),
    click.option("--name", help="Name of the correction, which you need in order to revert it."),
    click.option("--reason", default="", help="Reason to record in the account's history."),
    click.option("--author", help="Person responsible for the correction. [default: your user name]"),
    click.option("--dry-run", is_flag=True, help="Show what would change, and change nothing."),
    YES,
)


@click.command(short_help="Remove events from all totals.")
@_REQUEST
@click.option(
    "--with-load", default="", metavar="NAME", help="Apply this staged load to replace the voided events."
)
@client_command
async def void(options: Options, with_load: str, **given: Any) -> int | None:
    """Remove events of METRIC from all totals.

    Select one event with --id or --place, or many events with a time range and filters. For a range, the
    command shows what would change, asks for confirmation, and creates one named correction, which
    `tallymark corrections revert` can undo.

    Exit status: 1 if no event matches.
    """
    request = _Request(**given)
    if with_load and not request.is_correction:
        raise click.UsageError("--with-load needs a correction: give it a --name")
    async with connected(options) as client:
        schema = await metric(client, request.code)
        if request.is_correction:
            return await _correct(options, client, request, {}, with_load)
        assert request.account is not None, "one event is of one account"
        found = await client.void(request.account, request.code, **request.event, reason=request.reason)
    _tell(options, found, schema, "voided")
    return None


@click.command(short_help="Replace events with corrected events.")
@_REQUEST
@click.option("--value", help="Corrected value.")
@click.option(
    "--factor",
    metavar="NUMBER",
    help="Multiply each value by NUMBER, such as 1000 or 1/1000; only for a named correction.",
)
@click.option(
    "--time", type=WHEN, metavar="WHEN", help="Corrected event time; only for a single event without --name."
)
@click.option(
    "--property", "-p", "pairs", multiple=True, metavar="KEY=VALUE", help="Corrected property; repeatable."
)
@client_command
async def amend(
    options: Options,
    value: str | None,
    factor: str | None,
    time: int | Zoneless | None,
    pairs: tuple[str, ...],
    **given: Any,
) -> int | None:
    """Replace events of METRIC with corrected events.

    The command selects and voids events like `tallymark corrections void`, and stores the corrected events in
    their place. Fields that you don't specify keep their values.
    """
    from tallymark_protocol.values.scale import scale

    if value is None and factor is None and time is None and not pairs:
        raise click.UsageError("give the corrected data: --value, --factor, --time or --property")
    request = _Request(**given)
    if (time if request.is_correction else factor) is not None:
        raise click.UsageError(
            "--time is for one event without --name, and --factor for a correction with a --name"
        )
    properties = dict(item.partition("=")[::2] for item in pairs) or None
    async with connected(options) as client:
        schema = await metric(client, request.code)
        right = None if value is None else scale(value, schema.places or 0)
        if request.is_correction:
            amendment = {"value": right, "factor": factor, "properties": properties}
            return await _correct(options, client, request, amendment)
        assert request.account is not None, "one event is of one account"
        found = await client.amend(
            request.account,
            request.code,
            **request.event,
            value=right,
            timestamp=await request.dates(options, client).instant(time),
            properties=properties,
            reason=request.reason,
        )
    _tell(options, found, schema, "amended", right=value)
    return None


async def _correct(
    options: Options,
    client: AsyncClient,
    request: _Request,
    amendment: dict[str, Any],
    with_load: str = "",
) -> int | None:
    """Show what a correction would change, ask, and apply it."""
    shown, preview = await EffectShown.of(client), await _preview(options, client, request, amendment)
    is_known = False  # the same command has run before
    with suppress(NotFoundError):
        is_known = not request.dry_run and bool(
            await client.corrections.get(request.code, request.name or "", account=request.account)
        )
    if not is_known:
        if options.as_json and (request.dry_run or not preview.events):
            output.document(shown.json(preview))
        elif not preview.events:
            output.line("no event matches")
        elif not options.as_json:
            shown.preview(preview)
            if with_load:
                output.line(
                    f"the load {output.printable(with_load)} will also be applied, and adds to these totals"
                )
        if request.dry_run or not preview.events:
            return None if preview.events else STATUS_REFUSED
        if not request.yes:
            confirm(f"Correct {many(preview.events, 'event')}?")
    author = _user() if request.author is None else request.author
    effect = await client.corrections.apply(
        preview, request.name or "", reason=request.reason, author=author, with_load=with_load
    )
    name = output.printable(effect.terms.name)
    text = f"{name} is in force{' already' * (not effect.is_new)}: `tallymark corrections revert` undoes it"
    report(options, shown.json(effect), text)
    return None


async def _preview(
    options: Options, client: AsyncClient, request: _Request, amendment: dict[str, Any]
) -> CorrectionEffect:
    from tallymark.history.corrections import find

    if request.is_of_one:
        assert request.account is not None, "one event is of one account"
        event = await find(client, request.account, request.code, **request.event, timeout=None)
        return await client.corrections.preview(request.code, event, **amendment)
    where: dict[str, list[str]] = {}
    for key, is_pair, value in (item.partition("=") for item in request.where):
        if not is_pair:
            raise click.BadParameter(f"{key!r:.80} is not of the form KEY=VALUE", param_hint="--where")
        where.setdefault(key, []).append(value)
    return await client.corrections.preview(
        request.code,
        await period_of_options(request.dates(options, client), request.period, request.start, request.end),
        account=request.account,
        where=where,
        id_prefix=request.id_prefix,
        load=request.load,
        repeats=request.repeats,
        **amendment,
    )


def _user() -> str:
    with suppress(KeyError, OSError):  # a container's user may have no name
        return getpass.getuser()
    return ""


def _tell(
    options: Options, found: Voided, schema: MetricSchema, what: str, *, right: str | None = None
) -> None:
    from tallymark_node.cli import json_output

    if options.as_json:
        output.document(json_output.voided(found, schema))
        return
    value = output.number(found.event.value, schema.places or 0)
    when = f"{output.moment(found.event.timestamp_ns)} UTC"
    if found.is_new:
        change = f"with the value {value}" if right is None else f"from the value {value} to {right}"
        output.line(f"{what} the event of {when} {change}")
        for other in found.kept_by:
            output.line(f"{other} still counts the event: void it in that metric to see why")
    else:
        output.line(
            f"the event of {when} with the value {value} was already voided: "
            f"{found.reason or 'no reason given'}"
        )
