"""The `tallymark` command in a process that kills itself at a chosen step of its writing files.

It is called as `dying_server.py FILE ARGUMENTS…`. Once FILE has a number of steps and a pattern of paths, the
process dies that many steps after it starts to open a matching path. A test could not hit such short moments
from outside. A step is an event of the interpreter's audit hooks, so the product's code runs unchanged.

With FINAL_ROWS set, archived files with more than half of that many rows are final, and go to the archive's
remote storage at once. The product's own number is some millions.
"""

import fnmatch
import os
import signal
import sys
from pathlib import Path

from tallymark_node.main import main


class Death:
    """An audit hook that ends the process at once, without further writes."""

    def __init__(self, order: Path) -> None:
        self._order = order
        self._is_looking = False
        self._steps_left: int | None = None

    def __call__(self, event: str, arguments: tuple[object, ...]) -> None:
        if event == "os.kill":
            return
        if self._steps_left is None:
            if event == "open":
                self._steps_left = self._ordered(str(arguments[0]))
        else:
            self._steps_left -= 1
        if self._steps_left is not None and self._steps_left <= 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def _ordered(self, path: str) -> int | None:
        if self._is_looking or not self._order.exists():  # reading the order opens a file itself
            return None
        self._is_looking = True
        try:
            steps, pattern = self._order.read_text().split(maxsplit=1)
            return int(steps) if fnmatch.fnmatch(path, pattern) else None
        finally:
            self._is_looking = False


def shrink_archives(rows: int) -> None:
    """Merge archived files, make them final and send them to remote storage at a few rows."""
    from tallymark_store.archive import merge_policy, uploader

    merge_policy.FAN_IN, merge_policy.BASE_ROWS, merge_policy.ROWS_MAX = 3, rows // 9, rows
    uploader.POLL_S = 0.02


if __name__ == "__main__":
    if "FINAL_ROWS" in os.environ:
        shrink_archives(int(os.environ["FINAL_ROWS"]))
    sys.addaudithook(Death(Path(sys.argv.pop(1))))
    main()
