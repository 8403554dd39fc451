"""The counters of an instance of the alerts role; `telemetry` reads them."""

from __future__ import annotations

from tallymark_runtime.monitoring.instruments import Histogram


class AlertsCounters:
    """An instance's counters since its start.

    Attributes:
        tailed: alert records that the tail has received.
        tail_failures: failed calls of the tail, and partitions that a store refused, by `ErrorCode`.
        gaps: answers to the tail that didn't go on at its position, and were asked for again.
        delivered: alerts sent to readers, repeats included.
        answers: answered fetches, empty answers included.
        failures: failed fetches, by `ErrorCode`.
        catch_up_reads: pages read from stores for readers that are behind the window.
        catch_up_failures: failed reads of such pages, by `ErrorCode`.
        age_ns: time from the append of a record's event to the record's arrival at the tail.
    """

    __slots__ = (
        "age_ns",
        "answers",
        "catch_up_failures",
        "catch_up_reads",
        "delivered",
        "failures",
        "gaps",
        "tail_failures",
        "tailed",
    )

    def __init__(self) -> None:
        self.tailed = 0
        self.tail_failures: dict[int, int] = {}
        self.gaps = 0
        self.delivered = 0
        self.answers = 0
        self.failures: dict[int, int] = {}
        self.catch_up_reads = 0
        self.catch_up_failures: dict[int, int] = {}
        self.age_ns = Histogram()
