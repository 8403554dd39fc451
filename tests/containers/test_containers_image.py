"""The image on a host: its volume, its user, its ports, its health check and its stop."""

import asyncio
import socket

import pytest
from deployment import ADMIN_KEY, DATA, PORT

from tallymark import AsyncClient, Event, MetricSchema

pytestmark = pytest.mark.long


def open_ports(container) -> list[int]:
    """Try every TCP port at a container's own address."""
    container.reload()
    address, found = container.attrs["NetworkSettings"]["Networks"]["bridge"]["IPAddress"], []
    assert address
    for port in range(1, 65_536):
        with socket.socket() as probe:
            if probe.connect_ex((address, port)) == 0:
                found.append(port)
    return found


@pytest.mark.ci
async def test_without_arguments_the_image_serves_on_one_port_and_stops_cleanly(host):
    host.deploy()
    await host.wait_healthy()
    assert await asyncio.to_thread(open_ports, host.container) == [PORT]
    assert list(host.container.image.attrs["Config"]["ExposedPorts"]) == ["7080/tcp"]
    assert host.stop() == 0


@pytest.mark.parametrize(
    ("command", "init"), [("serve --port 8123", True), ("dev", False), ("run --role store", False)]
)
async def test_the_health_check_finds_each_kind_of_server(host, command, init):
    host.deploy(*command.split(), init=init)
    await host.wait_healthy()


@pytest.mark.parametrize("command", ["serve", "dev"])
async def test_the_health_check_finds_a_server_with_a_certificate_of_its_own(host, command, certificates):
    files = {"CERT": "localhost.pem", "KEY": "localhost-key.pem", "CA": "ca.pem"}
    host.deploy(
        command,
        variables={f"TALLYMARK_TLS_{key}": (certificates / name).read_text() for key, name in files.items()},
    )
    await host.wait_healthy()


@pytest.mark.parametrize(
    "options",
    [
        {"volumes": []},
        {"volumes": [], "tmpfs": {DATA: ""}},
        {"variables": {"TALLYMARK_DATA_DIR": "/tmp/data"}},
    ],
    ids=["no volume", "memory", "beside the volume"],
)
def test_a_data_folder_that_a_deployment_would_delete_is_refused(host, options):
    host.deploy(**options)
    status, log = host.wait_ended()
    assert status == 1
    assert "is on no volume" in log


async def test_a_trial_needs_no_volume(host):
    host.deploy(volumes=[], variables={"ALLOW_NO_VOLUME": "true"})
    await host.wait_ready()


async def test_with_backup_wait_a_killed_container_needs_no_volume_for_its_data(host):
    """The volume stands in for the bucket."""
    variables = {
        "TALLYMARK_DATA_DIR": "/tmp/data",
        "TALLYMARK_BACKUP_URL": f"{DATA}/bucket",
        "TALLYMARK_BACKUP_WAIT": "true",
        "TALLYMARK_CLUSTER_SECRET": ADMIN_KEY[::-1],
    }
    host.deploy(variables=variables)
    async with AsyncClient(f"http://127.0.0.1:{host.port}", key=ADMIN_KEY, timeout=120) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        for total in (1, 2):
            await client.ingest(Event("acme", "calls"))
            host.deploy(variables=variables)
            assert (await client.query_realtime("acme", "calls")).total == total
    assert host.stop() == 0


def format_volume(host, owner: int) -> None:
    """Make the volume look like a new ext4 file system."""
    host.deploy("-ec", f"mkdir -m 700 lost+found; chown {owner}:{owner} .", entrypoint="sh", user="root")
    assert host.wait_ended() == (0, "")


async def check_data_outlasts_a_deployment(host, **options) -> None:
    for total in (1, 2):
        host.deploy(**options)
        await host.wait_ready()
        async with AsyncClient(f"http://127.0.0.1:{host.port}", key=ADMIN_KEY) as client:
            if total == 1:
                await client.metrics.create(MetricSchema(code="calls"))
            await client.ingest(Event("acme", "calls"))
            assert (await client.query_realtime("acme", "calls")).total == total
        assert host.container.exec_run("tallymark status", environment={"TALLYMARK_KEY": ADMIN_KEY})[0] == 0
        assert b"Uid:" + b"\t10001" * 4 in host.container.exec_run("cat /proc/1/status").output
        assert host.stop() == 0


async def test_a_volume_of_root_is_taken_over_or_refused_with_advice(host):
    format_volume(host, 0)
    host.deploy()
    status, log = host.wait_ended()
    assert status == 1
    assert "--user root" in log
    await check_data_outlasts_a_deployment(host, user="root")


async def test_an_unreadable_lost_and_found_is_left_alone(host):
    format_volume(host, 10001)
    await check_data_outlasts_a_deployment(host)


async def test_a_second_instance_on_the_volume_ends_and_the_first_goes_on(host):
    host.deploy()
    await host.wait_ready()
    first, host.container = host.container, None
    host.deploy(ports={})
    status, log = host.wait_ended()
    assert status != 0
    assert "a server already runs" in log
    host.container = first
    await host.wait_ready()
