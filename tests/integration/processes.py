"""Processes that a test starts, halts, kills and starts again: etcd, and roles of a cluster.

A process's output goes to a file. It is ready when the file has its `ready` line, and it never blocks on an
unread pipe. Every wait has a limit, and fails with the end of the output.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import psutil
from ready_made import ReadyMade
from server import own_port

from tallymark_framing.system_calls import IS_LINUX

READY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 30.0
ETCD_SECONDS_MAX = 30.0
POLL_SECONDS = 0.01


def _is_halted(pid: int) -> bool:
    """Return whether all threads of a process are stopped, or the process has ended."""
    if not IS_LINUX:
        with contextlib.suppress(psutil.NoSuchProcess):
            return psutil.Process(pid).status() in {psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE}
        return True
    try:
        threads = list(Path(f"/proc/{pid}/task").iterdir())
        # The state comes after the name, which is in brackets and may have any characters.
        states = [(thread / "stat").read_text().rpartition(")")[2].split()[0] for thread in threads]
    except FileNotFoundError, ProcessLookupError:
        return not Path(f"/proc/{pid}").exists()
    return all(state in "TtZX" for state in states)


class Process:
    """One program under one name, which may be started several times.

    Args:
        name: the name of the process, and of its log.
        command: the command of each start.
        log: the file for the output of all its lives.
        environment: variables in addition to this process's, whose TALLYMARK_ variables are left out.
        namespace: the network namespace to run it in; empty for this process's own.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        *,
        log: Path,
        environment: dict[str, str] | None = None,
        namespace: str = "",
    ) -> None:
        self.name = name
        self.command = list(command)
        self.log = log
        self.environment = environment or {}
        self.namespace = namespace
        self.halted = False
        self.lives = 0
        self._process: subprocess.Popen[bytes] | ReadyMade | None = None
        self._begun = 0  # where the present life's output begins in the log

    @property
    def pid(self) -> int:
        """The process id of the present life."""
        assert self._process is not None, "the process was started"
        return self._process.pid

    @property
    def alive(self) -> bool:
        """Whether the process exists; it may be halted."""
        return self._process is not None and self._process.poll() is None

    @property
    def status(self) -> int | None:
        """The exit status of the last life, a signal as a negative number; None while the process lives."""
        return None if self._process is None else self._process.poll()

    def output(self) -> str:
        """The output of the present life."""
        with self.log.open("rb") as log:
            log.seek(self._begun)
            return log.read().decode(errors="replace")

    def spawn(self) -> None:
        """Start the process, without waiting."""
        assert not self.alive, "the last life has ended"
        inherited = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
        environment = inherited | self.environment
        with self.log.open("ab") as log:
            log.write(f"--- {self.name}, life {self.lives}\n".encode())
            log.flush()
            self._begun = log.tell()
            if self.command[0] == sys.executable and not self.namespace:
                self._process = ReadyMade(
                    self.command, env=environment, stdout=log.fileno(), stderr=log.fileno()
                )
            else:
                prefix = ["ip", "netns", "exec", self.namespace] if self.namespace else []
                self._process = subprocess.Popen(
                    prefix + self.command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
        self.halted = False
        self.lives += 1

    async def wait_ready(self) -> None:
        """Wait until the process serves. Subclasses implement it."""

    async def start(self) -> None:
        """Start the process, and wait until it serves."""
        self.spawn()
        await self.wait_ready()

    def kill(self) -> None:
        """End the process at once, if it lives: it can write and send nothing more."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def halt(self) -> None:
        """Stop the process in the middle of its work. It keeps its connections."""
        os.kill(self.pid, signal.SIGSTOP)
        # The signal stops one thread after the other, and until all are stopped, the process may still write
        # or answer. It need not be a child of this process.
        for _ in range(int(STOP_SECONDS_MAX * 1_000)):
            if _is_halted(self.pid):
                break
            time.sleep(0.001)
        else:
            raise self._fail("does not halt")
        self.halted = True

    def go_on(self) -> None:
        """Let a halted process go on."""
        os.kill(self.pid, signal.SIGCONT)
        self.halted = False

    async def stop(self) -> int:
        """Stop the process gracefully, and return its exit status."""
        assert self._process is not None, "the process was started"
        self._process.send_signal(signal.SIGTERM)
        return await asyncio.to_thread(self._process.wait, STOP_SECONDS_MAX)

    def _fail(self, what: str) -> AssertionError:
        return AssertionError(f"{self.name} {what}:\n{self.output()[-4_000:]}")


class Etcd(Process):
    """One etcd member that is a cluster of its own.

    Attributes:
        address: "host:port" that clients connect to.
    """

    def __init__(self, host: str, data: Path, *, log: Path, namespace: str = "") -> None:
        assert shutil.which("etcd"), "etcd isn't there: run `make etcd`"
        self.host, self.port, self.data = host, own_port(2379), data
        self.address = f"{host}:{self.port}"
        clients, peers = f"http://{self.address}", f"http://{host}:{own_port(2380)}"
        command = [
            "etcd",
            "--name",
            "etcd-1",
            "--data-dir",
            str(data),
            "--logger",
            "zap",
            "--log-level",
            "warn",
        ]
        command += ["--listen-client-urls", clients, "--advertise-client-urls", clients]
        command += ["--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers]
        command += ["--initial-cluster", f"etcd-1={peers}"]
        super().__init__("etcd", command, log=log, namespace=namespace)

    async def wait_ready(self) -> None:
        """Wait until it has a leader, itself."""
        try:
            async with asyncio.timeout(ETCD_SECONDS_MAX):
                while not await self._healthy():
                    if not self.alive:
                        raise self._fail(f"ended with status {self.status}")
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            raise self._fail("didn't become healthy") from None

    async def _healthy(self) -> bool:
        try:
            reader, writer = await asyncio.open_connection(self.host, self.port)
        except OSError:
            return False
        try:
            writer.write(f"GET /health HTTP/1.0\r\nHost: {self.address}\r\n\r\n".encode())
            return b'"health":"true"' in await reader.read()
        except OSError:
            return False
        finally:
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()


class RoleProcess(Process):
    """`tallymark run --role …`.

    Attributes:
        address: its address, "host:port"; the same in every life.
    """

    def __init__(
        self,
        role: str,
        node_id: str,
        address: str,
        *,
        log: Path,
        settings: dict[str, object],
        namespace: str = "",
    ) -> None:
        host, port = address.rsplit(":", 1)
        chosen = {"node_id": node_id, "host": host, "port": port} | settings
        environment = {f"TALLYMARK_{name.upper()}": str(value) for name, value in chosen.items()}
        command = [sys.executable, "-m", "tallymark_node.main", "run", "--role", role]
        super().__init__(node_id, command, log=log, environment=environment, namespace=namespace)
        self.node_id = node_id
        self.address = address

    async def wait_ready(self) -> None:
        """Wait until the process prints that it serves."""
        try:
            async with asyncio.timeout(READY_SECONDS_MAX):
                while not any(line.startswith("ready") for line in self.output().splitlines()):
                    if not self.alive:
                        raise self._fail(f"ended with status {self.status}")
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            raise self._fail("didn't become ready") from None
