"""The WebSockets over which the SDK reaches a gateway, a query node or an alerts instance (ADR 65).

A role of this process takes the connection over, and a role of another process gets its bytes by a relay.
Either first gets the frame RELAYED, and so never takes the client for a node.
"""

from __future__ import annotations

import asyncio
import itertools
import re
from typing import Final

from tallymark_api import limits
from tallymark_documents.problems import problem
from tallymark_framing import local_connections
from tallymark_framing.urls import SOCKET_NAMES, socket_route
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import FrameType
from tallymark_protocol.permissions import UNKNOWN_KEY
from tallymark_protocol.wire.connection import Connection, Role
from tallymark_runtime.cluster.catalog import NodeCatalog
from tallymark_runtime.http.connection import HttpConnection
from tallymark_runtime.http.relay import Relay
from tallymark_runtime.http.request import Request
from tallymark_runtime.http.websocket import ServedWebSocket, accepting_headers

NAME: Final = "GET /v1/socket/{role}"  # in telemetry
ROLES: Final = {socket_route(role): role for role in SOCKET_NAMES}  # by path

_RELAYED: Final = Connection(Role.CLIENT).send(FrameType.RELAYED)
_QUERY: Final = re.compile(r"(?:choice=([0-9]{1,9}))?")


class Sockets:
    """Connects WebSockets to the roles.

    Args:
        nodes: the registered nodes.
        gateways: the addresses to use instead of the registered gateways, if any.
    """

    def __init__(self, nodes: NodeCatalog, gateways: list[str]) -> None:
        self._nodes = nodes
        self._gateways = gateways
        self._choices = itertools.count()  # spreads the clients that make no choice
        self._relays: set[Relay] = set()

    async def open(self, connection: HttpConnection, request: Request) -> None:
        """Answer the handshake of a caller whose key is checked. Raises ProblemError, TallymarkError."""
        _check(request)
        if (query := _QUERY.fullmatch(request.raw_query)) is None:
            raise problem(400, "invalid_argument", "the only parameter is `choice`, a whole number")
        headers, role = accepting_headers(request), ROLES[request.raw_path]
        addresses = self._addresses(role, int(query[1]) if query[1] else next(self._choices))
        loop = asyncio.get_running_loop()
        accept = next(filter(None, (local_connections.server_at(loop, one) for one in addresses)), None)
        protocol = accept() if accept is not None else await self._relay(role, addresses)
        admitted = connection.switch_protocols(request, headers)
        if admitted is None:
            if isinstance(protocol, Relay):
                protocol.evict()
            raise problem(400, "malformed", "send nothing after a WebSocket's handshake until it is answered")
        admitted.port = accept or admitted.port  # a lone caller has a connection to each of two roles
        ServedWebSocket(admitted, protocol)
        protocol.data_received(_RELAYED)

    def close(self) -> None:
        """End the relays. The roles of this process drain their own connections."""
        for relay in [*self._relays]:
            relay.evict()

    def _addresses(self, role: str, choice: int) -> list[str]:
        """Return the addresses of a role's nodes, beginning with the chosen one."""
        known = self._gateways if role == "ingest" and self._gateways else self._nodes.addresses(role)
        return [self._nodes.inside(known[(choice + step) % len(known)]) for step in range(len(known))]

    async def _relay(self, role: str, addresses: list[str]) -> Relay:
        for address in addresses[: limits.RELAY_ATTEMPTS]:
            relay = Relay(self._relays)
            try:
                async with asyncio.timeout(limits.RELAY_CONNECT_SECONDS):
                    await relay.connect(address)
            except OSError:
                continue
            return relay
        raise UnavailableError(f"no node of the role {role} can be reached")


def _check(request: Request) -> None:
    # Browsers always send it. That also stops a page that has pointed a name of its own at this address.
    if "Origin" in request.headers:
        raise problem(403, "foreign_origin", "pages can't use this WebSocket: they call the HTTP API")
    if request.caller is not None and request.caller.is_node:
        raise problem(401, "not_allowed", UNKNOWN_KEY)
    if "Upgrade" not in request.headers or request.is_http_1_0:
        text = "this route is a WebSocket: a proxy must use HTTP/1.1, and pass `Upgrade` and `Connection` on"
        raise problem(400, "upgrade_required", text)
