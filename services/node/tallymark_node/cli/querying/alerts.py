"""`tallymark alerts`: lists raised alerts, or streams new alerts with `--follow`.

With `--since FILE`, the command saves the subscription's offsets in that file. It writes the offsets after it
prints an alert, so if the command is killed, the next run repeats at most the last few alerts.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import (
    ACCOUNT,
    INSTANT,
    SCALED,
    Options,
    Units,
    client_command,
    clocks,
    connected,
    interruptible,
    metric,
)
from tallymark_node.cli.text.amounts import amount_text, measure_of, unit_names
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import to_ns

if TYPE_CHECKING:
    from tallymark import Alert, AlertSubscription, AsyncClient
    from tallymark_protocol.periods.zones import ZoneTable

LIMIT = 1_000
LIMIT_MAX = 10_000_000
POLL_SECONDS = 1.0  # how often, while no alerts come, offsets are written and interruptions noticed
_PAGE = 1_000

ALERT_COLUMNS = ("account", "metric", "threshold", "period", "total when raised", "raised (UTC)")


@click.command()
@click.argument("account", type=ACCOUNT, required=False)
@click.option("--metric", "code", metavar="METRIC", help="Only alerts for this metric.")
@click.option(
    "--from",
    "start_ns",
    type=INSTANT,
    metavar="WHEN",
    help=f"Only alerts raised at or after WHEN: {parse.INSTANT_HELP}.",
)
@click.option("--to", "end_ns", type=INSTANT, metavar="WHEN", help="Only alerts raised before WHEN.")
@click.option(
    "--follow", is_flag=True, help="Print new alerts as they are raised, one per line, until Ctrl-C."
)
@click.option(
    "--since",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="With --follow: save the position in FILE, and resume after the last alert that an earlier run "
    "printed.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, LIMIT_MAX),
    help=f"Maximum number of alerts. [default: {LIMIT:,}; all with --json or --follow]",
)
@SCALED
@client_command
async def alerts(
    options: Options,
    account: int | str | None,
    code: str | None,
    start_ns: int | None,
    end_ns: int | None,
    follow: bool,
    since: Path | None,
    limit: int | None,
    scaled: bool,
) -> int | None:
    """List raised alerts, or follow new ones.

    Shows the alerts for ACCOUNT, or for all accounts. With --json, prints all alerts as one list. If --limit
    cuts the list short, a note goes to standard error.

    With --follow, prints new alerts as they are raised; with --json, one document per line. Each alert is
    printed at least once: if a run with --since FILE is killed, the next run may repeat the last few alerts.
    """
    if follow:
        if start_ns is not None or end_ns is not None:
            raise InvalidRequestError("--follow prints new alerts only: it takes no --from or --to")
        return await _follow(options, account, code, since, limit, scaled=scaled)
    if since is not None:
        raise InvalidRequestError("--since requires --follow; to select alerts by time, use --from")
    return await _list(options, account, code, start_ns, end_ns, limit, scaled=scaled)


# ---------------------------------------------------------------- existing alerts


async def _list(
    options: Options,
    account: int | str | None,
    code: str | None,
    start_ns: int | None,
    end_ns: int | None,
    limit: int | None,
    *,
    scaled: bool,
) -> int | None:
    from tallymark_node.cli import json_output

    parse.check_range(start_ns or 0, 2**63 - 1 if end_ns is None else end_ns)
    async with connected(options) as client:
        if code is not None:
            await metric(client, code)
        schemas = await client.metrics.list()
        units = Units(schemas, scaled=scaled, names=await unit_names(client))
        if options.as_json:
            listed = output.LongList()
            count, more = 0, False
            async for page in alert_pages(
                client, account, code, None if limit is None else limit + 1, start_ns=start_ns, end_ns=end_ns
            ):
                for alert in page:
                    if count == limit:
                        more = True
                        break
                    count += 1
                    listed.add(json_output.alert(alert, units))
            listed.end()
        else:
            limit = limit or LIMIT
            found = await all_alerts(client, account, code, limit + 1, start_ns=start_ns, end_ns=end_ns)
            more = len(found) > limit
            found = found[:limit]
            if not found:
                output.line("no alerts were raised")
                return None
            zones = await clocks(client, schemas)
            rows = [alert_row(alert, zones, units) for alert in found]
            output.table(ALERT_COLUMNS, rows, numbers={0, 4})
    if more:
        output.say_more(
            f"showing only the first {limit:,} alerts: see --from and --limit",
            as_json=options.as_json,
        )
    return None


async def all_alerts(
    client: AsyncClient,
    account: int | str | None,
    code: str | None,
    limit: int,
    *,
    start_ns: int | None = None,
    end_ns: int | None = None,
) -> list[Alert]:
    """Read alerts, in order within each partition, up to `limit`."""
    found: list[Alert] = []
    async for page in alert_pages(client, account, code, limit, start_ns=start_ns, end_ns=end_ns):
        found += page
    return found


async def alert_pages(
    client: AsyncClient,
    account: int | str | None,
    code: str | None,
    limit: int | None,
    *,
    start_ns: int | None = None,
    end_ns: int | None = None,
) -> AsyncIterator[list[Alert]]:
    """Read alerts page by page, in order within each partition, up to `limit`."""
    count = 0
    since: dict[int, int] = {}
    while limit is None or count < limit:
        page = await client.list_alerts(
            account,
            metric_code=code,
            since=since,
            start=start_ns,
            end=end_ns,
            limit=_PAGE if limit is None else min(_PAGE, limit - count),
        )
        count += len(page)
        yield page
        if not page.more or page.next == since:
            return
        since = page.next


# ---------------------------------------------------------------- new alerts


async def _follow(
    options: Options,
    account: int | str | None,
    code: str | None,
    file: Path | None,
    limit: int | None,
    *,
    scaled: bool,
) -> int | None:

    offsets = _Offsets(file)
    with interruptible():
        try:
            async with connected(options) as client:
                if code is not None:
                    await metric(client, code)
                schemas = await client.metrics.list()
                zones = {} if options.as_json else await clocks(client, schemas)
                units = Units(schemas, scaled=scaled, names=await unit_names(client))
                subscription = client.alerts.subscribe(
                    account_ids=account, metric_codes=code, since=offsets.read()
                )
                async with subscription:
                    offsets.write(subscription)
                    await _print(options, subscription, zones, units, offsets, limit)
        except asyncio.CancelledError:
            return 0  # Ctrl-C, or SIGTERM: the way to end following
    return None


async def _print(
    options: Options,
    subscription: AlertSubscription,
    zones: dict[str, ZoneTable],
    units: Units,
    offsets: _Offsets,
    limit: int | None,
) -> None:
    from tallymark_node.cli import json_output

    count = 0
    problem = ""
    try:
        while True:
            # Asking for the next alert confirms that the ones before have been printed.
            alert = await subscription.next(timeout=0 if count == limit else POLL_SECONDS)
            offsets.write(subscription)
            if count == limit:
                return
            error = subscription.error
            if (error.message if error else "") != problem:
                problem = error.message if error else ""
                click.echo(f"waiting: {problem}" if problem else "resumed", err=True)
            if alert is None:
                continue
            count += 1
            if options.as_json:
                output.document(json_output.alert(alert, units))
            else:
                output.line("  ".join(_line(alert, zones, units)))
            sys.stdout.flush()
    finally:
        offsets.write(subscription)


def _line(alert: Alert, zones: dict[str, ZoneTable], units: Units) -> list[str]:

    account, code, threshold, period, total, raised = alert_row(alert, zones, units)
    cells = [f"{raised} UTC", f"account {account}", code, threshold, f"total {total}", period]
    return [output.printable(cell) for cell in cells]


class _Offsets:
    """The file with a subscription's offsets, if the caller wants one."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._written: dict[str, int] | None = None

    def read(self) -> dict[str, int] | None:
        """Return the offsets to go on from; None (from now on) if the file doesn't exist yet.

        Raises:
            InvalidRequestError: the file can't be read, or has no offsets.
        """
        from tallymark.reading.alerts import positions_of

        if self._file is None:
            return None
        try:
            offsets = json.loads(self._file.read_bytes())
            positions_of(offsets)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, RecursionError, InvalidRequestError) as error:
            raise InvalidRequestError(f"{self._file} contains no valid offsets: {error}") from error
        if not isinstance(offsets, dict):
            raise InvalidRequestError(f"{self._file} contains no valid offsets")
        return offsets

    def write(self, subscription: AlertSubscription) -> None:
        """Write changed offsets atomically, so that readers see either the old or the new offsets."""
        if self._file is None:
            return
        offsets = subscription.offsets()
        if offsets == self._written:
            return
        draft = self._file.with_name(f"{self._file.name}.{os.getpid()}.tmp")
        try:
            draft.write_text(json.dumps(offsets) + "\n", encoding="ascii")
            draft.replace(self._file)
        except OSError as error:
            raise InvalidRequestError(f"can't write {self._file}: {error}") from error
        self._written = offsets


# ---------------------------------------------------------------- output


def alert_row(alert: Alert, zones: dict[str, ZoneTable], units: Units) -> tuple[str, ...]:
    """Return an alert as the cells of `ALERT_COLUMNS`, with its period in the metric's zone, if known."""
    measure = measure_of(units.of(alert.metric_code), units.name_of(alert.metric_code))
    value = amount_text(alert.threshold_value, measure)
    zone = zones.get(alert.metric_code)
    if alert.runs_out_at is not None:
        runs_out = output.day(to_ns(alert.runs_out_at), zone)
        threshold = f"{alert.threshold_code}: runs out about {runs_out} (estimate)"
    elif alert.last_multiple > 1 or alert.first_multiple != alert.last_multiple:
        reached = amount_text(alert.threshold_value * alert.last_multiple, measure)
        threshold = f"{alert.threshold_code} ({reached}, every {value})"
    else:
        threshold = f"{alert.threshold_code} ({value})"
    if alert.cap is not None:
        threshold += f" of the cap {alert.cap}" + (
            "" if alert.cap_value is None else f" for {alert.cap_value}"
        )
    if alert.left is not None:
        threshold += f", {amount_text(alert.left, measure)} left"
    return (
        alert.account,
        alert.metric_code,
        threshold,
        output.span(alert.period.start_ns, alert.period.end_ns, zone).removesuffix(" (UTC)"),
        amount_text(alert.value_at_cross, measure),
        f"{alert.triggered_at:%Y-%m-%d %H:%M:%S}",
    )
