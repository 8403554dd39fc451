"""Questions at a terminal."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

pytestmark = pytest.mark.ci

SECONDS = 30
# The first terminal that a session opens sends it the signals of its keys.
COMMAND = "import os; os.open(os.ttyname(0), os.O_RDWR); from tallymark_node.main import main; main()"


def is_waiting(number):
    """Return whether a process waits for an answer: a signal before that is noticed with the next key
    only.
    """
    return psutil.Process(number).status() == psutil.STATUS_SLEEPING


@pytest.mark.parametrize(
    ("text", "question"),
    [
        ("customer,day,minutes\nacme,2026-11-30,5\n", b"load 1 event? [y/N]"),
        ("customer,day,sent,got\nacme,2026-11-30,5,6\n", b"which one"),
    ],
)
def test_one_press_of_ctrl_c_ends_a_question(server, tmp_path, text, question):
    """Nothing is stored."""
    path = tmp_path / "stopped.csv"
    path.write_text(text)
    ours, theirs = os.openpty()
    command = [sys.executable, "-c", COMMAND, "ingest", str(path), "--server", server]
    process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True)
    os.close(theirs)
    try:
        shown = b""
        while question not in shown:
            shown += os.read(ours, 10_000)  # fails once the process has ended
        while not is_waiting(process.pid):
            pass
        os.write(ours, b"\x03")
        assert process.wait(SECONDS) not in (0, -signal.SIGINT)
    finally:
        process.kill()
        process.wait()
        os.close(ours)
