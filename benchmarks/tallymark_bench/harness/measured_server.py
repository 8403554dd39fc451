"""Starts the server under test, in its own process and directory."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

READY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 60.0


class Target:
    """A running server.

    Attributes:
        address: the gateway's address.
        api: the HTTP API's.
        start_s: the time from the process's start to its `ready` line.
    """

    def __init__(self, process: subprocess.Popen[str], address: str, start_s: float, api: str = "") -> None:
        self.process = process
        self.address = address
        self.api = api
        self.start_s = start_s

    def peak_memory_bytes(self) -> int:
        """Return the largest resident size the process has had."""
        return peak_memory_bytes(self.process.pid)

    def stop(self, *, kill: bool = False) -> None:
        """End the process: gracefully, or at once."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGKILL if kill else signal.SIGTERM)
        self.process.wait(60)
        if self.process.stdout is not None:
            self.process.stdout.close()


def peak_memory_bytes(pid: int) -> int:
    """Return the largest resident size that a process has had."""
    return _status(pid, "VmHWM")


def own_memory_bytes(pid: int) -> int:
    """Return the resident size of a process without mapped files."""
    return _status(pid, "RssAnon")


def _status(pid: int, field: str) -> int:
    for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    return 0


def start(data_dir: Path, port: int = 0, checkout: Path | None = None, /, **settings: object) -> Target:
    """Start a server, by default on a free port, and wait until it serves.

    For `settings` see `config.Settings`. With a `checkout`, the server runs the code of that folder.

    Raises:
        RuntimeError: the server ended before it served.
    """
    environment = dict(os.environ)
    environment.update({f"TALLYMARK_{name.upper()}": str(value) for name, value in settings.items()})
    if checkout is not None:
        packages = [*checkout.resolve().glob("libs/*"), *checkout.resolve().glob("services/*")]
        environment["PYTHONPATH"] = os.pathsep.join(map(str, packages))
    command = [
        sys.executable,
        "-m",
        "tallymark_node.main",
        "dev",
        "--port",
        str(port),
        "--data-dir",
        str(data_dir),
    ]
    begun = time.perf_counter()
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith("ready"):
            words = dict(word.split("=", 1) for word in line.split() if "=" in word)
            address = words["gateway"]
            api = words.get("api", "").removeprefix("http://")
            return Target(process, address, time.perf_counter() - begun, api)
        if time.perf_counter() - begun > READY_SECONDS_MAX:
            break
    process.kill()
    raise RuntimeError(f"the server did not start (exit status {process.wait()})")


@contextlib.contextmanager
def fresh(checkout: Path | None = None, /, **settings: object) -> Iterator[Target]:
    """Run a server with an empty data directory. Remove the directory afterwards."""
    with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as folder:
        target = start(Path(folder), 0, checkout, **settings)
        try:
            yield target
        finally:
            target.stop()


def sync_time_us(samples: int = 300) -> float:
    """Return the median time of a durable write of 4 KiB into a preallocated file, in microseconds."""
    block = os.urandom(4096)
    taken = []
    with tempfile.NamedTemporaryFile(prefix="tallymark-bench-") as file:
        descriptor = file.fileno()
        os.pwrite(descriptor, bytes(4096 * samples), 0)
        os.fsync(descriptor)
        for i in range(samples):
            begun = time.perf_counter()
            os.pwrite(descriptor, block, 4096 * i)
            os.fdatasync(descriptor)
            taken.append(time.perf_counter() - begun)
    return sorted(taken)[samples // 2] * 1e6


def wait_or_kill(process: subprocess.Popen[Any]) -> None:
    """Wait for the end of a process that was told to stop, and kill it if that takes too long."""
    try:
        process.wait(STOP_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
