"""Certificates: made by `tallymark tls init`, used by every port, and read again when they change."""

import asyncio
import contextlib
import http.client
import os
import shutil
import socket
import ssl

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from tallymark import AsyncClient, Event, InvalidRequestError, MetricSchema, NotAllowedError, UnavailableError
from tallymark_node import dev, run
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.periods.boundaries import current_month
from tallymark_runtime.coordinator.factory import EtcdFiles
from tallymark_runtime.network.tls import CertificateFiles, server_context


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Return a folder with an authority, and certificates of two nodes."""
    folder = tmp_path_factory.mktemp("tls")
    made = CliRunner().invoke(
        cli, ["tls", "init", str(folder), "--node", "a=localhost,127.0.0.1", "--node", "b=127.0.0.1"]
    )
    assert made.exit_code == 0, made.output
    assert {path.name for path in folder.iterdir()} == {
        *("ca.pem", "ca-key.pem", "a.pem", "a-key.pem", "b.pem", "b-key.pem")
    }
    assert all(oct(path.stat().st_mode)[-3:] == "600" for path in folder.glob("*-key.pem"))
    return folder


def settings_of(files, data, node="a", **others):
    """Return a node's settings."""
    return Settings(
        port=0,
        data_dir=str(data),
        tls_cert=str(files / f"{node}.pem"),
        tls_key=str(files / f"{node}-key.pem"),
        tls_ca=str(files / "ca.pem"),
        **others,
    )


@pytest.mark.ci
async def test_an_authority_need_not_name_the_usage_of_its_key(files, tmp_path):
    """Python's default context refuses such an authority. Running clusters have one."""
    folder = shutil.copytree(files, tmp_path / "tls")
    made = x509.load_pem_x509_certificate((folder / "ca.pem").read_bytes())
    key = serialization.load_pem_private_key((folder / "ca-key.pem").read_bytes(), None)
    plain = x509.CertificateBuilder(
        made.issuer,
        made.subject,
        key.public_key(),
        made.serial_number,
        made.not_valid_before_utc,
        made.not_valid_after_utc,
        [one for one in made.extensions if not isinstance(one.value, x509.KeyUsage)],
    ).sign(key, hashes.SHA256())
    (folder / "ca.pem").write_bytes(plain.public_bytes(serialization.Encoding.PEM))
    authority = str(folder / "ca.pem")
    async with dev.running(settings_of(folder, tmp_path / "data")) as node:
        async with AsyncClient(node.address, tls=authority) as client:
            await client.metrics.create(MetricSchema(code="calls"))
        host, _, port = node.address.rpartition(":")
        _, writer = await asyncio.open_connection(host, port, ssl=EtcdFiles(authority=authority).context())
        writer.close()
        await writer.wait_closed()


@pytest.mark.ci
async def test_every_port_is_encrypted(files, tmp_path):
    """The SDK, HTTP and telemetry. A caller that doesn't encrypt, or trusts others, gets nothing."""
    authority = str(files / "ca.pem")
    async with dev.running(settings_of(files, tmp_path, telemetry="127.0.0.1:0")) as node:
        async with AsyncClient(node.address, tls=authority) as client:
            await client.metrics.create(MetricSchema(code="calls"))
            assert (await client.ingest(Event("acme", "calls"))).ok
            assert (await client.query("acme", "calls", current_month())).total == 1
        for tls in (False, True):  # the system's authorities haven't signed this certificate
            with pytest.raises(UnavailableError):
                await AsyncClient(node.address, tls=tls).connect(timeout=0.5)
        context = ssl.create_default_context(cafile=authority)
        for address, path, file in (
            (node.api_address, "/v1/metrics", None),
            (node.monitor.address, "/healthz", None),
            # The process that reads the file sends its events to the gateway itself.
            (node.api_address, "/v1/files?metric=calls", b"customer,at\nacme,2026-11-01\n"),
        ):

            def get(address=address, path=path, file=file):
                connection = http.client.HTTPSConnection(address, context=context, timeout=30)
                connection.request("GET" if file is None else "POST", path, file)
                status = connection.getresponse().status
                connection.close()
                return status

            assert await asyncio.to_thread(get) == 200


async def test_another_protocol_is_encrypted_as_well(files, tmp_path):
    """The gateway's port tells Unimeter's clients from native ones behind the encryption."""
    context = ssl.create_default_context(cafile=str(files / "ca.pem"))
    async with dev.running(settings_of(files, tmp_path)) as node:

        def ask():
            with socket.create_connection(node.address.rsplit(":", 1), timeout=30) as plain:
                encrypted = context.wrap_socket(plain, server_hostname="127.0.0.1")
                encrypted.sendall(bytes.fromhex("01eeffc0 01 22 ffff 00000000 07000000"))  # list metrics
                answer = encrypted.recv(1_000)
                encrypted.close()
                return answer

        assert await asyncio.to_thread(ask) == bytes(4) + b"\x07" + bytes(7)


@pytest.mark.long
async def test_roles_know_each_other_by_certificates(files, tmp_path):
    """A store that hosts the coordinator, and a gateway beside it, each with a certificate of one
    authority.
    """
    store_settings = settings_of(files, tmp_path / "store", "a")
    async with run.running("store", store_settings) as store:
        host, port = store.address.rsplit(":", 1)

        def knock():
            """Connect without a certificate of the authority."""
            context = ssl.create_default_context(cafile=str(files / "ca.pem"))
            with (
                socket.create_connection((host, int(port)), timeout=10) as plain,
                context.wrap_socket(plain, server_hostname="localhost") as wrapped,
                contextlib.suppress(ssl.SSLError, ConnectionError),
            ):
                assert wrapped.recv(1) == b""  # a server that went on would wait for a first message

        await asyncio.to_thread(knock)
        others = settings_of(files, tmp_path / "gateway", "b", coordinator=f"tcp://{store.address}")
        async with (
            run.running("ingest", others) as gateway,
            run.running("query", others),
            AsyncClient(gateway.address, tls=str(files / "ca.pem")) as client,
        ):
            await client.metrics.create(MetricSchema(code="calls"))
            await client.keys.create("boss", "admin")
            assert (await client.ingest(Event("acme", "calls"))).ok
            assert (await client.keys.require()).required  # all nodes have certificates of one authority


@pytest.mark.ci
async def test_the_apis_certificate_lends_a_websockets_client_no_rights(files, tmp_path):
    authority = str(files / "ca.pem")
    async with run.running("store", settings_of(files, tmp_path / "store")) as store:
        others = settings_of(files, tmp_path / "others", "b", coordinator=f"tcp://{store.address}")
        async with (
            run.running("ingest", others),
            run.running("query", others),
            run.running("api", others) as api,
        ):
            url = f"https://{api.address}"
            async with AsyncClient(url, tls=authority) as client:
                await client.metrics.create(MetricSchema(code="calls"))
                assert (await client.ingest_columns("calls", account_ids=[*range(50_000)])).ok
                key = (await client.keys.create("reader", "read")).secret
            async with AsyncClient(url, tls=authority, key=key) as client:
                assert (await client.query(7, "calls", current_month())).total == 1
                with pytest.raises(NotAllowedError):
                    await client.ingest(Event(7, "calls"))
            with pytest.raises(UnavailableError, match="private authority set TALLYMARK_CA"):
                await AsyncClient(url, key=key).connect(timeout=3_600)


def test_a_renewed_certificate_is_used_without_a_restart(files, tmp_path):
    """Half of a change, where the key doesn't belong to the certificate yet, changes nothing."""
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    certificate.write_bytes((files / "a.pem").read_bytes())
    key.write_bytes((files / "a-key.pem").read_bytes())
    kept = CertificateFiles(str(certificate), str(key))
    context = kept.use_in(server_context())

    def shown():
        """Return the certificate that a client gets."""
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        ours = client.wrap_bio(to_client, to_server)
        theirs = context.wrap_bio(to_server, to_client, server_side=True)
        for _ in range(4):
            for side in (ours, theirs):
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        return ours.getpeercert(binary_form=True)

    before = shown()
    certificate.write_bytes((files / "b.pem").read_bytes())
    os.utime(certificate, ns=(1, 1))
    kept.renew()
    assert shown() == before
    key.write_bytes((files / "b-key.pem").read_bytes())
    kept.renew()
    assert shown() != before


def test_files_that_cannot_be_used_are_named(files, tmp_path):
    """The error says which file, and why."""
    wrong = {"tls_key": str(files / "b-key.pem"), "tls_ca": str(files / "none.pem")}
    for name, path in wrong.items():
        settings = settings_of(files, tmp_path)
        fields = {field: getattr(settings, field) for field in ("tls_cert", "tls_key", "tls_ca")} | {
            name: path
        }

        async def start(fields=fields):
            async with dev.running(Settings(port=0, data_dir=str(tmp_path), **fields)):
                pass

        with pytest.raises(InvalidRequestError, match=path.rsplit("/", 1)[1]):
            asyncio.run(start())


def test_a_second_call_adds_nodes_of_the_same_authority(files):
    """And refuses to write over a certificate."""
    before = (files / "ca.pem").read_bytes()
    again = CliRunner().invoke(cli, ["tls", "init", str(files), "--node", "a"])
    assert (again.exit_code, "already exists" in again.output) == (2, True)
    more = CliRunner().invoke(cli, ["tls", "init", str(files), "--node", "late=10.0.0.7"])
    assert more.exit_code == 0, more.output
    assert (files / "ca.pem").read_bytes() == before
    for name in ("late.pem", "late-key.pem"):
        (files / name).unlink()
