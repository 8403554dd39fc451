"""guides/deploy.md, and other pages of the manual from outside: through Caddy and nginx to the image."""

import asyncio
import json
import os
import re
import shutil
import ssl
import sys
import types
from pathlib import Path

import aiohttp
import pytest
from deployment import ADMIN_KEY, GUIDE, IDLE_SECONDS, PROXIES, Host, behind, is_ready, shell
from engine import BASE_IMAGE, IMAGE, LABEL, ROOT, connected, now_s, wait_until
from tests.clients.javascript import INSTALLED, PACKAGE, install
from tests.models.conftest import providers  # noqa: F401
from tests.plugins.tiers import rest_for_release
from tests.scenarios.snippets import blocks_of, run_in_process, run_page

from tallymark import AsyncClient, Event, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.long

QUICKSTART, PLANS, AI_PRODUCT = "start/quickstart.md", "guides/plans.md", "guides/ai-product.md"
GUIDES_IMAGE = f"{IMAGE}-guide"


def page_of(name: str) -> str:
    return (ROOT / "docs" / name).read_text(encoding="utf-8")


def block_with(words: str) -> str:
    (found,) = [text for _, text in blocks_of(GUIDE) if words in text]
    return found


def at(url: str) -> types.SimpleNamespace:
    return types.SimpleNamespace(address=url, api_address=url)


@pytest.fixture
def clone(tmp_path, monkeypatch):
    """Return a copy of what the build needs. It is the current folder, and `tallymark` is on the path."""
    (folder := tmp_path / "clone").mkdir()
    for name in ("deploy", "libs", "services"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("tests", "__pycache__"))
    for name in (".dockerignore", "LICENSE", "README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, folder)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    return folder


def with_test_image(lines: str, options: str = "") -> str:
    return lines.replace("-t tallymark", f"-t {GUIDES_IMAGE} --build-arg BASE_IMAGE={BASE_IMAGE} {options}")


@pytest.mark.timeout(900)
async def test_the_guide_leads_from_the_quickstart_to_a_closed_server(host, clone, certificates, monkeypatch):
    """The test changes the base image, the names and the ports."""
    with monkeypatch.context() as plain:
        plain.delenv("TALLYMARK_CA")
        async with dev.running(Settings(port=0)) as node:
            await run_page(page_of(QUICKSTART), "python", node, clone, PACKAGE, run_in_process)
            await shell(block_with("tallymark pull"), clone, TALLYMARK_SERVER=node.address)
    start = with_test_image(block_with("docker run")).replace("--name tallymark", f"--label {LABEL}=1")
    start = start.replace(":7080:", f":{host.port}:").replace("tallymark-production", host.volume)
    container = (await shell(start.removesuffix("tallymark\n") + GUIDES_IMAGE, clone)).split()[-1]
    await wait_until(lambda: is_ready(host.port), "/readyz")

    with behind("caddy", host.port, certificates) as url:

        def ours(text: str) -> str:
            return text.replace("https://usage.example.com", url)

        output = await shell(ours(block_with("keys create shop") + block_with("keys create ci")), clone)
        shop, ci = dict.fromkeys(re.findall(r"tm_[\w-]{20,}", output))
        monkeypatch.setenv("TALLYMARK_KEY", shop)
        for language in ("python", "js"):
            await run_page(ours(GUIDE).replace('"acme"', f'"{language}"'), language, at(url), clone, PACKAGE)
        curl = ours(block_with("curl"))
        assert json.loads(await shell(curl, clone))["left"] == "999"
        assert json.loads(await shell(re.sub(r'-H ".*?"', "", curl), clone))["status"] == 401

        with (clone / "tallymark.toml").open("a") as file:
            file.write("\n[plans.team]\nfeatures.api = 5000\n")
        await shell("tallymark apply --yes", clone, TALLYMARK_SERVER=url, TALLYMARK_KEY=ci)
        await shell("tallymark subscribe acme team", clone, TALLYMARK_SERVER=url)
    await shell(f"docker exec {container} tallymark cluster backup /tmp/backups", clone)


@pytest.mark.timeout(900)
async def test_an_image_as_the_hosts_build_it_brings_its_definitions(host, clone):
    build = with_test_image(block_with("docker run").splitlines()[0], "--build-arg START_USER=root")
    await shell(f"umask 077\ntallymark init\n{build}", clone)
    host.deploy(image=GUIDES_IMAGE, variables=dict([block_with("TALLYMARK_DEFINITIONS").strip().split("=")]))
    assert host.container.attrs["Config"]["User"] == "root"
    await host.wait_ready()
    async with AsyncClient(f"http://127.0.0.1:{host.port}", key=ADMIN_KEY) as client:
        assert (await client.take("acme", "calls")).left == 999


async def test_the_recipes_for_a_backup_a_restore_and_a_redeployment(host, tmp_path):
    """The test changes the names, the folder and the port, and builds no image."""
    with connected() as engine:
        empty, restored = Host(engine).volume, Host(engine).volume
    name, backups, url = f"recipes-{host.port}", tmp_path / "backups", f"http://127.0.0.1:{host.port}"
    (tmp_path / "secrets.env").write_text(
        f"TALLYMARK_ADMIN_KEY={ADMIN_KEY}\nTALLYMARK_CLUSTER_SECRET={ADMIN_KEY[::-1]}\n"
    )

    async def run(words: str, volume: str = host.volume) -> str:
        (lines,) = [text for _, text in blocks_of(page_of("reference/serve.md")) if words in text]
        for pattern, ours in (
            (r"^docker build.*" + ("|^sudo " if os.getuid() == 0 else ""), ""),
            ("--name tallymark", f"--name {name} --label {LABEL}=1 -v {backups}:/backups"),
            ("(stop|rm) tallymark", rf"\1 {name}"),
            ("/mnt/backups/tallymark", str(backups)),
            (" tallymark(?=$| cluster restore)", f" {IMAGE}"),
            (":7080:", f":{host.port}:"),
            ("tallymark-production", volume),
            ("tallymark-restored", restored),
        ):
            lines = re.sub(pattern, ours, lines)
        return await shell(lines, tmp_path)

    host.deploy(name=name)
    async with AsyncClient(url, key=ADMIN_KEY, timeout=120) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest(Event("acme", "calls"))
        await run("install -d")
        await run("docker stop")
        await client.ingest(Event("acme", "calls"))
        await run("docker stop", empty)
        assert (await client.query_realtime("acme", "calls")).total == 2
    printed = await run("cluster restore")
    with (tmp_path / "secrets.env").open("a") as variables:
        print(re.search(r"TALLYMARK_BACKUP_REPLACES=[\w-]+", printed)[0], file=variables)
    await run("docker stop", restored)
    async with AsyncClient(url, key=ADMIN_KEY, timeout=120) as client:
        assert (await client.query_realtime("acme", "calls")).total == 2


@pytest.fixture(params=PROXIES)
async def url(request, host, certificates):
    """Return the public URL of a new server."""
    host.deploy()
    await host.wait_ready()
    with behind(request.param, host.port, certificates) as found:
        yield found


async def test_the_proxy_cuts_an_idle_websocket_that_the_server_keeps(url, host, certificates):
    """Otherwise the other tests would show nothing about idle timeouts."""
    context = ssl.create_default_context(cafile=certificates / "ca.pem")
    async with (
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {ADMIN_KEY}"}) as session,
        session.ws_connect(f"http://127.0.0.1:{host.port}/v1/socket/gateway", autoping=False) as direct,
    ):
        began = now_s()
        async with session.ws_connect(f"{url}/v1/socket/gateway", ssl=context) as proxied:
            assert (await proxied.receive(60)).type == aiohttp.WSMsgType.CLOSED
        assert now_s() - began > IDLE_SECONDS - 0.1
        await direct.ping()
        assert (await direct.receive(60)).type == aiohttp.WSMsgType.PONG


@pytest.mark.parametrize("language", ["python", "js"])
@pytest.mark.parametrize("name", rest_for_release([QUICKSTART, AI_PRODUCT, PLANS], 2))
async def test_the_page_runs_from_outside(name, language, url, providers, tmp_path, monkeypatch):  # noqa: F811
    """Only the address and the key differ from the page. Its commands run as processes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TALLYMARK_KEY", ADMIN_KEY)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{providers[1]}/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "k")
    if language == "js":
        (install(tmp_path) / "node_modules/openai").symlink_to(INSTALLED / "node_modules/openai")
    page = re.sub(
        r'"http://localhost:7080"(?:, \{(.*?)\})?',
        rf'"{url}", {{ key: process.env.TALLYMARK_KEY, \1}}',
        page_of(name),
    )
    async with asyncio.timeout(240):
        await run_page(page, language, at(url), tmp_path, PACKAGE)
    async with AsyncClient(url) as client:
        if name == QUICKSTART:
            assert "12500" in (tmp_path / "overage.csv").read_text()
        elif name == PLANS:
            assert (await client.entitlement("acme", "api")).used == 9_000
        else:  # 8 tokens of input and 5 of output, at $0.90 and $5.40 a million
            assert (await client.entitlement("acme", "ai")).used == 8 * 900 + 5 * 5_400
