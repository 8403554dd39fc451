"""Dates a feature's lower rates back after a preview, for `features backdate` and `features update`."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import YES, Options, confirm, stacked
from tallymark_node.cli.text.amounts import amount_text, measure_of
from tallymark_node.cli.text.rate_text import cut_text
from tallymark_node.output import many
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import rfc3339

if TYPE_CHECKING:
    from tallymark import AsyncClient, Backdating, Feature

SINCE_HELP: Final = "Date lower rates back to this time, such as 2027-03-10. Without an offset, it is UTC."
SINCE_OPTIONS: Final = stacked(
    click.option(
        "--only",
        multiple=True,
        metavar="VALUE",
        help="Date back only this value's rates; repeatable. Also: otherwise, METRIC:VALUE, METRIC:all.",
    ),
    click.option("--dry-run", is_flag=True, help="Only show what --since would change."),
    YES,
)


async def date_back(
    options: Options,
    client: AsyncClient,
    feature: Feature,
    since: str,
    only: tuple[str, ...],
    *,
    dry_run: bool,
    yes: bool,
    is_stored: bool = False,
) -> None:
    """Store a feature with its lower rates dated back, and report the result.

    `is_stored` says that the feature was read from the server.
    """
    from tallymark_documents.features import backdating_document

    since_ns = parse.instant_ns(since)
    subject = f"the lower rates of {feature.code} back to {rfc3339(since_ns)}"

    async def backdate(*, preview: bool) -> Backdating:
        try:
            return await client.features.backdate(feature, since_ns, only=only or None, preview=preview)
        except InvalidRequestError as error:
            if not (names := error.details.get("only")):
                raise
            flags = " ".join(f"--only {shlex.quote(name)}" for name in names)
            message = error.message.rpartition("only=[")[0] + flags
            raise InvalidRequestError(message, details=error.details) from None

    if not dry_run and not yes:
        preview = await backdate(preview=True)
        if not options.as_json:
            _show(preview, feature, is_stored=is_stored)
        confirm(f"Date {subject}? This can't be undone.")
    found = await backdate(preview=dry_run)
    if options.as_json:
        output.document(backdating_document(found))
        return
    if not dry_run:
        output.line(f"dated {subject}")
    _show(found, feature, is_stored=is_stored)


def _show(found: Backdating, feature: Feature, *, is_stored: bool) -> None:
    amount = amount_text(
        found.amount, measure_of(found.decimals, feature.unit.name if feature.unit else None)
    )
    costs = "would cost" if found.is_preview else "costs"
    for one in found.lowered:
        output.safe_line(cut_text(one, feature.unit))
    if more := found.lowered_count - len(found.lowered):
        output.line(f"and {many(more, 'more rate')}")
    if found.accounts:
        output.safe_line(f"the usage of {many(found.accounts, 'account')} {costs} {amount} less")
    else:
        output.line(f"no stored usage {costs} less")
    if is_stored and not found.lowered_count:
        output.line(
            "this uses the server's rates: if the lower rates are in your file, run `tallymark apply` first"
        )
    if found.closed_bills:
        output.line(f"adjustments correct {many(found.closed_bills, 'closed bill')}")
    if found.erased_accounts:
        output.line(f"the usage of {many(found.erased_accounts, 'erased account')} keeps its cost")
    if found.raised:
        output.line(f"higher rates of {', '.join(found.raised)} aren't dated back")
