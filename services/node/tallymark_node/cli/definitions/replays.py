"""Chooses the plans of a file whose accounts `tallymark apply` replays in its preview, and replays them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import click
from msgspec.structs import replace

from tallymark import AsyncClient, Feature, Plan
from tallymark_node.cli.catalog.what_if import Preview, preview_of
from tallymark_node.cli.definitions.changes import Change
from tallymark_node.cli.text.allowances import feature_measures


async def replays_of(
    client: AsyncClient, changes: Sequence[Change], instead_of: Mapping[str, str]
) -> dict[str, Preview]:
    """Return by code the replays of the plans that a file creates or changes.

    `instead_of` names whose accounts a plan would get.
    """
    plans = {one.key: one.new for one in changes if isinstance(one.new, Plan) and one.new.kind != "pack"}
    for code in sorted(instead_of.keys() - plans.keys()):
        raise click.UsageError(f"--instead-of {code}=…: the file neither creates nor changes a plan {code!r}")
    if not plans:
        return {}
    present = {one.code: one for one in await client.plans.list()}
    features = {one.code: one for one in await client.features.list()}
    changed = {one.key: one.new for one in changes if isinstance(one.new, Feature)}
    measures, found = await feature_measures(client), {}
    for code, plan in plans.items():
        if code not in present and code not in instead_of and not plan.default:
            if any(one.kind == plan.kind for one in present.values()):
                found[code] = Preview(
                    [f"to try it on the accounts of another plan, pass --instead-of {code}=PLAN"]
                )
            continue
        # The server replays with the features that it has now.
        known = {
            one for one in plan.features if one in features and (features[one].draws or one not in changed)
        }
        draft = replace(plan, features={key: one for key, one in plan.features.items() if key in known})
        if plan.default and not known:
            continue
        preview = await preview_of(client, draft, measures, instead_of=instead_of.get(code))
        for one in (
            sorted(plan.features.keys() & changed.keys()) if code in present or code in instead_of else ()
        ):
            if one not in known and changed[one].draws:
                preview.lines.append(
                    f"what if: {one} isn't replayed, because the server doesn't meter it yet"
                )
            elif one in known and changed[one].draws != features[one].draws:
                preview.lines.append(
                    f"what if: {one} is replayed at the rates of the past, not at the file's"
                )
        found[code] = preview
    return found
