"""`tallymark webhooks`: manage the URLs to which alerts are posted, and their dead letters."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    ACCOUNT,
    SCALED,
    YES,
    Options,
    Units,
    client_command,
    confirm,
    connected,
    tell,
)
from tallymark_node.cli.results import print_json, report, report_table
from tallymark_node.cli.text.allowances import feature_decimals
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.metric_kinds import MetricKind

if TYPE_CHECKING:
    from tallymark import AsyncClient, Webhook

LIMIT = 100
LIMIT_MAX = 1_000


@click.group(short_help="Manage webhooks, which post alerts to URLs.")
def webhooks() -> None:
    """Manage webhooks, which post alerts to URLs, and redeliver alerts that could not be delivered."""


@webhooks.command()
@click.argument("url")
@click.option(
    "--secret",
    envvar="TALLYMARK_WEBHOOK_SECRET",
    metavar="WHSEC",
    help="Signing secret with which the receiver verifies alerts: whsec_ followed by base64. [default: "
    "generated] [env: TALLYMARK_WEBHOOK_SECRET]",
)
@click.option(
    "--account", "account_ids", type=ACCOUNT, multiple=True, help="Only alerts for this account; repeatable."
)
@click.option(
    "--metric",
    "metric_codes",
    multiple=True,
    metavar="METRIC",
    help="Only alerts for this metric; repeatable.",
)
@click.option("--description", default="", help="Free-text description.")
@click.option(
    "--from-start", is_flag=True, help="Also deliver all earlier alerts. [default: only new alerts]"
)
@client_command
async def create(options: Options, url: str, **terms: Any) -> None:
    """Create a webhook that posts alerts to URL.

    Each alert is delivered at least once. The command prints the signing secret with which the receiver
    verifies alerts. The secret can't be shown again later.
    """
    async with connected(options) as client:
        made = await client.webhooks.create(url, **terms)
        if made.metric_codes:
            await _warn_of_unknown(client, made.metric_codes)
    if options.as_json:
        print_json(made)
        return
    output.line(f"created webhook {made.id}")
    output.facts([("url", made.url), ("secret", made.secret)])


async def _warn_of_unknown(client: AsyncClient, codes: list[str]) -> None:
    """Warn of codes that no metric has. They are no error, because the metric may be created later."""
    with suppress(TallymarkError):  # the webhook exists, and its secret must be printed
        known = [schema.code for schema in await client.metrics.list()]
        known += [MetricKind.ALERTS.code(feature) for feature in await feature_decimals(client)]
        for code in codes:
            if code not in known:
                of_feature = MetricKind.ALERTS.code(code)
                hint = parse.closest(of_feature if of_feature in known else code, known)
                tell(f"warning: no metric has the code {code!r}, so it raises no alerts{hint}")


@webhooks.command(name="list")
@client_command
async def list_webhooks(options: Options) -> None:
    """List all webhooks, oldest first."""
    async with connected(options) as client:
        found = await client.webhooks.list()
    rows = (
        (
            webhook.id,
            webhook.url,
            _some(webhook.accounts),
            _some(webhook.metric_codes),
            f"{webhook.pending:,}",
            f"{webhook.dead:,}",
            _state(webhook),
        )
        for webhook in found
    )
    columns = ("webhook", "url", "accounts", "metrics", "pending", "dead", "state")
    empty = "there are no webhooks yet; create one with `tallymark webhooks create URL`"
    report_table(options, found, columns, rows, empty=empty, numbers={4, 5})


@webhooks.command(short_help="Delete a webhook and its undelivered alerts.")
@click.argument("webhook_id", metavar="WEBHOOK")
@YES
@client_command
async def delete(options: Options, webhook_id: str, yes: bool) -> None:
    """Delete WEBHOOK, its pending alerts and its dead letters."""
    async with connected(options) as client:
        webhook = await client.webhooks.get(webhook_id)
        if not yes:
            waiting = webhook.pending + webhook.dead
            more = f", and {waiting:,} undelivered alerts" if waiting else ""
            confirm(f"Delete the webhook to {webhook.url}{more}?")
        await client.webhooks.delete(webhook_id)
    report(options, {"deleted": webhook_id}, f"deleted webhook {webhook_id}")


@webhooks.command(name="dead-letters", short_help="List the alerts that could not be delivered.")
@click.argument("webhook_id", metavar="WEBHOOK")
@click.option(
    "--limit",
    type=click.IntRange(1, LIMIT_MAX),
    help=f"Maximum number of dead letters. [default: {LIMIT}; {LIMIT_MAX:,} with --json]",
)
@SCALED
@client_command
async def dead_letters(options: Options, webhook_id: str, limit: int | None, scaled: bool) -> None:
    """List the dead letters of WEBHOOK, oldest first.

    A dead letter is an alert that could not be delivered.
    """
    from tallymark_node.cli import json_output

    async with connected(options) as client:
        limit = limit or (LIMIT_MAX if options.as_json else LIMIT)
        letters = await client.webhooks.dead_letters(webhook_id, limit=limit)
        units = Units(await client.metrics.list(), scaled=scaled)
    documents = (json_output.dead_letter(letter, units) for letter in letters)
    rows = (
        (
            letter.alert.id,
            letter.alert.account,
            letter.alert.metric_code,
            letter.alert.threshold_code,
            f"{letter.attempts:,}",
            f"{letter.first_at:%Y-%m-%d %H:%M:%S}",
            f"{letter.last_at:%Y-%m-%d %H:%M:%S}",
            letter.error,
        )
        for letter in letters
    )
    columns = ("alert", "account", "metric", "threshold", "attempts", "first (UTC)", "last (UTC)", "error")
    report_table(options, documents, columns, rows, empty="there are no dead letters", numbers={1, 4})
    if letters.total > len(letters):
        output.say_more(f"there are {letters.total:,} dead letters: see --limit", as_json=options.as_json)


@webhooks.command(short_help="Resume a paused webhook.")
@click.argument("webhook_id", metavar="WEBHOOK")
@client_command
async def resume(options: Options, webhook_id: str) -> None:
    """Resume WEBHOOK.

    A separate copy then posts the alerts that it raises from now on, so check first that the URL isn't
    production's. After the status 410, the waiting alerts are posted too.
    """
    async with connected(options) as client:
        webhook = await client.webhooks.resume(webhook_id)
    report(
        options, webhook, f"webhook {webhook.id} posts to {output.printable(webhook.url)}: {_state(webhook)}"
    )


@webhooks.command(short_help="Retry the delivery of a webhook's dead letters.")
@click.argument("webhook_id", metavar="WEBHOOK")
@click.argument("alert_ids", metavar="[ALERT]...", nargs=-1)
@client_command
async def redeliver(options: Options, webhook_id: str, alert_ids: tuple[str, ...]) -> None:
    """Retry the delivery of WEBHOOK's dead letters: the given ALERT ids, or all of them."""
    async with connected(options) as client:
        webhook = await client.webhooks.redeliver(webhook_id, list(alert_ids) or None)
    text = f"webhook {webhook.id}: {_state(webhook)}, {webhook.pending:,} pending, {webhook.dead:,} dead"
    report(options, webhook, text)


def _state(webhook: Webhook) -> str:
    if webhook.paused:
        return f"paused: {webhook.paused}"
    return f"failing: {webhook.last_error}" if webhook.last_error else "healthy"


def _some(items: list[str]) -> str:
    if not items:
        return "all"
    return ", ".join(items[:5]) + (f", … ({len(items)})" if len(items) > 5 else "")
