"""A failure is named at once, and the end of a failed run names the command that repeats each failure."""

from __future__ import annotations

import re
import shlex

import pytest

_OWN_COMMAND = re.compile(r"repeat: (make sim .*)")  # the simulator's, for the one seed that has failed


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    is_failure = report.failed and getattr(report, "when", "") == "call"
    return ("failed", f"\nfailed: {report.nodeid}\n", "FAILED") if is_failure else None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    reports = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
    seed = config.getoption("hypothesis_seed")
    options = [] if seed is None else [f"--hypothesis-seed={seed}"]
    commands = {}
    for report in reports:
        own = _OWN_COMMAND.search(report.longreprtext)
        commands[own[1] if own else shlex.join([".venv/bin/pytest", *options, report.nodeid])] = None
    if commands:
        terminalreporter.section("commands that repeat the failures")
        terminalreporter.line("\n".join(f"repeat: {command}" for command in commands))
