"""Refuses calls that some node's release doesn't support yet, during a cluster upgrade."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.records import Node, decode_value, node_key
from tallymark_runtime.coordinator.port import Coordinator

ALL_ROLES: Final = ("ingest", "store", "query", "alerts")


class OlderReleaseError(UnavailableError):
    """A node runs a release that lacks something."""


async def check_nodes(
    coordinator: Coordinator,
    knows: Callable[[Node], bool],
    otherwise: str,
    roles: Sequence[str] = ("ingest", "store"),
) -> None:
    """Check that every node of some roles knows something.

    Raises:
        OlderReleaseError: a node doesn't; `otherwise` says what its release does.
    """
    for role in roles:
        for registered in (await coordinator.range(node_key(role, ""))).items:
            node = decode_value(Node, registered)
            if not knows(node):
                raise OlderReleaseError(
                    f"the node {node.node_id!r} runs a release that {otherwise}: finish the upgrade"
                )
