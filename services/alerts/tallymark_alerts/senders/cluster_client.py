"""The connection to the cluster's gateways, through which senders read usage and write their report logs."""

from __future__ import annotations

import asyncio

from tallymark import AsyncClient, internal
from tallymark_framing.identity import identity_of
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.catalog import NodeCatalog
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.stop_deadline import within_deadline

CONNECT_S = 10.0
_CLOSE_S = 1.0  # the gateways may have stopped before this role


class ClusterClient:
    """A client of the cluster that connects at its first use, because most clusters have no senders."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._nodes = NodeCatalog(coordinator)
        self._is_following = False  # whether the nodes are followed
        self._client: AsyncClient | None = None
        self._connecting = asyncio.Lock()

    async def get(self) -> AsyncClient:
        """Return the connected client. Raises UnavailableError while there is no gateway."""
        async with self._connecting:
            if self._client is not None:
                return self._client
            if self._is_following:
                await self._nodes.wait_revision(1)
            else:
                self._is_following = True
                await self._nodes.start()
            addresses = self._nodes.addresses("ingest")
            if not addresses:
                raise UnavailableError("the cluster has no gateway yet")
            client = internal.node_client(
                addresses, identity_of(asyncio.get_running_loop()), self._nodes.inside
            )
            try:
                await client.connect(timeout=CONNECT_S)
            except BaseException:
                await client.close(timeout=0)
                raise
            self._client = client
            return client

    async def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            await self._client.close(timeout=within_deadline(_CLOSE_S))
        await self._nodes.close()
