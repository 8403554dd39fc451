"""A real `tallymark dev` process: started, killed, stopped, and asked through the store's own calls.

It listens on a loopback address that only this test process uses, so its port stays free while it is down:
other programs on 127.0.0.1 can't take the port, and a client can't connect to itself there. macOS has only
127.0.0.1, so there the ports are the test process's own.
"""

import asyncio
import contextlib
import itertools
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from ready_made import ReadyMade

from tallymark_framing.shields import shield
from tallymark_framing.system_calls import IS_LINUX
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import PartitionStatus, StatusResult, StoreDigest, StoreStatus
from tallymark_runtime.network.peer import PeerClient

PARTITIONS = 4
READY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 30.0
POLL_SECONDS = 0.001
WAIT_SECONDS_MAX = 60.0

# These settings make rare events frequent: new segments, checkpoints.
ENVIRONMENT = {
    "TALLYMARK_WAL_SEGMENT_BYTES": str(1024 * 1024),
    "TALLYMARK_CHECKPOINT_EVENTS": "150",
    "TALLYMARK_CHECKPOINT_INTERVAL_SECONDS": "0.5",
}

_hosts = itertools.count()
_ports = itertools.count()


def own_host() -> str:
    """Return a loopback address that no other test process, and no other server of this process, uses."""
    if not IS_LINUX:
        return "127.0.0.1"
    pid = os.getpid()
    return f"127.{64 + (pid >> 14) % 128}.{(pid >> 6) % 256}.{1 + ((pid & 63) << 2 | next(_hosts) & 3) % 254}"


def own_port(usual: int) -> int:
    """Return a port for `own_host`: the usual one, or on a shared address a free one below those that the
    system hands out.
    """
    while not IS_LINUX:
        port = 10_000 + os.getpid() % 200 * 100 + next(_ports) % 100
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    return usual


class Server:
    """One server and its data directory, which may be started several times.

    Attributes:
        address: the gateway's address; it stays the same.
        store: the store's address in the present life.
        api_address: the HTTP API's address in the present life.
        starts: the seconds of each start up to its `ready` line.
    """

    def __init__(
        self, data: Path, *, log: Path, environment: dict[str, str] | None = None, options: Sequence[str] = ()
    ) -> None:
        self.data = data
        self.log = log
        self.options = options
        self.environment = ENVIRONMENT | {"TALLYMARK_API_PORT": str(own_port(7080))} | (environment or {})
        self.address = ""
        self.store = ""
        self.api_address = ""
        self.starts: list[float] = []
        self.recycled: set[int] = set()  # partitions whose log no longer begins at 0
        self._host = own_host()
        self._port = own_port(0)
        self._death = log.with_suffix(".death")
        self._process: ReadyMade | None = None

    @property
    def pid(self) -> int:
        """The process id of the present life."""
        assert self._process is not None, "the server was started"
        return self._process.pid

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._process is not None and self._process.poll() is None

    def output(self) -> str:
        """Return the standard error of all its lives."""
        return self.log.read_text(errors="replace")

    def spawn(self) -> None:
        """Start the server, without waiting."""
        assert not self.alive, "the last life has ended"
        inherited = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
        command = [sys.executable, str(Path(__file__).parent / "dying_server.py"), str(self._death)]
        command += ["dev", "--host", self._host, "--port", str(self._port)]
        command += ["--data-dir", str(self.data), "--partitions", str(PARTITIONS), *self.options]
        with self.log.open("a") as log:
            log.write(f"--- start {len(self.starts)}\n")
            log.flush()
            self._process = ReadyMade(
                command, env=inherited | self.environment, stdout=None, stderr=log.fileno()
            )

    async def start(self) -> None:
        """Start the server, and wait until it serves."""
        begun = time.perf_counter()
        self.spawn()
        assert self._process is not None
        assert self._process.stdout is not None
        reading = asyncio.ensure_future(asyncio.to_thread(self._process.stdout.readline))
        try:
            async with asyncio.timeout(READY_SECONDS_MAX):
                line = await shield(reading)
        except BaseException:
            self.kill()  # this also ends the reading
            await reading
            raise
        if not line.startswith("ready"):
            self.kill()
            raise AssertionError(f"the server did not start:\n{self.output()[-4_000:]}")
        self.starts.append(time.perf_counter() - begun)
        names = dict(word.split("=", 1) for word in line.split()[1:])
        self.address, self.store = names["gateway"], names["store"]
        self.api_address = names["api"].partition("://")[2]
        self._port = int(self.address.rsplit(":", 1)[1])

    async def die_writing(self, pattern: str, steps: int) -> None:
        """Let the server kill itself this many steps after it starts to open a matching file, and wait for
        its end.
        """
        order = self._death.with_suffix(".new")
        order.write_text(f"{steps} {pattern}")
        order.rename(self._death)
        try:
            assert await wait_until(lambda: not self.alive), f"it opens nothing like {pattern}"
            assert await self.ended() == -signal.SIGKILL
        finally:
            self._death.unlink()

    def kill(self) -> None:
        """End the server at once, if it runs: it can write and send nothing more."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._close()

    async def stop(self) -> int:
        """Stop the server gracefully, and return its exit status."""
        assert self._process is not None, "the server was started"
        self._process.send_signal(signal.SIGTERM)
        return await self.ended()

    async def ended(self) -> int:
        """Wait for the server's end, and return its exit status."""
        assert self._process is not None, "the server was started"
        status = await asyncio.to_thread(self._process.wait, STOP_SECONDS_MAX)
        self._close()
        return status

    def _close(self) -> None:
        if self._process is not None and self._process.stdout is not None:
            with contextlib.suppress(ValueError):  # another reader is just seeing the end of the file
                self._process.stdout.close()

    @contextlib.asynccontextmanager
    async def peer(self, address: str = ""):
        """Open a bare connection to the store (or another role), for calls that the SDK doesn't offer."""
        client = PeerClient(address or self.store, rng=random.Random(1))
        try:
            yield client
        finally:
            await client.close()

    async def status(self) -> StatusResult:
        """Return the store's status."""
        async with self.peer() as peer:
            return await peer.call(StoreStatus(), StatusResult)

    async def check_digests(self, partitions: int = PARTITIONS) -> list[str]:
        """Check that each partition's state equals a recount of its log; return the digests.

        The digests lack their last part, that of the log's histories, because each start of `dev` begins a
        new one. If a log was dropped below the archive's end, the store can't recount it, and must say so.
        """
        digests = []
        async with self.peer() as peer, asyncio.timeout(WAIT_SECONDS_MAX):
            for partition in range(partitions):
                state, again = await _state_at_rest(peer, partition), None
                while again is None or again.applied != state.applied:
                    try:
                        again = await peer.call(StoreDigest(partition, recount=True), PartitionStatus)
                    except UnavailableError as error:
                        if self.environment.get("TALLYMARK_ARCHIVE") != "on" or "its log begins" not in str(
                            error
                        ):
                            raise
                        self.recycled.add(partition)
                        break
                    state = await _state_at_rest(peer, partition)
                else:
                    assert state.digest == again.digest, f"partition {partition} is not what its log says"
                digests.append(state.digest.rpartition("-")[0])
        return digests


async def _state_at_rest(peer: PeerClient, partition: int) -> PartitionStatus:
    """Return the partition's state once its whole log is committed and folded.

    The store writes records of its own soon after a start, such as a metric's with new rules of its zone.
    """
    while True:
        state = await peer.call(StoreDigest(partition), PartitionStatus)
        if state.applied == state.high_watermark == state.log_end:
            return state
        await asyncio.sleep(POLL_SECONDS)


async def wait_until(condition, *, seconds: float = WAIT_SECONDS_MAX) -> bool:
    """Wait until `condition()` holds. Return whether it did within the time."""
    try:
        async with asyncio.timeout(seconds):
            while not condition():  # noqa: ASYNC110 - of other processes there are no events
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        return False
    return True
