"""The event loops of the runtime's tests, and the path to their helpers.

Tests of sockets run on both loops: servers use uvloop, and callers use either. The helpers lie beside the
tests, and importlib mode doesn't put them on the path.
"""

import asyncio
import sys
from pathlib import Path

import pytest
import uvloop

sys.path.insert(0, str(Path(__file__).parent))
pytest.register_assert_rewrite("etcd_process")


@pytest.fixture(scope="module")
def shared_etcd(tmp_path_factory):
    """Start an etcd of one member for all tests of a module.

    Each test has its own prefix, and none compacts.
    """
    from etcd_process import EtcdCluster

    with EtcdCluster(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


def pytest_asyncio_loop_factories(config, item):
    """Run tests on asyncio's loop, tests of the transport on uvloop, too, and etcd's own tests on uvloop
    alone.
    """
    if item.path.name == "test_runtime_etcd.py":
        return {"uvloop": uvloop.new_event_loop}
    factories = {"asyncio": asyncio.new_event_loop}
    if item.path.name in {"test_runtime_transport.py", "test_runtime_other_connection.py"}:
        factories["uvloop"] = uvloop.new_event_loop
    return factories
