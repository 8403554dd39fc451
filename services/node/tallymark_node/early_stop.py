"""Lets a signal stop a server that is still importing its modules.

Without a handler, the first process of a container ignores SIGTERM, and SIGINT prints a traceback.
"""

from __future__ import annotations

import os
import signal
from typing import Final

SERVER_COMMANDS: Final = frozenset({"demo", "dev", "run", "serve"})


def exit_on_signals() -> None:
    """Let SIGTERM and Ctrl-C end the process with status 0 until the server starts."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))  # an import could swallow SystemExit
