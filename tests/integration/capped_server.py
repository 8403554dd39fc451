"""A server in a process of its own, with a bound on its memory and its open files."""

import contextlib
import os
import resource
import signal
import subprocess
import sys
import threading
from pathlib import Path

import psutil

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
        self.peak = 0
        self._is_over = threading.Event()
        self._watcher = threading.Thread(target=self._watch)
        self._watcher.start()

    def _watch(self) -> None:
        server = psutil.Process(self.pid)
        while not self._is_over.wait(0.05):
            size = 0
            with contextlib.suppress(psutil.Error):
                for process in (server, *server.children(recursive=True)):
                    with contextlib.suppress(psutil.Error):  # it has ended
                        size += process.memory_full_info().pss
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
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(30)
        finally:
            self._process.kill()
            self._process.communicate()
            self._log.close()
