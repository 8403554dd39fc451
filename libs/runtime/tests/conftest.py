"""The event loops of the runtime's tests, and the path to their helpers.

Tests of sockets run on both loops: servers use uvloop, and callers use either. The helpers lie beside the
tests, and importlib mode doesn't put them on the path.
"""

import asyncio
import os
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


@pytest.fixture(scope="session")
def minio():
    from real_buckets import Minio

    with Minio.running() as server:
        yield server


@pytest.fixture(scope="session")
def azurite():
    from real_buckets import Azurite

    with Azurite.running() as server:
        yield server


@pytest.fixture
def without_credentials(monkeypatch, tmp_path):
    """Keep a bucket's client from looking for credentials outside of the test, above all by network."""
    kept = {
        "AWS_EC2_METADATA_DISABLED": "true",
        "GCE_METADATA_HOST": "127.0.0.1:1",
        "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "credentials"),
        "AWS_CONFIG_FILE": str(tmp_path / "config"),
    }
    for name, value in kept.items():
        monkeypatch.setenv(name, value)
    for name in list(os.environ):
        if name.startswith(("AWS_", "AZURE_", "GOOGLE_", "CLOUD")) and name not in kept:
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))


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
