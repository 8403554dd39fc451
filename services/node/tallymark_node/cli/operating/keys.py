"""`tallymark keys`: manage API keys and customer tokens."""

from __future__ import annotations

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import ACCOUNT, Options, backup_status, client_command, connected
from tallymark_node.cli.results import print_json, report
from tallymark_protocol.permissions import Right

_RIGHTS = ", ".join(f"{right.value} ({right.description})" for right in Right)
_OPEN = "the cluster serves everybody who can reach it"
_COLUMNS = ("name", "allows", "accounts", "metrics", "created", "expires")


@click.group()
def keys() -> None:
    """Manage API keys and customer tokens.

    Callers pass a key in TALLYMARK_KEY, or over HTTP as `Authorization: Bearer tm_…`. Until you run
    `tallymark keys require`, the cluster serves everyone who can reach it.
    """


@keys.command()
@click.argument("name")
@click.option(
    "--allow", required=True, multiple=True, metavar="RIGHTS", help=f"Comma-separated rights: {_RIGHTS}."
)
@click.option(
    "--account", "accounts", type=ACCOUNT, multiple=True, help="Restrict the key to this account; repeatable."
)
@click.option(
    "--metric", "codes", metavar="METRIC", multiple=True, help="Restrict the key to this metric; repeatable."
)
@click.option("--expires", metavar="DURATION", help="Lifetime of the key, such as 90d. [default: no expiry]")
@client_command
async def create(
    options: Options,
    name: str,
    allow: tuple[str, ...],
    accounts: tuple[int | str, ...],
    codes: tuple[str, ...],
    expires: str | None,
) -> None:
    """Create a key and print its secret.

    The secret can't be shown again later.
    """
    rights = [right.strip() for right in ",".join(allow).split(",") if right.strip()]
    expires_in = None if expires is None else parse.duration_seconds(expires)
    async with connected(options) as client:
        made = await client.keys.create(
            name, rights, accounts=accounts, metric_codes=codes, expires_in=expires_in
        )
    report(options, made, made.secret)


@keys.command("list")
@client_command
async def list_(options: Options) -> None:
    """List all keys."""
    async with connected(options) as client:
        found = await client.keys.list()
    if options.as_json:
        print_json(found)
        return
    rows = [
        (
            key.name,
            ", ".join(key.allow),
            ", ".join(key.accounts) or "all",
            ", ".join(key.metric_codes) or "all",
            f"{key.created_at:%Y-%m-%d}",
            "never" if key.expires_at is None else f"{key.expires_at:%Y-%m-%d %H:%M}",
        )
        for key in found
    ]
    if rows:
        output.table(_COLUMNS, rows)
    output.line("the cluster requires a key" if found.required else _OPEN)


@keys.command()
@click.argument("name")
@client_command
async def revoke(options: Options, name: str) -> int | None:
    """Revoke a key.

    The key stops working within a second.
    """
    async with connected(options) as client:
        found = await client.keys.revoke(name)
    report(options, {"revoked": name}, f"revoked {name}")
    return backup_status(lacks_backup=found.lacks_backup)


@keys.command()
@click.option("--off", is_flag=True, help="Stop requiring keys.")
@client_command
async def require(options: Options, off: bool) -> None:
    """Require a key for all calls.

    First create a key with the right `admin`, so that you can undo this.
    """
    async with connected(options) as client:
        found = await client.keys.require(not off)
    text = "the cluster requires a key: set TALLYMARK_KEY for further commands" if found.required else _OPEN
    report(options, {"required": found.required}, text)


@keys.command(short_help="Create a customer token for one account.")
@click.argument("account", type=ACCOUNT)
@click.option("--expires", metavar="DURATION", default="1h", help="Lifetime of the token. [default: 1h]")
@click.option(
    "--sets-caps",
    is_flag=True,
    help="Let the customer set their own caps. Your key needs the right `credit`.",
)
@client_command
async def token(options: Options, account: int | str, expires: str, sets_caps: bool) -> None:
    """Create and print a customer token, which lets a customer read ACCOUNT.

    The command needs a key with the right `read` in TALLYMARK_KEY, and the token stops working when that key
    does. Customers send the token over HTTP as `Authorization: Bearer tmc_…`.
    """
    from tallymark_documents.keys import TokenOut

    async with connected(options) as client:
        made = await client.keys.token(
            account, expires_in=parse.duration_seconds(expires), sets_caps=sets_caps
        )
    report(options, TokenOut(made), made)


@keys.command()
@click.option("--end-earlier", is_flag=True, help="Also invalidate all existing tokens immediately.")
@client_command
async def renew_tokens(options: Options, end_earlier: bool) -> int | None:
    """Rotate the secret that signs customer tokens."""
    async with connected(options) as client:
        found = await client.keys.renew_tokens(ends_earlier=end_earlier)
    report(
        options,
        {"renewed": True, "ended_earlier": end_earlier},
        "a new secret signs customer tokens" + (", and earlier tokens are invalid" if end_earlier else ""),
    )
    return backup_status(lacks_backup=found.lacks_backup)
