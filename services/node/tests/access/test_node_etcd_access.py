"""An etcd that encrypts, asks for certificates, and asks for a user."""

import base64
import datetime as dt
import http.client
import json
import random
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from tallymark_node.certificates import make
from tallymark_node.config import Settings, open_coordinator_of
from tallymark_node.run import _check_etcd
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_runtime.coordinator.etcd import EtcdCoordinator
from tallymark_runtime.system.clock import RealClock

sys.path.append(str(Path(__file__).resolve().parents[4] / "libs" / "runtime" / "tests"))
pytest.register_assert_rewrite("etcd_process")
from etcd_process import EtcdMember, free_ports  # noqa: E402 - after its folder is on the path

USER, PASSWORD = "tallymark", "a password for tests"


class SafeMember(EtcdMember):
    """A member whose clients need a certificate."""

    def __init__(self, folder, files):
        super().__init__("safe", folder, *free_ports(2))
        self.initial_cluster = f"safe=http://{self.peer}"
        self.files = files

    def start(self):
        """Start it, encrypted."""
        self.folder.mkdir()
        with (self.folder / "etcd.log").open("ab") as log:
            self.process = subprocess.Popen(
                [
                    "etcd",
                    "--name=safe",
                    f"--data-dir={self.folder / 'data'}",
                    f"--listen-client-urls=https://{self.address}",
                    f"--advertise-client-urls=https://{self.address}",
                    f"--listen-peer-urls=http://{self.peer}",
                    f"--initial-advertise-peer-urls=http://{self.peer}",
                    f"--initial-cluster={self.initial_cluster}",
                    f"--cert-file={self.files / 'etcd.pem'}",
                    f"--key-file={self.files / 'etcd-key.pem'}",
                    f"--trusted-ca-file={self.files / 'ca.pem'}",
                    "--client-cert-auth",
                    "--log-level=warn",
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def ask(self, path, document, token=""):
        """Make a call to etcd's JSON gateway, again while it starts."""
        context = ssl.create_default_context(cafile=str(self.files / "ca.pem"))
        context.load_cert_chain(self.files / "store.pem", self.files / "store-key.pem")
        for _ in range(1_000_000):
            assert self.running, (self.folder / "etcd.log").read_text()[-2000:]
            connection = http.client.HTTPSConnection(self.address, context=context, timeout=30)
            try:
                headers = {"Authorization": token} if token else {}
                connection.request("POST", f"/v3/{path}", json.dumps(document), headers)
                answer = connection.getresponse()
                text = answer.read()
            except OSError:
                continue
            finally:
                connection.close()
            assert answer.status == 200, text
            return json.loads(text)
        raise AssertionError("etcd doesn't serve")


@pytest.fixture
def etcd(tmp_path):
    """Return a member that asks for a user, whose role covers only the prefix `mine/`."""
    files = tmp_path / "tls"
    make(files, ["etcd=127.0.0.1", "store"], dt.datetime.fromtimestamp(RealClock().now_ns() / 1e9, dt.UTC))
    member = SafeMember(tmp_path / "etcd", files)
    member.start()
    try:
        for name in ("root", USER):
            member.ask("auth/user/add", {"name": name, "password": PASSWORD})
        for role in ("root", "metering"):
            member.ask("auth/role/add", {"name": role})
        start, end = (base64.b64encode(key).decode() for key in (b"mine/", b"mine0"))
        allowed = {"permType": "READWRITE", "key": start, "range_end": end}
        member.ask("auth/role/grant", {"name": "metering", "perm": allowed})
        member.ask("auth/user/grant", {"user": "root", "role": "root"})
        member.ask("auth/user/grant", {"user": USER, "role": "metering"})
        member.ask("auth/enable", {})
        yield member
    finally:
        member.kill()


@pytest.mark.long
async def test_a_user_with_a_certificate_reads_writes_and_leases(etcd):
    """Within the prefix of its role. Without the certificate, the password or the prefix nothing works."""
    right = {
        "coordinator": f"etcd://{etcd.address}",
        "coordinator_prefix": "mine/",
        "etcd_ca": str(etcd.files / "ca.pem"),
        "etcd_cert": str(etcd.files / "store.pem"),
        "etcd_key": str(etcd.files / "store-key.pem"),
        "etcd_user": USER,
        "etcd_password": PASSWORD,
    }
    coordinator = open_coordinator_of(Settings(**right), random.Random(1))
    try:
        await coordinator.put(b"a", b"1")
        found = await coordinator.get(b"a")
        assert found is not None
        assert found.value == b"1"
        lease = await coordinator.lease_grant(60)
        await coordinator.put(b"b", b"2", lease=lease)
        assert await coordinator.lease_keepalive(lease) > 0
        assert (await coordinator.size()).file_bytes > 0
    finally:
        await coordinator.close()
    for wrong in (
        {"etcd_cert": "", "etcd_key": ""},
        {"etcd_password": "another"},
        {"etcd_user": "", "etcd_password": ""},
        {"coordinator_prefix": "other/"},
    ):
        stranger = open_coordinator_of(Settings(**right | wrong), random.Random(1))
        stranger._endpoints.timeout_s = 0.5
        try:
            with pytest.raises(TallymarkError):
                await stranger.get(b"a")
        finally:
            await stranger.close()


@pytest.mark.parametrize(("is_away", "told"), [(True, []), (False, ["grant the role"])])
async def test_a_node_reports_that_etcd_refuses_to_tell_its_version(is_away, told):
    """At its start. The node itself reports an etcd that is away."""

    class Refusing(EtcdCoordinator):
        def __init__(self):
            """Connect to nothing."""

        async def versions(self):
            raise UnavailableError("grant the role", retriable=is_away)

    found = []
    await _check_etcd(Refusing(), Settings(coordinator="etcd://127.0.0.1:1"), found.append)
    assert found == told
