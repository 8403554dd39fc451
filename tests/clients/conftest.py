"""A server for the clients of other products."""

import pytest

from tallymark_node import dev
from tallymark_node.config import Settings

ADMIN = "an administrator's key for tests"


@pytest.fixture
async def node(tmp_path):
    """Return a server that has a key, and remembers ids for an hour."""
    settings = Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN, dedup_window_seconds=3_600)
    async with dev.running(settings) as running:
        yield running


@pytest.fixture
def address(node):
    """Return the address of the server's HTTP API."""
    return f"http://{node.api_address}"
