"""The move's connections to the old cluster, whose processes may die and restart at other addresses."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

from tallymark_node.backup.cuts import PinSet
from tallymark_protocol.errors import ErrorCode, NotFoundError, UnavailableError
from tallymark_protocol.messages import BackupPlan, StoreBackup
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.cluster.records import Leader, decode_value, leader_key
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.network.peer import PeerClient

RETRY_FOR_S: Final = 120.0  # how long a failing step is retried
_ATTEMPTS_MIN: Final = 3  # even if they take longer than that
_RETRY_S: Final = 0.25


class OldCluster:
    """Connections to the old cluster. Call `close` at the end.

    Args:
        connect: connects to the cluster's coordinator. Raises UnavailableError.
        rng: generates the tokens of pin sets, and the jitter for reconnecting.
        timeout_s: the timeout of each call.
        progress: called with the reason for each retry.
    """

    def __init__(
        self,
        connect: Callable[[], Awaitable[Coordinator]],
        rng: random.Random,
        *,
        timeout_s: float,
        progress: Callable[[str], None],
    ) -> None:
        self._connect = connect
        self._rng = rng
        self._timeout_s = timeout_s
        self._progress = progress
        self._coordinator: Coordinator | None = None
        self._connecting = asyncio.Lock()
        self._peers: dict[str, PeerClient] = {}

    async def coordinator(self) -> Coordinator:
        """Return the coordinator. Raises UnavailableError."""
        async with self._connecting:
            if self._coordinator is None:
                self._coordinator = await self._connect()
            return self._coordinator

    async def close(self) -> None:
        """Close the connections."""
        await self._disconnect()
        for peer in self._peers.values():
            await peer.close()

    async def _disconnect(self) -> None:
        coordinator, self._coordinator = self._coordinator, None
        if coordinator is not None:
            await coordinator.close()

    async def with_retries[T](self, step: Callable[[], Awaitable[T]], retry_for_s: float = RETRY_FOR_S) -> T:
        """Run a step, and reconnect and retry while the cluster is unavailable or a lease has expired.

        Raises:
            TallymarkError: the step's last error, or an error that no retry can fix.
        """
        loop = asyncio.get_running_loop()
        attempts, give_up = 0, None
        while True:
            coordinator = self._coordinator
            try:
                return await step()
            except (UnavailableError, NotFoundError) as error:
                attempts, give_up = attempts + 1, give_up or loop.time() + retry_for_s
                if error.code == ErrorCode.PARTITION_DAMAGED or (
                    attempts >= _ATTEMPTS_MIN and loop.time() > give_up
                ):
                    raise
                self._progress(f"trying again: {error.message}")
            if coordinator is self._coordinator:  # otherwise another step has already reconnected
                await self._disconnect()
            await asyncio.sleep(_RETRY_S)

    async def pin(self, number: int, *, log_from: int = -1, is_last: bool = False) -> PinSet:
        """Have a partition's leader pin it for reading; the options are those of `StoreBackup`.

        Raises TallymarkError.
        """
        item = await (await self.coordinator()).get(leader_key(number))
        if item is None:
            raise UnavailableError(f"partition {number} has no leader", code=ErrorCode.NOT_LEADER)
        address = decode_value(Leader, item).address
        if address not in self._peers:
            self._peers[address] = PeerClient(address, rng=self._rng, software="tallymark cluster move")
        peer, token = self._peers[address], f"{self._rng.getrandbits(128):032x}"
        call = StoreBackup(number, token=token, log_from=log_from, is_last=is_last, data_format=DATA_FORMAT)
        plan = await peer.call(call, BackupPlan, timeout_s=self._timeout_s)
        return PinSet(number, peer, plan, is_listed=False, timeout_s=self._timeout_s)
