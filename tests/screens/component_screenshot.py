"""Take the manual's picture of the usage component: `make screenshots`."""

import asyncio
import tempfile

from .browser import browser
from .customer_scene import fill, other_site, serving, settings_of, shown
from .screenshots import FOLDER


async def take(path):
    """Write the picture."""
    with tempfile.TemporaryDirectory() as data:
        async with (
            other_site() as site,
            serving(settings_of(data, api_origins=site.origin)) as (client, base),
            browser() as page,
        ):
            await fill(client)
            site.files["/site.css"] += "body { margin: 20px; }"
            await site.show(
                page,
                f'<script type="module" src="{base}/tallymark-usage.js"></script>'
                f'<tallymark-usage token="{await client.keys.token("acme")}" upgrade-url="/"'
                """ counts='{"seats": 3}'></tallymark-usage>""",
            )
            await shown(page, "Team")
            await page.screenshot(path, 900, 1_236, is_whole=False)


if __name__ == "__main__":
    asyncio.run(take(FOLDER / "usage-component.png"))
