"""A full log or disk under load: writes get back-pressure, reads go on, and no event is lost.

The log's own limit can be tested everywhere. A full disk is a small tmpfs, if the machine allows mounting
one; otherwise that test uses the log's limit, too.
"""

import asyncio
import contextlib
import subprocess

import pytest
from ledger import ALWAYS
from server import WAIT_SECONDS_MAX, Server

from tallymark import (
    AggType,
    AsyncClient,
    BackpressureError,
    Event,
    MetricSchema,
    PeriodType,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.errors import ErrorCode

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

MIB = 1024 * 1024
ACCOUNTS = 8
NOTES = {f"note-{n}": "x" * 1000 for n in range(15)}  # a call is over 100 KB
CALLS_MAX = 400
CALL_SECONDS = 0.5


class Filler:
    """Fills a server, and keeps its outcomes.

    Attributes:
        stored: the number of events known to be stored.
        open: the calls that were refused, at least in part.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self.stored = 0
        self.open: list[tuple[list[Event], int]] = []  # the call's events, and how many of them are stored

    async def fill(self) -> BackpressureError:
        """Send until the server refuses events, and a little longer. Return its refusal."""
        refusals = 0
        for _ in range(CALLS_MAX):
            events = [Event(account_id=n, metric_code="fill", properties=NOTES) for n in range(ACCOUNTS)]
            try:
                self.stored += (await self._client.ingest(events, timeout=CALL_SECONDS)).n_stored
            except BackpressureError as error:
                self.stored += error.receipt.n_stored
                self.open.append((events, error.receipt.n_stored))
                refusals += 1
                if refusals == 3:
                    return error
            except UnavailableError as error:  # on a slow machine a call may time out; it is repeated later
                self.stored += error.receipt.n_stored
                self.open.append((events, error.receipt.n_stored))
        raise AssertionError("it never filled up")

    async def check(self) -> None:
        """Check that reads go on, and count all events known to be stored, and no more than the sent ones."""
        open_ = sum(ACCOUNTS - stored for _, stored in self.open)
        count = 0
        for account in range(ACCOUNTS):
            totals = (await self._client.query(account, "fill", ALWAYS)).value
            running = (await self._client.query_realtime(account, "fill")).value
            listed = [event async for event in self._client.list_events(account, *ALWAYS)]
            assert totals.count == running.count == len(listed)
            count += totals.count
        assert self.stored <= count <= self.stored + open_

    async def finish(self) -> None:
        """Call again with the very same events, as callers do, until everything is stored."""
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            while self.open:
                events, before = self.open[0]
                refusal: TallymarkError | None = None
                try:
                    receipt = await self._client.ingest(events, timeout=CALL_SECONDS)
                except (BackpressureError, UnavailableError) as error:
                    refusal = error
                if refusal is not None:
                    # There is no room yet. Or, after a restart, there is no connection yet, because the
                    # client was backing off.
                    assert refusal.retriable
                    continue
                assert receipt.n_stored == ACCOUNTS
                self.stored += ACCOUNTS - before
                self.open.pop(0)


async def create_metric(client: AsyncClient) -> None:
    """Create the metric."""
    await client.metrics.create(
        MetricSchema(code="fill", agg_type=AggType.COUNT, period_type=PeriodType.LIFETIME)
    )


def limit_log(server) -> None:
    """Give the server a log that is soon full and stays so, because nothing is dropped from it."""
    server.environment["TALLYMARK_LOG_BYTES_MAX"] = str(3 * MIB)
    server.environment["TALLYMARK_ARCHIVE"] = "off"


async def test_a_log_at_its_limit_takes_events_again_once_they_are_archived(server):
    """A full log takes events again by itself, some seconds later, and no dropped event is missing."""
    server.environment["TALLYMARK_LOG_BYTES_MAX"] = str(3 * MIB)
    server.environment["TALLYMARK_ARCHIVE"] = "on"
    await server.start()
    async with AsyncClient([server.address]) as client:
        await create_metric(client)
        filler = Filler(client)
        refusal = await filler.fill()
        assert refusal.code == ErrorCode.DISK_FULL
        await filler.finish()
        await filler.check()
        server.kill()
        await server.start()
        await filler.check()
    await server.check_digests()
    assert server.recycled


async def test_the_log_at_its_limit(server):
    """A log at its limit stays so over a kill; with a higher limit writes go on."""
    limit_log(server)
    await server.start()
    async with AsyncClient([server.address]) as client:
        await create_metric(client)
        filler = Filler(client)
        refusal = await filler.fill()
        assert refusal.code == ErrorCode.DISK_FULL
        assert refusal.retriable
        assert (await server.status()).log_full
        await filler.check()
        digests = await server.check_digests()
        server.kill()
        await server.start()
        await filler.check()
        assert (await server.check_digests())[0] == digests[0]
        server.kill()
        server.environment["TALLYMARK_LOG_BYTES_MAX"] = str(6 * MIB)
        await server.start()
        await filler.finish()
        await filler.check()
    await server.check_digests()
    assert await server.stop() == 0


class Tmpfs:
    """A small file system with a file that takes half of its room."""

    def __init__(self, folder) -> None:
        self.folder = folder
        self.filler = folder / "filler"

    def mount(self) -> bool:
        """Mount the file system. Return whether that was allowed."""
        self.folder.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", "size=12m", "tallymark-test", str(self.folder)]
        try:
            allowed = subprocess.run(command, capture_output=True).returncode == 0
        except FileNotFoundError:
            allowed = False
        if allowed:
            self.filler.write_bytes(bytes(5 * MIB))
        return allowed

    def unmount(self) -> None:
        """Unmount it."""
        subprocess.run(["umount", str(self.folder)], check=True, capture_output=True)


@pytest.fixture
def small(tmp_path):
    """A server on a small file system, and a function that makes room there; None if there can be none."""
    disk = Tmpfs(tmp_path / "small")
    mounted = disk.mount()
    server = Server(disk.folder / "data", log=tmp_path / "server.log")
    yield server, disk.filler.unlink if mounted else None
    server.kill()
    if mounted:
        disk.unmount()


@pytest.mark.ci
async def test_a_full_disk(small):
    """Writes on a full disk go on by themselves as soon as there is room, without a restart."""
    server, make_room = small
    if make_room is None:
        limit_log(server)
    await server.start()
    async with AsyncClient([server.address]) as client:
        await create_metric(client)
        filler = Filler(client)
        refusal = await filler.fill()
        assert refusal.code == ErrorCode.DISK_FULL
        await filler.check()
        await server.check_digests()
        if make_room is None:
            server.kill()
            del server.environment["TALLYMARK_LOG_BYTES_MAX"]
            await server.start()
        else:
            make_room()
        await filler.finish()
        await filler.check()
        digests = await server.check_digests()
        server.kill()
        await server.start()
        await filler.check()
    assert len(digests) == len(await server.check_digests())


async def test_killed_on_a_full_disk(small):
    """A server started on a full disk serves at least reads, and loses no event; with room, everything goes
    on.
    """
    server, make_room = small
    if make_room is None:
        limit_log(server)
    await server.start()
    async with AsyncClient([server.address]) as client:
        await create_metric(client)
        filler = Filler(client)
        await filler.fill()
        server.kill()
        await server.start()
        await filler.check()
        if make_room is None:
            server.kill()
            del server.environment["TALLYMARK_LOG_BYTES_MAX"]
            await server.start()
        else:
            make_room()
        await filler.finish()
        await filler.check()
    await server.check_digests()


async def test_started_on_a_disk_that_others_have_filled(small):
    """To the last byte, and they take whatever gets free.

    Reads go on from the start, and writes once there is room.
    """
    server, make_room = small
    if make_room is None:
        pytest.skip("this machine lets nobody mount a small file system")
    others = server.data.parent / "others"

    def fill() -> None:
        with others.open("ab", buffering=0) as file, contextlib.suppress(OSError):
            while file.write(bytes(4096)):
                pass

    await server.start()
    async with AsyncClient([server.address]) as client:
        await create_metric(client)
        filler = Filler(client)
        filler.stored += (await client.ingest([Event(n, "fill") for n in range(ACCOUNTS)])).n_stored
        for _ in range(3):
            fill()
            server.kill()
            fill()
            await server.start()
            await filler.check()
        refusal = await filler.fill()
        assert refusal.code == ErrorCode.DISK_FULL
        server.kill()
        fill()
        await server.start()
        await filler.check()
        others.unlink()
        make_room()
        await filler.finish()
        await filler.check()
    await server.check_digests()
