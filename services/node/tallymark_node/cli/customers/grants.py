"""`tallymark grants`: create, list, change and end an account's grants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click
import msgspec

from tallymark_node import output
from tallymark_node.cli.common import ACCOUNT, Options, client_command, connected, stacked
from tallymark_node.cli.dates import WHEN, Dates
from tallymark_node.cli.parse import Zoneless
from tallymark_node.cli.results import report, report_table
from tallymark_protocol.errors import NotFoundError

if TYPE_CHECKING:
    from tallymark import AsyncClient, GrantState
    from tallymark_protocol.model import EventId
    from tallymark_protocol.values.units import Rounding
from tallymark_node.cli.text.allowances import EVERY, feature_measures, limit_terms
from tallymark_node.cli.text.amounts import (
    MONEY,
    UNLIMITED,
    InUnit,
    Measure,
    amount_text,
    decimals_of,
    money_text,
    parse_amount,
)

_OVERAGE = click.option(
    "--overage", metavar="AMOUNT", help="Make the limit soft, with at most this much overage, or `unlimited`."
)
_PAYMENT = stacked(
    click.option(
        "--price",
        type=MONEY,
        help="What was paid for a one-time grant, without tax, such as 9.90. Implies --paid.",
    ),
    click.option("--currency", metavar="CODE", help="The price's currency, such as USD."),
    click.option("--paid-at", type=WHEN, metavar="WHEN", help="When the customer has paid."),
    click.option(
        "--stripe-id",
        metavar="ID",
        help="ID of the PaymentIntent, whose refunds and disputes are then followed.",
    ),
)


@click.command(short_help="Grant an account an amount of a feature.")
@click.argument("account", type=ACCOUNT)
@click.argument("feature")
@click.argument("amount")
@click.option(
    "--id", metavar="ID", help="Idempotency key: retries with the same ID create the grant only once."
)
@click.option(
    "--every",
    type=click.Choice(EVERY),
    help="Make the grant recurring: it resets every day, month or year. [default: one-time]",
)
@click.option(
    "--starts", "starts_at", type=WHEN, metavar="WHEN", help="When the grant starts. [default: now]"
)
@click.option(
    "--expires", "expires_at", type=WHEN, metavar="WHEN", help="When the grant expires. [default: never]"
)
@_OVERAGE
@click.option("--paid", is_flag=True, default=None, help="The customer has bought the amount.")
@click.option("--label", default="", metavar="TEXT", help="What the customer sees, such as Top-up.")
@click.option(
    "--priority",
    type=int,
    metavar="NUMBER",
    help="0 to 100. Of grants that expire together, the lowest number is used first. [default: 50]",
)
@_PAYMENT
@client_command
async def grant(
    options: Options,
    account: int | str,
    feature: str,
    amount: str,
    overage: str | None,
    priority: int | None,
    **terms: Any,
) -> None:
    """Grant ACCOUNT an AMOUNT of FEATURE.

    AMOUNT is a number, such as 1000 or '$5' in quotes, or `unlimited`.
    """
    async with connected(options) as client:
        measure = (await feature_measures(client)).get(feature)
        stored = parse_amount(amount, measure)
        terms = await Dates(options, client, account=account, feature=feature).instants(terms)
        terms |= {} if priority is None else {"priority": priority}
        made = await client.grant(account, feature, stored, **terms, **limit_terms(overage, measure))
    shown = amount_text(stored, measure) if isinstance(measure, InUnit) else amount
    text = f"granted {shown} of {feature}" if made else "the account already has this grant"
    report(options, {"granted": made}, text)


@click.command("list", short_help="List an account's grants.")
@click.argument("account", type=ACCOUNT)
@click.argument("feature", required=False)
@client_command
async def list_grants(options: Options, account: int | str, feature: str | None) -> None:
    """List the grants of ACCOUNT with their remaining amounts, for FEATURE or for all features."""
    from tallymark_documents.grants import grant_document
    from tallymark_protocol.definitions.features import DEFAULT_PRIORITY

    async with connected(options) as client:
        measures = await feature_measures(client)
        found = [
            (code, one, grant_document(one, decimals_of(measures.get(code))))
            for code in ([feature] if feature else measures)
            for one in await client.grants(account, code)
        ]
    documents = ({"feature": code, **msgspec.to_builtins(one)} for code, _, one in found)
    has_priorities = any(one.priority != DEFAULT_PRIORITY for _, one, _ in found)
    rows = (
        (
            code,
            str(one.id),
            _cell(state.amount, one.amount, measures.get(code)),
            one.every or "once",
            one.limit,
            _cell(state.left, one.left, measures.get(code), "down"),
            (one.starts_at or "")[:19],
            (one.expires_at or "never")[:19],
            "yes" if one.paid else "no",
            one.label,
            money_text(state.price, state.currency),
            str(one.priority) if has_priorities else "",
        )
        for code, state, one in found
    )
    times = ("starts (UTC)", "expires (UTC)")
    columns = (
        "feature",
        "grant",
        "amount",
        "every",
        "limit",
        "left",
        *times,
        "paid",
        "label",
        "price",
        "priority",
    )
    empty = "the account has no grants; create one with `tallymark grants create`"
    report_table(options, documents, columns, rows, empty=empty, numbers={10, 11}, optional={10, 11})


def _cell(
    amount: int | None, in_document: str | None, measure: Measure, rounding: Rounding = "nearest"
) -> str:
    """Return an amount in its unit; without a unit, as the JSON document has it."""
    return amount_text(amount, measure, rounding) if isinstance(measure, InUnit) else in_document or UNLIMITED


@click.command(short_help="Change a grant's amount, expiry or other terms.")
@click.argument("account", type=ACCOUNT)
@click.argument("feature")
@click.argument("grant_id", metavar="ID")
@click.option("--amount", metavar="AMOUNT", help="New amount, or `unlimited`.")
@_OVERAGE
@click.option("--hard", is_flag=True, help="Make the limit hard, which allows no overage.")
@click.option("--expires", type=WHEN, metavar="WHEN", help="New expiry time.")
@click.option("--never-expires", is_flag=True, help="Remove the expiry time.")
@click.option("--paid/--not-paid", default=None, help="Whether the customer has bought the amount.")
@click.option("--label", metavar="TEXT", help="New label. An empty text removes the label.")
@_PAYMENT
@client_command
async def change(
    options: Options,
    account: int | str,
    feature: str,
    grant_id: str,
    amount: str | None,
    overage: str | None,
    hard: bool,
    expires: int | Zoneless | None,
    never_expires: bool,
    **marks: Any,
) -> None:
    """Change the grant ID, effective immediately.

    Terms that you don't specify, and the usage so far, stay unchanged.
    """
    if (hard and overage is not None) or (never_expires and expires is not None):
        raise click.UsageError("--hard excludes --overage, and --never-expires excludes --expires")
    async with connected(options) as client:
        measure = (await feature_measures(client)).get(feature)
        terms: dict[str, Any] = {"limit": "hard"} if hard else limit_terms(overage, measure)
        if amount is not None:
            terms["amount"] = parse_amount(amount, measure)
        dates = Dates(options, client, account=account, feature=feature)
        if never_expires or expires is not None:
            terms["expires_at"] = await dates.instant(expires)
        terms |= await dates.instants({name: value for name, value in marks.items() if value is not None})
        if not terms:
            raise click.UsageError(
                "nothing to change: give --amount, --overage, --hard, --expires, --never-expires, --paid, "
                "--not-paid, --label, --price, --paid-at or --stripe-id"
            )
        found_id, _ = await _find(client, account, feature, grant_id)
        await client.change_grant(account, feature, found_id, **terms)
    _report(options, "changed", grant_id)


@click.command(short_help="End a grant immediately.")
@click.argument("account", type=ACCOUNT)
@click.argument("feature")
@click.argument("grant_id", metavar="ID")
@client_command
async def end(options: Options, account: int | str, feature: str, grant_id: str) -> None:
    """End the grant ID immediately.

    The grant's remaining amount is forfeited, and the usage that it covered stays covered.
    """
    async with connected(options) as client:
        found_id, found = await _find(client, account, feature, grant_id)
        # The store's time: the client's estimate runs ahead, so the grant would still cover the next take.
        now = (await client.entitlement(account, feature)).as_of
        if found.expires_at is None or found.expires_at > now:
            await client.change_grant(account, feature, found_id, expires_at=now)
    _report(options, "ended", grant_id)


async def _find(
    client: AsyncClient, account: int | str, feature: str, shown_id: str
) -> tuple[EventId, GrantState]:
    """Return the grant that `grants list` shows under an id, and the id, which may not be a string."""
    grants = await client.grants(account, feature)
    found = [(one.id, one) for one in grants if one.id is not None and str(one.id) == shown_id]
    if not found:
        raise NotFoundError(
            f"the account has no grant {shown_id!r:.80} of {feature}; see `tallymark grants list`"
        )
    return next((pair for pair in found if pair[0] == shown_id), found[0])


def _report(options: Options, what: str, grant_id: str) -> None:

    report(options, {what: grant_id}, f"{what} the grant {output.printable(grant_id)}")
