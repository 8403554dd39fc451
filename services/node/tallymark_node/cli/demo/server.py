"""The part of `tallymark demo` that both demos share: the server, the table of alerts, and the closing hints.

`service` shows a fictional service, and `git_history` shows a git repository's history.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from tallymark import AsyncClient, MetricSchema, internal
from tallymark_node import output
from tallymark_node.cli.common import Units, clocks
from tallymark_node.cli.launcher import until
from tallymark_node.cli.querying.alerts import ALERT_COLUMNS, alert_row, read_alerts
from tallymark_node.config import load

ALERTS_SHOWN: Final = 6
ALERTS_READ_MAX: Final = 50_000
_BAR_WIDTH: Final = 30


class ServerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of the demo's server."""

    port: int = 0  # 0: a free one
    api_port: int | None = None  # None: as `tallymark dev` chooses it
    data_dir: str | None = None  # None: a temporary folder
    stay: bool = False  # keep the server up until told to stop
    timeout: float = 30.0  # seconds for each request


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """How a demo has ended, and what it suggests while its server stays up."""

    status: int  # of the process
    commands: Sequence[str]  # of `tallymark`, without --server
    screen: str  # the part of its address behind "#/"
    screen_content: str  # what the screen shows


async def serve(
    options: ServerOptions,
    subject: str,
    show: Callable[[AsyncClient], Awaitable[Outcome | None]],
    stop: asyncio.Event,
    report: Callable[[str], None],
) -> int:
    """Start a server, call `show`, and with `stay` wait.

    Return the exit status. `show` returns None if it was stopped.
    """
    from tallymark_node import dev  # imported late, because the servers' modules take a second

    with tempfile.TemporaryDirectory(prefix="tallymark-demo-") as temporary:
        given = {
            "port": options.port,
            "api_port": options.api_port,
            "data_dir": options.data_dir or temporary,
        }
        settings = load(None, {}, given)
        async with dev.running(settings, report) as node:
            output.line(f"a server runs at {node.address}; metering {subject}")
            async with internal.without_amount_warnings(
                AsyncClient([node.address], timeout=options.timeout)
            ) as client:
                outcome = await show(client)
            if outcome is None:
                return 0
            if not options.stay:
                output.line(
                    "The server stops when the demo ends. To keep a server running, run `tallymark demo` in "
                    "a terminal, or `tallymark dev`."
                )
                return outcome.status
            output.line("Try more queries in another terminal:")
            for command in outcome.commands:
                output.line(f"  {_program()} --server {node.address} {command}")
            output.line(f"See it in a browser, {outcome.screen_content}:")
            output.line(f"  http://{node.api_address}/#/{outcome.screen}")
            output.line("the server stays up until Ctrl-C")
            sys.stdout.flush()
            return await until(stop, node.failed) or outcome.status


def _program() -> str:
    is_off_path = shutil.which("tallymark") is None and Path(sys.argv[0]).name == "tallymark"
    return sys.argv[0] if is_off_path else "tallymark"


def bar(value: int, *, most: int) -> str:
    """Return a bar of a chart whose largest value is `most`."""
    return "█" * (-(-value * _BAR_WIDTH // most) if most > 0 and value > 0 else 0)


async def show_alerts(client: AsyncClient, schemas: list[MetricSchema]) -> None:
    """Print the number of alerts, and some of them."""
    alerts = [alert async for alert in read_alerts(client, ALERTS_READ_MAX)]
    zones = await clocks(client, schemas)
    # Show the latest periods first, and in each the highest values first.
    alerts.sort(key=lambda alert: (-alert.period.start_ns, -alert.value_at_cross, alert.id))
    at_least = "at least " if len(alerts) >= ALERTS_READ_MAX else ""
    crossed = "1 threshold was crossed" if len(alerts) == 1 else f"{len(alerts):,} thresholds were crossed"
    some = "; showing the latest months" if len(alerts) > ALERTS_SHOWN else ""
    output.table(
        ALERT_COLUMNS,
        [alert_row(alert, zones, Units(schemas, scaled=False)) for alert in alerts[:ALERTS_SHOWN]],
        title=f"Alerts: {at_least}{crossed} in a month{some}",
        numbers={0, 4},
    )
