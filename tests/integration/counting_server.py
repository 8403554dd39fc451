"""The `tallymark` command in a process that counts how often its main thread runs each function.

It is called as `counting_server.py FILE ARGUMENTS…`. SIGUSR1 begins a count. SIGUSR2 ends it, and writes the
counts to FILE. The process confirms each signal by a line on its standard output. It writes the line at
once: `print` fails where a signal interrupts another `print`.
"""

import os
import pickle
import signal
import sys
from collections import Counter
from pathlib import Path

from tallymark_node.main import main


def start_counting() -> Counter[tuple[str, int, str]]:
    """Count this thread's functions until `sys.setprofile(None)`. cProfile would count all threads."""
    runs = Counter()

    def note(frame, event, _):
        if event == "call":
            code = frame.f_code
            runs[code.co_filename, code.co_firstlineno, code.co_name] += 1

    sys.setprofile(note)
    return runs


if __name__ == "__main__":
    file, rounds = Path(sys.argv.pop(1)), []

    def begin(*_: object) -> None:
        """Count from zero on."""
        rounds.append(start_counting())
        os.write(sys.stdout.fileno(), b"begun\n")

    def end(*_: object) -> None:
        """Write the counts."""
        sys.setprofile(None)
        file.write_bytes(pickle.dumps(rounds.pop()))
        os.write(sys.stdout.fileno(), b"ended\n")

    signal.signal(signal.SIGUSR1, begin)
    signal.signal(signal.SIGUSR2, end)
    main()
