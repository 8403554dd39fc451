"""The screens, the customer page and the clients under a proxy's path, with the guide's configurations."""

import contextlib
import json
import re
import sys
from pathlib import Path
from urllib.parse import urljoin

import aiohttp
import pytest

from tallymark import AsyncClient, Event

from .browser import SAVED, browser
from .customer_scene import ADMIN, fill, other_site, serving, settings_of, shown, until
from .test_customer_page import LOGO, submit
from .test_files import drop, press

sys.path.append(str(Path(__file__).resolve().parents[1] / "scenarios"))
import proxies
from snippets import blocks_of

PATH = "/tools/usage"
# The last block of each language.
SITES = dict(blocks_of((proxies.ROOT / "docs/guides/proxy.md").read_text(encoding="utf-8")))
PROXIES = pytest.mark.parametrize(
    "proxy", [pytest.param("nginx", marks=pytest.mark.ci), pytest.param("caddy", marks=pytest.mark.long)]
)
SCREENS = (
    *("Spend", "Customers", "Bills", "Balances", "Events", "Alerts", "Plans", "Senders", "Webhooks"),
    *("Operations", "Keys", "Cluster", "Overview", "Files"),
)
# The policy lets a page load only from its own origin, so these are all of its requests.
REQUESTED = "performance.getEntriesByType('resource').map(({ name }) => name)"


@contextlib.asynccontextmanager
async def behind(folder, proxy, more="", **settings):
    """Yield a client, a tab, and the URL at which a proxy serves the server. `more` is for nginx's server."""
    (folder / "logo.svg").write_text(LOGO)
    settings = settings_of(folder / "data", api_brand_logo=str(folder / "logo.svg"), **settings)
    async with serving(settings) as (client, api), browser() as page:
        await fill(client)
        await client.keys.require()
        port, api = proxies.free_port(), api.removeprefix("http://")
        site = SITES["nginx" if proxy == "nginx" else "caddyfile"].replace(":8080", f":{port}")
        site = site.replace("listen 8080;", f"listen 127.0.0.1:{port}; {more}").replace("127.0.0.1:7080", api)
        with getattr(proxies, proxy)(folder, port, site):
            yield client, page, f"http://127.0.0.1:{port}{PATH}"


async def sign_in(page):
    await page.text_with("Sign in")
    await page.fill("key", ADMIN)
    await page.click("Sign in")


async def outside(page, url):
    """Return the page's requests, links and pictures that leave the path."""
    named = """[...document.querySelectorAll("[href], [src]")]
        .map((one) => new URL(one.getAttribute("href") ?? one.getAttribute("src"), document.baseURI).href)"""
    return [one for one in await page.run(f"[...{REQUESTED}, ...{named}]") if not one.startswith(f"{url}/")]


@pytest.mark.long
@PROXIES
async def test_every_screen_works_and_requests_nothing_outside_the_path(tmp_path, proxy):
    async with behind(tmp_path, proxy) as (client, page, url):
        await page.go(f"{url}#/accounts/acme")  # without the final slash
        await sign_in(page)
        page.errors.clear()  # the 401 that asks for a key
        await page.click("Create a link")
        await page.text_with("Usage of acme")
        assert await outside(page, url) == []
        link = await page.run("document.querySelector('a[href^=customer]').href")
        await page.run("performance.setResourceTimingBufferSize(10_000)")
        for name in SCREENS:
            await page.click(name)
            assert await page.run("document.querySelector('h1').firstChild.textContent") == name
            assert await outside(page, url) == []

        await drop(page, "calls.csv", "customer,day,calls", "kiwi,2026-01-01,5")
        await press(page, "Count 1 event")
        await page.text_with("The file counts")
        await page.run(SAVED)
        await page.go(f"{url}/#/balances?feature=credits")
        await page.click(re.search(r"Export the balances of \w+ \d+", await page.text_with("Export the"))[0])
        assert (await until(page, "saved[0]?.text()")).startswith("account,account_id,feature,")
        assert page.errors == []
        assert await page.run("Object.keys(sessionStorage)") == [f"tallymark-key{PATH}"]
        snippet = (
            "import('./screens/metering/sending.js').then(({ testEvent }) => testEvent([])[1].textContent)"
        )
        assert f"curl {url}/v1/events " in await page.run(snippet)

        await page.load(link)
        await shown(page, "6,500 of 10,000 credits used")
        assert await until(page, "document.querySelector('.logo').offsetHeight") == 40
        await page.load(f"{url}/customer#token={await client.keys.token('acme', sets_caps=True)}")
        await until(page, "document.forms.length")
        assert (
            await submit(page, "Budget for Exports", "Set the budget", budget="30") == "The limit is saved."
        )
        assert await submit(page, "Budget for Exports", "Remove") == "The limit is removed."
        assert (await outside(page, url), page.errors) == ([], [])


@pytest.mark.ci
async def test_a_proxy_may_serve_the_screens_without_the_final_slash(tmp_path):
    """Traefik's `stripPrefix` does so, in place of a redirect."""
    exactly = f"location = {PATH} {{ proxy_pass http://tallymark/; }}"
    async with behind(tmp_path, "nginx", exactly) as (_, page, url):
        await page.go(f"{url}?from=mail#/accounts/acme")
        await sign_in(page)
        await page.text_with("6,500")
        assert await page.run("location.href") == f"{url}/?from=mail#/accounts/acme"
        assert await outside(page, url) == []


@pytest.mark.ci
async def test_the_component_on_another_site_reads_under_the_path(tmp_path):
    async with (
        other_site() as site,
        behind(tmp_path, "nginx", api_origins=site.origin) as (client, page, url),
    ):
        site.files["/"] = (
            f'<script type="module" src="{url}/tallymark-usage.js"></script>'
            f"<tallymark-usage token={json.dumps(await client.keys.token('acme'))}></tallymark-usage>"
        )
        await page.load(f"{site.origin}/")
        assert "Team" in await shown(page, "6,500 of 10,000 credits used")


@PROXIES
async def test_the_sdk_names_with_a_slash_and_the_documents_links_work_under_the_path(tmp_path, proxy):
    async with (
        behind(tmp_path, proxy) as (_, _, url),
        AsyncClient(url, key=ADMIN) as client,
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {ADMIN}"}) as http,
    ):
        await client.ingest(Event("org/team", "tokens", 5))
        async with http.delete(f"{url}/v1/accounts/org%2Fteam") as response:
            assert response.ok, await response.text()
        async with http.get(f"{url}/docs") as response:
            address = urljoin(f"{url}/docs", re.search(r"<a href=(\S+?)>openapi", await response.text())[1])
        async with http.get(address) as response:
            assert [urljoin(address, one["url"]) for one in (await response.json())["servers"]] == [f"{url}/"]
