"""The base class that gives the calls in `history` access to the client's metrics, loads and operations."""

from __future__ import annotations

from tallymark.cluster.loads import AsyncLoads
from tallymark.cluster.metrics import AsyncMetrics
from tallymark.cluster.operations import AsyncOperations
from tallymark.reading.queries import AsyncQueryCalls


class AsyncClusterCalls(AsyncQueryCalls):
    """The part of `AsyncClient` that bills and corrections depend on."""

    metrics: AsyncMetrics
    loads: AsyncLoads
    operations: AsyncOperations
