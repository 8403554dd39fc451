"""`tallymark bills`: the command group, and the commands that show, list and close bills."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    ACCOUNT,
    BY,
    STATUS_REFUSED,
    Options,
    ask,
    backup_status,
    client_command,
    connected,
)
from tallymark_node.cli.correcting.effects import cause_of
from tallymark_node.cli.text.amounts import amount_text, measure_of, unit_names
from tallymark_node.output import many
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.zones import transitions

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tallymark import AdjustmentLine, Bill, FeatureLine, Period, UsageLine
    from tallymark_node.cli.billing.split_lines import SplitLines
    from tallymark_protocol.periods.zones import ZoneTable


@click.command(short_help="Show an account's bill: usage, overage and adjustments.")
@click.argument("account", type=ACCOUNT)
@click.argument("period", default="current")
@BY
@client_command
async def bill(options: Options, account: int | str, period: str, by: tuple[str, ...]) -> None:
    """Show the bill of ACCOUNT for PERIOD: current (the default), last, or a month such as 2026-11.

    A month selects the account's billing periods that end in that month. That is usually one period, but can
    be none or two after a change of the billing day.

    --by splits the lines of metrics, and what is used of features. Features are also split by `metric` and by
    `day`.
    """
    from tallymark_documents.bills import bill_document
    from tallymark_node.cli.billing.split_lines import keys_of_metrics, split_lines, with_splits

    async with connected(options) as client:
        keys = await keys_of_metrics(client, by)
        found = [one async for one in client.bills(period, account=account, group_by=keys)]
        splits = await split_lines(client, period, found, by)
        billing = None if options.as_json else await client.accounts.billing(account)
        units = await unit_names(client)
    if not found:
        raise InvalidRequestError("no billing month of the account ends in this period")
    for number, one in enumerate(found):
        if options.as_json:
            output.document(with_splits(bill_document(one, units.get), one, splits))
            continue
        if number:
            output.line()
        _show(one, splits, units, None if billing is None else transitions(billing.time_zone))


@click.group(short_help="Show, close and export bills; settle adjustments.")
def bills() -> None:
    """Show, close and export bills, and settle the adjustments of closed bills."""


@bills.command("list", short_help="List the bills of a period.")
@click.argument("period")
@client_command
async def list_bills(options: Options, period: str) -> None:
    """List the bills of PERIOD that have a line or an adjustment.

    PERIOD is a month such as 2026-11, last-month, last or current.
    """
    from tallymark_documents.bills import bill_document

    rows = []
    async with connected(options) as client:
        units = await unit_names(client) if options.as_json else {}
        async for one in client.bills(period):
            if options.as_json:
                output.document(bill_document(one, units.get))
            else:
                counts = (len(one.usage) + len(one.features), len(one.adjustments))
                rows.append((one.account, _span(one.period), _state(one), *map(str, counts)))
    if rows:
        output.table(("account", "period", "state", "lines", "adjustments"), sorted(rows), numbers={3, 4})
    elif not options.as_json:
        output.line("no bills with lines in this period")


@bills.command(short_help="Close the bills of a month.")
@click.argument("month")
@click.option("--account", type=ACCOUNT, help="Close only this account's bill.")
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@client_command
async def close(options: Options, month: str, account: int | str | None, yes: bool) -> int | None:
    """Close the bills of MONTH whose billing periods have ended.

    MONTH is a month such as 2026-11, or last-month. A closed bill never changes: a later change becomes an
    adjustment on a later bill.

    Exit status: 1 if some bills can't be computed.
    """
    if not yes and sys.stdin.isatty():
        ask(
            f"Close {'the bills' if account is None else f'the bill of {account}'} of {month}? This can't be "
            "undone"
        )
    async with connected(options) as client:
        found = await client.close_bills(month, account=account)
    status = backup_status(lacks_backup=found.lacks_backup)
    if options.as_json:
        output.document(found)
        return STATUS_REFUSED if found.unanswered else status
    before = f"; {found.closed_before:,} closed before" if found.closed_before else ""
    output.line(f"closed {many(found.closed, 'bill')}{before}")
    if found.running:
        output.line(
            f"still running, and left open: {many(found.running, 'bill')}; run this command again after they "
            "end"
        )
    for name, reason in found.unanswered.items():
        output.safe_line(f"the bill of {name} stays open{': ' * bool(reason)}{reason}")
    return STATUS_REFUSED if found.unanswered else status


def _span(period: Period, zone: ZoneTable | None = None) -> str:

    return output.span(period.start_ns, period.end_ns, zone)


def _state(found: Bill) -> str:
    return found.state + ", being changed" * found.is_changing


def _show(found: Bill, splits: SplitLines, units: Mapping[str, str], zone: ZoneTable | None) -> None:

    output.safe_line(f"{found.account}, {found.month}: {_span(found.period, zone)}, {_state(found)}")
    for plan in found.plans:
        notes = (
            ", yearly" * (plan.term == "year") + ", trial" * plan.is_trial + ", by default" * plan.is_default
        )
        part = f": {_span(plan.period, zone)}" * (plan.period != found.period)
        notes += f", from {plan.account}" * (plan.account_id != found.account_id)
        output.safe_line(f"plan {plan.plan}, version {plan.version}, quantity {plan.quantity:,}{notes}{part}")
    if found.usage:
        rows = [row for line in found.usage for row in _usage_rows(line, zone)]
        output.table(("metric", "period", "total", "events"), rows, numbers={2, 3})
    if found.features:
        rows = [
            row
            for line in found.features
            for row in _feature_rows(found, line, splits, units.get(line.feature), zone)
        ]
        output.table(("feature", "period", "used", "included", "overage"), rows, numbers={2, 3, 4})
    for line in found.features:
        measure = measure_of(line.decimals, units.get(line.feature))
        for amount, text in (
            (line.over_hard_limit, f"overage of {line.feature} occurred under a hard limit or in a trial"),
            (line.debt_incurred, f"overage of {line.feature} became debt"),
            (line.debt_paid, f"debt of {line.feature} was paid with credits"),
            (-line.debt_paid, f"debt of {line.feature} was reopened by a refund"),
        ):
            if amount > 0:
                output.safe_line(f"{amount_text(amount, measure)} of the {text}")
    if found.adjustments:
        rows = [
            row for one in found.adjustments for row in _adjustment_rows(one, units.get(one.feature), zone)
        ]
        output.table(("adjustment of", "period", "difference", "cause"), rows, numbers={2})
    if not (found.usage or found.features or found.adjustments):
        output.line("the bill has no usage" if found.plans else "the bill has no lines")


def _label(group: dict[str, object]) -> str:
    from tallymark import OTHER

    return "  " + ", ".join(
        f"{key}={'(other)' if value is OTHER else value or '(none)'}" for key, value in group.items()
    )


def _usage_rows(line: UsageLine, zone: ZoneTable | None) -> list[tuple[str, ...]]:
    parts = [
        (line.metric_code, _span(line.period, zone), line.value),
        *((_label({**row.group}), "", row.value) for row in line.groups or ()),
        *((f"  from {one.account}", "", one.value) for one in line.accounts),
    ]
    return [(name, period, f"{value.total or 0:,}", f"{value.count:,}") for name, period, value in parts]


def _feature_rows(
    found: Bill, line: FeatureLine, splits: SplitLines, unit: str | None, zone: ZoneTable | None
) -> list[tuple[str, ...]]:
    measure = measure_of(line.decimals, unit)
    months = [(line.feature, line), *((f"  from {one.account}", one) for one in line.accounts)]
    parts = [
        (f"  on {plan.plan}", one)
        for plan in found.plans
        for one in plan.features
        if one.feature == line.feature
    ]
    if [one.used for _, one in parts] != [line.used]:
        months += parts
    return [
        (
            name,
            _span(one.period, zone),
            *(amount_text(amount, measure) for amount in (one.used, one.included, one.over)),
        )
        for name, one in months
    ] + [
        (_label({**group}), "", amount_text(used, measure), "", "")
        for group, used in splits.get((line.feature, line.period.end_ns), ())
    ]


def _adjustment_rows(one: AdjustmentLine, unit: str | None, zone: ZoneTable | None) -> list[tuple[str, ...]]:

    period, cause = _span(one.change.period, zone), cause_of(one)
    if one.plans and not one.feature:
        return [
            (f"{line.plan}, quantity", _span(line.period, zone), f"{line.quantity:+,}", cause)
            for line in one.plans
        ]
    if not one.feature:
        groups = [(_label({**group}), "", f"{total:+,}", "") for group, total in one.groups or ()]
        return [(one.change.metric_code, period, f"{one.total:+,}", cause), *groups]
    debt = {"debt incurred": one.debt_incurred, "debt paid": one.debt_paid}
    parts = [(one.feature, period, {"included": one.included, "overage": one.change.difference, **debt})]
    if len(one.plans) > 1:
        parts += [
            (f"  on {line.plan}", _span(line.period, zone), {"included": part.included, "overage": part.over})
            for line in one.plans
            for part in line.features
        ]
    return [
        (f"{label}, {name}", span, _difference(amount, one.decimals, unit), cause)
        for label, span, amounts in parts
        for name, amount in amounts.items()
        if amount
    ]


def _difference(amount: int, decimals: int, unit: str | None) -> str:
    from tallymark_protocol.values.scale import in_units

    if unit is None:
        return f"{in_units(amount, decimals):+,}"
    return "+" * (amount > 0) + amount_text(amount, measure_of(decimals, unit))
