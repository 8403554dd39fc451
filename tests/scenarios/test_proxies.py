"""The API behind real proxies: nginx as the manual sets it up and with its defaults, and haproxy."""

import asyncio
import contextlib
import csv
import http.client
import json
import socket
import ssl
import threading
import urllib.request
from pathlib import Path

import pytest
from click.testing import CliRunner
from proxies import free_port, nginx, running
from snippets import blocks_of

from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli

pytestmark = pytest.mark.long

NAME = "usage.example.com"
GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/deploy.md"


@pytest.fixture
async def api(tmp_path):
    """Return the address of a server's API."""
    async with dev.running(Settings(port=0, data_dir=str(tmp_path / "data"), api_hosts=NAME)) as node:
        yield node.api_address


def status(port, method, path, body=None, headers=None, context=None):
    """Send a request to a proxy on this machine, as if `NAME` led there."""
    with contextlib.closing(http.client.HTTPConnection(NAME, port)) as connection:
        connection.sock = socket.create_connection(("127.0.0.1", port), 30)
        if context is not None:
            connection.sock = context.wrap_socket(connection.sock, server_hostname=NAME)
        connection.request(method, path, body and json.dumps(body), headers or {})
        return connection.getresponse().status


def check_api(port, context=None):
    """Programs and the server's own pages are served, and other sites' pages are not."""
    own = {"Origin": f"{'https' if context else 'http'}://{NAME}:{port}", "Sec-Fetch-Site": "same-origin"}
    assert status(port, "GET", "/", context=context) == 200
    assert status(port, "POST", "/v1/metrics", {"code": "calls"}, own, context) == 201
    assert status(port, "POST", "/v1/events", {"account": "acme", "metric": "calls"}, context=context) == 200
    assert (
        status(port, "POST", "/v1/metrics", {"code": "x"}, {"Origin": "https://other.invalid"}, context)
        == 403
    )


async def test_the_guides_nginx_serves_the_api(api, tmp_path):
    made = CliRunner().invoke(
        cli, ["cluster", "certificates", str(tmp_path / "tls"), "--node", f"{NAME}={NAME}"]
    )
    assert made.exit_code == 0, made.output
    port, context = free_port(), ssl.create_default_context(cafile=tmp_path / "tls/ca.pem")
    (site,) = [text for kind, text in blocks_of(GUIDE.read_text(encoding="utf-8")) if kind == "nginx"]
    site = (
        site.replace("443", f"127.0.0.1:{port}")  # first, because the API's port may contain these digits
        .replace("127.0.0.1:7080", api)
        .replace("/etc/ssl", str(tmp_path / "tls"))
    )
    batch = [{"account": "acme", "metric": "calls"}] * 60_000  # over nginx's own limit
    with nginx(tmp_path, port, site):
        await asyncio.to_thread(check_api, port, context)
        assert await asyncio.to_thread(status, port, "POST", "/v1/events", batch, None, context) == 200
        assert (
            await asyncio.to_thread(
                status, port, "GET", "/v1/metrics", None, {"Host": "other.invalid"}, context
            )
            == 403
        )


async def test_nginx_with_its_defaults_serves_the_api(api, tmp_path):
    port = free_port()
    with nginx(
        tmp_path, port, f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://{api}; }} }}"
    ):
        await asyncio.to_thread(check_api, port)


async def test_haproxys_plain_health_check_finds_the_server_up(api, tmp_path):
    port = free_port()
    (tmp_path / "haproxy.cfg").write_text(
        "defaults\n mode http\n timeout connect 30s\n timeout client 30s\n timeout server 30s\n"
        f"listen api\n bind 127.0.0.1:{port}\n option httpchk\n stats uri /stats\n server one {api} check\n"
    )

    def checked():
        """Wait for the result of a check."""
        while True:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://127.0.0.1:{port}/stats;csv"
            ) as stats:
                rows = csv.DictReader(stats.read().decode().splitlines())
            if (found := next(row["check_status"] for row in rows if row["svname"] == "one")).startswith("L"):
                return found
            threading.Event().wait(0.02)

    with running(port, "haproxy", "-db", "-f", tmp_path / "haproxy.cfg"):
        assert await asyncio.to_thread(checked) == "L7OK"
        await asyncio.to_thread(check_api, port)
