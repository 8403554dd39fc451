"""Starts the server under test, in its own process and directory."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tallymark_bench.harness.server_readings import Probe, free_port, process_figure, processor_seconds

READY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 60.0
TALLYMARK = (sys.executable, "-m", "tallymark_node.main")  # the command `tallymark`


class Target:
    """A `tallymark dev`, which may be started several times.

    For `settings` see `config.Settings`. With a `checkout`, the server runs the code of that folder.
    `program` stands for the word `tallymark` in the command.
    """

    process: subprocess.Popen[str]
    address: str  # of the gateway
    api: str  # the address of the HTTP API
    start_s: float  # from the process's start to its `ready` line

    def __init__(
        self,
        data_dir: Path,
        settings: Mapping[str, object],
        checkout: Path | None = None,
        program: Sequence[str] = TALLYMARK,
    ) -> None:
        self.data_dir = data_dir
        self.settings = dict(settings)
        self.own_memory_bytes_max = 0
        self._checkout = checkout
        self._program = program

    def environment(self) -> dict[str, str]:
        """Return the environment in which `TALLYMARK` runs this server's code, with its settings."""
        environment = environment_with(self.settings)
        if self._checkout is not None:
            root = self._checkout.resolve()
            packages = [*root.glob("libs/*"), *root.glob("services/*")]
            environment["PYTHONPATH"] = os.pathsep.join(map(str, packages))
        return environment

    def start(self, port: int = 0) -> None:
        """Start the process, by default on a free port, and wait until it serves.

        Raises:
            RuntimeError: the server ended before it served.
        """
        environment = self.environment()
        command = [*self._program, "dev", "--port", str(port), "--data-dir", str(self.data_dir)]
        begun = time.perf_counter()
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.start_s = time.perf_counter() - begun
            if line.startswith("ready"):
                words = dict(word.split("=", 1) for word in line.split() if "=" in word)
                self.address, self.api = words["gateway"], words.get("api", "").removeprefix("http://")
                return
            if self.start_s > READY_SECONDS_MAX:
                break
        self.process.kill()
        raise RuntimeError(f"the server did not start (exit status {self.process.wait()})")

    def stop(self, *, kill: bool = False) -> None:
        """End the process: gracefully, or at once."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGKILL if kill else signal.SIGTERM)
        self.process.wait(STOP_SECONDS_MAX)
        if self.process.stdout is not None:
            self.process.stdout.close()

    def peak_memory_bytes(self) -> int:
        """Return the largest resident size that the process has had."""
        return process_figure(self.process.pid, "status", "VmHWM")

    def own_memory_bytes(self) -> int:
        """Return the resident size of the process without mapped files."""
        return process_figure(self.process.pid, "status", "RssAnon")

    @contextlib.contextmanager
    def watching_memory(self) -> Iterator[None]:
        """Sample `own_memory_bytes` in a thread during the block, into `own_memory_bytes_max`."""
        is_over = threading.Event()

        def watch() -> None:
            while not is_over.wait(0.05):
                with contextlib.suppress(AttributeError, OSError):  # the process doesn't run
                    self.own_memory_bytes_max = max(self.own_memory_bytes_max, self.own_memory_bytes())

        threading.Thread(target=watch).start()
        try:
            yield
        finally:
            is_over.set()

    def processor_seconds(self) -> float:
        """Return the processor time of the process and its children."""
        return sum(processor_seconds(self.process.pid))

    def probe(self) -> Probe:
        """Return a probe of the process, which needs the setting `telemetry`."""
        return Probe(self.process.pid, str(self.settings["telemetry"]), self.data_dir)


def environment_with(settings: Mapping[str, object]) -> dict[str, str]:
    """Return this process's environment, with the variables of some settings."""
    return {**os.environ, **{f"TALLYMARK_{name.upper()}": str(value) for name, value in settings.items()}}


@contextlib.contextmanager
def fresh(
    checkout: Path | None = None, program: Sequence[str] = TALLYMARK, /, **settings: object
) -> Iterator[Target]:
    """Run a server with an empty data directory. Remove the directory afterwards."""
    with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as folder:
        target = Target(Path(folder), settings, checkout, program)
        target.start()
        try:
            yield target
        finally:
            target.stop()


def fresh_archiving(
    program: Sequence[str] = TALLYMARK, /, **settings: object
) -> contextlib.AbstractContextManager[Target]:
    """Do as `fresh` for a long load: the server archives at once, and has telemetry for a probe."""
    defaults = {"archive": "on", "archive_lag_bytes_max": 0, "telemetry": f"127.0.0.1:{free_port()}"}
    return fresh(None, program, **defaults | settings)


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
