"""`tallymark loads`: list, apply, revert and discard loads."""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING, NamedTuple

import click

from tallymark_node import output
from tallymark_node.cli.common import YES, Options, client_command, confirm, connected
from tallymark_node.cli.recording.staged_loads import confirm_repeats
from tallymark_node.cli.results import report, report_table
from tallymark_protocol.periods.boundaries import ALL_TIME

if TYPE_CHECKING:
    from tallymark import Load


@click.group(short_help="List, apply, revert and discard loads of usage.")
def loads() -> None:
    """List, apply, revert and discard loads. Create a load with `tallymark ingest FILE --load NAME`."""


@loads.command("list")
@click.argument("metric")
@client_command
async def list_(options: Options, metric: str) -> None:
    """List the loads of METRIC with their totals."""
    from tallymark.reading.kept_time import unless_deleted
    from tallymark_node.cli import json_output

    async with connected(options) as client:
        found = await client.loads.list(metric)
        versions = [version for load in found for version in _versions(load)]
        # None: retention has deleted some of the version's days.
        usages = {one.code: await unless_deleted(client.query(None, one.code, ALL_TIME)) for one in versions}
    documents = (
        {
            **json_output.load(load),
            "total": None if (usage := usages[load.code]) is None else str(usage.total),
            "events": None if usage is None else usage.count,
            "accounts": None if usage is None else usage.value.accounts,
        }
        for load in found
    )
    rows = [
        (
            version.load.name,
            version.state,
            "past retention" if (usage := usages[version.code]) is None else f"{usage.total or 0:,}",
            "" if usage is None else output.number(usage.count),
            "" if usage is None else output.number(usage.value.accounts),
            output.moment(version.since),
        )
        for version in versions
    ]
    columns = ("load", "state", "total", "events", "accounts", "changed")
    empty = f"{metric} has no loads; create one with `tallymark ingest FILE --metric {metric} --load NAME`"
    report_table(options, documents, columns, rows, empty=empty)


@loads.command(short_help="Apply a load, replacing its earlier version.")
@click.argument("metric")
@click.argument("name")
@click.option("--yes", "-y", is_flag=True, help="Skip the check for events that would count twice.")
@client_command
async def apply(options: Options, metric: str, name: str, yes: bool) -> None:
    """Apply the load NAME, so that its events count for METRIC. It replaces any earlier version of the load.

    If the metric already has some of the load's events from another source, the command reports them and asks
    for confirmation.
    """
    async with connected(options) as client:
        version = await client.loads.get(metric, name)
        if not yes:
            await confirm_repeats(client, metric, name, version.code)
        found = await client.loads.apply(metric, name, version)
        what = "counts"
        if (await client.metrics.get(metric)).grace_seconds is not None:
            if not (await client.query(None, found.code, ALL_TIME)).count:
                what += ", but has no events"
            if version.applied_code not in {"", found.code}:
                what += "; sealed periods keep its earlier version"
    _tell(options, found, what)


@loads.command()
@click.argument("metric")
@click.argument("name")
@client_command
async def revert(options: Options, metric: str, name: str) -> None:
    """Revert a load, so that its events stop counting.

    The load NAME is removed from the totals of METRIC, except in sealed periods.
    """
    async with connected(options) as client:
        found = await client.loads.revert(metric, name)
        is_sealed = (await client.metrics.get(metric)).grace_seconds is not None
    _tell(options, found, f"doesn't count any more{', except in sealed periods' * is_sealed}")


@loads.command(short_help="Discard a load that isn't applied.")
@click.argument("metric")
@click.argument("name")
@YES
@client_command
async def discard(options: Options, metric: str, name: str, yes: bool) -> None:
    """Discard the load NAME of METRIC. If the load is applied, only its staged versions are discarded."""
    if not yes:
        confirm(f"discard the load {name} of {metric}?")
    async with connected(options) as client:
        await client.loads.discard(metric, name)
        stays = any(load.name == name for load in await client.loads.list(metric))
    what = "the staged versions of the load" if stays else "the load"
    document = {"metric": metric, "name": name, "discarded": True}
    report(options, document, f"discarded {what} {name} of {metric}")


class _Version(NamedTuple):
    """A line of the list."""

    load: Load
    code: str
    state: str
    since: dt.datetime


def _versions(load: Load) -> list[_Version]:
    """Return the version of a load that was applied, if there is one, and those that are staged."""
    applied = load.applied_code
    found = [_Version(load, applied, load.state.value, load.changed_at or load.created_at)] if applied else []
    for version in load.versions:
        state = f"staged{', a new version' * bool(applied)}" if version.is_complete else "incomplete"
        found.append(_Version(load, version.code, state, version.created_at))
    return found


def _tell(options: Options, load: Load, what: str) -> None:
    report(options, load, f"the load {load.name} of {load.metric_code} {what}")
