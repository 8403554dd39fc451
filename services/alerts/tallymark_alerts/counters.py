"""The counters of an instance of the alerts role; `telemetry` reads them."""

from __future__ import annotations

import msgspec

from tallymark_runtime.monitoring.instruments import Histogram


class AlertsCounters(msgspec.Struct):
    """An instance's counters since its start."""

    tailed: int = 0  # alert records that the tail has received
    # Failed calls of the tail, and partitions that a store refused, by `ErrorCode`.
    tail_failures: dict[int, int] = {}
    gaps: int = 0  # answers to the tail that didn't go on at its position, and were asked for again
    delivered: int = 0  # alerts sent to readers, repeats included
    answers: int = 0  # answered fetches, empty answers included
    failures: dict[int, int] = {}  # failed fetches, by `ErrorCode`
    catch_up_reads: int = 0  # pages read from stores for readers that are behind the window
    catch_up_failures: dict[int, int] = {}  # failed reads of such pages, by `ErrorCode`
    # The time from the append of a record's event to the record's arrival at the tail.
    age_ns: Histogram = msgspec.field(default_factory=Histogram)
