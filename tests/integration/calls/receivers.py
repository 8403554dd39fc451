"""Who gets what the service sends: a webhook's endpoint for alerts, and an address for usage that keeps what
it got.
"""

import asyncio
import json
import random
from collections import defaultdict

from aiohttp import web
from webhook_receivers import Receiver

ALERTS_PORT = 7500


class UsageAddress:
    """Takes reports of a sender, and adds up each one once. Some answers are lost, and some requests fail.

    Attributes:
        sums: by account and hour, as the reports name them.
        repeats: reports that have come again.
        is_reliable: whether nothing fails any more.
    """

    def __init__(self, seed: int) -> None:
        self.sums: dict[tuple[str, str], int] = defaultdict(int)
        self.repeats = 0
        self.is_reliable = False
        self._known: set[tuple[str, str]] = set()
        self._rng = random.Random(seed)

    async def handle(self, request: web.Request) -> web.Response:
        """Take a report."""
        report = json.loads(await request.read())
        fault = "" if self.is_reliable else self._rng.choice(["before", "after", "500", *[""] * 200])
        if fault == "before":
            assert request.transport is not None
            request.transport.abort()
        elif fault == "500":
            return web.Response(status=500)
        name = report["source"], report["id"]
        if name in self._known:
            self.repeats += 1
        elif fault != "before":
            self._known.add(name)
            self.sums[report["subject"], report["data"]["from"]] += int(report["data"]["value"])
        if fault == "after":
            assert request.transport is not None
            request.transport.abort()
        return web.Response(status=204)


class Receivers:
    """A web server for both, at `/alerts` and `/usage`."""

    def __init__(self, host: str, seed: int) -> None:
        self.alerts = Receiver("mixed", "", seed, fraction=0.1)
        self.usage = UsageAddress(seed)
        self.url = f"http://{host}:{ALERTS_PORT}"
        self._host = host
        self._runner: web.AppRunner | None = None

    async def start(self) -> None:
        """Listen."""
        app = web.Application()
        app.router.add_post("/alerts", self.alerts.handle)
        app.router.add_post("/usage", self.usage.handle)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, self._host, ALERTS_PORT, reuse_address=True).start()

    async def close(self) -> None:
        """Stop at once."""
        if self._runner is not None:
            await self._runner.cleanup()
            await asyncio.sleep(0)
