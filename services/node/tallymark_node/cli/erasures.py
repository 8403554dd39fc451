"""`tallymark accounts erase` and `erasures`: erasing a customer, and seeing that nothing is left."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from tallymark_node.cli import parse
from tallymark_node.cli.common import ACCOUNT, STATUS_INCOMPLETE, Options, client_command, confirm, connected

if TYPE_CHECKING:
    from tallymark.cluster.erasures import Erasure

_FINISHED: Final = "nothing is left in the cluster but its totals; backups keep what they have"


@click.command(short_help="Erase an account's name, and its events' ids and properties.")
@click.argument("account", type=ACCOUNT)
@click.option(
    "--wait",
    default="10m",
    show_default=True,
    metavar="DURATION",
    help="How long to wait until nothing is left; 0s: not at all.",
)
@click.option("--yes", "-y", is_flag=True, help="Don't ask.")
@click.option(
    "--name-only",
    is_flag=True,
    help="Remove only the name. The account's events stay, and new events bring the name back.",
)
@client_command
async def erase(options: Options, account: int | str, wait: str, yes: bool, name_only: bool) -> int | None:
    """Erase ACCOUNT for good: its name, and the ids and properties of its events. Its totals stay under its number.

    The account takes no events from then on. The cluster goes on with the erasure when this command has ended. Status 4
    means that something is still left: run the command again to see where.
    """
    from tallymark_node import output

    if name_only:
        await _forget(options, str(account))
        return None
    seconds = parse.duration_seconds(wait)
    async with connected(options) as client:
        if not yes:
            confirm(f"Erase {output.printable(str(account))} for good? It takes no events after that.")
        found = await client.accounts.erase(account)
        if not options.as_json:
            output.line(f"the account takes no more events; its totals lie under {found.account_id}")
        if seconds and not found.is_finished:
            found = await client.accounts.erasure(found.account_id, wait=seconds)
    if options.as_json:
        output.document(_document(found))
    elif found.is_finished:
        output.line(_FINISHED)
    else:
        output.line("the erasure goes on; something is left:")
        for sentence in found.left:
            output.line(f"    {output.printable(sentence)}")
    return None if found.is_finished else STATUS_INCOMPLETE


@click.command()
@client_command
async def erasures(options: Options) -> None:
    """List the erased accounts by number, and what is left of them."""
    from tallymark_node import output

    async with connected(options) as client:
        found = [
            one if one.is_finished else await client.accounts.erasure(one.account_id)
            for one in await client.accounts.erasures()
        ]
    if options.as_json:
        output.document([_document(one) for one in found])
    elif found:
        rows = [
            (
                str(one.account_id),
                output.moment(one.requested_ns),
                output.moment(one.finished_ns),
                output.printable("; ".join(one.left)) or "nothing",
            )
            for one in found
        ]
        output.table(("number", "requested", "finished", "left"), rows)
    else:
        output.line("no account was erased")


def _document(erasure: Erasure) -> dict[str, Any]:
    from tallymark_node import output

    return {
        **output.exact(account_id=erasure.account_id),
        "requested": output.iso(erasure.requested_ns),
        "finished": output.iso(erasure.finished_ns),
        "left": list(erasure.left),
    }


@click.command(hidden=True)
@click.argument("name")
@client_command
async def forget(options: Options, name: str) -> None:
    """The same as `tallymark accounts erase NAME --name-only`."""
    await _forget(options, name)


async def _forget(options: Options, name: str) -> None:
    from tallymark_node import output

    async with connected(options) as client:
        found = await client.accounts.forget(name)
    if options.as_json:
        output.document({"account": found.account, **output.exact(account_id=found.account_id)})
    else:
        output.line(f"forgot {output.printable(name)}; its usage lies under {found.account_id}")


COMMANDS: Final = [erase, erasures, forget]
