"""A server's side of a move to more partitions: it follows the switch, and won't start after the move."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

from tallymark_node.data_folder import is_put_back, outbox_folder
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
        if data_dir is not None and moving.switch is not None and moving.switch.stage is Stage.ENDED:
            await asyncio.to_thread(_hand_over_outbox, data_dir, Path(moving.switch.data_dir))


def _hand_over_outbox(old: Path, new: Path) -> None:
    """Move the takes that the gate allowed during the switch to the new folder, whose server stores them."""
    for path in outbox_folder(old).glob("*") if new.is_dir() else ():
        outbox_folder(new).mkdir(0o700, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):  # another process of the server has moved it
            shutil.move(path, outbox_folder(new) / path.name)


def farewell(switch: Switch) -> str:
    """Return the sentence with which a process of a moved cluster ends."""
    return (
        "this cluster has moved to more partitions and has stopped serving: its data is in "
        f"{switch.data_dir}. Start the server on that folder"
    )
