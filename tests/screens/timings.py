"""Measure the screens over much usage: `python -m tests.screens.timings [EVENTS]`.

Each screen is opened with an empty cache.
"""

import asyncio
import statistics
import sys
import time

import numpy as np

from tallymark import AggType, AsyncClient, MetricSchema, PeriodType
from tallymark_bench.harness import measured_server

from .browser import browser
from .sample import DAY

ACCOUNTS, DAYS, CALL, ROUNDS = 10_000, 60, 100_000, 3
SCREENS = ["overview", "customers", "log", "accounts/7", "metrics/tokens"]
# Notes when the heading is there, when the first figures are, and when all are.
WATCH = """window.marks = {}; new MutationObserver(() => {
    if (document.querySelector("h1")) marks.first ??= performance.now();
    if (document.querySelector("[data-live] > div:not(.waiting)")) marks.figure ??= performance.now();
    if (document.querySelector("main:not([aria-busy])")) marks.all ??= performance.now();
}).observe(document, { subtree: true, childList: true, attributes: true });"""


async def fill(client, events):
    """Send events of all accounts, in the order of their times."""
    await client.metrics.create(
        MetricSchema(code="tokens", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    )
    rng, first_ns, step_ns = np.random.default_rng(0), time.time_ns() - DAYS * DAY, DAYS * DAY // events
    for first in range(0, events, CALL):
        times = first_ns + np.arange(first, first + CALL) * step_ns
        await client.ingest_columns(
            "tokens",
            account_ids=rng.integers(ACCOUNTS, size=CALL),
            values=rng.integers(1_000, size=CALL),
            timestamps_ns=times,
        )
    await client.query(None, "tokens", (first_ns, time.time_ns()))  # everything is folded


async def main(events):
    """Print the medians of each screen."""
    with measured_server.fresh() as server:
        async with AsyncClient([server.address], timeout=120) as client, browser() as page:
            await fill(client, events)
            await page.call("Network.setCacheDisabled", cacheDisabled=True)
            await page.call("Page.addScriptToEvaluateOnNewDocument", source=WATCH)
            for screen in SCREENS:
                found = []
                for _ in range(ROUNDS):
                    await page.load("about:blank")
                    page.bytes = 0
                    await page.load(f"http://{server.api}/#/{screen}")
                    await page.settled()
                    found.append(
                        [*await page.run("[marks.first, marks.figure, marks.all]"), page.bytes / 1_000]
                    )
                heading, first, whole, size = map(statistics.median, zip(*found, strict=True))
                print(
                    f"{screen:16} heading {heading:5.0f} ms, first figures {first:5.0f} ms, all figures "
                    f"{whole:5.0f} ms, {size:4.0f} KB"
                )
            assert page.errors == []


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]) if sys.argv[1:] else 100_000_000))
