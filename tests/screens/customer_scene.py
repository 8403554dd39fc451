"""A product with seats, credits and caps on a test clock, and the customer's site that shows its usage."""

import asyncio
import datetime as dt
import json
from contextlib import asynccontextmanager

from aiohttp import web
from aiohttp.test_utils import TestServer

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Draw,
    Event,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
    Unit,
)
from tallymark_node import dev
from tallymark_node.config import Settings

ADMIN = "an administrator's key for tests"
START = dt.datetime(2027, 2, 10, tzinfo=dt.UTC)  # acme subscribes, so its months start on the 10th
NOW = dt.datetime(2027, 3, 24, 12, tzinfo=dt.UTC)
SCRIPT = "<img src=x onerror=alert(1)>"
USAGE = "document.querySelector('tallymark-usage')"
# Credits on each day from March 10 to 24: 6,500 in all.
CREDITS = [310, 420, 380, 120, 90, 450, 520, 480, 610, 570, 240, 180, 760, 820, 550]
MEMBERS = ["ann", "bob", "cho"]


def settings_of(folder, **more):
    """Return the settings of a server whose clock starts at `START`."""
    return Settings(
        **{"port": 0, "data_dir": str(folder), "admin_key": ADMIN, "test_clock": START.isoformat(), **more}
    )


@asynccontextmanager
async def serving(settings):
    """Return an administrator's client of a new server, and the address of its API."""
    async with dev.running(settings) as node, AsyncClient(node.address, key=ADMIN) as client:
        yield client, f"http://{node.api_address}"


async def define(client):
    """Create the metrics, features and plans."""
    for code, name in (("tokens", "AI usage"), ("exports", "Exports")):
        await client.metrics.create(
            MetricSchema(code=code, name=name, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
    for feature in (
        Feature("credits", [Draw("tokens")], name="AI credits", unit=Unit("credits"), description="margin"),
        Feature("exports", [Draw("exports")], name="Exports"),
        Feature("seats", name="Members"),
        Feature("sso", name="Single sign-on"),
        Feature("unreleased", name="Unreleased"),
    ):
        await client.features.create(feature)
    caps = [Cap("daily", 1_000, "day"), Cap("member", 400, "day", per="member", if_missing="share")]
    team = {
        "credits": Allowance(2_000, per_seat=True, caps=caps),
        "exports": Allowance(100, limit="soft"),
        "seats": Allowance(1, per_seat=True),
        "sso": Allowance(None),
    }
    free = {"credits": Allowance(500), "seats": Allowance(3)}
    await client.plans.create(Plan("team", team, name="Team", description="margin"))
    await client.plans.create(Plan("free", free, name="Free", default=True))


async def fill(client):
    """Let acme, with 5 seats, use 6,500 of 10,000 credits and 120 of 100 exports by `NOW`. kiwi is on the
    free plan.
    """
    await define(client)
    await client.subscribe("acme", "team", quantity=5)
    await client.advance_clock(to=NOW)
    days = [NOW.replace(day=day, hour=11) for day in range(10, 25)]
    events = [Event("acme", "tokens", 4_200, NOW.replace(month=2)), Event("kiwi", "tokens", 77)]
    events += [Event("acme", "tokens", value, at) for at, value in zip(days[:-1], CREDITS, strict=False)]
    events += [
        Event("acme", "tokens", value, properties={"member": name})
        for name, value in zip(MEMBERS, (340, 150, 60), strict=True)
    ]
    events += [Event("acme", "exports", 4 + 4 * (index % 3), at) for index, at in enumerate(days)]
    assert (await client.ingest(events)).ok


class Site:
    """The team's own site.

    Attributes:
        files: its pages and scripts by path: text, or a function that returns the text.
        policy: the Content-Security-Policy of its pages.
    """

    def __init__(self):
        self.origin, self.files, self.policy = "", {}, ""

    async def respond(self, request):
        """Return a file."""
        found = self.files.get(request.path, "")
        kind = {"js": "text/javascript", "css": "text/css"}.get(request.path.rpartition(".")[2], "text/html")
        text = found if isinstance(found, str) else await found()
        return web.Response(text=text, content_type=kind, headers={"Content-Security-Policy": self.policy})

    async def show(self, page, body):
        """Open a page with a body."""
        self.files["/"] = (
            '<!doctype html><html lang="en"><meta charset="utf-8"><title>Billing</title>'
            f'<link rel="stylesheet" href="/site.css"><main>{body}</main>'
        )
        await page.load(f"{self.origin}/")


@asynccontextmanager
async def other_site():
    """Return a site. For a browser, localhost is another site than 127.0.0.1, where the server listens."""
    site, application = Site(), web.Application()
    site.files["/site.css"] = (
        ":root { color-scheme: light dark; background: Canvas; font-family: sans-serif; }"
    )
    application.router.add_get("/{path:.*}", site.respond)
    async with TestServer(application) as server:
        site.origin = f"http://localhost:{server.port}"
        yield site


async def until(page, expression):
    """Return the value of an expression once it is truthy."""
    async with asyncio.timeout(60):
        while not (found := await page.run(expression)):
            await page.run("new Promise(requestAnimationFrame)")
    return found


async def shown(page, words=""):
    """Return the component's text, with single spaces, once it has some words."""
    text = f"({USAGE}?.shadowRoot?.firstChild.innerText ?? '').replace(/\\s+/g, ' ')"
    try:
        return await until(page, f"{text}.includes({json.dumps(words)}) && {text}")
    except TimeoutError:
        raise AssertionError(f"no {words!r} in {await page.run(text)!r}") from None


async def press(page, label):
    """Click the component's button with an accessible name."""
    await page.run(f"{USAGE}.shadowRoot.querySelector('[aria-label={json.dumps(label)}]').click()")


async def violations(page):
    """Return what axe finds, and any sideways scrolling, in both themes and at two widths."""
    found = []
    for width, theme in ((1_280, "light"), (360, "dark")):
        await page.resize(width, theme=theme)
        found += await page.violations()
        if await page.run("document.documentElement.scrollWidth > innerWidth"):
            found.append(f"the page scrolls sideways at {width} px")
    return found
