"""Lets a signal stop a server that is still importing its modules.

Without a handler, the first process of a container ignores SIGTERM, and SIGINT prints a traceback.
"""

from __future__ import annotations

import os
import signal
from typing import Final

SERVER_COMMANDS: Final = frozenset({"demo", "dev", "run", "serve"})
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


def exit_on_signals() -> None:
    """Let SIGTERM and Ctrl-C end the process with status 0 until the server starts."""
    for number in _SIGNALS:
        signal.signal(number, lambda *_: os._exit(0))  # an import could swallow SystemExit
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)


def hold_signals() -> None:
    """Keep these signals pending until `exit_on_signals`. That outlasts an `exec`, which drops handlers."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
