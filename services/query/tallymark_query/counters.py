"""The counters of a query node; `telemetry` reads them."""

from __future__ import annotations

import asyncio

from tallymark_protocol.errors import ErrorCode, TallymarkError
from tallymark_protocol.messages import (
    Call,
    QueryAccounts,
    QueryAlerts,
    QueryBalances,
    QueryBills,
    QueryEvents,
    QueryLatest,
    QueryPaidCredits,
    QueryRealtime,
    QueryRealtimeEach,
    QueryRollForward,
    QuerySpend,
    QuerySpendTop,
    QueryStatement,
    QuerySums,
    QueryTop,
    QueryTotals,
)
from tallymark_runtime.monitoring.instruments import Histogram, count_in

CANCELLED = 0  # stands in place of an error code if the caller or its connection has gone

KINDS: dict[type[Call], str] = {
    QueryRealtime: "realtime",
    QueryRealtimeEach: "realtime",
    QueryTotals: "totals",
    QueryTop: "top",
    QuerySums: "sums",
    QueryAccounts: "accounts",
    QueryEvents: "events",
    QueryLatest: "events",
    QueryStatement: "statement",
    QueryAlerts: "alerts",
    QueryBills: "bills",
    QuerySpend: "spend",
    QuerySpendTop: "spend",
    QueryBalances: "bills",
    QueryPaidCredits: "bills",
    QueryRollForward: "bills",
}


class QueryCounters:
    """A query node's counters since its start.

    Attributes:
        latency_ns: durations of answered queries by kind, retries included.
        failures: failed queries, by kind and `ErrorCode`.
        under_way: queries without an answer so far.
    """

    __slots__ = ("_latency", "failures", "latency_ns", "under_way")

    def __init__(self) -> None:
        self.latency_ns = {name: Histogram() for name in KINDS.values()}
        self._latency = {kind: self.latency_ns[name] for kind, name in KINDS.items()}
        self.failures: dict[str, dict[int, int]] = {name: {} for name in KINDS.values()}
        self.under_way = 0

    def answered(self, call: Call, took_ns: int) -> None:
        """Count an answered call, if it is a query."""
        latency = self._latency.get(type(call))
        if latency is not None:
            latency.observe(took_ns)

    def failed(self, call: Call, error: BaseException) -> None:
        """Count a call that got an error, or that nobody waits for any more."""
        name = KINDS.get(type(call))
        if name is None:
            return
        if isinstance(error, asyncio.CancelledError):
            code = CANCELLED
        else:
            code = error.code if isinstance(error, TallymarkError) else int(ErrorCode.INTERNAL)
        count_in(self.failures[name], code)
