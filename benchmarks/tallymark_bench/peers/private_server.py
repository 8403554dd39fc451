"""Runs a peer's server for the length of the benchmark, with its own folder and a free loopback port."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
import signal
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path

from tallymark_bench.harness.measured_server import READY_SECONDS_MAX, wait_or_kill

_POLL_S = 0.02


class PrivateServer:
    """A running server.

    Attributes:
        process: its process.
        log: the file with its output.
    """

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.log = log

    async def wait_connected[T](
        self, connect: Callable[[], Awaitable[T]], refusals: tuple[type[Exception], ...]
    ) -> T:
        """Return what `connect` returns once the server accepts it.

        Args:
            connect: opens a connection.
            refusals: the errors of `connect` while the server starts.

        Raises:
            RuntimeError: the server ended, or accepts no connection in time.
        """
        begun = time.perf_counter()
        while self.process.poll() is None and time.perf_counter() - begun < READY_SECONDS_MAX:
            try:
                return await connect()
            except refusals:
                await asyncio.sleep(_POLL_S)
        raise RuntimeError(f"{self.process.args!r} did not start:\n{self._said()}")

    def stop(self) -> None:
        """End the process."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
        wait_or_kill(self.process)

    def _said(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")[-4_000:]


@contextlib.contextmanager
def private_folder(owner: str | None = None) -> Iterator[Path]:
    """Make an empty folder for a server's data, beside the other systems' data, and remove it afterwards.

    Args:
        owner: the user to whom the folder belongs; None: the user of this process.
    """
    with tempfile.TemporaryDirectory(prefix="tallymark-bench-") as name:
        if owner is not None:
            entry = pwd.getpwnam(owner)
            os.chown(name, entry.pw_uid, entry.pw_gid)
        yield Path(name)


@contextlib.contextmanager
def private_server(command: Sequence[str], folder: Path, owner: str | None = None) -> Iterator[PrivateServer]:
    """Run a server, and end it afterwards.

    Args:
        command: the server's program and arguments. SIGINT has to end the server soon and completely.
        folder: the folder in which the server runs, and which gets the file `log` with its output.
        owner: the user as whom the server runs; None: the user of this process.
    """
    log = folder / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=folder,
            user=owner,
            group=owner,
            extra_groups=None if owner is None else [],
        )
    server = PrivateServer(process, log)
    try:
        yield server
    finally:
        server.stop()
