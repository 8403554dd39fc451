"""`tallymark serve` in the test's process: its keys, data folders, secrets and definitions."""

import asyncio
import base64
import contextlib
import random
import socket
import ssl
from functools import partial
from http.client import HTTPConnection

import aiohttp
import msgspec
import pytest
from click.testing import CliRunner

from tallymark import AsyncClient, Event, InvalidRequestError, MetricSchema, NotAllowedError, UnavailableError
from tallymark_node import dev, production, public_port
from tallymark_node.cli.definitions.commands import apply_at_start
from tallymark_node.cli.definitions.deployed import apply_once
from tallymark_node.cli.definitions.file import DefinitionsFile
from tallymark_node.config import Settings, load, unknown_variables
from tallymark_node.main import cli
from tallymark_node.protection import Protection, is_exposed
from tallymark_node.roles import open_coordinator
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.auth.access import KEYS, REQUIRED, KeyCatalog, KeyRecord, Required
from tallymark_runtime.cluster.clock_record import ClockRecord, create_clock
from tallymark_runtime.coordinator.factory import EtcdFiles
from tallymark_runtime.system.clock import RealClock

ADMIN = "B0jrphAPOY7pg92AN0c9MN4yecczLMdwnx4O+A1KF/k="
SECRET = "the secret of this test's cluster"


def settings_of(folder, **others):
    given = {"host": "127.0.0.1", "port": 0, "api_port": 0, "partition_count": 1, "poll_us": 0}
    return load(None, {}, given | {"data_dir": str(folder), "admin_key": ADMIN} | others)


async def get(url, key="", headers=None, **options):
    """Return the status and the text of a response."""
    headers = (headers or {}) | ({"Authorization": f"Bearer {key}"} if key else {})
    method = "POST" if "data" in options else "GET"
    async with (
        aiohttp.ClientSession() as http,
        http.request(method, url, headers=headers, **options) as found,
    ):
        return found.status, await found.text()


async def refusal(settings, prepare=None):
    """Return why a server doesn't start."""
    with pytest.raises((InvalidRequestError, UnavailableError)) as raised:
        async with production.running(settings, prepare):
            pass
    return str(raised.value)


# ---------------------------------------------------------------- the start


async def test_a_server_without_a_key_says_how_to_make_one(tmp_path):
    text = await refusal(settings_of(tmp_path / "data", admin_key=" \n"))
    assert "TALLYMARK_ADMIN_KEY" in text
    assert "openssl rand" in text
    assert not (tmp_path / "data").exists()


async def test_an_expired_key_starts_no_server_and_closes_no_folder(tmp_path):
    settings = settings_of(tmp_path, admin_key="")
    key = KeyRecord(name="old", digest=bytes(32), rights=["admin"], expires_ns=1)
    await (coordinator := open_coordinator(settings)).put(KEYS + b"old", msgspec.msgpack.encode(key))
    await coordinator.close()
    assert "no valid key" in await refusal(settings)
    coordinator = open_coordinator(settings)
    assert await coordinator.get(REQUIRED) is None
    await coordinator.close()


@pytest.mark.parametrize("is_file", [False, True])
@pytest.mark.parametrize(
    "key",
    [
        "changeme",
        "x" * 64,
        "password" * 4,
        "0123456789abcdef" * 2,
        "abcdefghijklmnopqrstuvwxyz",
        f"ü{ADMIN}",
        f"tmc_{ADMIN}",
        f"{ADMIN}\n{ADMIN}",
    ],
)
async def test_a_guessable_or_unusable_admin_key_is_refused(tmp_path, key, is_file):
    (tmp_path / "keys").write_text(key, encoding="utf-8")
    given = {"admin_key_file": str(tmp_path / "keys")} if is_file else {"admin_key": key}
    text = await refusal(settings_of(tmp_path / "data", **given))
    assert "openssl rand" in text
    assert key not in text


def test_generated_and_pasted_admin_keys_are_accepted():
    rng = random.Random(1)
    for _ in range(200):
        for key in (rng.randbytes(12).hex(), base64.b64encode(rng.randbytes(32)).decode()):
            assert Protection(Settings(admin_key=key, is_production=True), "").admin_keys() == [key]
    assert load(None, {"TALLYMARK_ADMIN_KEY": f"{ADMIN}\r\n"}).admin_key == ADMIN


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"test_clock": "now"}, "no test clock"),
        ({"coordinator": "tcp://127.0.0.1:1"}, "a single server"),
        ({"cluster_secret": ADMIN}, "must differ"),
        ({"cluster_secret": "short"}, "at least 24"),
    ],
)
async def test_unsafe_settings_are_refused(tmp_path, given, words):
    assert words in await refusal(settings_of(tmp_path, **given))


async def test_data_with_a_test_clock_is_refused(tmp_path):
    await create_clock(coordinator := open_coordinator(settings_of(tmp_path)), ClockRecord(1, 1, 1))
    await coordinator.close()
    assert "no test clock" in await refusal(settings_of(tmp_path))


async def test_a_taken_port_is_not_replaced_by_a_free_port(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "with PORT" in await refusal(settings_of(tmp_path, api_port=taken.getsockname()[1]))


@pytest.mark.parametrize(("has_ipv6", "expected"), [(True, "[::]:7080"), (False, "0.0.0.0:7080")])
@pytest.mark.parametrize("given", [{}, {"host": "0.0.0.0"}])
async def test_all_addresses_include_ipv6(tmp_path, monkeypatch, given, has_ipv6, expected):
    async def listen(address):  # tests bind only loopback
        raise UnavailableError(address)

    monkeypatch.setattr(public_port, "listen", listen)
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
    assert await refusal(Settings(data_dir=str(tmp_path), admin_key=ADMIN, **given)) == expected


def test_variables_of_a_kubernetes_service_are_no_settings():
    variables = {
        "TALLYMARK_PORT": "tcp://10.0.0.11:7080",
        "TALLYMARK_API_PORT": "tcp://10.0.0.12:80",
        "TALLYMARK_PORT_7080_TCP_ADDR": "10.0.0.11",
        "TALLYMARK_SERVICE_HOST": "10.0.0.11",
        "TALLYMARK_SERVICE_PORT_HTTP": "7080",
    }
    assert (load(None, variables), unknown_variables(variables)) == (Settings(), [])


# ---------------------------------------------------------------- keys


async def test_no_record_opens_the_server(tmp_path):
    coordinator = open_coordinator(settings_of(tmp_path))
    keys = KeyCatalog(coordinator, RealClock(), is_always_required=True)
    assert keys.is_required
    await keys.start()
    await coordinator.put(REQUIRED, msgspec.msgpack.encode(Required(False)))
    await keys.catch_up()
    assert keys.is_required
    await keys.close()
    await coordinator.close()


@pytest.mark.ci
async def test_a_folder_goes_from_dev_to_serve_and_stays_closed(tmp_path, caplog):
    settings = settings_of(tmp_path, admin_key="")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest(Event("acme", "calls"))
        key = (await client.keys.create("operator", ["admin", "read"])).secret
        await client.keys.require(False)
    file = DefinitionsFile("tallymark.toml", b"[metrics.seats]")
    async with (
        production.running(settings, partial(apply_once, file)) as (url, _),
        AsyncClient(url, key=key) as client,
    ):
        assert "revoke any key that you don't know: operator" in caplog.text
        assert (await client.query("acme", "calls", ALL_TIME)).total == 1
        assert (await get(f"{url}/v1/metrics/seats", key))[0] == 200  # applied without an admin key
        with pytest.raises(InvalidRequestError, match="always requires keys"):
            await client.keys.require(False)
        with pytest.raises(InvalidRequestError, match="last key"):
            await client.keys.revoke("operator")
        assert (await get(f"{url}/v1/metrics"))[0] == 401
    async with dev.running(settings) as node:
        with pytest.raises(NotAllowedError):
            async with AsyncClient(node.address) as stranger:
                await stranger.metrics.list()
        async with AsyncClient(node.address, key=key) as client:
            await client.keys.require(False)


@pytest.mark.ci
async def test_who_gets_telemetry_reasons_and_answers(tmp_path):
    settings = settings_of(tmp_path, cluster_secret=SECRET)
    async with production.running(settings) as (url, node), AsyncClient(url, key=ADMIN) as client:
        reader = (await client.keys.create("monitor", ["read"])).secret
        refused = {
            "": 401,
            SECRET: 401,
            await client.keys.token("acme"): 403,
            (await client.keys.create("sender", ["ingest"])).secret: 403,
            (await client.keys.create("acme", ["read"], accounts=["acme"])).secret: 403,
            (await client.keys.create("calls", ["read"], metric_codes=["calls"])).secret: 403,
        }
        assert "tallymark_store_" in (await get(f"{url}/metrics", reader))[1]
        assert (await get(f"{url}/metrics?process=2", reader))[0] == 404
        assert (await get(f"{url}/metrics?process=../1", reader))[0] == 400
        node.monitor.readiness.add_fatal("store", lambda: "its log has failed")
        assert await get(f"{url}/healthz", reader) == (503, "not alive\nstore: its log has failed\n")
        for key, status in refused.items():
            assert (await get(f"{url}/metrics", key))[0] == status
            assert await get(f"{url}/healthz", key) == (503, "not alive\n")
            assert await get(f"{url}/readyz", key) == (503, "not ready\n")
        assert await get(f"{url}/v1/keys", SECRET) == await get(f"{url}/v1/keys", "a guess")

        own, other = "usage.example.com", "other.example.com"
        for headers, status in (
            ({"Host": own}, 200),
            ({"Host": own, "Origin": f"https://{own}"}, 200),
            ({"Host": "upstream", "Origin": f"https://{own}", "Sec-Fetch-Site": "same-origin"}, 200),
            ({"Host": own, "Origin": f"https://{other}", "X-Forwarded-Host": other}, 403),
            ({"Host": own, "Origin": f"https://{other}", "Forwarded": f"host={other}"}, 403),
            ({"Host": own, "Origin": "null"}, 403),
            ({"Host": own, "Sec-Fetch-Site": "same-site"}, 403),
        ):
            assert (await get(f"{url}/v1/metrics", reader, headers))[0] == status, headers


def test_other_machines_reach_other_addresses_and_named_hosts():
    assert not any(is_exposed(Settings(host=host)) for host in ("127.0.0.1", "::1", "localhost"))
    assert all(is_exposed(Settings(host=host)) for host in ("0.0.0.0", "::", "10.0.0.1"))
    assert is_exposed(Settings(api_hosts="usage.example.com"))


# ---------------------------------------------------------------- secrets


@pytest.fixture(scope="module")
def pems(tmp_path_factory):
    """Return the settings for TLS, with PEM text."""
    folder = tmp_path_factory.mktemp("tls")
    CliRunner().invoke(cli, ["cluster", "certificates", str(folder), "--node", "a=127.0.0.1"])
    names = {"tls_ca": "ca.pem", "tls_cert": "a.pem", "tls_key": "a-key.pem"}
    return {setting: (folder / name).read_text() for setting, name in names.items()}


@pytest.mark.long
async def test_certificates_come_from_variables(tmp_path, pems):
    context = ssl.create_default_context(cadata=pems["tls_ca"])
    async with (
        production.running(settings_of(tmp_path, **pems)) as (url, _),
        AsyncClient(url, key=ADMIN, tls=context) as client,
    ):
        await client.metrics.create(MetricSchema(code="calls"))
        # Another process reads the file, and connects to the gateway itself.
        await get(f"{url}/v1/files?metric=calls", ADMIN, data=b"customer,at\nacme,2026-11-01\n", ssl=context)
        assert (await client.query("acme", "calls", ALL_TIME)).total == 1


def test_pem_text_may_have_escaped_line_breaks(pems):
    authority, certificate, key = (text.replace("\n", "\\n") for text in pems.values())
    assert EtcdFiles(authority=authority, certificate=certificate, key=key).context() is not None


async def test_a_damaged_private_key_is_not_printed(tmp_path, pems):
    key = pems["tls_key"]
    for damaged in (key[:-60], key.partition("\n")[2], base64.b64encode(key.encode()).decode()):
        for setting in pems:
            text = await refusal(settings_of(tmp_path, **pems | {setting: damaged}))
            assert "can't be used" in text
            assert damaged[30:50] not in text


@pytest.mark.long
async def test_a_backup_is_taken_beside_the_server_and_restored(tmp_path):
    async def run(*arguments, secret=f"{SECRET}\n"):
        words = ["cluster", *map(str, arguments)]
        return await asyncio.to_thread(
            CliRunner().invoke, cli, words, env={"TALLYMARK_CLUSTER_SECRET": secret}
        )

    target, restored = tmp_path / "backups", tmp_path / "data/restored"
    settings = settings_of(tmp_path / "data", cluster_secret=SECRET)
    async with production.running(settings) as (url, node), AsyncClient(url, key=ADMIN) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest(Event("acme", "calls"))
        token = await client.keys.token("acme")
        assert (
            "TALLYMARK_CLUSTER_SECRET"
            in (await run("backup", target, "--server", node.address, secret="")).output
        )
        for words in (
            ("backup", target, "--server", node.address),
            ("restore", target, "--data-dir", restored),
        ):
            result = await run(*words)
            assert result.exit_code == 0, result.output
            assert "plain text" not in result.output
    async with production.running(settings_of(restored)) as (url, _), AsyncClient(url, key=token) as client:
        assert (await client.query("acme", "calls", ALL_TIME)).total == 1
        assert (await get(f"{url}/v1/metrics"))[0] == 401


# ---------------------------------------------------------------- definitions


def file_of(name, more=""):
    return DefinitionsFile("tallymark.toml", f'[metrics.calls]\nname = "{name}"\n{more}'.encode())


@pytest.mark.ci
async def test_a_restart_keeps_what_ci_has_applied_and_a_new_file_replaces_it(tmp_path):
    said = []

    @contextlib.asynccontextmanager
    async def deployed(file):
        async with production.running(
            settings_of(tmp_path),
            lambda gateway, coordinator, _: apply_once(file, gateway, coordinator, said.append),
        ) as server:
            yield server.url

    async with deployed(file_of("Monday")) as url, AsyncClient(url, key=ADMIN) as client:
        await apply_at_start(client, file_of("Tuesday", "[metrics.seats]"), print)
    async with deployed(file_of("Monday", "# a new comment")) as url:
        assert "Tuesday" in (await get(f"{url}/v1/metrics/calls", ADMIN))[1]
        assert said[-1].startswith("warning: ")
        assert said[-1].endswith("stay as they are: metrics.calls")
    async with deployed(file_of("Thursday")) as url:
        assert "Thursday" in (await get(f"{url}/v1/metrics/calls", ADMIN))[1]
        assert (await get(f"{url}/v1/metrics/seats", ADMIN))[0] == 200


@pytest.mark.ci
async def test_only_health_is_answered_until_the_definitions_are_applied(
    tmp_path, unused_tcp_port, monkeypatch
):
    url = f"http://127.0.0.1:{unused_tcp_port}"
    settings = settings_of(tmp_path, api_port=unused_tcp_port, webhook_allow_private=True)
    file = file_of("Calls", f'[webhooks.own]\nurl = "{url}/hook"\nsecret_env = "HOOK_SECRET"')

    async def prepare(gateway, coordinator, report):
        with contextlib.closing(HTTPConnection("127.0.0.1", unused_tcp_port, timeout=30)) as blocking:
            blocking.request("GET", "/healthz")  # blocks the server's loop, as a recovery does
            assert blocking.getresponse().read() == b"alive\n"
        assert await get(f"{url}/readyz") == (503, "not ready\n")
        assert (await get(f"{url}/v1/take", ADMIN, data="{}"))[0] == 503
        await apply_once(file, gateway, coordinator, report)

    assert "HOOK_SECRET is not set" in await refusal(settings, prepare)
    monkeypatch.setenv("HOOK_SECRET", f"whsec_{ADMIN}\n")
    async with production.running(settings, prepare):
        assert await get(f"{url}/readyz") == (200, "ready\n")
        assert "/hook" in (await get(f"{url}/v1/webhooks", ADMIN))[1]
