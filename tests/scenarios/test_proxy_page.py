"""The configurations of guides/proxy.md, in real proxies in front of a server that knows nothing of
Tallymark.
"""

import asyncio
import base64
import contextlib
import re
from collections import Counter

import aiohttp
import proxies
import pytest
from aiohttp import web
from snippets import blocks_of, run_in_process
from tests.plugins.tiers import rest_for_release

from tallymark import AsyncClient
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.long

ADMIN = "an administrator's key for tests"
BLOCKS = blocks_of((proxies.ROOT / "docs/guides/proxy.md").read_text(encoding="utf-8"))
SITES = {
    name: next(text for kind, text in BLOCKS if kind == language)
    for name, language in {"nginx": "nginx", "caddy": "caddyfile", "traefik": "yaml"}.items()
}
ACME = {"X-Api-Key": "key-of-acme", "Authorization": f"Basic {base64.b64encode(b'acme:secret').decode()}"}
EVERY_PROXY = pytest.mark.parametrize(
    "name", [pytest.param("nginx", marks=pytest.mark.ci), "caddy", "traefik"]
)


class Site:
    """Tallymark, which requires keys, and the server behind the proxy."""

    def __init__(self, folder, node, client, key, backend, seen):
        self.folder, self.node, self.client, self.key, self.backend, self.seen = (
            folder,
            node,
            client,
            key,
            backend,
            seen,
        )

    @contextlib.asynccontextmanager
    async def behind(self, name, *changes, api=None):
        """Yield a session for the proxy of the guide."""
        port, text = proxies.free_port(), SITES[name]
        addresses = {
            "127.0.0.1:7080": api or self.node.api_address,
            "127.0.0.1:3000": self.backend,
            "tm_…": self.key,
            "listen 8080": f"listen 127.0.0.1:{port}",
            ":8080 {": f":{port} {{",
        }
        for old, new in changes:
            assert old in text
            text = text.replace(old, new)
        text = re.sub("|".join(map(re.escape, addresses)), lambda found: addresses[found[0]], text)
        with getattr(proxies, name)(self.folder, port, text):
            connector = aiohttp.TCPConnector(limit=64)
            async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", connector=connector) as http:
                while (
                    name == "traefik" and (await ask(http, {}))[0] == 404
                ):  # it listens before it has its routes
                    pass
                yield http

    async def total(self, account, expected):
        """Wait until the gate has stored its takes and released its shares, and return the account's
        usage.
        """
        async with asyncio.timeout(30):
            while (found := await self.client.entitlement(account, "api")).held or found.used < expected:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return (await self.client.query_realtime(account, "requests")).total


async def ask(http, headers, path="/", method="GET", data=None):
    async with http.request(method, path, headers=headers, data=data) as response:
        return response.status, response.headers, await response.read()


@pytest.fixture
async def site(tmp_path, monkeypatch):
    seen = []

    async def backend(request):
        seen.append(request.headers)
        return web.Response(body=await request.read())

    runner = web.ServerRunner(web.Server(backend, max_field_size=200_000))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    settings = Settings(port=0, data_dir=str(tmp_path / "data"), admin_key=ADMIN)
    async with dev.running(settings) as node, AsyncClient(node.address, key=ADMIN) as client:
        monkeypatch.setenv("TALLYMARK_KEY", ADMIN)
        for line in next(text for kind, text in BLOCKS if kind == "console").splitlines():
            await run_in_process(line.removeprefix("$ "), node.address, tmp_path)
        key = (await client.keys.create("proxy", ["ingest"])).secret
        yield Site(tmp_path, node, client, key, f"127.0.0.1:{runner.addresses[0][1]}", seen)
    await runner.cleanup()


@EVERY_PROXY
async def test_a_proxy_serves_the_limit_and_then_refuses(site, name):
    await site.client.grant("acme", "api", 3, every="month")
    await site.client.grant("rival", "api", 100, every="month")
    # What a browser on another site sends, and a customer who would like somebody else to pay.
    foreign = {"Origin": "https://app.example.com", "Sec-Fetch-Site": "cross-site", "Host": "api.example.com"}
    forged = {
        "Tallymark-Account": "rival",
        "Tallymark-Key": "tm_x",
        "Tallymark-Properties": "?",
        "Tallymark-Cluster": "x",
    }
    async with site.behind(name) as http:
        assert (await ask(http, {"X-Api-Key": "wrong", "Tallymark-Account": "rival"}))[0] == 401
        status, headers, body = await ask(http, ACME | foreign, "/orders?account=rival", "POST", b"an order")
        assert (status, body) == (200, b"an order")
        if name != "traefik":
            assert re.fullmatch(r'"api";r=2;t=\d+', headers["RateLimit"])
            assert headers["RateLimit-Policy"] == '"api";q=3'
        assert "Retry-After" not in headers
        assert [(await ask(http, ACME | forged, method=method))[0] for method in ("DELETE", "HEAD")] == [
            200,
            200,
        ]
        status, headers, _ = await ask(http, ACME)
    assert status == 429
    assert 27 * 86_400 < int(headers["Retry-After"]) <= 31 * 86_400 + 1
    assert headers["RateLimit"] == f'"api";r=0;t={headers["Retry-After"]}'
    assert len(site.seen) == 3
    assert all(one["Authorization"] == ACME["Authorization"] for one in site.seen)
    assert site.key not in str(site.seen)
    assert "rival" not in [one.get("Tallymark-Account") for one in site.seen]
    assert (await site.total("acme", 3), await site.total("rival", 0)) == (3, 0)


@pytest.mark.parametrize(
    ("name", "changes", "size"),
    [
        ("nginx", [("server {", "large_client_header_buffers 4 64k; server {")], 60_000),
        ("caddy", [], 100_000),
        ("caddy", [("header_up -Cookie", "")], 60_000),
    ],
)
async def test_a_customers_own_headers_do_not_disturb_the_gate(site, name, changes, size):
    others = [
        {"Cookie": "session=" + "a" * size},
        {"Authorization": "Bearer " + "a" * 12_000},
        {f"X-{number}": "a" for number in range(90)},
        {"Connection": "Upgrade", "Upgrade": "websocket"},
        {"Content-Encoding": "identity", "Idempotency-Key": "same"},
    ]
    async with site.behind(name, *changes) as http:
        assert [(await ask(http, ACME | one))[0] for one in others] == [200] * len(others)
    assert site.seen[0]["Cookie"] == others[0]["Cookie"]
    assert await site.total("acme", len(others)) == len(others)


@pytest.mark.parametrize("name", ["nginx", "caddy"])
async def test_no_other_name_spends_an_accounts_allowance(site, name):
    names = {
        "bob ": 401,
        " bob": 401,
        "bob\t": 401,
        "b ob": 200,
        "bo%62": 200,
        "bob,": 200,
        "bobà": 200,
        "bob\xa0": 200,
    }
    end = ";" if name == "nginx" else ""
    users = "\n".join(f'key-{number} "{one}"{end}' for number, one in enumerate(names))
    async with site.behind(name, (f"key-of-acme acme{end}", users)) as http:
        found = {
            one: (await ask(http, {"X-Api-Key": f"key-{number}"}))[0] for number, one in enumerate(names)
        }
    assert found == names
    assert await site.total("bob", 0) == 0
    assert {await site.total(one, 1) for one, status in names.items() if status == 200} == {1}


@EVERY_PROXY
async def test_a_proxy_refuses_while_tallymark_is_away(site, name):
    async with site.behind(name, api=f"127.0.0.1:{proxies.free_port()}") as http:
        assert (await ask(http, ACME))[0] in {500, 502}
    assert not site.seen


@pytest.mark.ci
async def test_nginx_can_serve_while_tallymark_is_away(site):
    serving = ("# error_page 502", "error_page 502")
    async with site.behind("nginx", serving, api=f"127.0.0.1:{proxies.free_port()}") as http:
        assert (await ask(http, ACME, method="POST", data=b"an order"))[::2] == (200, b"an order")
        assert (await ask(http, {}))[0] == 401
    await site.client.grant("acme", "api", 0, every="month")
    async with site.behind("nginx", serving) as http:
        assert (await ask(http, ACME))[0] == 429


@pytest.mark.ci
async def test_an_internal_redirect_of_nginx_takes_once(site):
    await site.client.grant("acme", "api", 2, every="year")
    backend = "proxy_pass http://127.0.0.1:3000; proxy_set_header Tallymark-Account $account;"
    tries = "location / { try_files $uri /second; } location /second { try_files $uri @app; }"
    redirects = (f"location / {{ {backend} }}", f"{tries} location @app {{ {backend} }}")
    async with site.behind("nginx", redirects) as http:
        answers = [await ask(http, ACME, "/page") for _ in range(3)]
    assert [(status, headers["RateLimit"].partition(";t=")[0]) for status, headers, _ in answers] == [
        (200, '"api";r=1'),
        (200, '"api";r=0'),
        (429, '"api";r=0'),
    ]
    assert await site.total("acme", 2) == 2


@pytest.mark.parametrize("most", rest_for_release([150, 400], 1))
async def test_through_nginx_exactly_each_limit_is_served(site, most):
    """64 connections for 100 accounts. Limits from 64 on are served from shares at first."""
    limits = {f"account-{number}": 1 + number * (most - 1) // 99 for number in range(100)}
    for account, limit in limits.items():
        await site.client.grant(account, "api", limit, every="month")
    turns = [account for turn in range(most + 10) for account, limit in limits.items() if turn < limit + 10]
    statuses = Counter()

    async def caller(http):
        while turns:
            account = turns.pop(0)
            statuses[account, (await ask(http, {"X-Api-Key": account}))[0]] += 1

    async with site.behind("nginx", ("key-of-acme acme;", "default $http_x_api_key;")) as http:
        await asyncio.gather(*(caller(http) for _ in range(64)))
    assert statuses == {(account, 200): limit for account, limit in limits.items()} | {
        (account, 429): 10 for account in limits
    }
    assert len(site.seen) == sum(limits.values())
    assert {account: await site.total(account, limit) for account, limit in limits.items()} == limits
