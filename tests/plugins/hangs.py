"""A test that hangs ends with a stack and a failure.

pytest-timeout interrupts a test with a signal. This plugin adds what that leaves out: the stacks of asyncio's
tasks, and a limit for code that never returns to Python, or that hangs in the teardown after a failure. That
limit ends the whole process.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal
import sys

import pytest

_STDERR = pytest.StashKey[int]()  # the terminal's, while pytest captures that of tests
_TIMEOUT_S = pytest.StashKey[float]()
GRACE = 1.2  # times the test's timeout, so that the signal comes first


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STDERR] = os.dup(sys.__stderr__.fileno())


def pytest_unconfigure(config: pytest.Config) -> None:
    os.close(config.stash[_STDERR])


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings):
    item.stash[_TIMEOUT_S] = settings.timeout
    result = yield
    interrupt = signal.getsignal(signal.SIGALRM)

    def on_timeout(number, frame) -> None:
        _print_tasks()
        interrupt(number, frame)

    if callable(interrupt):
        signal.signal(signal.SIGALRM, on_timeout)
    return result


def _print_tasks() -> None:
    """Print where each task of the running event loop waits. The stack of its thread shows only the loop."""
    try:
        tasks = asyncio.all_tasks()
    except RuntimeError:  # no loop is running
        return
    for task in tasks:
        print(f"Task {task.get_name()} waits at:", file=sys.stderr)
        awaited = task.get_coro()
        while (frame := getattr(awaited, "cr_frame", None)) is not None:
            code = frame.f_code
            print(f'  File "{code.co_filename}", line {frame.f_lineno}, in {code.co_name}', file=sys.stderr)
            awaited = awaited.cr_await


def _bounded(item: pytest.Item):
    """Bound one phase of a test.

    After a failure, pytest and pytest-timeout cancel the timers that are set.
    """
    if _TIMEOUT_S in item.stash and not item.config.getoption("usepdb"):
        faulthandler.dump_traceback_later(
            GRACE * item.stash[_TIMEOUT_S], exit=True, file=item.config.stash[_STDERR]
        )
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


pytest_runtest_setup = pytest_runtest_call = pytest_runtest_teardown = pytest.hookimpl(wrapper=True)(_bounded)
