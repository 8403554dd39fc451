"""Files that nobody should wait for: they have processes of their own, which end with their requests."""

import asyncio
import gzip
import json
import socket
import threading

import psutil
import pytest

from tallymark import AsyncClient
from tallymark_api import limits
from tallymark_runtime.system.system_calls import CAN_FORK_WORKERS

pytestmark = pytest.mark.ci

SECONDS = 30  # the longest wait for another process
SETTINGS = {"admin_key": "an administrator's key for tests"}
ROWS = gzip.compress(b"customer,at,gb\n" + b"acme,2026-11-01,5\n" * 900_000)
WIDE = json.dumps({"customer": "acme", "gb": [[]] * 4_000_000}).encode()


def is_worker(process):
    try:
        return "tallymark_api.uploads.worker" in process.cmdline()
    except psutil.NoSuchProcess:  # it has just ended
        return False


def readers():
    """Return the processes that read files now."""
    programs = [child for child in psutil.Process().children() if is_worker(child)]
    return (
        [process for program in programs for process in program.children()] if CAN_FORK_WORKERS else programs
    )


def wait_until(holds):
    """Wait until a condition holds."""
    never = threading.Event()
    for _ in range(SECONDS * 50):
        if holds():
            return
        never.wait(0.02)
    raise AssertionError("it took too long")


def send(api, body, path="/v1/files/preview?name=usage"):
    """Send a file, and return the connection."""
    host, _, port = api.address.rpartition(":")
    connection = socket.create_connection((host, int(port)), timeout=SECONDS)
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
    connection.sendall(head.encode() + body)
    return connection


def test_a_file_that_nobody_waits_for_is_read_by_nobody(api):
    """Its process ends at once, also within a long step of a library; more files than places are no harm."""
    connections = [send(api, ROWS) for _ in range(limits.FILE_SLOTS + 2)]
    wait_until(lambda: len(readers()) == limits.FILE_SLOTS)
    for connection in connections:
        connection.close()
    wait_until(lambda: not readers())
    assert api("POST", "/v1/files/preview", body=b"customer,at,gb\nacme,2026-11-01,5\n")[1]["rows"] == 1


def test_the_program_that_forks_has_one_thread(api):
    """A child would inherit the locks of another thread, and Python warns of that in the server's log."""
    assert api("POST", "/v1/files/preview", body=b"customer,at,gb\nacme,2026-11-01,5\n")[0] == 200
    if CAN_FORK_WORKERS:
        assert {child.num_threads() for child in psutil.Process().children() if is_worker(child)} == {1}


@pytest.mark.long
def test_a_file_that_takes_too_much_memory_is_refused(api):
    """Without harm to the server."""
    status, found, _ = api("POST", "/v1/files/preview", body=WIDE)
    assert (status, found["code"], "tallymark ingest" in found["detail"]) == (413, "too_large", True)
    wait_until(lambda: not readers())


def test_a_load_that_ends_at_a_limit_says_that_a_part_may_be_stored(api, monkeypatch):
    """Another load completes the file."""
    file = b"customer,at,cut_off\nacme,2026-11-01,5\nacme,2026-11-02,7\n"
    path = "/v1/files?metric=cut_off&value=cut_off"
    with monkeypatch.context() as patch:
        patch.setattr(limits, "FILE_LOAD_SECONDS", 0.0)
        status, found, _ = api("POST", path, body=file)
    assert (status, "a part of the file may be stored" in found["detail"]) == (413, True)
    assert api("POST", path, body=file)[0] == 200
    assert api("GET", "/v1/usage?metric=cut_off&period=all")[1]["total"] == "12"


@pytest.mark.parametrize("right", ["read", "token"])
async def test_a_key_that_stores_nothing_is_refused_before_its_file_comes(node, api, right):
    """The answer is there while the body isn't."""
    async with AsyncClient(node.address, key=SETTINGS["admin_key"]) as admin:
        key = (await admin.keys.create(f"for {right}", "read")).secret
    if right == "token":
        async with AsyncClient(node.address, key=key) as client:
            key = await client.keys.token("acme")
    reader, writer = await asyncio.open_connection(*api.address.rsplit(":", 1))
    try:
        writer.write(
            f"POST /v1/files HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {key}\r\nContent-Length: "
            "9999\r\n\r\n".encode()
        )
        async with asyncio.timeout(SECONDS):
            assert b" 403 " in await reader.readline()
    finally:
        writer.close()
        await writer.wait_closed()
