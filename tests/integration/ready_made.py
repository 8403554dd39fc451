"""Processes of this project's programs that start in no time, because everything is already imported.

A process of `python -m tallymark_node.main` spends most of its start on importing modules. Tests that kill
and start servers again and again would do little else. So a **nursery** does that once: a process with one
thread that has loaded everything and started nothing, and forks for each start. A forked process has its own
pid, descriptors, environment, arguments and memory, and runs the program from its first line in its own
`__main__`.

The nursery forks a **keeper** for each process, and the keeper forks the process itself, waits for its end
and reports it. `ReadyMade` has the parts of `subprocess.Popen` that tests need. The nursery ends when the
socket to this process closes. Where a process can't go on after a fork, `ReadyMade` starts a new interpreter.

`test_cluster_cuts` and the tests of the command, of the README and of the examples start programs as a user
does.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

from tallymark_runtime.system.system_calls import CAN_FORK_WORKERS

_REQUEST_BYTES_MAX = 64 * 1024  # a start's arguments and environment
_FIRST_SECONDS_MAX = 60.0


class _Forked:
    """A process started by the nursery.

    Args:
        command: `[sys.executable, "-m", module, …]` or `[sys.executable, script, …]`.
        env: the complete environment.
        stdout: a descriptor; None for a pipe, whose other end is then `stdout`, as text.
        stderr: a descriptor.
    """

    def __init__(
        self, command: Sequence[str], *, env: dict[str, str], stdout: int | None, stderr: int
    ) -> None:
        assert command[0] == sys.executable
        self.returncode: int | None = None
        self.stdout: Any = None
        self._told = threading.Lock()  # several threads may wait for the end
        target, pipe = stdout, -1
        if target is None:
            pipe, target = os.pipe()
            self.stdout = os.fdopen(pipe, "r")
        self._keeper, theirs = socket.socketpair()
        with theirs:
            nursery = _nursery()
            request = json.dumps([list(command[1:]), env, os.getcwd()]).encode()
            assert len(request) < _REQUEST_BYTES_MAX
            socket.send_fds(nursery, [request], [theirs.fileno(), target, stderr])
        if stdout is None:
            os.close(target)
        self._keeper.settimeout(_FIRST_SECONDS_MAX)
        self.pid = int(self._line())
        self._keeper.settimeout(None)
        self._process = None  # psutil signals no other process that has got the same pid
        with contextlib.suppress(psutil.NoSuchProcess):  # the process has ended already
            self._process = psutil.Process(self.pid)

    def _line(self) -> str:
        found = b""
        while not found.endswith(b"\n"):
            more = self._keeper.recv(64)
            assert more, "the nursery has ended"
            found += more
        return found.decode()

    def poll(self) -> int | None:
        """Return the exit status; None while it runs."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for its end; return the exit status, negative for a signal.

        Raises:
            TimeoutExpired: it has not ended.
        """
        try:
            if self.returncode is None and not select.select([self._keeper], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0.0)
        except OSError, ValueError:
            assert self.returncode is not None, "another waiting thread has closed the socket"
        with self._told:
            if self.returncode is None:
                self.returncode = os.waitstatus_to_exitcode(int(self._line()))
                self._keeper.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, if it has not ended."""
        if self.poll() is None and self._process is not None:
            with contextlib.suppress(psutil.NoSuchProcess):
                self._process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


class _Spawned(subprocess.Popen):
    """A process with a new interpreter, and the arguments of `_Forked`."""

    def __init__(
        self, command: Sequence[str], *, env: dict[str, str], stdout: int | None, stderr: int
    ) -> None:
        target = subprocess.PIPE if stdout is None else stdout
        super().__init__(command, env=env, stdin=subprocess.DEVNULL, stdout=target, stderr=stderr, text=True)


ReadyMade = _Forked if CAN_FORK_WORKERS else _Spawned

_known: list[
    tuple[subprocess.Popen[bytes], socket.socket]
] = []  # this process's nursery, and the socket to it


def _nursery(*modules: str) -> socket.socket:
    """Return the socket to this process's nursery, which is started if there is none."""
    if _known and _known[0][0].poll() is not None:
        _end()  # the nursery was killed; the processes that it started live on
    if not _known:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            inherited = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
            nursery = subprocess.Popen(
                [sys.executable, str(Path(__file__)), str(theirs.fileno()), *modules],
                env=inherited | {"OPENBLAS_NUM_THREADS": "1"},  # it forks: there must be one thread
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
            )
        _known.append((nursery, ours))
    return _known[0][1]


@contextlib.contextmanager
def also_loaded(*modules: str) -> Iterator[None]:
    """Start the block's processes with further modules, which servers import only when they need them."""
    _end()
    if CAN_FORK_WORKERS:
        _nursery(*modules)
    try:
        yield
    finally:
        _end()


@atexit.register
def _end() -> None:
    for nursery, way in _known:
        way.close()
        nursery.wait()
    _known.clear()


# ---------------------------------------------------------------- in the nursery


def _serve(requests: socket.socket) -> list[str] | None:
    """Fork for each request. Return the arguments in a new process, None at the end."""
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, _REQUEST_BYTES_MAX, 3)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:  # collect keepers that have ended
                pass
        if not request:
            return None
        if os.fork() == 0:
            requests.close()
            return _keep(json.loads(request), *descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _keep(request: tuple[list[str], dict[str, str], str], told: int, stdout: int, stderr: int) -> list[str]:
    """Fork the process. The keeper reports its pid and its end, and never returns."""
    pid = os.fork()
    if pid:
        os.close(stdout)
        os.close(stderr)
        with contextlib.suppress(BrokenPipeError):
            os.write(told, b"%d\n" % pid)
            _, status = os.waitpid(pid, 0)
            os.write(told, b"%d\n" % status)
        os._exit(0)
    arguments, environment, folder = request
    os.close(told)
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    os.close(stdout)
    os.close(stderr)
    # The nursery's own streams know properties of other files, for example whether seeking works.
    sys.stdout = sys.__stdout__ = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = sys.__stderr__ = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    return arguments


def _load() -> None:
    """Import the modules that roles need."""
    # Leave out `tallymark_node.main`, which the process runs itself.
    for name in (
        "tallymark_node.cli.tree",
        "tallymark_runtime.system.logs",
        "tallymark_runtime.system.process",
        "tallymark_node.run",
        "uvloop",
        *sys.argv[2:],
    ):
        importlib.import_module(name)
    importlib.import_module("tallymark_node.dev")


def _main() -> None:
    _load()
    assert len(list(Path("/proc/self/task").iterdir())) == 1, "a process with threads must not fork"
    gc.collect()
    gc.freeze()  # so that garbage collections in the children don't copy its pages
    arguments = _serve(socket.socket(fileno=int(sys.argv[1])))
    if arguments is None:
        return
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path[0] = str(Path(arguments[0]).parent)
        runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    _main()
