"""The server's side of a move to more partitions: a process follows the switch, and refuses to start after the move."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from tallymark_node.data_folder import is_put_back
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.move_switch import MOVE, MoveCatalog, Stage, Switch
from tallymark_runtime.coordinator import Coordinator


@contextlib.asynccontextmanager
async def following_move(
    coordinator: Coordinator, data_dir: Path | None = None
) -> AsyncIterator[MoveCatalog]:
    """Follow the switch for the time of a block. A process with a store names its data directory.

    Raises:
        UnavailableError: the cluster has moved, and no operator has put it back.
    """
    moving = MoveCatalog(coordinator)
    try:
        await moving.start()
        switch = moving.switch
        if switch is not None and data_dir is not None and is_put_back(data_dir):
            await coordinator.delete(MOVE)
            await moving.renew()
        elif switch is not None and switch.stage is Stage.ENDED:
            raise UnavailableError(farewell(switch), retriable=False)
        yield moving
    finally:
        await moving.close()


def farewell(switch: Switch) -> str:
    """Return the sentence with which a process of a moved cluster ends."""
    return (
        "this cluster has moved to more partitions and has stopped serving: its data is in "
        f"{switch.data_dir}. Start the server on that folder"
    )
