"""Counters of an API instance, which `telemetry` exports."""

from __future__ import annotations

from tallymark_runtime.monitoring.instruments import Histogram


class ApiCounters:
    """The counters of an instance since its start.

    Attributes:
        latency_ns: durations of requests, by route.
        answers: answers by HTTP status.
        under_way: requests without an answer so far.
    """

    __slots__ = ("answers", "latency_ns", "under_way")

    def __init__(self) -> None:
        self.latency_ns: dict[str, Histogram] = {}
        self.answers: dict[int, int] = {}
        self.under_way = 0

    def answered(self, route: str, status: int, took_ns: int) -> None:
        """Count an answer. `route` is a route of the API, or "" for a path without one."""
        if route not in self.latency_ns:
            self.latency_ns[route] = Histogram()
        self.latency_ns[route].observe(took_ns)
        self.answers[status] = self.answers.get(status, 0) + 1
