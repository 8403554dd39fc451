"""Tallymark in the comparison: `tallymark dev`, with one shared SDK client or one client per caller."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from tallymark import AggType, AsyncClient, Event, MetricSchema
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.workloads import connected
from tallymark_bench.peers.work import CALLERS, Batch

_METRIC = "usage"


class Tallymark:
    """A running `tallymark dev`, whose callers share a client."""

    def __init__(self, address: str, client: AsyncClient) -> None:
        self._address = address
        self._client = client

    async def store(self, batch: Batch) -> int:
        """See `MeteringSystem`."""
        receipt = await self._client.ingest_columns(
            _METRIC, account_ids=batch.accounts, values=batch.values, ids=batch.ids
        )
        return receipt.n_stored

    async def store_one(self, event_id: int, account: int, value: int) -> int:
        """See `MeteringSystem`."""
        event = Event(account_id=account, metric_code=_METRIC, value=value, id=event_id)
        return (await self._client.ingest(event)).n_stored

    async def total(self, account: int) -> int:
        """See `MeteringSystem`."""
        return (await self._client.query_realtime(account, _METRIC)).value.sum

    @contextlib.asynccontextmanager
    async def clients(self) -> AsyncIterator[list[Tallymark]]:
        """See `MeteringSystem`."""
        async with contextlib.AsyncExitStack() as stack:
            opened = [await stack.enter_async_context(AsyncClient(self._address)) for _ in range(CALLERS)]
            yield [Tallymark(self._address, client) for client in opened]


@contextlib.asynccontextmanager
async def tallymark() -> AsyncIterator[Tallymark]:
    """Run a server with an empty disk."""
    schema = MetricSchema(code=_METRIC, agg_type=AggType.SUM)
    async with connected(measured_server.fresh(), schema) as (server, client):
        yield Tallymark(server.address, client)
