"""Pushes new alerts to the Unimeter clients that requested them. One subscription serves all connections."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from tallymark import AlertSubscription, AsyncClient, TallymarkError
from tallymark_ingest.unimeter.connection import UnimeterConnection
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

BUFFER: Final = 1_000  # alerts that are read ahead


class AlertPushes:
    """The connections that get new alerts.

    Args:
        connected: returns the client to subscribe by.
        check_open: raises where the cluster serves only callers with a key.
    """

    def __init__(
        self, connected: Callable[[], Awaitable[AsyncClient]], check_open: Callable[[], None]
    ) -> None:
        self._connected = connected
        self._check_open = check_open
        self._listeners: dict[UnimeterConnection, None] = {}
        self._task: asyncio.Task[None] | None = None  # reads the subscription
        self._starting = asyncio.Lock()

    async def add(self, connection: UnimeterConnection) -> None:
        """Push every alert that is raised from now on. Raises as `AsyncClient.alerts.subscribe` does."""
        async with self._starting:
            if self._task is None or self._task.done():
                client = await self._connected()
                subscription = client.alerts.subscribe(buffer=BUFFER)
                await subscription.__aenter__()
                self._task = asyncio.get_running_loop().create_task(self._push(subscription))
            if connection.is_connected:
                self._listeners[connection] = None
                connection.listen()

    def discard(self, connection: UnimeterConnection) -> None:
        """Push no more alerts to a connection that is gone."""
        self._listeners.pop(connection, None)

    async def close(self) -> None:
        """End the subscription."""
        await stop_tasks(self._task)

    async def _push(self, subscription: AlertSubscription) -> None:
        """Push alerts.

        When the subscription ends, end the connections: clients can't be told otherwise that alerts are
        missing.
        """
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(subscription.close)
            try:
                async for alert in subscription:
                    self._check_open()
                    for connection in list(self._listeners):
                        connection.push(alert)
            except TallymarkError as error:
                _log.warning("Unimeter's clients get no more alerts: %s", error.message)
            for connection in list(self._listeners):
                connection.close()
