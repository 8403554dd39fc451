"""The two ways from a WebSocket to a role: within the process, and by a relay as in a cluster."""

from types import SimpleNamespace

WAYS = ["own role", "relay"]


def url_of(node, way, monkeypatch):
    """Return a server's URL. For a relay, its API doesn't see that the roles share its process."""
    if way == "relay":
        elsewhere = SimpleNamespace(server_at=lambda *_: None)
        monkeypatch.setattr("tallymark_api.server.sockets.local_connections", elsewhere)
    return f"http://{node.api_address}"
