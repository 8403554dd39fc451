"""The processes that run servers for tests.

Each runs one server after the other, so only the first server waits for the imports. The server has its own
process, because tests patch clocks, sockets and HTTP libraries in theirs. It may also come from another
environment, where its pinned packages don't meet the application's. `tallymark_node.cli.servers_for_tests` is
the other end.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from typing import Any, Final

from tallymark import hosts
from tallymark_protocol.errors import UnavailableError

_COMMAND: Final = "servers-for-tests"
_END_S: Final = 15.0
_idle: list[ServerProcess] = []


class ServerProcess:
    """A process that answers each line of JSON with another.

    It ends with its input, and so with this process.
    """

    def __init__(self, program: list[str]) -> None:
        # A developer's settings may name real folders, buckets and keys.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TALLYMARK_")}
        self._log = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115 - `end` closes it
        self._log_position = 0
        try:
            self._process = subprocess.Popen(
                [*program, _COMMAND],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                env=environment,
                start_new_session=True,  # Ctrl-C is for the tests, which then stop the server
            )
        except OSError:
            self._log.close()
            raise
        self._owner_pid = os.getpid()
        atexit.register(self.end)

    def ask(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return the answer to a request.

        After any exception the process has ended. Raises UnavailableError.
        """
        assert self._process.stdin is not None, "the input is a pipe"
        assert self._process.stdout is not None, "the output is a pipe"
        try:
            self._process.stdin.write(json.dumps(request, default=os.fspath).encode() + b"\n")
            self._process.stdin.flush()
            answer: dict[str, Any] = json.loads(self._process.stdout.readline())
        except OSError, ValueError:
            log = self.new_log().strip()
            self.end()
            raise UnavailableError(f"the server's process has ended: {log}", retriable=False) from None
        except BaseException:
            self.end()
            raise
        return answer

    def new_log(self) -> str:
        """Return what the process has written to standard error since the last call."""
        size = os.fstat(self._log.fileno()).st_size - self._log_position
        found = os.pread(self._log.fileno(), size, self._log_position)
        self._log_position += len(found)
        return found.decode(errors="replace")

    def end(self) -> None:
        """End the process, which deletes its data. The child of a fork leaves the process to its parent."""
        if os.getpid() != self._owner_pid:
            return
        atexit.unregister(self.end)
        try:
            self._process.communicate(timeout=_END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.communicate()
        self._log.close()


def take_process() -> ServerProcess:
    """Return a process without a server. Raises UnavailableError if no installation can run one."""
    with contextlib.suppress(IndexError):
        return _idle.pop()
    causes = []
    for program in _programs():
        try:
            process = ServerProcess(program)
            process.ask({"type": "prepare"})
        except (OSError, UnavailableError) as error:
            causes.append(f"{program[0]}: {str(error).splitlines()[-1]}")
        else:
            return process
    raise UnavailableError(
        "tests need Tallymark's server: install the extra `local` into this environment, or into another one "
        "whose "
        f"`tallymark` command is on the PATH ({'; '.join(causes)})",
        retriable=False,
    )


def return_process(process: ServerProcess) -> None:
    """Keep a process for the next server."""
    _idle.append(process)


def _programs() -> list[list[str]]:
    """Return the ways to run the `tallymark` command: with this interpreter, then from the PATH's folders."""
    on_path = (shutil.which("tallymark", path=folder) for folder in os.get_exec_path())
    own = [sys.executable, "-P", "-m", "tallymark_node.main"]  # -P: the project's modules hide no others
    return [own, *([path] for path in dict.fromkeys(on_path) if path)]


hosts.after_fork(_idle.clear)
