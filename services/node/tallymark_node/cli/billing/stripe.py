"""`tallymark check stripe`: show what differs from Stripe.

`tallymark cluster resume-stripe`: let a separate copy follow it.
`tallymark stripe-stand-in`: try it without a Stripe account.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import Any, Final

import click

from tallymark_node import output
from tallymark_node.cli.api_requests import api_option, api_url, request
from tallymark_node.cli.common import STATUS_REFUSED, Failure, Options, client_command, connected
from tallymark_node.cli.results import report

_POLL_S: Final = 0.2
_LOCAL_API: Final = "http://localhost:7080"


@click.command(name="stripe", short_help="Show what differs from Stripe's subscriptions and checkouts.")
@click.option("--compare", is_flag=True, help="Compare all customers now, and wait for the result.")
@api_option(f"Address of the HTTP API. Default: the server's, or else {_LOCAL_API}.", default=None)
@client_command
async def check_stripe(options: Options, compare: bool, api: str | None) -> int | None:
    """Show the customers and checkouts that the server couldn't match to Stripe's, and what to do about them.

    Exit status: 1 if something differs, or if the server can't or may not read from Stripe.
    """
    api = api or await api_url(options, otherwise=_LOCAL_API)
    if compare:
        await request(options, api, "POST", "/v1/stripe/compare")
    while True:
        found = await request(options, api, "GET", "/v1/stripe")
        if not (compare and found["comparing"]):
            break
        await asyncio.sleep(_POLL_S)
    if options.as_json:
        output.document(found)
    elif found["configured"]:
        _show(found)
    else:
        output.line("the server doesn't follow Stripe: set stripe_key and stripe_webhook_secret")
    is_following = found["configured"] and not found["error"] and not found.get("paused")
    return None if is_following and not found["mismatch_count"] else STATUS_REFUSED


def _show(found: dict[str, Any]) -> None:

    compared = found["compared_at"]
    output.facts(
        [
            (
                "last comparison",
                f"{compared[:10]} {compared[11:16]} UTC" if compared else "none since the start",
            ),
            ("waiting events", f"{found['waiting']:,}"),
            ("mismatches", f"{found['mismatch_count']:,}"),
        ]
    )
    if found.get("paused"):  # an earlier release has no such field
        output.line("attention: paused in this separate copy; see `tallymark cluster resume-stripe --help`")
    if found["error"]:
        output.line(f"attention: {output.printable(found['error'])}")
    for one in found["mismatches"]:
        names = filter(None, [one["stripe_id"], one["account_id"] and f"account {one['account_id']}"])
        output.safe_line(f"{', '.join(names)}: {one['detail']}")
    if more := found["mismatch_count"] - len(found["mismatches"]):
        output.line(f"and {more:,} more")


@click.command(name="resume-stripe", short_help="Let a separate copy follow Stripe.")
@client_command
async def resume_stripe(options: Options) -> None:
    """Let a copy from `cluster restore --separate` follow Stripe, with its own setting `stripe_key`.

    The copy then reads what has happened at Stripe since the backup, and changes its plans and credits to
    match. It never writes to Stripe, but with production's key it shares production's rate limit.
    """
    async with connected(options) as client:
        await client.stripe.resume()
    report(options, {"paused": False}, "the following of Stripe isn't paused now")


@click.command(
    name="stripe-stand-in", short_help="Run a stand-in for Stripe, to try subscriptions and packs."
)
@click.option(
    "--port", type=click.IntRange(0, 65_535), default=7090, show_default=True, help="Port to listen on."
)
@api_option("Address of the HTTP API, which follows Stripe.", default=_LOCAL_API)
def stripe_stand_in(port: int, api: str) -> None:
    """Run a stand-in for Stripe on this machine, to try subscriptions and packs without a Stripe account."""
    from tallymark_node.stand_in.server import serve

    with contextlib.suppress(KeyboardInterrupt):
        try:
            asyncio.run(serve(port, api.rstrip("/") + "/v1/stripe/webhook", click.echo))
        except OSError as error:
            raise Failure(
                f"can't listen on port {port}: {os.strerror(error.errno or 0).lower()}; choose another "
                "--port",
                STATUS_REFUSED,
            ) from None
