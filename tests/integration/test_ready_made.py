"""A process of the nursery behaves like any other, from the program's first line to its exit status."""

import os
import signal
import subprocess
import sys

import psutil
import pytest
from ready_made import ReadyMade

SCRIPT = """
import os, signal, sys
# A new interpreter may set these two variables itself.
print(__name__, os.getpid(), sys.argv[1:], sorted(set(os.environ) - {"LC_CTYPE", "__CF_USER_TEXT_ENCODING"}),
    os.getcwd(), flush=True)
print("on standard error", file=sys.stderr)
if sys.argv[1] == "wait":
    signal.pause()
sys.exit(int(sys.argv[1]))
"""


@pytest.fixture
def begin(tmp_path):
    """Start the script with arguments, and kill the process at the end."""
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    begun = []

    def begin(*arguments: str) -> ReadyMade:
        with (tmp_path / "err").open("ab") as err:
            command = [sys.executable, str(script), *arguments]
            begun.append(ReadyMade(command, env={"MARK": "1"}, stdout=None, stderr=err.fileno()))
        return begun[-1]

    yield begin
    for process in begun:
        process.kill()
        process.wait()
        process.stdout.close()


def test_ready_made_runs_the_program(begin, tmp_path):
    """The process has its own pid, arguments, environment and streams, and reports its exit status."""
    process = begin("3", "and more")
    expected = f"__main__ {process.pid} ['3', 'and more'] ['MARK'] {os.getcwd()}\n"
    assert process.stdout.read() == expected
    assert process.wait(30) == 3
    assert process.poll() == 3
    assert (tmp_path / "err").read_text() == "on standard error\n"


def test_ready_made_takes_signals(begin):
    """The process runs until it is killed, and its status has the signal."""
    process, other = begin("wait"), begin("wait")
    for one in (process, other):
        assert one.stdout.readline().startswith("__main__")
        assert one.poll() is None
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(0)
    process.send_signal(signal.SIGTERM)
    assert process.wait(30) == -signal.SIGTERM
    process.kill()  # as with `Popen`, killing an ended process does nothing
    assert other.poll() is None
    other.kill()
    assert other.wait(30) == -signal.SIGKILL


def test_ready_made_begins_without_threads(begin):
    """No other thread runs in the process."""
    process = begin("wait")
    process.stdout.readline()
    assert psutil.Process(process.pid).num_threads() == 1
