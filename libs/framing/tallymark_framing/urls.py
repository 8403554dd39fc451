"""Parses the URL of a server's HTTP port, and names the WebSocket of each role there."""

from __future__ import annotations

from typing import Final, NamedTuple
from urllib.parse import urlsplit

SOCKET_PREFIX: Final = "/v1/socket/"
SOCKET_NAMES: Final = {"ingest": "gateway", "query": "query", "alerts": "alerts"}  # by role
GATEWAY_ROUTE: Final = SOCKET_PREFIX + SOCKET_NAMES["ingest"]
_PORTS: Final = {"http": 80, "https": 443}


class ServerUrl(NamedTuple):
    """The parts of a URL such as `https://usage.example.com`."""

    host: str
    port: int
    is_secure: bool
    location: str  # the host, the port and a proxy's path prefix, as they were written

    def http_url(self, route: str) -> str:
        """Return the URL of a route of the HTTP API."""
        return f"{'https' if self.is_secure else 'http'}://{self.location}{route}"

    def socket_url(self, route: str) -> str:
        """Return the URL of a WebSocket; `route` is from `socket_route`."""
        return f"{'wss' if self.is_secure else 'ws'}://{self.location}{route}"


def is_url(address: str) -> bool:
    """Return whether an address is meant as a URL, and not as `host:port`."""
    return "://" in address


def split_url(url: str) -> ServerUrl:
    """Split the URL of a server. Raises ValueError, whose message quotes no password."""
    if "@" in url or "?" in url or "#" in url:
        raise ValueError("a server's URL has no user, query or fragment: pass `key`, or set TALLYMARK_KEY")
    try:
        parts = urlsplit(url)
        default_port, port = _PORTS[parts.scheme], parts.port
        if parts.hostname and port != 0 and url.isprintable() and " " not in url:
            location = parts.netloc + parts.path.rstrip("/")
            return ServerUrl(parts.hostname, port or default_port, parts.scheme == "https", location)
    except ValueError, KeyError:
        pass
    raise ValueError(
        f"{url!r} is not an address of the form host:port, or a URL such as https://usage.example.com"
    )


def socket_route(role: str, choice: int | None = None) -> str:
    """Return the path and query of a role's WebSocket. Consecutive choices lead to different nodes."""
    return SOCKET_PREFIX + SOCKET_NAMES[role] + ("" if choice is None else f"?choice={choice}")
