"""`tallymark senders`: usage reported to Stripe's billing meters, or to any HTTPS address."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from tallymark_node.cli import parse
from tallymark_node.cli.common import ACCOUNT, LOCAL_INSTANT, Options, client_command, confirm, connected
from tallymark_node.cli.period import instant_by_clocks
from tallymark_protocol.definitions.senders import KINDS, REPORT_TIMES, reported_metric

if TYPE_CHECKING:
    import datetime as dt

    from tallymark import Backlog, Sender, Unclear

_CUSTOMER_COLUMNS = ("customer", "stripe_customer_id")
_PRICE_DECIMALS = 12  # of Stripe's `unit_amount_decimal`, in cents


@click.group(short_help="Report usage to Stripe, or to a URL.")
def senders() -> None:
    """Report usage to Stripe's billing meters, or to any HTTPS address, hour by hour."""


@senders.command(short_help="Report the usage of METRIC.")
@click.argument("metric")
@click.option(
    "--secret",
    envvar="TALLYMARK_SENDER_SECRET",
    default="",
    metavar="KEY",
    help="Stripe's secret key, or a bearer token for --url. [env: TALLYMARK_SENDER_SECRET]",
)
@click.option(
    "--event-name",
    default="",
    metavar="NAME",
    help="That of Stripe's meter, or the type of CloudEvents. [default: METRIC]",
)
@click.option("--url", default="", help="Report CloudEvents to this address. [default: Stripe's meters]")
@click.option("--kind", type=click.Choice(KINDS), help="With --url: what the address takes.")
@click.option(
    "--account", "accounts", type=ACCOUNT, multiple=True, help="Only usage of this account; may be repeated."
)
@click.option(
    "--start",
    type=LOCAL_INSTANT,
    metavar="WHEN",
    help="Report usage from then on, up to 34 days back. [default: now]",
)
@click.option(
    "--report-time",
    type=click.Choice(REPORT_TIMES),
    help="Which second of an hour its reports carry: the last one, or the first. [default: end]",
)
@click.option(
    "--name", default="", help="Makes a further sender of the same kind, as for a second account at Stripe."
)
@client_command
async def create(
    options: Options,
    metric: str,
    secret: str,
    event_name: str,
    url: str,
    kind: str | None,
    accounts: tuple[int | str, ...],
    start: int | None,
    report_time: str | None,
    name: str,
) -> int | None:
    """Report the usage of METRIC, a COUNT or a SUM, hour by hour, each unit once."""
    from tallymark_node import output

    async with connected(options) as client:
        made = await client.senders.create(
            metric,
            secret=secret,
            kind=kind,
            url=url,
            event_name=event_name,
            name=name,
            account_ids=accounts,
            start=await instant_by_clocks(client, metric, start),
            report_time=report_time,
        )
        schema = await client.metrics.get(metric)
    if options.as_json:
        output.document(sender_json(made))
        return None
    output.line(f"created sender {made.id}")
    output.facts(
        [("to", made.url), ("event name", made.event_name), ("from", f"{made.start:%Y-%m-%d %H:%M} UTC")]
    )
    if made.kind == "stripe" and schema.places:
        output.line(
            f"Stripe takes whole numbers: one unit of {metric} is reported as {10**schema.places:,}, so set the price for that; in cents, "
            f"a unit's price may have {_PRICE_DECIMALS - schema.places} decimals"
        )
    return None


@senders.command(name="list")
@client_command
async def list_senders(options: Options) -> int | None:
    """List all senders, and how far they are behind."""
    from tallymark_node import output

    async with connected(options) as client:
        found = await client.senders.list()
    if options.as_json:
        output.document([sender_json(sender) for sender in found])
        return None
    if not found:
        output.line("there are no senders yet; create one with `tallymark senders create METRIC`")
        return None
    output.table(
        ("sender", "metric", "to", "behind", "accounts", "state"),
        [
            (
                sender.id,
                sender.metric_code,
                sender.url,
                f"{sender.behind.amount:,}",
                f"{sender.behind.accounts:,}",
                _state(sender),
            )
            for sender in found
        ],
        numbers={3, 4},
    )
    return None


@senders.command(short_help="Show what SENDER hasn't reported, and what to do.")
@click.argument("sender_id", metavar="SENDER")
@client_command
async def show(options: Options, sender_id: str) -> int | None:
    """Show what SENDER hasn't reported, and what to do about it."""
    from tallymark_node import output

    async with connected(options) as client:
        sender = await client.senders.get(sender_id)
    if options.as_json:
        output.document(sender_json(sender))
        return None
    checked = "not yet" if sender.checked_at is None else f"{sender.checked_at:%Y-%m-%d %H:%M} UTC"
    output.facts(
        [
            ("metric", sender.metric_code),
            ("to", sender.url),
            ("event name", sender.event_name),
            ("from", f"{sender.start:%Y-%m-%d %H:%M} UTC"),
            ("time of reports", f"the {sender.report_time} of their hour"),
            ("reported", f"metric {sender.ledger_code}"),
            ("checked", checked),
            ("state", _state(sender)),
            ("behind", _backlog(sender.behind)),
        ]
    )
    for backlog, text in (
        (sender.unknown, "of accounts without a customer: name them with `tallymark senders customers FILE`"),
        (
            sender.refused,
            "of accounts that are refused: correct their customers; `tallymark senders resume` tries them again",
        ),
        (sender.expired, "too old to be reported: invoice it by hand"),
    ):
        if backlog.accounts:
            output.line()
            output.line(f"{backlog.amount:,} {text}")
            for example in backlog.examples:
                output.line(f"  {output.printable(example)}")
            if backlog.accounts > len(backlog.examples):
                output.line(f"  and {backlog.accounts - len(backlog.examples):,} more")
    if sender.unclear:
        output.line()
        output.line(
            f"{sender.unclear_count:,} reports had no answer for a day. Look whether the address has them, and say"
        )
        output.line(f"`tallymark senders settle {sender.id} IDENTIFIER --taken`, or --missing:")
        output.table(
            ("identifier", "account", "hour (UTC)", "amount"),
            [
                (one.identifier, one.account, f"{one.period.start:%Y-%m-%d %H:%M}", f"{one.amount:,}")
                for one in sender.unclear
            ],
            numbers={3},
        )
    for note in sender.notes:
        output.line()
        output.line(output.printable(note))
    return None


@senders.command(short_help="Send nothing of SENDER until it is resumed.")
@click.argument("sender_id", metavar="SENDER")
@client_command
async def pause(options: Options, sender_id: str) -> int | None:
    """Send nothing of SENDER until it is resumed. Its usage waits."""
    async with connected(options) as client:
        _say(options, await client.senders.pause(sender_id))
    return None


@senders.command(short_help="Let SENDER go on.")
@click.argument("sender_id", metavar="SENDER")
@click.option(
    "--start", type=LOCAL_INSTANT, metavar="WHEN", help="Leave out usage before then. [default: as before]"
)
@client_command
async def resume(options: Options, sender_id: str, start: int | None) -> int | None:
    """Let SENDER go on after a pause, and try refused accounts again at once."""
    async with connected(options) as client:
        code = (await client.senders.get(sender_id)).metric_code
        start = await instant_by_clocks(client, reported_metric(code), start)
        _say(options, await client.senders.resume(sender_id, start=start))
    return None


@senders.command(short_help="Say whether a report of SENDER has arrived.")
@click.argument("sender_id", metavar="SENDER")
@click.argument("identifier")
@click.option("--taken/--missing", default=None, help="Whether the address has it.")
@client_command
async def settle(options: Options, sender_id: str, identifier: str, taken: bool | None) -> int | None:
    """Say whether the report IDENTIFIER of SENDER has arrived. A missing one is reported anew.

    Look first: a report that has arrived all the same counts twice then. Stripe may lack a report that it had taken.
    """
    if taken is None:
        raise click.UsageError("give --taken or --missing")
    async with connected(options) as client:
        _say(options, await client.senders.settle(sender_id, identifier, taken=taken))
    return None


@senders.command(short_help="Delete SENDER.")
@click.argument("sender_id", metavar="SENDER")
@click.option("--yes", "-y", is_flag=True, help="Don't ask.")
@client_command
async def delete(options: Options, sender_id: str, yes: bool) -> int | None:
    """Delete SENDER. Its reports stay on record, and the same sender created again goes on from there."""
    from tallymark_node import output

    async with connected(options) as client:
        sender = await client.senders.get(sender_id)
        if not yes:
            waiting = f", with {_backlog(sender.behind)} to report" if sender.behind.accounts else ""
            confirm(f"Delete the sender to {sender.url}{waiting}?")
        await client.senders.delete(sender_id)
    if options.as_json:
        output.document({"deleted": sender_id})
    else:
        output.line(f"deleted sender {sender_id}")
    return None


@senders.command(short_help="Load which Stripe customers accounts are.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@client_command
async def customers(options: Options, file: Path) -> int | None:
    """Load which Stripe customer each account is, from a CSV FILE with the columns account and customer.

    An empty customer removes one. Accounts whose names begin with cus_ need no line.
    """
    from tallymark_node import output

    listed = _read_customers(file)
    async with connected(options) as client:
        count = await client.senders.set_customers(listed)
    if options.as_json:
        output.document({"loaded": len(listed), "customers": count})
    else:
        output.line(f"loaded {len(listed):,} lines: {count:,} accounts have a customer")
    return None


def _read_customers(file: Path) -> dict[int | str, str]:
    """Return the customers in a file, by account. Raises click.UsageError."""
    import csv

    from tallymark_protocol.errors import InvalidRequestError

    listed: dict[int | str, str] = {}
    try:
        with file.open(newline="", encoding="utf-8-sig") as lines:
            rows = csv.DictReader(lines)
            columns = {name.strip().lower(): name for name in rows.fieldnames or ()}
            customer = next((columns[name] for name in _CUSTOMER_COLUMNS if name in columns), None)
            if "account" not in columns or customer is None:
                raise click.UsageError(f"{file} needs the columns account and customer")
            for row in rows:
                account, named = (row[columns["account"]] or "").strip(), (row[customer] or "").strip()
                try:
                    key = parse.account(account)
                except InvalidRequestError as error:
                    raise click.UsageError(f"{file}, line {rows.line_num}: {error.message}") from None
                if listed.setdefault(key, named) != named:
                    raise click.UsageError(f"{file}, line {rows.line_num}: {account} has two customers")
    except (OSError, UnicodeDecodeError, csv.Error) as error:
        raise click.UsageError(f"{file} can't be read: {error}") from None
    if not listed:
        raise click.UsageError(f"{file} has no lines")
    return listed


def sender_json(sender: Sender) -> dict[str, Any]:
    """Return a sender for JSON."""
    return {
        "id": sender.id,
        "kind": sender.kind,
        "url": sender.url,
        "metric": sender.metric_code,
        "event_name": sender.event_name,
        "name": sender.name,
        "accounts": sender.accounts,
        "start": _time(sender.start),
        "created_at": _time(sender.created_at),
        "report_time": sender.report_time,
        "ledger": sender.ledger_code,
        "paused": sender.paused or None,
        "last_error": sender.last_error or None,
        "owner": sender.owner or None,
        "checked_at": None if sender.checked_at is None else _time(sender.checked_at),
        "behind": _backlog_json(sender.behind),
        "without_customer": _backlog_json(sender.unknown),
        "refused": _backlog_json(sender.refused),
        "too_old": _backlog_json(sender.expired),
        "unclear": [_unclear_json(one) for one in sender.unclear],
        "unclear_count": sender.unclear_count,
        "notes": sender.notes,
    }


def _backlog_json(backlog: Backlog) -> dict[str, Any]:
    return {"amount": str(backlog.amount), "accounts": backlog.accounts, "examples": backlog.examples}


def _unclear_json(report: Unclear) -> dict[str, Any]:
    from tallymark_protocol.periods.instants import rfc3339

    return {
        "identifier": report.identifier,
        "account": report.account,
        "from": rfc3339(report.period.start_ns),
        "to": rfc3339(report.period.end_ns),
        "amount": str(report.amount),
    }


def _time(moment: dt.datetime) -> str:
    return moment.isoformat().replace("+00:00", "Z")


def _say(options: Options, sender: Sender) -> None:
    from tallymark_node import output

    if options.as_json:
        output.document(sender_json(sender))
    else:
        output.line(f"sender {sender.id}: {_state(sender)}")


def _backlog(backlog: Backlog) -> str:
    return f"{backlog.amount:,} of {backlog.accounts:,} accounts" if backlog.accounts else "nothing"


def _state(sender: Sender) -> str:
    """Return in a few words what a person should know first."""
    if sender.paused:
        return f"paused: {sender.paused}"
    if sender.unclear_count:
        return f"{sender.unclear_count:,} unclear reports: see `tallymark senders show`"
    if sender.refused.accounts:
        return f"{sender.refused.accounts:,} accounts are refused: see `tallymark senders show`"
    if sender.unknown.accounts:
        return f"{sender.unknown.accounts:,} accounts have no customer: see `tallymark senders show`"
    if sender.last_error:
        return f"failing: {sender.last_error}"
    if sender.notes:
        return "well, as far as is known: see `tallymark senders show`"
    return "well" if sender.checked_at is not None else "starting"
