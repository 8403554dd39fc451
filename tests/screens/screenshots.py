"""Take the screenshots of the README from the made-up usage of `sample`: `make screenshots`."""

import asyncio
import tempfile
from pathlib import Path

from tallymark import AsyncClient
from tallymark_node import dev
from tallymark_node.config import Settings

from . import sample
from .browser import browser

FOLDER = Path(__file__).parents[2] / "docs" / "images"
SCREENS = {
    "overview": ("overview?metric=tokens", "light"),
    "customer": (f"accounts/{sample.ACCOUNTS[0]}", "dark"),
}


async def take(folder):
    """Write the pictures into a folder."""
    with tempfile.TemporaryDirectory() as data:
        async with (
            dev.running(Settings(port=0, data_dir=data)) as node,
            AsyncClient(node.address) as client,
            browser() as page,
        ):
            await sample.fill(client)
            for name, (screen, theme) in SCREENS.items():
                await page.go(f"http://{node.api_address}/#/{screen}")
                await page.screenshot(folder / f"{name}.png", 1360, 900, theme, is_whole=False)


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    asyncio.run(take(FOLDER))
