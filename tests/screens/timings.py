"""Measure the screens over much usage: `python -m tests.screens.timings [EVENTS]`.

With `--spend`, the accounts call models, and draw on the feature that `tallymark rates` writes.
Each screen is opened with an empty cache, and from another screen.
"""

import argparse
import asyncio
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from tallymark import AggType, AsyncClient, MetricSchema, PeriodType
from tallymark_bench.harness import measured_server
from tallymark_protocol.periods.instants import from_ns, to_ns

from .browser import browser
from .sample import DAY

ACCOUNTS, DAYS, CALL, ROUNDS = 10_000, 60, 100_000, 3
SCREENS = ["overview", "customers", "log", "accounts/7", "metrics/tokens"]
MODELS = ["gpt-5.4-mini", "gpt-5.4", "claude-sonnet-4-5", "claude-haiku-4-5"]
# Notes when the heading is there, when the first figures are, and when all are.
WATCH = """window.marks = {}; new MutationObserver(() => {
    if (document.querySelector("h1")) marks.first ??= performance.now();
    if (document.querySelector("[data-live] > div:not(.waiting)")) marks.figure ??= performance.now();
    if (document.querySelector("main:not([aria-busy])")) marks.all ??= performance.now();
}).observe(document, { subtree: true, childList: true, attributes: true });"""
FOLLOW = """new Promise((done) => {
    const [began, former] = [performance.now(), document.querySelector("main")];
    new MutationObserver(() => {
        const main = document.querySelector("main:not([aria-busy])");
        if (main && main !== former) done(performance.now() - began);
    }).observe(document, { subtree: true, childList: true, attributes: true });
    location.hash = "#/%s";
})"""
SLOWEST = """performance.getEntriesByType("resource").filter(({ name }) => name.includes("/v1/"))
    .sort((one, other) => other.duration - one.duration).slice(0, 8)
    .map(({ name, startTime, duration }) =>
      `  ${Math.round(duration)} ms from ${Math.round(startTime)}: ${name.slice(location.origin.length)}`)"""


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


def define_rates(address):
    """Apply the file that `tallymark rates` writes."""
    program = Path(sys.executable).with_name("tallymark")
    with tempfile.TemporaryDirectory() as folder:
        for words in ["rates", *MODELS, "--budget", "5", "--dimension", "member"], ["apply", "--yes"]:
            subprocess.run(
                [program, "--server", address, *words], cwd=folder, check=True, stdout=subprocess.DEVNULL
            )


async def fill_spend(client, events):
    """Send model calls of all accounts for two months of the test clock. Return the second month's name."""
    first_ns, end_ns = to_ns("2040-01-01T00:00:00Z"), to_ns("2040-03-01T00:00:00Z")
    names = np.array([f"customer-{number}" for number in range(ACCOUNTS)])
    rng, size = np.random.default_rng(0), events * DAY // (end_ns - first_ns) // 2
    for day_ns in range(first_ns, end_ns, DAY):
        await client.advance_clock(to=from_ns(day_ns + DAY))
        accounts, models, members = (
            rng.choice(one, size).tolist() for one in (names, MODELS, ["ann", "bob", "cho"])
        )
        for half, metric in enumerate(("ai_input_tokens", "ai_output_tokens")):
            await client.ingest_columns(
                metric,
                account_ids=accounts,
                values=rng.integers(10_000, size=size),
                timestamps_ns=day_ns + (half * size + np.arange(size)) * (DAY // 2 // size),
                properties={"model": models, "priced_as": models, "member": members},
            )
    await client.spend(None, "ai", "2040-01", billed=True)  # waits for the recounts of the late events
    return "2040-02"


async def spend_screens(client, month):
    """Print how long a month's spend by model takes, and return the screens with that month's spend."""
    for _ in range(ROUNDS):
        began = time.perf_counter()
        found = await client.spend(None, "ai", month, group_by=["model"])
        print(f"spend by model: {1_000 * (time.perf_counter() - began):5.0f} ms, ${found.used / 10**9:,.2f}")
    return [f"{screen}?period={month}" for screen in ("overview", "spend", "bills")]


async def from_another_screen(page, screen):
    """Return the milliseconds from following a link until a screen has all its figures."""
    for target in ("keys", screen):
        took = await page.run(FOLLOW % target)
    return took


async def main(events, *, is_spend):
    """Print the medians of each screen."""
    settings = {"test_clock": "2039-12-30T00:00:00Z"} if is_spend else {}
    with measured_server.fresh(**settings) as server:
        async with AsyncClient([server.address], timeout=120) as client, browser() as page:
            screens = SCREENS
            if is_spend:
                await asyncio.to_thread(define_rates, server.address)
                screens = await spend_screens(client, await fill_spend(client, events or 1_000_000))
            else:
                await fill(client, events or 100_000_000)
            await page.call("Network.setCacheDisabled", cacheDisabled=True)
            await page.call("Page.addScriptToEvaluateOnNewDocument", source=WATCH)
            for screen in screens:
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
                    f"{screen:24} heading {heading:5.0f} ms, first figures {first:5.0f} ms, all figures "
                    f"{whole:5.0f} ms, {size:4.0f} KB"
                )
                print(*await page.run(SLOWEST), sep="\n")
                times = [await from_another_screen(page, screen) for _ in range(ROUNDS)]
                print(f"{screen:24} from another screen: all figures {statistics.median(times):5.0f} ms")
            assert page.errors == []


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("events", type=int, nargs="?")
    parser.add_argument("--spend", action="store_true")
    arguments = parser.parse_args()
    asyncio.run(main(arguments.events, is_spend=arguments.spend))
