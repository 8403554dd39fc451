"""Stages and applies the loads of `tallymark ingest --load`, one load for each metric in the file."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from tallymark_files.ingestion.load_codes import LoadCodes
from tallymark_node.cli.common import ask, tell
from tallymark_node.output import many
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.errors import NotAllowedError
from tallymark_protocol.messages import LoadsRequest
from tallymark_protocol.periods.boundaries import ALL_TIME

if TYPE_CHECKING:
    from tallymark import AsyncClient


async def confirm_repeats(client: AsyncClient, metric: str, name: str, version: str) -> None:
    """Ask before a load's version is applied some of whose events the metric has already.

    Without a terminal, refuse. Equal events of two loads may be usage from two sources: without a terminal, a
    warning is all.
    """
    found = await client.loads.repeats(metric, name, version)
    if found.in_loads:
        text = (
            f"{many(found.in_loads, 'event')} of the load {name} equal events of other loads of {metric}, "
            "and would count in addition to them. To correct a load, replace it under the same name "
            "(--replace)"
        )
        if sys.stdin.isatty():
            ask(f"{text}. Apply it anyway?")
        else:
            tell(text)
    if not found.events:
        return
    first = found.first[0]
    text = (
        f"{many(found.events, 'event')} of the load {name} "
        f"{'are' if found.events != 1 else 'is'} already in {metric}, such as one for {first.account} at "
        f"{first.timestamp.isoformat()}, and would count twice"
    )
    if not sys.stdin.isatty():
        raise click.UsageError(
            f"{text}: `tallymark loads apply {metric} {name} --yes` applies the load anyway"
        )
    ask(f"{text}. Apply it anyway?")


async def _gone(client: AsyncClient, metric: str, name: str, version: str) -> str:
    """Say which accounts lose their usage when `version` replaces a load's applied version; "": none."""
    load = await client.loads.get(metric, name)
    if load.state is not LoadState.APPLIED or load.applied_code == version:
        return ""
    try:
        before, after = [
            [row.account async for row in client.list_totals(code, ALL_TIME)]
            for code in (load.applied_code, version)
        ]
    except NotAllowedError:  # the key may only store events
        return ""
    gone = sorted({*before} - {*after})
    if not gone:
        return ""
    return (
        f". {len(gone):,} of the {len(before):,} accounts in its previous version, such as {gone[0]:.60}, "
        f"{'have' if len(gone) > 1 else 'has'} no usage in it any more. If the new file holds a different "
        "part of the usage, load each file under its own name"
    )


class StagedLoads(LoadCodes):
    """Begins a load with the first event of each metric, and applies them at the end."""

    async def finish(self, *, applies: bool, rejected: int, as_json: bool, metrics: Iterable[str]) -> None:
        """Apply the loads if every row is stored, and say what is left to do.

        `metrics` are those that the file is known to count for.
        """
        await self.complete(metrics, rejected=rejected)
        if self.unsure:
            tell(
                f"{' and '.join(self.unsure)} also {'have loads' if len(self.unsure) > 1 else 'has a load'} "
                f"named {self._name}, and this file has no rows for "
                f"{'them' if len(self.unsure) > 1 else 'it'}. If the previous file had such rows, revert "
                f"them: tallymark loads revert METRIC {self._name}"
            )
        versions = dict(self.codes)
        if self._adds and applies and not rejected:
            versions |= await self._versions_elsewhere()
        due = {
            code: one
            for code, one in versions.items()
            if code not in self.applied and code not in self.reverted
        }
        gone = await self._apply(due) if applies and not rejected and due else {}
        for metric in versions:
            if metric in self.applied:
                text = f"the load {self._name} of {metric} counts, including these events"
            elif metric in self.reverted:
                text = (
                    f"the load {self._name} of {metric} was reverted; these events count once it is applied "
                    "again"
                )
            elif applies and not rejected:
                text = f"the load {self._name} of {metric} counts" + (
                    ", and is empty: the file has no rows for it" if metric in self.emptied else gone[metric]
                )
            elif rejected:
                text = (
                    f"the load {self._name} of {metric} lacks {rejected:,} rejected "
                    f"row{'s' * (rejected != 1)}, so it isn't applied: correct the file of rejected rows, "
                    "and load that file"
                )
            else:
                command = f"tallymark loads apply {metric} {self._name}"
                text = f"the load {self._name} of {metric} is staged; to apply it, run: {command}"
            if not as_json:
                tell(text)

    async def _apply(self, versions: dict[str, str]) -> dict[str, str]:
        """Apply the loads of all metrics in one operation. Return `_gone` by metric."""
        from tallymark import internal

        gone = {}
        for metric, version in versions.items():
            await confirm_repeats(self._client, metric, self._name, version)
            gone[metric] = await _gone(self._client, metric, self._name, version)
        await internal.run_operation(self._client.operations, LoadsRequest(self._name, versions), None)
        return gone

    async def _versions_elsewhere(self) -> dict[str, str]:
        """Return by metric the other versions that waited for these corrected rows, but get none."""
        found: dict[str, str] = {}
        for schema in await self._client.metrics.list():
            if schema.code in self.codes or schema.aggregation.counts_distinct:
                continue
            for load in await self._client.loads.list(schema.code):
                if load.name != self._name:
                    continue
                for version in load.versions:
                    if self._marker and version.code.endswith(self._marker):
                        found[schema.code] = version.code
                if load.state is LoadState.STAGED and not self._marker:  # perhaps of another file
                    tell(
                        f"the load {load.name} of {schema.code} is staged, too: tallymark loads apply "
                        f"{schema.code} {load.name}"
                    )
        return found
