"""A server in a process of its own, with a bound on its memory and its open files."""

import contextlib
import os
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import psutil
from reference_clock import ReferenceClock

ADMIN = "an administrator's key for tests"
MEMORY_MAX = 1024 * 1024 * 1024  # of the server and its processes
OPEN_FILES = 4_096


class Capped:
    """A server whose memory is watched: it is killed where it takes too much, as by the system."""

    def __init__(self, data: Path, settings: dict[str, str] | None = None) -> None:
        command = [sys.executable, "-m", "tallymark_node.main", "dev", "--port", "0", "--api-port", "0"]
        environment = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
        self._log = (data / "log").open("w")
        self._process = subprocess.Popen(
            [*command, "--data-dir", str(data / "store")],
            env=environment | {"TALLYMARK_ADMIN_KEY": ADMIN} | (settings or {}),
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES)),  # noqa: PLW1509
        )
        assert self._process.stdout is not None
        line = next(line for line in self._process.stdout if line.startswith("ready"))
        names = dict(word.split("=", 1) for word in line.split()[1:] if "=" in word)
        self.address, self.api = names["gateway"], names["api"].partition("://")[2].rstrip("/")
        self.addresses = names
        self.pid = self._process.pid
        self.folder = data
        self.clock = ReferenceClock(self.pid, data)
        self.peak = 0  # below `MEMORY_MAX`, shared pages count once for each process
        self._is_over = threading.Event()
        self._watcher = threading.Thread(target=self._watch)
        self._watcher.start()

    def _watch(self) -> None:
        while not self._is_over.wait(0.05):
            pids = _with_descendants(self.pid)
            size = _total(pids, lambda process: process.memory_info().rss)
            if size >= MEMORY_MAX:  # the exact size takes a walk through all pages
                size = _total(pids, lambda process: process.memory_full_info().pss)
            self.peak = max(self.peak, size)
            if size > MEMORY_MAX:
                self._process.kill()
                return

    @property
    def is_alive(self) -> bool:
        """Whether the server runs."""
        return self._process.poll() is None

    def close(self) -> None:
        """End the server."""
        self._is_over.set()
        self._watcher.join()
        self.clock.close()
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(30)
        finally:
            self._process.kill()
            self._process.communicate()
            self._log.close()


def _with_descendants(pid: int) -> list[int]:
    """Return a process and its descendants. psutil would read all processes of the machine for that."""
    pids = [pid]
    for parent in pids:  # the list grows meanwhile
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            for thread in Path(f"/proc/{parent}/task").iterdir():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    pids += map(int, (thread / "children").read_bytes().split())
    return pids


def _total(pids: list[int], size_of: Callable[[psutil.Process], int]) -> int:
    size = 0
    for pid in pids:
        with contextlib.suppress(psutil.Error):  # it has ended
            size += size_of(psutil.Process(pid))
    return size
