"""`StoreConnections`: keeps connections to the cluster's stores, and tracks which store leads each partition.

Every store has a connection, even if it leads no partition, so a request can go to a partition's new leader
immediately. Leaders and stores are watched in the coordinator. If a store's response shows that the cached
leader is stale, the coordinator is queried, at most once every CATCH_UP_S.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Final

from tallymark_protocol.errors import ErrorCode, TallymarkError, UnavailableError
from tallymark_protocol.messages import Call
from tallymark_runtime.cluster.catalog import LeaderCatalog, NodeCatalog
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.network.peer import PeerClient, PeerOptions
from tallymark_runtime.network.pool import POOL_OPTIONS, PeerPool
from tallymark_runtime.system.tasks import stop_tasks

ASK_S: Final = 2.0  # how long a leader may take to answer a question
CATCH_UP_S: Final = 0.25  # between two questions to the coordinator for the leaders
# Codes of failed requests after which the store may lead the partition no longer.
_DOUBTS: Final = frozenset({ErrorCode.NOT_LEADER, ErrorCode.PARTITION_UNAVAILABLE, ErrorCode.CLOSED})


class StoreConnections:
    """Connections to all stores. Use it on one event loop; close it at the end.

    Args:
        coordinator: tells of leaders and stores.
        software: the name by which the connections introduce themselves.
        rng: for the jitter of reconnecting.
        options: how the connections behave.
        on_leader: called with a partition that has another leader, or none.
        on_connected: called with the address of a store that is connected to.
        on_disconnected: called with the address of a store to which the connection is lost.

    Attributes:
        leaders: the partitions' leaders.
        nodes: the cluster's nodes.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        *,
        software: str,
        rng: random.Random,
        options: PeerOptions = POOL_OPTIONS,
        on_leader: Callable[[int], None],
        on_connected: Callable[[str], None],
        on_disconnected: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.leaders = LeaderCatalog(coordinator, self._leader_changed)
        self.nodes = NodeCatalog(coordinator, self._renew)
        self._peers = PeerPool(
            rng=rng,
            software=software,
            options=options,
            on_connected=self._connected,
            on_disconnected=on_disconnected,
        )
        self._on_leader = on_leader
        self._on_connected = on_connected
        self._is_renewing = False  # whether `_do_renew` is about to be called
        self._catching_up: asyncio.Task[None] | None = None
        self._is_closed = False

    async def start(self) -> None:
        """Learn the leaders and the stores.

        Raises:
            UnavailableError: the coordinator is away. Both are learned as soon as it is back.
        """
        failure = None
        for catalog in (self.leaders, self.nodes):
            try:
                await catalog.start()
            except UnavailableError as error:
                failure = error
        if failure is not None:
            raise failure

    async def close(self) -> None:
        """Stop following, and close the connections."""
        self._is_closed = True
        await stop_tasks(self._catching_up)
        await self.leaders.close()
        await self.nodes.close()
        await self._peers.close()

    def get(self, address: str | None) -> PeerClient | None:
        """Return the connection to the store at an address; None if there is no such store."""
        return None if address is None else self._peers.get(address)

    async def ask_leader[T](
        self, partition: int, question: Call, kind: type[T], timeout_s: float = ASK_S
    ) -> T:
        """Ask a partition's leader once. Raises TallymarkError."""
        peer = self.get(self.leaders.address(partition))
        if peer is None:
            self.doubt()
            raise UnavailableError(f"partition {partition} has no leader")
        try:
            return await peer.call(question, kind, timeout_s=timeout_s)
        except TallymarkError as error:
            self.doubt(error)
            if error.code == ErrorCode.CLOSED:  # this node's own connection, to a store that has left
                raise UnavailableError(f"the leader of partition {partition} has changed") from error
            raise

    def addresses(self) -> list[str]:
        """Return the addresses of the stores that connections are kept to."""
        return self._peers.addresses()

    def _leader_changed(self, partition: int) -> None:
        self._renew()
        if self._is_closed:
            return
        address = self.leaders.address(partition)
        if address is not None:
            self._peers.add(address)
        self._on_leader(partition)

    def _connected(self, address: str) -> None:
        if not self._is_closed:
            self._on_connected(address)

    def _renew(self) -> None:
        if not self._is_renewing:
            self._is_renewing = True
            asyncio.get_running_loop().call_soon(self._do_renew)

    def _do_renew(self) -> None:
        """Keep connections to all registered stores and all leaders, and to no others."""
        self._is_renewing = False
        if not self._is_closed:
            self._peers.keep({*self.leaders.addresses(), *self.nodes.addresses("store")})

    def doubt(self, error: TallymarkError | None = None) -> None:
        """Ask the coordinator for the leaders, because the watch may be behind.

        An error that says nothing about leaders causes no request.
        """
        is_doubtful = error is None or error.code in _DOUBTS
        if is_doubtful and self._catching_up is None and not self._is_closed:
            self._catching_up = asyncio.get_running_loop().create_task(self._catch_up())

    async def _catch_up(self) -> None:
        with contextlib.suppress(TallymarkError):  # while the coordinator is away, the known leaders stay
            await self.leaders.catch_up()
        await asyncio.sleep(CATCH_UP_S)
        self._catching_up = None
