"""Calls that read what the cluster keeps beside usage."""

from __future__ import annotations

from tallymark.cluster.loads import AsyncLoads
from tallymark.cluster.metrics import AsyncMetrics
from tallymark.cluster.operations import AsyncOperations
from tallymark.reading.queries import AsyncQueryCalls


class AsyncClusterCalls(AsyncQueryCalls):
    """An `AsyncClient`, as corrections see it."""

    metrics: AsyncMetrics
    loads: AsyncLoads
    operations: AsyncOperations
