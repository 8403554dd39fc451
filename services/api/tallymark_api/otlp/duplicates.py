"""Distinguishes identical points from two Node.js processes from a retried export. Pure.

The JavaScript SDK gives its process no identity, and its timestamps have millisecond precision, so two
processes of a service can send identical bytes. Their exports arrive at the same time on separate
connections. A retry arrives after the exporter's backoff of about a second, or after the first connection
closed.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Protocol

EXPORTER: Final = "OTel-OTLP-Exporter-JavaScript"  # begins the `User-Agent`
INSTANCE: Final = "$.service.instance.id"
_TOGETHER_NS: Final = 500_000_000
_POINTS_MAX: Final = 200_000
_TWINS_MAX: Final = 256


class Connection(Protocol):
    """The connection of an exporter."""

    @property
    def connected(self) -> bool:
        """Whether the connection is open."""


class Twins:
    """Remembers over which connections the points of the last half second have come."""

    def __init__(self) -> None:
        self._seen: OrderedDict[bytes, tuple[int, list[Connection]]] = OrderedDict()

    def number_of(self, identity: bytes, connection: Connection, now_ns: int) -> int:
        """Return how many other processes have sent an equal point earlier; 0 also if that is unknown."""
        seen = self._seen
        while seen and (len(seen) >= _POINTS_MAX or next(iter(seen.values()))[0] < now_ns - _TOGETHER_NS):
            seen.popitem(last=False)
        first_ns, connections = seen.setdefault(identity, (now_ns, []))
        if connection not in connections:
            is_twin = abs(now_ns - first_ns) <= _TOGETHER_NS and all(one.connected for one in connections)
            if not is_twin or len(connections) >= _TWINS_MAX:
                return 0
            connections.append(connection)
        return connections.index(connection)
