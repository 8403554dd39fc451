"""Tracks the readiness and liveness of a process, which all health endpoints report.

Each component of a process adds a **check**: a function that returns a message saying why the component can't
serve, or "" if it can. A process is ready when it has at least one check, all checks return "", and it isn't
shutting down. It is alive until a component fails permanently.
"""

from __future__ import annotations

from collections.abc import Callable

Check = Callable[[], str]


class Readiness:
    """The readiness of one process.

    Attributes:
        is_stopping: set as soon as the process begins to stop: load balancers then leave it, while it still
            answers requests under way.
    """

    def __init__(self) -> None:
        self.is_stopping = False
        self._checks: dict[str, Check] = {}
        self._fatal: dict[str, Check] = {}

    def add(self, part: str, check: Check) -> None:
        """Add a part's check; it replaces the part's former check."""
        self._checks[part] = check

    def starting(self, part: str) -> None:
        """Take notice that a part is starting: the process is not ready until the part adds its check."""
        self.add(part, lambda: "is starting")

    def add_fatal(self, part: str, check: Check) -> None:
        """Add a check that returns why a part has failed for good, so that only a new process helps."""
        self._fatal[part] = check

    def problems(self) -> list[str]:
        """Return why the process does not serve, a line for each part; empty when it is ready."""
        found = self.failures()
        if self.is_stopping:
            found.append("the process is stopping")
        elif not self._checks:
            found.append("nothing has started yet")
        return found + _asked(self._checks)

    def failures(self) -> list[str]:
        """Return the failures that only a restart mends, a line for each part; empty if there is none."""
        return _asked(self._fatal)


def _asked(checks: dict[str, Check]) -> list[str]:
    return [f"{part}: {problem}" for part, check in checks.items() if (problem := check())]
