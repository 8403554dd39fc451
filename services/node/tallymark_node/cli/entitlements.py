"""`tallymark entitlement`: shows how much of a feature an account has left."""

from __future__ import annotations

import click

from tallymark_node.cli.common import ACCOUNT, Options, client_command, connected
from tallymark_node.cli.feature_usage import known_refusals, refusals_json, show_months, show_refusals
from tallymark_node.cli.features import UNLIMITED, feature_decimals


@click.command()
@click.argument("account", type=ACCOUNT)
@click.argument("feature")
@click.option(
    "--period",
    metavar="[current|last|2026-11]",
    help="Show the used, included and overage amounts for this billing month instead.",
)
@client_command
async def entitlement(options: Options, account: int | str, feature: str, period: str | None) -> int:
    """Show how much of a feature an account has left.

    Also lists ACCOUNT's grants of FEATURE and its latest refusals.

    Exit status: 1 if the account may not use the feature.
    """
    from tallymark_node import output
    from tallymark_protocol.periods.instants import to_ns

    async with connected(options) as client:
        decimals = (await feature_decimals(client)).get(feature) or 0
        if period is not None:
            show_months(
                await client.feature_usage(account, feature, period), decimals, as_json=options.as_json
            )
            return 0
        found = await client.entitlement(account, feature)
        grants = await client.grants(account, feature)
        refusals = await known_refusals(client, account, feature)
    resets_ns = None if found.resets_at is None else to_ns(found.resets_at)
    if options.as_json:
        output.document(
            {
                "allowed": found.allowed,
                **output.exact(left=found.left, used=found.used, held=found.held, overage=found.overage),
                "resets_at": output.iso(resets_ns),
                **(
                    {"limit": "soft", **output.exact(max_overage=found.max_overage)}
                    if found.limit == "soft"
                    else {}
                ),
                **refusals_json(refusals),
            }
        )
        return 0 if found.allowed else 1

    def shown(amount: int | None) -> str:
        return UNLIMITED if amount is None else output.number(amount, decimals)

    output.facts(
        [
            ("left", shown(found.left)),
            ("used", shown(found.used)),
            *([("reserved", shown(found.held))] if found.held else []),
            *([("overage", shown(found.overage))] if found.overage else []),
            *([("maximum overage", shown(found.max_overage))] if found.limit == "soft" else []),
            ("resets", "never" if resets_ns is None else output.moment(resets_ns)),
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
            rows += [("the default allowance", "", shown(rest), "", "")] if rest > 0 else []
        output.table(("grant", "amount", "left", "since", "until"), rows)
    show_refusals(refusals, decimals)
    return 0 if found.allowed else 1
