"""`tallymark entitlement`: shows how much of a feature, or of every feature, an account has left."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import click

from tallymark_node import output
from tallymark_node.cli.common import ACCOUNT, Options, client_command, connected, unless_unknown
from tallymark_node.cli.customers.caps import caps_json, known_caps, show_caps
from tallymark_node.cli.customers.subscriptions import show_subscriptions, subscriptions_json
from tallymark_node.cli.text.allowances import feature_measures
from tallymark_node.cli.text.amounts import Measure, amount_text, decimals_of
from tallymark_node.cli.text.feature_usage import show_months, show_refusals
from tallymark_node.output import many
from tallymark_protocol.errors import NotAllowedError, TallymarkError
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.zones import transitions

if TYPE_CHECKING:
    from tallymark import AsyncClient, Entitlement, Estimate
    from tallymark_protocol.periods.zones import ZoneTable
    from tallymark_protocol.values.units import Rounding

_HAS_RUN_OUT: Final = "has run out"
_USED_OF_GRANTS: Final = "used of active grants"
_ROUNDED_FROM: Final = 10  # a lower pace of whole units has two significant digits


@click.command()
@click.argument("account", type=ACCOUNT)
@click.argument("feature", required=False)
@click.option(
    "--period",
    metavar="[current|last|2026-11]",
    help="Show the used, included and overage amounts for this billing month instead.",
)
@client_command
async def entitlement(options: Options, account: int | str, feature: str | None, period: str | None) -> int:
    """Show what an account has left of its features.

    Without FEATURE, shows all features, the caps and the subscriptions of ACCOUNT. With FEATURE, also lists
    its grants and the latest refusals. "Used" is what the active grants have covered, plus the overage. A
    top-up counts from its start, so the billing month's usage is shown too if it differs. Estimates assume
    the recent pace.

    Exit status: 1 if the account may not use FEATURE.
    """
    from tallymark_node.cli import json_output

    if feature is None:
        if period is not None:
            raise click.UsageError("--period requires FEATURE; for all features, run `tallymark bills show`")
        await _show_all(options, account)
        return 0
    async with connected(options) as client:
        measures = await feature_measures(client)
        measure = measures.get(feature)
        if period is not None:
            months = await client.feature_usage(account, feature, period)
            if options.as_json:
                output.document([json_output.month(month, measure) for month in months])
            else:
                show_months(months, measure, await _zone(client, account, feature))
            return 0
        found = await client.entitlement(account, feature)
        grants = await client.grants(account, feature)
        refusals = await unless_unknown(client.refusals(account, feature))
        caps = await known_caps(client, account, feature)
        zone = None if found.estimate is None else await _zone(client, account, feature)
        in_month = {} if options.as_json else await _differing_months(client, account, {feature: found})

    if options.as_json:
        of_caps = {"caps": caps_json(caps, measures)} if caps else {}
        document = json_output.entitlement(account, feature, found, measure)
        output.document(document | of_caps | json_output.refusals(refusals, measure))
        return 0 if found.allowed else 1

    def shown(amount: int | None, rounding: Rounding = "nearest") -> str:
        return amount_text(amount, measure, rounding)

    output.facts(
        [
            *([] if found.allowed or found.left == 0 else [("allowed", "no")]),
            ("left", shown(found.left, "down")),
            *(("used this billing month", shown(used)) for used in in_month.values()),
            (_USED_OF_GRANTS if in_month else "used", shown(found.total_used)),
            *(
                [("  included", shown(found.used)), ("  overage", shown(found.overage))]
                if found.overage
                else []
            ),
            *([("rolled over", shown(found.rolled_over, "down"))] if found.rolled_over else []),
            *([("debt", shown(found.debt, "up"))] if found.debt else []),
            *([("reserved", shown(found.held))] if found.held else []),
            *([("maximum overage", shown(found.max_overage))] if found.limit == "soft" else []),
            ("resets", "not scheduled" if found.resets_at is None else output.moment(found.resets_at)),
            *([] if found.estimate is None else _estimate_facts(found.estimate, measure, zone)),
        ]
    )
    if grants:
        rows = [
            (
                str(one.id),
                shown(one.amount) + (f" per {one.every}" if one.every else ""),
                shown(one.left, "down"),
                output.moment(one.starts_at),
                "" if one.expires_at is None else output.moment(one.expires_at),
            )
            for one in grants
        ]
        if found.left:
            rest = found.left + found.held - sum(one.left or 0 for one in grants)
            rows += [("plans or the default allowance", "", shown(rest, "down"), "", "")] if rest > 0 else []
        output.table(("grant", "amount", "left", "since", "until"), rows)
    show_caps(caps, measures)
    show_refusals(refusals, measure)
    return 0 if found.allowed else 1


async def _differing_months(
    client: AsyncClient, account: int | str, found: dict[str, Entitlement]
) -> dict[str, int]:
    """Return by feature the usage of the running billing month, where it isn't that of the active grants.

    Acme used $8 of a top-up in May, and $1 in June. In June, $9 of its active grants are used.
    """
    months = {}
    with suppress(TallymarkError):  # the balance is worth showing even if the bill can't be read
        for code, one in sorted(found.items()):
            if not one.is_switch:
                months[code] = sum(
                    month.used for month in await client.feature_usage(account, code, "current")
                )
    return {code: used for code, used in months.items() if used != found[code].total_used}


async def _zone(client: AsyncClient, account: int | str, feature: str) -> ZoneTable:
    """Return the time zone of an account's billing months."""
    return transitions(
        (await client.accounts.billing(account) or await client.features.get(feature)).time_zone
    )


def _estimate_facts(estimate: Estimate, measure: Measure, zone: ZoneTable | None) -> list[tuple[str, str]]:

    per_day = amount_text(round(estimate.per_day), measure)
    if estimate.per_day < _ROUNDED_FROM and not decimals_of(measure):
        per_day = f"{estimate.per_day:.2g}"
    month_end = output.span_ends(0, to_ns(estimate.month_ends_at), zone)[1]
    facts = [("pace", f"{per_day} a day in the last {many(estimate.days, 'day')}")]
    if estimate.has_run_out:
        facts.append(("runs out", _HAS_RUN_OUT))
    if estimate.runs_out_at is not None:
        facts.append(("runs out", f"about {output.day(to_ns(estimate.runs_out_at), zone)} (estimate)"))
    return [
        *facts,
        ("month's total", f"about {amount_text(estimate.month_total, measure)} by {month_end} (estimate)"),
    ]


async def _show_all(options: Options, account: int | str) -> None:
    from tallymark_node.cli import json_output

    async with connected(options) as client:
        measures = await feature_measures(client)
        found, subscriptions = await client.entitlements(account), None
        with suppress(NotAllowedError):  # a key for some metrics can't read subscriptions
            subscriptions = await client.subscriptions(account)
        caps = await known_caps(client, account, None)
        in_month = {} if options.as_json else await _differing_months(client, account, found)
        runs_out = {
            code: f"about {output.day(to_ns(one.estimate.runs_out_at), await _zone(client, account, code))}"
            for code, one in found.items()
            if one.estimate is not None and one.estimate.runs_out_at is not None
        }
        runs_out |= {
            code: _HAS_RUN_OUT for code, one in found.items() if one.estimate and one.estimate.has_run_out
        }
    if options.as_json:
        output.document(
            {
                "entitlements": {
                    code: json_output.entitlement(account, code, one, measures.get(code))
                    for code, one in found.items()
                },
                "subscriptions": subscriptions and subscriptions_json(subscriptions, measures),
                **({"caps": caps_json(caps, measures)} if caps else {}),
            }
        )
        return
    if subscriptions:
        show_subscriptions(subscriptions, measures)
        output.line()
    if not found:
        output.line("there are no features yet; create one with `tallymark features create CODE`")
        return
    rows = [
        (
            code,
            "yes" if one.allowed else "no",
            amount_text(one.left, measures.get(code), "down"),
            *(amount_text(amount, measures.get(code)) for amount in (one.total_used, one.used, one.overage)),
            one.limit,
            "not scheduled" if one.resets_at is None else output.moment(one.resets_at),
            runs_out.get(code, ""),
        )
        for code, one in sorted(found.items())
    ]
    columns = ("feature", "allowed", "left", "used", "included", "overage", "limit", "resets")
    output.table((*columns, "runs out (estimate)"), rows, numbers={2, 3, 4, 5}, optional={8})
    for code, used in in_month.items():
        month, grants = (amount_text(one, measures.get(code)) for one in (used, found[code].total_used))
        output.safe_line(f"{code}: {month} used this billing month, {grants} {_USED_OF_GRANTS}")
    show_caps(caps, measures)
