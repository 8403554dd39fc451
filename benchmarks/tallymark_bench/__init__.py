"""The benchmarks behind the performance table: `tallymark bench`.

Every figure is measured through the SDK against a server in its own process, started as a user would start
it. The server syncs every write to disk before it responds, and client and server share the machine. The fold
is also measured in isolation. The command only prints figures; it has no pass or fail criteria.
"""

from tallymark_bench.command import main

__all__ = ["main"]
