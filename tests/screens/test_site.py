"""The manual's site: its links, and what its search finds in a browser."""

import json
import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from tools.manual import site

from .browser import browser

pytestmark = pytest.mark.ci

DOCS = Path(__file__).parents[2] / "docs"
# The page that a query must find first. The search knows no word stems, and ranks words in titles highest.
FIRST_PAGES = {
    "streaming": "reference/streams.html",
    "streamed": "reference/streams.html",
    "unit test": "guides/test-your-billing.html",
    "nginx": "guides/proxy.html",
    "macos": "start/install.html",
    "prepaid": "guides/prepaid-credits.html",
}
# Clears the last results, types a query until the index is loaded, and returns the address of the first
# result.
_SEARCH = """async (query) => {
  const dialog = () => [...document.querySelectorAll("*")]
    .find((one) => one.shadowRoot?.querySelector("input"))?.shadowRoot;
  const first = () => dialog()?.querySelector("a[href*='?h=']")?.href;
  const type = (value) => {
    if (dialog()) Object.assign(dialog().querySelector("input"), { value })
      .dispatchEvent(new Event("input", { bubbles: true }));
    return new Promise((done) => setTimeout(done, 100));
  };
  while (first()) await type("");
  while (!first()) await type(query);
  return first();
}"""


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    site.build(folder)
    return folder


def test_the_site_has_no_broken_link_and_loads_nothing_from_other_hosts(built):
    for page in built.rglob("*.html"):
        assert not re.findall(
            r"<(?:script|link|img|iframe)\b[^>]*(?:src|href)=\"(?:https?:)?//", page.read_text()
        ), page
    assert ">JavaScript</label>" in (built / "start/quickstart.html").read_text()
    listed = re.findall(r"\]\((.*)\)", (built / "llms.txt").read_text())
    pages = {str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")}
    assert set(listed) == {name for name in pages if "/" in name and not name.startswith("internals/adr/0")}
    assert all((built / name).exists() for name in listed)


async def test_the_search_finds_the_right_page_first(built):
    application = web.Application()
    application.router.add_static("/", built)
    found = {}
    async with TestServer(application) as server, browser() as page:
        await page.load(str(server.make_url("/index.html")))
        for query in FIRST_PAGES:
            address = await page.run(f"({_SEARCH})({json.dumps(query)})")
            found[query] = urlsplit(address).path.removeprefix("/")
    assert found == FIRST_PAGES
