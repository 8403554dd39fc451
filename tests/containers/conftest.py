"""Containers are made here and removed here; their helpers lie beside the tests.

The images are built by `.ci/build-images`; `make integration` does everything in order.
"""

import os
import sys
from pathlib import Path

# Before testcontainers is imported: nothing is pulled, so there is no reaper, and ports are on loopback.
os.environ["TESTCONTAINERS_RYUK_DISABLED"] = "true"
os.environ["TESTCONTAINERS_CONNECTION_MODE"] = "docker_host"
os.environ["TC_HOST"] = "127.0.0.1"

import pytest

sys.path.insert(0, str(Path(__file__).parent))
pytest.register_assert_rewrite("callers", "deployment", "engine", "manifests", "pods", "rollouts", "smoke")


@pytest.fixture(scope="session", autouse=True)
def clean_engine():
    """What an earlier run was kept from removing would be in the way of this one."""
    from engine import remove_leftovers

    remove_leftovers()
    yield
    remove_leftovers()


@pytest.fixture
def host():
    """Return a host with an empty volume."""
    from deployment import Host
    from engine import connected, remove_leftovers

    with connected() as engine:
        yield Host(engine)
    remove_leftovers()


@pytest.fixture
def certificates(tmp_path, monkeypatch):
    """Return a folder with a certificate for localhost, whose authority all clients trust."""
    from click.testing import CliRunner

    from tallymark_node.main import cli

    made = CliRunner().invoke(cli, ["cluster", "certificates", str(tmp_path / "tls")])
    assert made.exit_code == 0, made.output
    for name in ("TALLYMARK_CA", "NODE_EXTRA_CA_CERTS", "CURL_CA_BUNDLE"):
        monkeypatch.setenv(name, str(tmp_path / "tls/ca.pem"))
    return tmp_path / "tls"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Show what the containers said when a test has failed."""
    report = yield
    if report.failed:
        from engine import logs_of_all

        report.sections += logs_of_all()
    return report
