"""The names of the stores in a data directory of a single server.

A store serves its replicas only under the name with which it created them. The first store has the name
`node_id`, and the store of process N has `node_id`-N.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from tallymark_node.config import Settings
from tallymark_node.data_folder import store_count
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.cluster.assignments import COPIES, LIVES
from tallymark_runtime.coordinator import Coordinator


def store_name(node_id: str, number: int) -> str:
    """Return the name of a process's store; the first process has the number 1."""
    return node_id if number == 1 else f"{node_id}-{number}"


async def with_stored_name(settings: Settings, coordinator: Coordinator) -> Settings:
    """Return the settings with the `node_id` that the data directory was created with.

    Raises:
        InvalidRequestError: the user has set another `node_id`.
    """
    holders = {key.partition("/")[2] for key in await _keys(coordinator, COPIES)}
    numbers = range(1, store_count(Path(settings.data_dir)) + 1)

    def held_by(node_id: str) -> int:
        return len(holders & {store_name(node_id, number) for number in numbers})

    if not holders or held_by(settings.node_id):
        return settings
    # A first store that was drained holds no replica, but has counted its starts.
    stored = max(sorted(holders | await _keys(coordinator, LIVES)), key=held_by)
    if settings.is_set("node_id"):
        raise InvalidRequestError(
            f"the data in {settings.data_dir} belongs to the node {stored!r}, not {settings.node_id!r}: a "
            "store "
            "keeps its name, so remove the setting node_id, or choose another folder"
        )
    return msgspec.structs.replace(settings, node_id=stored)


async def _keys(coordinator: Coordinator, prefix: bytes) -> set[str]:
    return {item.key.removeprefix(prefix).decode() for item in (await coordinator.range(prefix)).items}
