"""Measures what `tallymark.testing` costs a test: starting and stopping, and 14 months of closed bills."""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

from tallymark import Event
from tallymark.testing import Server

_MONTHS: Final = 14
_DEFINITIONS: Final = """
[metrics.calls]
aggregation = "sum"
period = "calendar"

[features.api]
draws = ["calls"]

[plans.free]
default = true
features.api = 100

[plans.pro]
features.api = { amount = 1000, rollover = { max = 2000, months = 3 } }
"""


def _empty_test(definitions: Path) -> None:
    with Server(definitions):
        pass


def _months_test(definitions: Path) -> None:
    with Server(definitions, start="2027-01-15", close_after_days=3) as server:
        server.client.subscribe("acme", "pro")
        for _ in range(_MONTHS):
            server.client.track(Event("acme", "calls", 600))
            server.advance(months=1)
        server.advance(days=4)
        bills = server.client.bills(("2027-02-01T00:00:00Z", "2028-04-01T00:00:00Z"), account="acme")
        if (found := [(one.state, one.usage[0].total) for one in bills]) != [("closed", 600)] * _MONTHS:
            raise RuntimeError(f"the bills are wrong: {found}")


def _seconds(test: Callable[[Path], None], definitions: Path) -> float:
    began = time.perf_counter()
    test(definitions)
    return time.perf_counter() - began


@click.command(help=__doc__)
@click.option("--runs", default=10, type=click.IntRange(1), show_default=True)
def main(runs: int) -> None:
    """Print the first server's seconds, and the median and the range of the others."""
    with tempfile.TemporaryDirectory() as folder:
        definitions = Path(folder, "tallymark.toml")
        definitions.write_text(_DEFINITIONS, encoding="utf-8")
        click.echo(f"the first server: {_seconds(_empty_test, definitions):.2f} s")
        for name, test in (("each further server", _empty_test), (f"{_MONTHS} months", _months_test)):
            found = [_seconds(test, definitions) for _ in range(runs)]
            click.echo(f"{name}: {statistics.median(found):.2f} s ({min(found):.2f} to {max(found):.2f})")


if __name__ == "__main__":
    main()
