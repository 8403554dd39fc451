"""The limit of a simulator's test is one of processor time, because `.ci/run` lets these tests wait for an idle processor."""

from __future__ import annotations

import math
import resource
import signal
import time

import pytest

SECONDS_MAX = 600


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.timeout(0))


@pytest.fixture(autouse=True)
def _limit_processor_time():
    """Fail a test that computes for too long. The test's child processes inherit the limit."""
    limits = resource.getrlimit(resource.RLIMIT_CPU)
    handler = signal.signal(signal.SIGXCPU, lambda *_: pytest.fail(f"{SECONDS_MAX} s of processor time"))
    resource.setrlimit(resource.RLIMIT_CPU, (math.ceil(time.process_time()) + SECONDS_MAX, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_CPU, limits)
    signal.signal(signal.SIGXCPU, handler)
