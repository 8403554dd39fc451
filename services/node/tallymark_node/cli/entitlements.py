"""`tallymark entitlement`: shows how much of a feature, or of every feature, an account has left."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from tallymark_node.cli.allowances import feature_measures
from tallymark_node.cli.amounts import amount_text
from tallymark_node.cli.caps import caps_json, known_caps, show_caps
from tallymark_node.cli.common import ACCOUNT, Options, client_command, connected
from tallymark_node.cli.feature_usage import known_refusals, refusals_json, show_months, show_refusals
from tallymark_node.cli.subscriptions import show_subscriptions, subscriptions_json

if TYPE_CHECKING:
    from tallymark import Entitlement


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

    Without FEATURE, shows all features, the caps and the subscriptions of ACCOUNT. With FEATURE, also lists its grants and
    the latest refusals.

    Exit status: 1 if the account may not use FEATURE.
    """
    from tallymark_node import output
    from tallymark_protocol.periods.instants import to_ns

    if feature is None:
        if period is not None:
            raise click.UsageError("--period requires FEATURE; for all features, run `tallymark bills show`")
        await _show_all(options, account)
        return 0
    async with connected(options) as client:
        measures = await feature_measures(client)
        measure = measures.get(feature)
        if period is not None:
            show_months(
                await client.feature_usage(account, feature, period), measure, as_json=options.as_json
            )
            return 0
        found = await client.entitlement(account, feature)
        grants = await client.grants(account, feature)
        refusals = await known_refusals(client, account, feature)
        caps = await known_caps(client, account, feature)
    resets_ns = None if found.resets_at is None else to_ns(found.resets_at)
    if options.as_json:
        of_caps = {"caps": caps_json(caps, measures)} if caps else {}
        output.document({**_json(found), **of_caps, **refusals_json(refusals)})
        return 0 if found.allowed else 1

    def shown(amount: int | None) -> str:
        return amount_text(amount, measure)

    output.facts(
        [
            ("left", shown(found.left)),
            ("used", shown(found.used)),
            *([("rolled over", shown(found.rolled_over))] if found.rolled_over else []),
            *([("reserved", shown(found.held))] if found.held else []),
            *([("overage", shown(found.overage))] if found.overage else []),
            *([("maximum overage", shown(found.max_overage))] if found.limit == "soft" else []),
            ("resets", "not scheduled" if resets_ns is None else output.moment(resets_ns)),
        ]
    )
    if grants:
        rows = [
            (
                str(one.id),
                shown(one.amount) + (f" per {one.every}" if one.every else ""),
                shown(one.left),
                output.moment(to_ns(one.starts_at)),
                "" if one.expires_at is None else output.moment(to_ns(one.expires_at)),
            )
            for one in grants
        ]
        if found.left:
            rest = found.left + found.held - sum(one.left or 0 for one in grants)
            rows += [("plans or the default allowance", "", shown(rest), "", "")] if rest > 0 else []
        output.table(("grant", "amount", "left", "since", "until"), rows)
    show_caps(caps, measures)
    show_refusals(refusals, measure)
    return 0 if found.allowed else 1


def _json(found: Entitlement) -> dict[str, Any]:
    from tallymark_node import output
    from tallymark_protocol.periods.instants import to_ns

    return {
        "allowed": found.allowed,
        **output.exact(left=found.left, used=found.used, held=found.held, overage=found.overage),
        "resets_at": None if found.resets_at is None else output.iso(to_ns(found.resets_at)),
        **({"limit": "soft", **output.exact(max_overage=found.max_overage)} if found.limit == "soft" else {}),
        **(output.exact(rolled_over=found.rolled_over) if found.rolled_over else {}),
    }


async def _show_all(options: Options, account: int | str) -> None:
    from tallymark_node import output
    from tallymark_protocol.periods.instants import to_ns

    async with connected(options) as client:
        measures = await feature_measures(client)
        found, subscriptions = await client.entitlements(account), await client.subscriptions(account)
        caps = await known_caps(client, account, None)
    if options.as_json:
        output.document(
            {
                "entitlements": {code: _json(one) for code, one in found.items()},
                "subscriptions": subscriptions_json(subscriptions, measures),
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
            *(amount_text(amount, measures.get(code)) for amount in (one.left, one.used, one.overage)),
            one.limit,
            "not scheduled" if one.resets_at is None else output.moment(to_ns(one.resets_at)),
        )
        for code, one in sorted(found.items())
    ]
    output.table(
        ("feature", "allowed", "left", "used", "overage", "limit", "resets"), rows, numbers={2, 3, 4}
    )
    show_caps(caps, measures)
