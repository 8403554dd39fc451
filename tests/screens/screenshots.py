"""Take the screenshots of the README from the made-up usage of `tallymark demo`: `make screenshots`."""

import asyncio
import datetime as dt
import tempfile
from pathlib import Path

from tallymark import AsyncClient, Feature
from tallymark_node import dev
from tallymark_node.cli.demo import service
from tallymark_node.config import Settings
from tallymark_protocol.periods.instants import to_ns

from .browser import browser

FOLDER = Path(__file__).parents[2] / "docs" / "images"
NOW = dt.datetime(2026, 11, 19, 14, tzinfo=dt.UTC)  # within a month, so that estimates have something to say
# The pictures have no note about their clock. Inter, if it is installed, resembles a desktop's font more than
# a server's fonts do.
DRESS = """document.body.style.fontFamily = "Inter, system-ui";
    document.querySelector(".test-clock").hidden = true;
    document.activeElement.blur()"""


async def fill(client):
    """Store the demo. Its first account also gets a switch and seats, and a cap refuses it."""
    await service.fill(client, to_ns(NOW))
    for code, name in (("audit_log", "Audit log"), ("members", "Seats"), ("sso", "Single sign-on")):
        await client.features.create(Feature(code, name=name))
    await client.grant(service.CAPPED, "members", 25, every="month")
    await client.grant(service.CAPPED, "sso", None)
    assert not await client.take(
        service.CAPPED, "tokens", 750_000, properties={"member": "ada", "model": "small"}
    )


async def take(folder):
    """Write the pictures into a folder."""
    with tempfile.TemporaryDirectory() as data:
        async with (
            dev.running(Settings(port=0, data_dir=data, test_clock=NOW.isoformat())) as node,
            AsyncClient(node.address, timeout=120) as client,
            browser() as page,
        ):

            async def picture(name, theme):
                await page.run(DRESS)
                await page.screenshot(folder / f"{name}.png", 1360, 900, theme, is_whole=False)

            await fill(client)
            await page.resize(1360, 900)
            base = f"http://{node.api_address}/#"
            await page.go(f"{base}/overview")
            await picture("overview", "light")
            await page.go(f"{base}/accounts/{service.CAPPED}")
            await picture("customer", "dark")
            await page.go(f"{base}/plans/pro")
            await page.click("What if…")
            await page.text_with("Nothing is changed")
            await page.fill(f"{service.FEATURE} amount", str(service.PRO.tokens // 2))
            await page.click("Replay")
            await page.text_with("would have been worse off")
            await picture("what-if", "light")


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    asyncio.run(take(FOLDER))
