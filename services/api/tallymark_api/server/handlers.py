"""The API's part in the shared HTTP server: its `Date`, its urgent requests, and malformed requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from tallymark_api.server.probes import HEALTH_PATHS
from tallymark_documents.problems import problem
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.rules.clock_times import TEST_CLOCK_HEADER
from tallymark_runtime.http.connection import DateHeader
from tallymark_runtime.http.request import Request
from tallymark_runtime.system.clock import Clock, TestClock, machine_clock

# With these headers, few bytes can take long to read.
_COSTLY_HEADERS: Final = ("Transfer-Encoding", "Content-Encoding")


def date_lines(clock: Clock) -> Callable[[], bytes]:
    """Return a function that returns the machine's `Date`, and the time of a test clock if there is one."""
    date = DateHeader(machine_clock(clock).now_ns).line
    if not isinstance(clock, TestClock):
        return date
    return lambda: date() + f"{TEST_CLOCK_HEADER}: {rfc3339(clock.now_ns() // 1_000 * 1_000)}\r\n".encode()


def is_urgent(request: Request) -> bool:
    """Return whether a request without a key may be a signed webhook or a health check, and is cheap."""
    is_awaited = request.method in {"POST", "OPTIONS"} or request.raw_path in HEALTH_PATHS
    return is_awaited and not any(map(request.headers.__contains__, _COSTLY_HEADERS))


def describe_fault(status: int, fault: str) -> tuple[bytes, bytes]:
    """Return the header lines and the body of the response to a malformed request."""
    found = problem(status, "malformed", f"this isn't a valid HTTP request: {fault:.200}").problem
    return b"Content-Type: application/problem+json\r\n", msgspec.json.encode(found) + b"\n"
