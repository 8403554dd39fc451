"""The `tallymark` command in a process that counts how often its main thread runs each function.

It is called as `counting_server.py FILE ARGUMENTS…`. SIGUSR1 begins a count. SIGUSR2 ends it, and writes the
profile to FILE. The process confirms each signal by a line on its standard output. It writes the line at
once: `print` fails where a signal interrupts another `print`.
"""

import cProfile
import os
import signal
import sys

from tallymark_node.main import main

if __name__ == "__main__":
    file = sys.argv.pop(1)
    profile = cProfile.Profile()

    def begin(*_: object) -> None:
        """Count from zero on."""
        profile.clear()
        profile.enable()
        os.write(sys.stdout.fileno(), b"begun\n")

    def end(*_: object) -> None:
        """Write the profile."""
        profile.disable()
        profile.dump_stats(file)
        os.write(sys.stdout.fileno(), b"ended\n")

    signal.signal(signal.SIGUSR1, begin)
    signal.signal(signal.SIGUSR2, end)
    main()
