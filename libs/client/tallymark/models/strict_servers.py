"""Remembers the servers that refuse what Tallymark adds to a request, such as `stream_options`. Pure."""

from __future__ import annotations

from typing import Final

from tallymark_protocol.periods.instants import SECOND_NS

REFUSALS: Final = frozenset({400, 422})  # the statuses for a body that a server doesn't accept
SERVERS_MAX: Final = 1_000
REMEMBERED_NS: Final = 3_600 * SECOND_NS  # a refusal may have had a passing cause


class StrictServers:
    """A bounded set that any thread may use. A race loses an entry, which costs one more request."""

    def __init__(self) -> None:
        self._expiries_ns: dict[str, int] = {}  # the earliest first; replaced, and never changed

    def has(self, server: str, now_ns: int) -> bool:
        """Return whether a server gets its requests without additions."""
        return now_ns < self._expiries_ns.get(server, now_ns)

    def add(self, server: str, now_ns: int) -> None:
        """Note that a server has refused a request with additions, and has answered it without them."""
        others = [item for item in self._expiries_ns.items() if item[0] != server]
        self._expiries_ns = dict([*others, (server, now_ns + REMEMBERED_NS)][-SERVERS_MAX:])
