"""The screens of `tallymark serve` behind a TLS proxy, and the warning of a `tallymark dev` that is open."""

import asyncio
import contextlib
import ssl

import pytest
from click.testing import CliRunner

from tallymark import AsyncClient, Event, MetricSchema
from tallymark_framing.addresses import split_address
from tallymark_node import dev, production
from tallymark_node.config import Settings, load
from tallymark_node.main import cli
from tallymark_runtime.object_stores.targets import FolderTarget

from .browser import browser

pytestmark = pytest.mark.long

ADMIN = "B0jrphAPOY7pg92AN0c9MN4yecczLMdwnx4O+A1KF/k="
NAME = "usage.localhost"  # Chromium takes it to loopback, and the server doesn't know it
WARNING = "An admin key alone doesn't close it"


@contextlib.asynccontextmanager
async def tls_proxy(folder, address):
    """Return the URL of a proxy that ends TLS in front of an address."""
    CliRunner().invoke(cli, ["cluster", "certificates", str(folder), "--node", f"proxy={NAME}"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "proxy.pem", folder / "proxy-key.pem")

    async def copy(reader, writer):
        with contextlib.suppress(OSError):
            while (data := await reader.read(65_536)) and not writer.is_closing():
                writer.write(data)
        writer.transport.abort()

    async def forward(reader, writer):
        answers, requests = await asyncio.open_connection(*split_address(address))
        await asyncio.gather(copy(reader, requests), copy(answers, writer))

    with contextlib.closing(await asyncio.start_server(forward, "127.0.0.1", 0, ssl=context)) as proxy:
        yield f"https://{NAME}:{proxy.sockets[0].getsockname()[1]}"


async def test_the_screens_say_that_the_backup_is_behind(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError("the mount is gone")

    given = {"host": "127.0.0.1", "api_port": 0, "data_dir": str(tmp_path / "data"), "admin_key": ADMIN}
    given |= {"backup_url": str(tmp_path / "bucket"), "cluster_secret": ADMIN[::-1]}
    async with (
        production.running(load(None, {}, given)) as (url, _),
        AsyncClient(url, key=ADMIN) as client,
        browser() as page,
    ):
        await client.keys.create("report", "read")
        await page.go(f"{url}/#/keys")
        await page.fill("key", ADMIN)
        await page.click("Sign in")
        await page.text_with("Revoke")
        with monkeypatch.context() as patch:
            patch.setattr(FolderTarget, "add_exclusively", fail)
            await page.click("Revoke")
            await page.click("Yes, revoke")
            await page.text_with("The key report is revoked. The backup lacks this change")
            await page.go(f"{url}/#/cluster")
            await page.text_with("s behind: the mount is gone")
        await page.text_with("Backup: continuous, up to date.")


async def test_sign_in_and_customer_links_work_under_any_name(tmp_path):
    given = {"host": "127.0.0.1", "api_port": 0, "data_dir": str(tmp_path / "data"), "admin_key": ADMIN}
    async with (
        production.running(load(None, {}, given)) as (url, node),
        AsyncClient(url, key=ADMIN) as client,
        tls_proxy(tmp_path / "tls", node.api_address) as base,
        browser() as page,
    ):
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest([Event("acme", "calls")] * 417)
        await page.call("Security.setIgnoreCertificateErrors", ignore=True)
        assert "Sign in" in await page.go(f"{base}/#/accounts/acme")
        await page.fill("key", ADMIN)
        await page.click("Sign in")
        assert WARNING not in await page.text_with("417")
        await page.click("Create a link")
        await page.text_with("Usage of acme")
        link = await page.run("document.querySelector('a[href^=\"customer\"]').href")
        assert link.startswith(f"{base}/customer#token=")
        assert (await page.call("Network.getCookies"))["cookies"] == []
        assert "Sign in" in await page.click("Sign out")
        await page.load(link)
        shown = "document.querySelector('tallymark-usage')?.shadowRoot?.textContent ?? ''"
        async with asyncio.timeout(60):
            while "417" not in await page.run(shown):
                pass


@pytest.mark.parametrize("hosts", [NAME, ""])
async def test_dev_warns_while_others_need_no_key(tmp_path, hosts):
    said = []
    settings = Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN, api_hosts=hosts)
    async with (
        dev.running(settings, said.append) as node,
        AsyncClient(node.address, key=ADMIN) as client,
        browser() as page,
    ):
        for text in ("".join(said), await page.go(f"http://{node.api_address}/")):
            assert (WARNING in text) == ("tallymark serve" in text) == bool(hosts)
        await page.run(f"import('/screens/common/api.js').then(({{ key }}) => key.set('{ADMIN}'))")
        await client.keys.require()
        await page.click("Keys")
        assert WARNING not in await page.text_with("Every request needs a key")
