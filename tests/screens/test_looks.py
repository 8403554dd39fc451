"""Every screen, full and empty, at four widths and in both themes: nothing is cut, overlaps, is faint, or
scrolls sideways.
"""

import asyncio
import itertools
import json
import subprocess
from pathlib import Path
from urllib.parse import quote

import pytest

from tallymark import AsyncClient
from tallymark_node import dev
from tallymark_node.cli.demo import git_history, git_log
from tallymark_node.config import Settings
from tallymark_protocol.periods.boundaries import ALL_TIME

from . import component_screenshot, sample, screenshots
from .browser import browser

pytestmark = pytest.mark.ci

ADMIN = "an administrator's key for tests"
FLAWS = Path(__file__).with_name("flaws.js").read_text()
LOOKS = list(itertools.product((360, 768, 1_280, 2_560), ("light", "dark")))
ACCOUNT = sample.ACCOUNTS[0]
SCREENS = [
    "overview",
    "spend",
    "balances",
    "customers",
    "log",
    "alerts",
    "plans",
    "files",
    "senders",
    "webhooks",
    "operations",
    "keys",
    "cluster",
    f"accounts/{ACCOUNT}",
]
OF_USAGE = ["metrics/tokens", f"accounts/{ACCOUNT}/tokens", f"events?account={ACCOUNT}"]
OF_PLANS = ["plans/team", "bills", f"accounts/{sample.ACCOUNTS[1]}", f"bills/{sample.ACCOUNTS[1]}"]
CLOSE = "document.querySelector('dialog')?.close()"
OPENERS = "[...document.querySelectorAll('[data-opens]')]"
UNFOLD = (
    "document.querySelectorAll('details:not(.arrival), .arrival:first-child')"
    ".forEach((one) => { one.open = true; })"
)


async def flaws_of(page):
    """Return the flaws of the page that is open, each with the width and the theme."""
    found = []
    await page.run(UNFOLD)
    for width, theme in LOOKS:
        await page.resize(width, theme=theme)
        found += [f"{width} px, {theme}: {flaw}" for flaw in await page.run(FLAWS)]
    return found


async def opened(page):
    """Wait until the dialog that is open has its content."""
    while await page.run("document.querySelector('dialog [aria-busy]') !== null"):
        await page.settled()


async def open_dialog(page, name):
    """Open a dialog in place of any other, by the text or the id of its button."""
    await page.run(CLOSE)
    await page.run(
        f"{OPENERS}.find((one) => [one.textContent, one.dataset.opens].includes({json.dumps(name)})).click()"
    )
    await opened(page)


async def each_dialog(page):
    """Open a dialog of each kind in turn, and yield its id."""
    found = await page.run(
        f"{OPENERS}.map((one) => [one.closest('section').firstChild.textContent, one.textContent, "
        "one.dataset.opens])"
    )
    for name in {(section, text): name for section, text, name in found}.values():
        await open_dialog(page, name)
        yield name
    await page.run(CLOSE)


async def violations_of(page):
    """Return what axe finds, and the flaws, on a dark phone and on a light desk."""
    found = []
    await page.run(UNFOLD)
    for width, theme in ((390, "dark"), (1_280, "light")):
        await page.resize(width, theme=theme)
        found += [f"{width} px, {theme}: {one}" for one in await page.violations() + await page.run(FLAWS)]
    return found


async def check_looks(page, node, addresses):
    """Check that some pages have neither flaws nor errors."""
    flaws = []
    for address in addresses:
        await page.load(f"http://{node.api_address}/{address}")
        await page.settled()
        assert not await page.run("document.querySelector('main p.bad:not(:empty)')?.textContent"), address
        flaws += [f"{address:.40}, {flaw}" for flaw in await flaws_of(page)]
    assert not flaws, "\n".join(flaws)
    assert page.errors == []


@pytest.fixture
async def world(tmp_path):
    """Return a server, a client and a tab."""
    settings = Settings(port=0, data_dir=str(tmp_path / "data"), admin_key=ADMIN, webhook_allow_private=True)
    async with (
        dev.running(settings) as node,
        AsyncClient(node.address, key=ADMIN) as client,
        browser() as page,
    ):
        yield node, client, page


async def test_every_empty_screen_looks_right(world):
    node, client, page = world
    await check_looks(page, node, [f"#/{screen}" for screen in SCREENS])
    await client.keys.require()
    await page.call("Page.reload")
    await page.text_with("Sign in")
    assert await flaws_of(page) == []


async def test_every_full_screen_looks_right(world, unused_tcp_port):
    node, client, page = world
    nobody = f"http://127.0.0.1:{unused_tcp_port}/a-long-path-of-a-receiver/that/does/not/answer"
    hook = await client.webhooks.create(nobody)
    await sample.fill(client)
    sender = await client.senders.create("tokens", url=nobody, kind="cloudevents")
    screens = [*SCREENS, *OF_USAGE, *OF_PLANS, f"webhooks/{hook.id}", f"senders/{sender.id}"]
    await check_looks(page, node, [f"#/{screen}" for screen in screens])


@pytest.mark.long
async def test_axe_finds_nothing_serious_on_the_empty_screens(world):
    node, client, page = world
    found = []
    for screen in SCREENS:
        await page.go(f"http://{node.api_address}/#/{screen}")
        found += [f"{screen}, {one}" for one in await violations_of(page)]
    await client.keys.require()
    await page.call("Page.reload")
    await page.text_with("Sign in")
    found += await violations_of(page)
    assert not found, "\n".join(found)


@pytest.mark.long
@pytest.mark.parametrize("screens", [SCREENS, [*OF_USAGE, "webhooks/{hook}", "senders/{sender}"], OF_PLANS])
async def test_axe_finds_nothing_serious_on_full_screens_or_in_dialogs(world, unused_tcp_port, screens):
    node, client, page = world
    await sample.fill(client)
    nobody = f"http://127.0.0.1:{unused_tcp_port}/"
    hook = await client.webhooks.create(nobody)
    sender = await client.senders.create("tokens", url=nobody, kind="cloudevents")
    found = []
    for screen in screens:
        await page.go(f"http://{node.api_address}/#/{screen.format(hook=hook.id, sender=sender.id)}")
        found += [f"{screen}, {one}" for one in await violations_of(page)]
        async for name in each_dialog(page):
            found += [f"{screen}, {name}, {one}" for one in await violations_of(page)]
    assert not found, "\n".join(found)


def early_changes(folder):
    """Return the changes of this repository up to its first release."""
    subprocess.run(
        ["git", "clone", "-q", "--bare", "--shared", git_history.repository(None), folder], check=True
    )
    subprocess.run(["git", "-C", folder, "update-ref", "HEAD", "b82e97c"], check=True)
    return list(git_log.read(folder))


@pytest.mark.long
async def test_the_screens_of_the_demo_look_right(world, tmp_path):
    """Its accounts are addresses of mail, and its dimensions are folders."""
    node, client, page = world
    changes = await asyncio.to_thread(early_changes, tmp_path / "bare.git")
    for schema in git_history.metric_schemas(changes):
        await client.metrics.create(schema)
    await git_history._load(client, iter(changes), asyncio.Event())
    [best] = await client.top_accounts(git_history.LINES, ALL_TIME, limit=1)
    account = f"accounts/{quote(best.account)}"
    screens = [
        "overview",
        "customers",
        "log",
        "plans",
        f"metrics/{git_history.LINES}",
        account,
        f"{account}/{git_history.LINES}",
    ]
    await check_looks(page, node, [f"#/{screen}" for screen in screens])


async def test_the_check_finds_flaws():
    async with browser() as page:
        await page.run(
            """document.body.style.background = "white";
            document.body.innerHTML = '<main style="width: 99px"><p style="color: #888">faint</p>'
              + '<p style="margin: -34px 0 0">above</p>'
              + '<p style="width: 9999px; text-align: right">far</p></main>'"""
        )
        found = " ".join(await page.run(FLAWS))
        for words in ("scrolls sideways", '"faint" has a contrast of 3.54', "overlaps", '"far" is cut'):
            assert words in found


@pytest.mark.long
async def test_the_screenshots_of_the_readme_can_be_taken(tmp_path):
    await screenshots.take(tmp_path)
    await component_screenshot.take(tmp_path / "usage-component.png")
    assert {path.name for path in tmp_path.glob("*.png")} == {
        path.name for path in screenshots.FOLDER.glob("*.png")
    }
