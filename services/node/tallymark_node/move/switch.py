"""Writes the stages of a move's switch to the old cluster's coordinator.

`tallymark_runtime.cluster.move_switch` defines the stages.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.cluster.move_switch import MOVE, Stage, Switch
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Compare, Coordinator, Delete, Put, Target, absent, unchanged
from tallymark_runtime.system.clock import Clock

LEASE_TTL_S: Final = 3.0  # the old cluster resumes this long after the command dies
DRAIN_S: Final = 0.2  # how long calls in flight get to finish


class Closing:
    """One attempt at the switch, while the old cluster is closed."""

    def __init__(self, coordinator: Coordinator, switch: Switch) -> None:
        self._coordinator = coordinator
        self._switch = switch
        self._condition = absent(MOVE)  # true while nobody else has changed the key MOVE

    async def enter(self, stage: Stage, lease: int = 0) -> None:
        """Go on to the next stage. Raises UnavailableError, NotFoundError."""
        value = msgspec.msgpack.encode(msgspec.structs.replace(self._switch, stage=stage))
        result = await self._coordinator.txn([self._condition], [Put(MOVE, value, lease)])
        if not result.succeeded:
            raise UnavailableError(
                "another move is switching, or the old cluster timed out and resumed service"
            )
        self._condition = Compare(MOVE, Target.MOD_REVISION, "=", result.revision)


@contextlib.asynccontextmanager
async def closed(coordinator: Coordinator, switch: Switch, clock: Clock) -> AsyncIterator[Closing]:
    """Close the old cluster for the duration of the block.

    The cluster resumes service afterwards, unless the block has entered the stage MOVED.

    Raises:
        UnavailableError, NotFoundError: the coordinator can't be reached, or the lease has expired.
    """
    keeper, closing = LeaseKeeper(coordinator, clock, LEASE_TTL_S), Closing(coordinator, switch)
    await keeper.grant()
    lease, keeping = keeper.lease, asyncio.get_running_loop().create_task(keeper.keep())
    try:
        await closing.enter(Stage.DRAINING, lease)
        await asyncio.sleep(DRAIN_S)
        await closing.enter(Stage.CLOSED, lease)
        yield closing
    finally:
        keeping.cancel()
        with contextlib.suppress(TallymarkError):  # if this fails, the lease expires by itself
            await coordinator.lease_revoke(lease)


async def has_moved(coordinator: Coordinator, successor: str) -> bool:
    """Return whether the old cluster has moved to a successor.

    If it hasn't, any earlier attempt is fenced off, so that it can't complete the move later.

    Raises:
        InvalidRequestError: the cluster has moved to another successor.
        UnavailableError: the coordinator can't be reached, or an earlier attempt has just ended.
    """
    item = await coordinator.get(MOVE)
    if item is None:
        return False
    switch = decode_value(Switch, item)
    if switch.stage >= Stage.MOVED and switch.successor != successor:
        raise InvalidRequestError(f"this cluster has already moved: its data is in {switch.data_dir}")
    if switch.stage >= Stage.MOVED:
        return True
    if (
        switch.successor == successor
        and not (await coordinator.txn([unchanged(item)], [Delete(MOVE)])).succeeded
    ):
        raise UnavailableError("an earlier attempt at the switch has just ended")
    return False


async def end(coordinator: Coordinator, successor: str) -> None:
    """Tell the processes of a cluster that has moved to `successor` to exit. Raises UnavailableError."""
    item = await coordinator.get(MOVE)
    switch = None if item is None else decode_value(Switch, item)
    if switch is not None and (switch.stage, switch.successor) == (Stage.MOVED, successor):
        value = msgspec.msgpack.encode(msgspec.structs.replace(switch, stage=Stage.ENDED))
        # A process that embeds the coordinator may exit before it responds.
        with contextlib.suppress(UnavailableError):
            await coordinator.put(MOVE, value)
