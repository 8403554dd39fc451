"""The port through which the alerts role calls the stores, and its implementation over the network."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Protocol

from tallymark_protocol.messages import AlertsResult, StoreAlerts, StoreTail, TailResult
from tallymark_protocol.values.partitions import Partitioning
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.stores.moved_alerts import read_alerts
from tallymark_runtime.stores.requests import Asking


class Stores(Protocol):
    """The leaders of partitions, by address."""

    def leader(self, partition: int) -> str | None:
        """Return the address of a partition's leader as far as known; None if there is no leader."""
        ...

    def doubt(self) -> None:
        """Ask for the leaders again, because a known one turned out to be wrong."""
        ...

    async def tail(self, address: str, call: StoreTail, timeout_s: float) -> TailResult:
        """Ask one store for new records, once. Raises TallymarkError."""
        ...

    async def read(self, call: StoreAlerts, deadline: float) -> AlertsResult:
        """Read a page from a partition's leader.

        Retry after retriable errors until the loop's time is `deadline`.

        Raises:
            TallymarkError: no answer came in time, or the leader answered with this error.
        """
        ...


class AskedStores:
    """The stores over real connections. Call `start` first and `close` at the end.

    `on_news` is called with a partition whose leader has changed or gone, or can be reached again.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        node_id: str,
        rng: random.Random,
        on_news: Callable[[int], None],
        partitioning: Partitioning,
    ) -> None:
        self._partitioning = partitioning
        self._asking = Asking(coordinator, node_id, rng, on_news)

    async def start(self) -> None:
        """Learn the leaders, and connect."""
        await self._asking.start()

    async def close(self) -> None:
        """Stop following, and close the connections."""
        await self._asking.close()

    def leader(self, partition: int) -> str | None:
        """See `Stores`."""
        return self._asking.leaders.address(partition)

    def doubt(self) -> None:
        """See `Stores`."""
        self._asking.doubt()

    async def tail(self, address: str, call: StoreTail, timeout_s: float) -> TailResult:
        """See `Stores`."""
        return await self._asking.call(address, call, TailResult, timeout_s)

    async def read(self, call: StoreAlerts, deadline: float) -> AlertsResult:
        """See `Stores`."""
        return await read_alerts(self._asking, self._partitioning, call, deadline=deadline)
