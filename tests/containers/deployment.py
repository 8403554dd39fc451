"""The image as a small host runs it: 512 MB, a volume, variables, no init, and the guide's proxies."""

import asyncio
import contextlib
import http.client
import os
import subprocess
from pathlib import Path

from engine import IMAGE, LABEL, ROOT, free_ports, wait_until
from tests.scenarios import proxies
from tests.scenarios.snippets import blocks_of

GUIDE = (ROOT / "docs/guides/deploy.md").read_text(encoding="utf-8")
ADMIN_KEY = "q7Zr+1bXo0/Ne4KvT9cYw2HsLd6uJm8FgA3iPx5WnE0="
DATA = "/var/lib/tallymark"
PORT = 10_000  # which the host chooses
IDLE_SECONDS = 5
GRACE_SECONDS = 5
PROXIES = ("caddy", "nginx")


def is_ready(port: int) -> bool:
    """Ask as a host's health check does: without a key, and under a name of its own."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
        try:
            connection.request("GET", "/readyz", headers={"Host": "healthcheck.invalid"})
            return connection.getresponse().status == 200
        except OSError:
            return False


async def shell(script: str, folder: Path, **environment: str) -> str:
    """Run lines of a page, and return their output."""
    done = await asyncio.to_thread(
        subprocess.run,
        ["bash", "-ec", script],
        cwd=folder,
        env=os.environ | environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
    return done.stdout


class Host:
    """A volume, a port of 127.0.0.1, and the container that has them at present."""

    def __init__(self, engine) -> None:
        self._engine = engine
        self.volume = engine.volumes.create(labels={LABEL: "1"}).name
        (self.port,) = free_ports(1)
        self.container = None

    def deploy(self, *arguments: str, image: str = IMAGE, variables: dict | None = None, **options) -> None:
        """Replace the container with a new container. `options` are those of Docker's SDK."""
        if self.container is not None:
            self.container.remove(force=True)
        defaults = {
            "environment": {"PORT": PORT, "TALLYMARK_ADMIN_KEY": ADMIN_KEY} | (variables or {}),
            "ports": {PORT: ("127.0.0.1", self.port)},
            "volumes": [f"{self.volume}:{DATA}"],
            "mem_limit": "512m",
            "memswap_limit": "512m",
        }
        self.container = self._engine.containers.run(
            image, list(arguments) or None, detach=True, labels={LABEL: "1"}, **defaults | options
        )

    def running_state(self) -> dict:
        self.container.reload()
        state = self.container.attrs["State"]
        assert state["Running"], state
        return state

    async def wait_ready(self) -> None:
        await wait_until(lambda: self.running_state() and is_ready(self.port), "/readyz")

    async def wait_healthy(self) -> None:
        await wait_until(lambda: self.running_state()["Health"]["Status"] == "healthy", "the health check")

    def wait_ended(self) -> tuple[int, str]:
        """Return the exit status and the log."""
        return self.container.wait(timeout=60)["StatusCode"], self.container.logs().decode()

    def stop(self) -> int:
        """Send the image's stop signal, and kill after the grace time. Return the exit status."""
        self.container.stop(timeout=GRACE_SECONDS)
        return self.wait_ended()[0]


@contextlib.contextmanager
def behind(proxy: str, upstream_port: int, certificates: Path):
    """Run a proxy with the guide's configuration and a short idle timeout, and yield its URL."""
    (port,) = free_ports(1)
    sites, upstream = dict(blocks_of(GUIDE)), f"127.0.0.1:{upstream_port}"
    files = certificates / "localhost"
    if proxy == "caddy":
        site = sites["caddyfile"].replace(
            "127.0.0.1:7080",
            f"{upstream} {{\n transport http {{\n read_timeout {IDLE_SECONDS}s\n }}\n }}\n"
            f"tls {files}.pem {files}-key.pem",
        )
        site = site.replace("usage.example.com", f"https://localhost:{port}")
        options = f"ocsp_stapling off\n servers {{\n timeouts {{\n idle {IDLE_SECONDS}s\n }}\n }}"
        running = proxies.caddy(certificates, port, site, options)
    else:
        site = sites["nginx"].replace("443", f"127.0.0.1:{port}").replace("127.0.0.1:7080", upstream)
        site = site.replace("/etc/ssl/usage.example.com", str(files))
        for kind in ("proxy_read", "proxy_send", "keepalive"):
            site += f"{kind}_timeout {IDLE_SECONDS}s;"
        running = proxies.nginx(certificates, port, site)
    with running:
        yield f"https://localhost:{port}"
