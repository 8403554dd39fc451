"""The service whose processes are killed and frozen: a `tallymark dev` server, or a small cluster."""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

from cluster import LEASE_SECONDS, Cluster
from processes import Process, RoleProcess
from ready_made import ReadyMade
from server import Server

DEV_LEASE_SECONDS = 10.0  # `tallymark dev` has no shorter one
PORT = 7001
API_PORT = 7080
SETTINGS = {
    "webhook_allow_private": "true",
    "webhook_retry_s": "0.2",
    "sender_interval_s": "1",
}


async def command(server: str, *words: object, folder: Path, seconds: float = 300.0) -> tuple[int, str]:
    """Run `tallymark` with the modules that this test has loaded. Return its status and what it has printed.

    A command that lasts longer than `seconds` is killed, and its status is that of a killed process.
    """
    path = folder / f"{words[0]}.out"
    line = [
        sys.executable,
        "-m",
        "tallymark_node.main",
        *(["--server", server] if server else []),
        *map(str, words),
    ]
    with path.open("w") as out:
        process = await asyncio.to_thread(ReadyMade, line, env={}, stdout=out.fileno(), stderr=out.fileno())
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            await asyncio.to_thread(process.wait, seconds)
    finally:
        process.kill()
    return process.wait(), path.read_text(errors="replace")


class DevServer(Server):
    """A `tallymark dev` server at fixed ports of its own address."""

    backup_options: tuple[str, ...] = ()

    def __init__(self, data: Path, *, log: Path) -> None:
        environment = {f"TALLYMARK_{name.upper()}": value for name, value in SETTINGS.items()}
        super().__init__(data, log=log, environment=environment)
        self._port = PORT
        self.counts: Counter[str] = Counter()

    @property
    def addresses(self) -> list[str]:
        """The addresses for clients."""
        return [f"{self._host}:{PORT}"]

    @property
    def api(self) -> str:
        """The URL of the HTTP API."""
        return f"http://{self._host}:{API_PORT}"

    @property
    def host(self) -> str:
        """A loopback address that nobody else uses."""
        return self._host

    async def disturb(self, rng: random.Random) -> None:
        """Kill, stop or freeze the server, and let it serve again."""
        fault = rng.choices(
            ("killed", "frozen", "frozen for longer than the lease", "stopped"), (8, 12, 1, 2)
        )[0]
        self.counts[fault] += 1
        if fault == "killed":
            self.kill()
        elif fault == "stopped":
            assert await self.stop() == 0
        else:
            is_long = fault != "frozen"
            os.kill(self.pid, signal.SIGSTOP)
            await asyncio.sleep(
                DEV_LEASE_SECONDS + 1 + rng.random() if is_long else rng.choice((0.1, 0.5, 2.0))
            )
            os.kill(self.pid, signal.SIGCONT)
            return
        await asyncio.sleep(rng.choice((0.0, 0.0, 0.5)))
        await self.start()

    async def heal(self) -> None:
        """Have everything run."""
        if not self.alive:
            await self.start()

    def close(self) -> None:
        """Kill what runs."""
        self.kill()


class SmallCluster(Cluster):
    """Three stores, two gateways, and one instance of each other role."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        super().__init__(folder, alerts=1, settings=dict(SETTINGS))
        self.host = self.query.address.rsplit(":", 1)[0]
        settings: dict[str, object] = {"coordinator": self.coordinator, **SETTINGS}
        self._web = RoleProcess(
            "api", "api-1", f"{self.host}:{API_PORT}", log=folder / "api-1.log", settings=settings
        )
        self.api = f"http://{self._web.address}"
        self.backup_options = ("--coordinator", self.coordinator)
        self.counts: Counter[str] = Counter()

    @property
    def processes(self) -> list[Process]:
        """Return all processes."""
        return [*super().processes, self._web]

    async def start(self) -> None:
        """Start all processes, and wait until every partition takes writes."""
        await super().start()
        await self._web.start()

    async def disturb(self, rng: random.Random) -> None:
        """Kill or freeze a process, and let it serve again."""
        victim: Process = rng.choice([*self.stores * 2, *self.gateways, self.query, *self.alerts, self._web])
        fault = rng.choice(("killed", "frozen", "frozen for longer than the lease"))
        self.counts[f"{victim.name.rstrip('-123')} {fault}"] += 1
        if fault == "killed":
            victim.kill()
            await asyncio.sleep(rng.choice((0.0, 0.5, LEASE_SECONDS + 1)))
        else:
            victim.halt()
            await asyncio.sleep(
                LEASE_SECONDS + rng.random() * 2 if fault != "frozen" else rng.choice((0.1, 0.5, 1.0))
            )
            victim.go_on()
        await self.heal()

    async def heal(self) -> None:
        """Have everything run.

        A process that has lost its lease ends by itself, and a supervisor starts it again.
        """
        for process in self.processes:
            if not process.alive:
                await process.start()
