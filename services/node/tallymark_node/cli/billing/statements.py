"""`tallymark bills statement`, `adjustments`, `settle` and `reopen`, and `tallymark check statement`.

The commands are defined in the hidden group `tallymark statement`, and `tree` puts them into their visible
groups.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    ACCOUNT,
    STATUS_REFUSED,
    Options,
    backup_status,
    client_command,
    connected,
    metric,
    tell,
)
from tallymark_node.cli.correcting.effects import EffectShown
from tallymark_node.cli.dates import Dates
from tallymark_node.cli.period import period_of_options, period_options
from tallymark_node.cli.results import report
from tallymark_protocol.errors import InvalidRequestError, NotAllowedError, NotFoundError
from tallymark_protocol.metric_kinds import PLANS_CODE, MetricKind, kind_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tallymark import Adjustment, AsyncClient


class _Statements(click.Group):
    """Takes `--difference` for the command `difference`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments behind `statement`."""
        return super().parse_args(ctx, ["difference", *args[1:]] if args[:1] == ["--difference"] else args)


@click.group(cls=_Statements, short_help="Write and verify statements, and settle adjustments.")
def statement() -> None:
    """Write and verify statements, which permanently record the total of one line of a closed bill.

    `tallymark bills adjustments` lists the changes to closed bills.
    """


@statement.command(short_help="List the open adjustments of closed bills.")
@click.option("--account", type=ACCOUNT, help="Only adjustments for this account.")
@click.option("--metric", "-m", "code", metavar="METRIC", help="Only adjustments for this metric.")
@click.option("--all", "settled", is_flag=True, help="Include settled adjustments.")
@click.option(
    "--unsent",
    is_flag=True,
    help="List the adjustments that a sender has settled and not reported, instead of the open ones.",
)
@client_command
async def difference(
    options: Options, account: int | str | None, code: str | None, settled: bool, unsent: bool
) -> None:
    """List the open adjustments of closed bills.

    An adjustment appears on the next open bill, unless a sender reports it, or a credit note or an invoice
    settles it.
    """
    if settled and unsent:
        raise click.UsageError("--all and --unsent are different lists: give one of them")
    async with connected(options) as client:
        shown, found = await EffectShown.of(client), list[Any]()
        for one in await _adjusted_metrics(client, code, shown):
            if unsent:
                found += await client.adjustments.unsent(one, account=account)
            else:
                found += await client.adjustments.list(one, account=account, settled=settled)
        if code in {None, PLANS_CODE} and not unsent:
            found += await _of_plans(client, account, settled=settled, is_named=code is not None)
    state = "unsent" if unsent else "open"
    _show(options, shown, found, "there is no adjustment" if settled else f"no adjustment is {state}")


@statement.command(short_help="Reopen adjustments that a sender has settled and not reported.")
@click.argument("ids", nargs=-1, metavar="[ADJUSTMENT]...")
@click.option("--account", type=ACCOUNT, help="Only adjustments for this account.")
@click.option("--metric", "-m", "code", metavar="METRIC", help="Only adjustments for this metric.")
@client_command
async def reopen(options: Options, ids: tuple[str, ...], account: int | str | None, code: str | None) -> None:
    """Reopen the adjustments that `tallymark bills adjustments --unsent` lists, or only some of them.

    They go on the next bill. If you have invoiced one by hand, record that with `tallymark bills settle`
    afterwards.
    """
    if ids and code is None:
        raise click.UsageError("ADJUSTMENT requires --metric")
    async with connected(options) as client:
        shown, found = await EffectShown.of(client), list[Any]()
        for one in await _adjusted_metrics(client, code, shown):
            found += await client.adjustments.reopen(one, ids or None, account=account)
    _show(options, shown, found, "no adjustment is unsent")


async def _adjusted_metrics(client: AsyncClient, code: str | None, shown: EffectShown) -> list[str]:
    """Return the named metric, or else all metrics of usage and of overage. Plans aren't among them."""
    from tallymark_documents.exports.rows import countable

    if code is not None:
        return [] if code == PLANS_CODE else [(await metric(client, code)).code]
    overage = [one for one in shown.totals if kind_of(one) is MetricKind.OVERAGE]
    return [*(schema.code for schema in await countable(client)), *overage]


def _show(options: Options, shown: EffectShown, found: Sequence[Adjustment], empty: str) -> None:
    from tallymark_node.cli import json_output

    if options.as_json:
        output.document([json_output.adjustment(one, shown.totals) for one in found])
    elif found:
        shown.adjustments(found)
    else:
        output.line(empty)


async def _of_plans(
    client: AsyncClient, account: int | str | None, *, settled: bool = False, is_named: bool = False
) -> Sequence[Adjustment]:
    """Return the adjustments of plans and seats.

    Unless the user has named them, a key or a server without plans has none.
    """
    try:
        return await client.adjustments.list(PLANS_CODE, account=account, settled=settled)
    except NotAllowedError, NotFoundError:
        if is_named:
            raise
        return []


@statement.command(short_help="Settle adjustments with a credit note or an invoice.")
@click.argument("code", metavar="METRIC")
@click.argument("ids", nargs=-1, metavar="[ADJUSTMENT]...")
@click.option(
    "--account",
    type=ACCOUNT,
    help="The adjustments' account. Without ADJUSTMENT, settles all of the account's open adjustments.",
)
@click.option(
    "--credit-note", metavar="NUMBER", help="Number of the credit note that covers the adjustments."
)
@click.option("--invoice", metavar="NUMBER", help="Number of the invoice that covers the adjustments.")
@client_command
async def settle(
    options: Options,
    code: str,
    ids: tuple[str, ...],
    account: int | str | None,
    credit_note: str | None,
    invoice: str | None,
) -> int | None:
    """Mark adjustments of METRIC as settled by a credit note or an invoice.

    An adjustment can be settled only once: settling it with a different document is refused. Later exports
    omit settled adjustments. The METRIC of a feature is tallymark.overage.FEATURE, and that of plans and
    seats is tallymark.plans.
    """
    from tallymark_node.cli import json_output

    if not ids and account is None:
        raise click.UsageError("give adjustment ids from `tallymark bills adjustments`, or --account")
    async with connected(options) as client:
        if code != PLANS_CODE:
            await metric(client, code)
        shown = await EffectShown.of(client)
        found = await client.adjustments.settle(
            code, ids or None, credit_note=credit_note, invoice=invoice, account=account
        )
        accounts = {one.change.account_id for one in found}
        others = {
            one: await client.adjustments.list(one, account=account)
            for one in shown.totals
            if kind_of(one) is MetricKind.OVERAGE
        }
        for other, left in (others | {PLANS_CODE: await _of_plans(client, account)}).items():
            if other != code and any(one.change.account_id in accounts for one in left):
                tell(
                    f"adjustments of {other} stay open and will appear on the next bill: settle them too if "
                    "the document covers them"
                )
    if options.as_json:
        output.document([json_output.adjustment(one, shown.totals) for one in found])
    else:
        shown.adjustments(found)
    return backup_status(lacks_backup=found.lacks_backup)


@statement.command(short_help="Write a statement of an account's final total.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@period_options("last")
@click.option("--output", "path", metavar="FILE", help="File to write. [default: standard output]")
@client_command
async def create(options: Options, account: int | str, code: str, path: str | None, **when: Any) -> None:
    """Write a statement of ACCOUNT's usage of METRIC: a document that never changes.

    The period must be on a closed bill, or sealed after the metric's grace period.
    """
    async with connected(options) as client:
        await metric(client, code)
        if all(value is None for value in when.values()):
            when["period"] = "last"
        bounds = await period_of_options(Dates(options, client, account=account, metric=code), **when)
        found = await client.statement(account, code, bounds)
    if path is None:
        sys.stdout.write(found.text + "\n")
    else:
        _write(path, found.text)


@statement.command(short_help="Verify a statement against the totals.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
@click.option(
    "--archive",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="FOLDER",
    help="Recount the events from the archive in FOLDER instead of querying a server.",
)
@click.option(
    "--corrected",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="With --archive: a file with the output of `tallymark events --json`, which identifies the events "
    "that corrections removed.",
)
@client_command
async def verify(options: Options, file: str, archive: Path | None, corrected: Path | None) -> int | None:
    """Verify the statement in FILE against its own SHA-256 and against the totals.

    Exit status: 1 if they differ.
    """
    from tallymark.history.statements import read

    if corrected is not None and archive is None:
        raise click.UsageError("--corrected requires --archive")
    differences = ["text"]
    try:
        found = read(_read(file))
    except InvalidRequestError as error:
        text = error.message
    else:
        if archive is None:
            async with connected(options) as client:
                differences = await client.verify_statement(found)
        else:
            from tallymark_node.cli.checking.archived_usage import differences_from_archive

            differences = await asyncio.to_thread(
                differences_from_archive, found.document, archive, corrected
            )
        source = "the totals" if archive is None else "the archive"
        text = f"the statement differs from {source} in: {', '.join(differences)}"
        if archive is not None and corrected is None:
            text += ". The archive also contains the events that corrections removed: see --corrected"
        if archive is None and differences == ["lines"]:
            text += ". The total matches; erasing the account replaces dimension values in lines"
        if differences == ["metric"] or "metric_uid" in differences:
            text = "the statement's metric was deleted, along with its totals"
    report(
        options,
        {"file": file, "differences": differences},
        text if differences else f"the statement matches {source}, SHA-256 {found.digest}",
    )
    return STATUS_REFUSED if differences else None


def _write(path: str, text: str) -> None:
    Path(path).write_text(text + "\n", encoding="utf-8")


def _read(path: str) -> bytes:
    return Path(path).read_bytes()
