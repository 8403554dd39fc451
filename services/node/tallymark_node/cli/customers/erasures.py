"""`tallymark accounts erase` and `erasures`: erase a customer's personal data, and show what remains."""

from __future__ import annotations

from typing import Final

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    ACCOUNT,
    STATUS_INCOMPLETE,
    YES,
    Options,
    backup_status,
    client_command,
    confirm,
    connected,
)
from tallymark_node.cli.results import print_json, report, report_table

_FINISHED: Final = (
    "nothing is left in the cluster except the account's totals; existing backups are unchanged"
)
_CHECKED_MAX: Final = 1_000  # unfinished erasures about which the stores are asked, the oldest first


@click.command(short_help="Erase an account's name, event ids and properties.")
@click.argument("account", type=ACCOUNT)
@click.option(
    "--wait",
    default="10m",
    show_default=True,
    metavar="DURATION",
    help="How long to wait for the erasure to finish; 0s returns immediately.",
)
@YES
@click.option(
    "--name-only",
    is_flag=True,
    help="Remove only the name. The account's events stay, and new events bring the name back.",
)
@client_command
async def erase(options: Options, account: int | str, wait: str, yes: bool, name_only: bool) -> int | None:
    """Permanently erase the name of ACCOUNT, and the ids and properties of its events.

    The totals remain under the account's number, and the account accepts no more events. The cluster
    continues the erasure after this command exits.

    Exit status: 4 if some data remains; run the command again to see where.
    """
    if name_only:
        return await _forget(options, str(account))
    seconds = parse.duration_seconds(wait)
    async with connected(options) as client:
        if not yes:
            confirm(
                f"Erase {output.printable(str(account))} permanently? The account will accept no more events."
            )
        found = await client.accounts.erase(account)
        if not options.as_json:
            output.line(
                f"the account accepts no more events; its totals remain under the number {found.account_id}"
            )
        if seconds and not found.is_finished:
            follow = client.accounts.erase if found.lacks_backup else client.accounts.erasure
            found = await follow(found.account_id, wait=seconds)
    if options.as_json:
        print_json(found)
    elif found.is_finished:
        output.line(_FINISHED)
    else:
        output.line("the erasure is still in progress; remaining data:")
        for sentence in found.left:
            output.line(f"    {output.printable(sentence)}")
    status = backup_status(lacks_backup=found.lacks_backup)
    return status if found.is_finished else STATUS_INCOMPLETE


@click.command()
@client_command
async def erasures(options: Options) -> None:
    """List erased accounts and any data that remains."""
    async with connected(options) as client:
        found = await client.accounts.erasures()
        unfinished = [index for index, one in enumerate(found) if not one.is_finished]
        for index in unfinished[:_CHECKED_MAX]:
            found[index] = await client.accounts.erasure(found[index].account_id)
    rows = (
        (
            str(one.account_id),
            output.moment(one.requested_ns),
            output.moment(one.finished_ns),
            "; ".join(one.left) or ("nothing" if one.is_finished else "not checked"),
        )
        for one in found
    )
    columns = ("number", "requested", "finished", "left")
    report_table(options, found, columns, rows, empty="no account was erased")


@click.command(hidden=True)
@click.argument("name")
@client_command
async def forget(options: Options, name: str) -> int | None:
    """Alias for `tallymark accounts erase NAME --name-only`."""
    return await _forget(options, name)


async def _forget(options: Options, name: str) -> int | None:

    async with connected(options) as client:
        found = await client.accounts.forget(name)
    text = f"removed the name {output.printable(name)}; its usage remains under the number {found.account_id}"
    report(options, found, text)
    return backup_status(lacks_backup=found.lacks_backup)


COMMANDS: Final = [erase, erasures, forget]
