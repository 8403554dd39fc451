"""A container with 512 MB carries a business with many accounts for 100 days, and refuses nothing.

With `-s` the test prints the figures of the guide "Size a server".
"""

import asyncio
import csv
import io
import json
import sys
import threading
import time
from pathlib import Path

import aiohttp
import pytest
from ai_business import FEATURE, FIRST_DAY, RATES, Business, customer
from deployment import PORT
from tests.screens.browser import browser

from tallymark import AsyncClient
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.system.memory import MIB
from tallymark_runtime.system.memory_guard import unreclaimable_bytes
from tallymark_store.capacity.memory_use import UNSPILLABLE

pytestmark = [pytest.mark.release, pytest.mark.timeout(7_200)]

DAYS = 100
# By the business's age, the month that has just ended. The subscribers' first bills end in February.
CLOSINGS = {61: "2027-02", 92: "2027-03"}
SCREENS = ["overview", "customers", "spend", "balances", "alerts", "cluster", f"accounts/{customer(0)}"]
SECONDS = 1_800
PEAK_BYTES_MAX = 448 * MIB  # the rest is for code, the kernel and its sockets
REQUESTS = """performance.getEntriesByType("resource").filter(({ name }) => name.includes("/v1/"))
    .map(({ name, responseStatus }) => [name, responseStatus])"""


class Watched:
    """A server, and the peak of the memory that the kernel can't take back from its process."""

    def __init__(self, url, pid):
        self.url, self.peak_bytes = url, 0
        self._status = Path(f"/proc/{pid}/status")

    async def measure(self, name, work):
        is_over, began = threading.Event(), time.perf_counter()

        def watch():
            peak = 0
            while not is_over.wait(0.02):
                peak = max(peak, unreclaimable_bytes(self._status.read_text()))
            return peak

        watching = asyncio.ensure_future(asyncio.to_thread(watch))
        try:
            return await work
        finally:
            is_over.set()
            self.peak_bytes = max(self.peak_bytes, peak := await watching)
            print(f"{name}: peak {peak // MIB} MiB, {time.perf_counter() - began:.0f} s", flush=True)

    async def command(self, *words):
        """Run the command, and return its output."""
        program = Path(sys.executable).with_name("tallymark")
        process = await asyncio.create_subprocess_exec(
            program,
            "--server",
            self.url,
            *words,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        output, errors = await process.communicate()
        assert process.returncode == 0, errors.decode()
        return output.decode()

    async def kept_bytes(self):
        """Return the bytes of the state that can't spill, by kind. The server must be refusing nothing."""
        async with aiohttp.ClientSession() as session, session.get(f"{self.url}/v1/cluster") as response:
            text = await response.text()
        assert "memory is full" not in text, text
        kinds, _ = json.JSONDecoder().raw_decode(text, text.rindex("{", 0, text.index('"dimension_values"')))
        return {kind: kinds[kind] for kind in UNSPILLABLE}


async def check_requests(page):
    statuses = dict(await page.run(REQUESTS))
    assert statuses
    failed = {name: status for name, status in statuses.items() if status != 200}
    assert failed == {}, await page.run("document.body.innerText")


async def open_screens(url, month):
    async with browser() as page:
        for screen in (*SCREENS, f"bills?period={month}"):
            await page.load("about:blank")
            await page.run(f"location.href = {json.dumps(f'{url}/#/{screen}')}")
            await page.settled(SECONDS)
            await check_requests(page)
            if screen == "spend":
                await page.click("member")
                await check_requests(page)


async def end_month(server, month, subscribers):
    await server.measure(f"the screens, with {month} open", open_screens(server.url, month))
    before = await server.measure("its export", server.command("export", month, "--feature", FEATURE))
    await server.measure("its closing", server.command("bills", "close", month))
    after = await server.measure(
        "its export when closed", server.command("export", month, "--feature", FEATURE)
    )
    usage = await server.measure("the export of its usage", server.command("export", month))
    for export in (before, after, usage):
        accounts = {row["account"] for row in csv.DictReader(io.StringIO(export))}
        assert accounts >= set(map(customer, range(subscribers)))


async def live(server, *, subscribers, sign_ups):
    async with AsyncClient(server.url, timeout=SECONDS) as client:
        business = Business(client, subscribers=subscribers, sign_ups_a_day=sign_ups // DAYS)
        await business.define()
        for days in (*CLOSINGS, DAYS):
            await server.measure(f"until day {days}", business.live_until(days))
            if days in CLOSINGS:
                await end_month(server, CLOSINGS[days], subscribers)
            kept, accounts = await server.kept_bytes(), subscribers + sign_ups * days // DAYS
            by_kind = {kind: size // accounts for kind, size in kept.items() if size > MIB}
            print(f"kept: {sum(kept.values()) // MIB} MiB; bytes for each account: {by_kind}", flush=True)
        for code in RATES:
            assert (await client.query(None, code, ALL_TIME)).total == business.tokens[code]
        spend = await client.spend(
            customer(0),
            FEATURE,
            (FIRST_DAY.replace(hour=0), FIRST_DAY.replace(year=2028, hour=0)),
            group_by=["member"],
        )
        assert {row.group["member"]: row.used for row in spend.rows} == business.spent
    assert server.peak_bytes < PEAK_BYTES_MAX


@pytest.mark.parametrize(
    ("subscribers", "sign_ups"), [(50_000, 0), (1_000, 300_000)], ids=["subscribers", "sign_ups"]
)
async def test_a_business_lives_in_512_mb(host, subscribers, sign_ups):
    arguments = "--api-port", str(PORT), "--test-clock", FIRST_DAY.date().isoformat()
    host.deploy("dev", *arguments)
    await host.wait_healthy()
    server = Watched(f"http://127.0.0.1:{host.port}", host.running_state()["Pid"])
    await live(server, subscribers=subscribers, sign_ups=sign_ups)
    assert not host.running_state()["OOMKilled"]
    assert b"Traceback" not in host.container.logs()
