"""Starts the cluster under test on this machine: etcd, three stores, a gateway, a query node, maybe alerts.

Every role has its own process, started as a user would start it. All roles listen on one loopback address
that no other program uses, so that a killed store finds its port free when it restarts.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import click

from tallymark_bench.harness.measured_server import (
    READY_SECONDS_MAX,
    TALLYMARK,
    environment_with,
    wait_or_kill,
)
from tallymark_bench.harness.server_readings import process_figure, processor_seconds

STORES = 3
PARTITIONS = 12
LEASE_TTL_S = 2.0
_POLL_S = 0.005


class Member:
    """One process of the cluster, which may be started several times.

    Attributes:
        name: its node id.
        address: "host:port".
    """

    def __init__(
        self, name: str, address: str, command: list[str], settings: dict[str, object], log: Path
    ) -> None:
        self.name = name
        self.address = address
        self.process: subprocess.Popen[bytes] | None = None
        self._command = command
        self._settings = settings
        self._log = log
        self._begun = 0  # where the log of the present process begins

    def spawn(self) -> None:
        """Start the process."""
        environment = environment_with(self._settings)
        with self._log.open("ab") as log:
            self._begun = log.tell()
            self.process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
            )

    def wait_ready(self) -> None:
        """Wait until the process prints that it serves.

        Raises:
            RuntimeError: it ended before that, or takes too long.
        """
        assert self.process is not None, "the process was started"
        begun = time.perf_counter()
        while time.perf_counter() - begun < READY_SECONDS_MAX:
            if any(line.startswith("ready") for line in self._said().splitlines()):
                return
            if self.process.poll() is not None:
                break
            time.sleep(_POLL_S)
        raise RuntimeError(f"{self.name} did not start:\n{self._said()[-4_000:]}")

    def end(self, number: int = signal.SIGTERM) -> None:
        """Send a signal, without waiting for the process to end."""
        assert self.process is not None, "the process was started"
        self.process.send_signal(number)

    def stop(self, *, kill: bool = False) -> None:
        """End the process if it runs: gracefully, or at once."""
        if self.process is None:
            return
        if self.process.poll() is None:
            self.end(signal.SIGKILL if kill else signal.SIGTERM)
        wait_or_kill(self.process)

    def processor_seconds(self) -> float:
        """Return the processor time of the present process."""
        assert self.process is not None, "the process was started"
        return sum(processor_seconds(self.process.pid))

    def _said(self) -> str:
        with self._log.open("rb") as log:
            log.seek(self._begun)
            return log.read().decode(errors="replace")


class ClusterTarget:
    """A running cluster.

    Attributes:
        address: the gateway's address.
        coordinator: "etcd://host:port".
        partition_count: of the cluster.
        etcd: its only member of etcd.
        stores: its store processes.
        alerts: its instances of the alerts role.
    """

    def __init__(self, folder: Path, settings: Mapping[str, object], *, alerts: int) -> None:
        if shutil.which("etcd") is None:
            raise click.ClickException(
                "a cluster needs etcd, and there is none on the PATH: `make etcd` installs it, as does the "
                "package etcd-server of Debian and Ubuntu"
            )
        host = f"127.{128 + (os.getpid() >> 14) % 64}.{(os.getpid() >> 6) % 256}.{1 + (os.getpid() & 63)}"
        self.coordinator = f"etcd://{host}:2379"
        self.etcd = _etcd(host, folder)
        common = {
            "coordinator": self.coordinator,
            "partition_count": PARTITIONS,
            "replication_factor": STORES,
            "lease_ttl_seconds": LEASE_TTL_S,
            **settings,
        }
        self.partition_count = int(str(common["partition_count"]))
        self.stores = [
            _role("store", f"store-{n}", f"{host}:{7100 + n}", common, folder) for n in range(1, STORES + 1)
        ]
        self._gateway = _role("ingest", "gateway-1", f"{host}:7001", common, folder)
        self._query = _role("query", "query-1", f"{host}:7201", common, folder)
        self.alerts = [
            _role("alerts", f"alerts-{n}", f"{host}:{7300 + n}", common, folder) for n in range(1, alerts + 1)
        ]
        self.address = self._gateway.address

    def start(self) -> None:
        """Start all processes, and wait until they serve.

        Raises:
            RuntimeError: a process doesn't start.
        """
        self.etcd.spawn()
        _wait_open(self.etcd)
        # Stores start first: the others wait a minute for them.
        for roles in (self.stores, [self._gateway, self._query, *self.alerts]):
            for member in roles:
                member.spawn()
            for member in roles:
                member.wait_ready()

    def peak_memory_bytes(self) -> int:
        """Return the sum of the largest resident sizes of its processes, without etcd."""
        members = (*self.stores, self._gateway, self._query, *self.alerts)
        return sum(process_figure(m.process.pid, "status", "VmHWM") for m in members if m.process is not None)

    def stop(self) -> None:
        """End all processes."""
        for member in (*self.alerts, self._gateway, self._query, *self.stores, self.etcd):
            member.stop(kill=True)


def _etcd(host: str, folder: Path) -> Member:
    clients, peers = f"http://{host}:2379", f"http://{host}:2380"
    command = ["etcd", "--name", "etcd-1", "--data-dir", str(folder / "etcd"), "--log-level", "warn"]
    command += ["--logger", "zap", "--listen-client-urls", clients, "--advertise-client-urls", clients]
    command += ["--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers]
    command += ["--initial-cluster", f"etcd-1={peers}"]
    return Member("etcd-1", f"{host}:2379", command, {}, folder / "etcd.log")


def _role(role: str, name: str, address: str, common: dict[str, object], folder: Path) -> Member:
    host, port = address.rsplit(":", 1)
    settings = common | {"node_id": name, "host": host, "port": port, "data_dir": folder / name}
    command = [*TALLYMARK, "run", "--role", role]
    return Member(name, address, command, settings, folder / f"{name}.log")


def _wait_open(member: Member) -> None:
    """Wait until the process accepts connections."""
    host, port = member.address.rsplit(":", 1)
    begun = time.perf_counter()
    while True:
        try:
            socket.create_connection((host, int(port)), timeout=1.0).close()
        except OSError:
            assert member.process is not None, "the process was started"
            if member.process.poll() is not None or time.perf_counter() - begun > READY_SECONDS_MAX:
                raise RuntimeError(f"{member.name} did not start") from None
            time.sleep(_POLL_S)
        else:
            return


@contextlib.contextmanager
def fresh(settings: Mapping[str, object] | None = None, *, alerts: int = 0) -> Iterator[ClusterTarget]:
    """Run a cluster with empty disks and `alerts` instances of the alerts role.

    Remove its data afterwards.
    """
    with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as folder:
        target = ClusterTarget(Path(folder), settings or {}, alerts=alerts)
        try:
            target.start()
            yield target
        finally:
            target.stop()
