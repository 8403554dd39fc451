"""Carries out the steps of `cases`: on an application in a process of its own, its outbox, and its way to two
clusters.
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import struct
import subprocess
import sys
import time
import zlib
from pathlib import Path

import msgspec

from tallymark import AggType, Cap, MetricSchema
from tallymark.tracking import resending
from tallymark_protocol.periods.boundaries import ALL_TIME

from ..conftest import ADMIN

COMMAND = Path(sys.executable).with_name("tallymark")
WAIT_S = 30


class Route:
    """An address in front of a port, which can be cut, lose the answers, or lead elsewhere."""

    def __init__(self):
        self.target = None
        self.is_deaf = False  # whether requests arrive, and no answers
        self.ends_with_answer = False  # whether no request arrives after the first lost answer
        self._is_open = True
        self._tasks = set()
        self._server = None
        self.port = 0

    async def lead_to(self, target):
        """End all connections. Without a target, the port refuses new ones."""
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.target, self.is_deaf, self._is_open, self._server = target, False, True, None
        if target is not None:
            self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)
            self.port = self._server.sockets[0].getsockname()[1]

    def _accept(self, reader, writer):
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(lambda _: (self._tasks.discard(task), writer.transport.abort()))

    async def _serve(self, reader, writer):
        host, _, port = self.target.rpartition(":")
        from_server, to_server = await asyncio.open_connection(host, int(port))

        async def forward(source, sink, is_answer):
            while data := await source.read(2**16):
                if is_answer and self.is_deaf:
                    self._is_open = not self.ends_with_answer
                elif self._is_open:
                    sink.write(data)
            raise ConnectionResetError

        try:
            with contextlib.suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as both:
                    both.create_task(forward(reader, to_server, False))
                    both.create_task(forward(from_server, writer, True))
        finally:
            to_server.transport.abort()


class Scene:
    """One run of a case.

    `clusters` has a node and an administrator's client for "production" and "staging".
    """

    def __init__(self, language, program, clusters, folder):
        self._language, self._program, self._clusters = language, program, clusters
        self._disk, self._outbox = folder, folder / "outbox"
        self._route = Route()
        self._options = {"outbox": True, "outbox_bytes": 2**27, "key": "admin", "at": "route"}
        self._keys = {"admin": ADMIN}
        self._process = self._aside = None
        self._is_mounted = False
        self._accepted = self._served = 0
        self._last_take = {}
        self._settling_ms = range(0)  # the milliseconds during which the last `settle` ran
        self._admin = clusters["production"][1]

    async def run(self, steps):
        loop = asyncio.get_running_loop()
        await self.route("production")
        try:
            for number, (action, arguments) in enumerate(steps):
                given = {name: value for name, value in arguments.items() if name != "gives"}
                patience_s = WAIT_S * (action in _EVENTUAL and arguments.get("gives") is not False)
                deadline = loop.time() + patience_s
                while True:
                    found = await getattr(self, action)(**given)
                    if found == arguments.get("gives", found):
                        break
                    assert loop.time() < deadline, f"step {number}: {action} {arguments} gives {found}"
                    await asyncio.sleep(0.05)
        finally:
            await self.kill()
            self._process = self._aside
            await self.kill()
            await self._route.lead_to(None)
            if self._is_mounted:
                await _run("umount", self._disk)

    def _address_of(self, cluster):
        node = self._clusters[cluster][0]
        return node.address if self._language == "python" else node.api_address

    # ------------------------------------------------------------ the application

    async def start(self, **options):
        self._options |= options
        at = self._options["at"]
        address = f"127.0.0.1:{self._route.port}" if at == "route" else self._address_of(at)
        given = {
            "gateway": address,
            "api": address,
            "key": await self._key(self._options["key"]),
            "outbox": str(self._outbox) if self._options["outbox"] else None,
            "outbox_bytes": self._options["outbox_bytes"],
        }
        self._process = await asyncio.create_subprocess_exec(
            *self._program, json.dumps(given), stdin=subprocess.PIPE, stdout=subprocess.PIPE, limit=2**24
        )
        await self._ask("state")

    async def _key(self, kind):
        if kind not in self._keys:
            rights = {"narrow": "ingest", "reading": "read", "managing": "manage", "wrong": "ingest"}[kind]
            bounds = {"accounts": ["acme"], "metric_codes": ["bytes"]} if kind == "narrow" else {}
            secret = (await self._admin.keys.create(kind, rights, **bounds)).secret
            self._keys[kind] = secret[:-4] + "0000" if kind == "wrong" else secret
        return self._keys[kind]

    async def _ask(self, name, **arguments):
        self._process.stdin.write(json.dumps([name, arguments]).encode() + b"\n")
        async with asyncio.timeout(2 * WAIT_S):
            return json.loads(await self._process.stdout.readline())

    async def kill(self):
        if (process := self._process) is not None:
            self._process = None
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    async def set_aside(self):
        """Let the application run on, beside the next one."""
        self._aside = self._process

    async def end(self):
        """Let the program end by itself, without `close`, and return its status."""
        self._process.stdin.close()
        async with asyncio.timeout(8):
            return await self._process.wait()

    async def close(self):
        await self._ask("close")
        assert await self.end() == 0

    async def track(self, count, metric, account="acme", value=1, id=None):  # noqa: A002
        found = await self._ask("track", count=count, account=account, metric=metric, value=value, id=id)
        self._accepted += found["done"]
        return found.get("error", found["done"])

    async def fill(self, metric="bytes"):
        found = await self.track(100_000, metric)
        assert self._accepted > 200
        return found

    async def flush(self, seconds=WAIT_S):
        return await self._ask("flush", seconds=seconds)

    async def take(self, count, local=True, otherwise=None):
        self._last_take = await self._ask(
            "take", count=count, account="acme", local=local, otherwise=otherwise
        )
        self._served += self._last_take["done"]
        return self._last_take.get("error", self._last_take["done"])

    async def warm(self):
        """Take until the client answers from a share."""
        while not await self.holds_share():
            await self.take(5)
        await self.take(20)

    async def is_refused_soon(self):
        """Take so slowly that a share is never idle.

        Return whether a refusal comes before its usable time is over.
        """
        for _ in range(15):
            if not await self.take(1):
                return True
            await asyncio.sleep(0.3)
        return False

    async def hold(self):
        assert await self._ask("hold", account="acme")

    async def settle(self, metric="calls"):
        began_ms = time.time_ns() // 10**6
        outcome = await self._ask("settle", account="acme", metric=metric)
        self._settling_ms = range(began_ms, time.time_ns() // 10**6 + 1)
        return outcome

    async def enter(self):
        await self._ask("enter", account="acme")

    async def use(self):
        await self._ask("use")

    async def leave(self):
        return await self._ask("leave")

    async def retry_after(self):
        return self._last_take["retry_after"] > 0

    async def refusals(self):
        return [*map(tuple, (await self._ask("state"))["refusals"])]

    async def reports(self, phrase):
        return any(phrase in text for text in (await self._ask("state"))["reports"])

    async def unchecked(self):
        return (await self._ask("state"))["unchecked"]

    # ------------------------------------------------------------ the network and the clusters

    async def route(self, to, is_deaf=False, ends_with_answer=False):
        if is_deaf:
            self._route.is_deaf, self._route.ends_with_answer = True, ends_with_answer
        else:
            await self._route.lead_to(to and self._address_of(to))

    async def wait(self, seconds):
        """Let the time pass that a case is about."""
        await asyncio.sleep(seconds)

    async def revoke(self):
        await self._admin.keys.revoke("narrow")

    async def cap_to_nothing(self):
        await self._admin.caps.set("acme", "api", Cap("stop", 0, "day"))

    async def erase(self):
        await self._admin.accounts.erase("acme")

    async def void_last(self):
        await self._admin.void("acme", "calls", id=(await self._events())[-1].id)

    async def create_later(self):
        await self._admin.metrics.create(MetricSchema(code="later", agg_type=AggType.SUM, decimals=2))

    async def total(self, metric, account="acme", of="production"):
        return (await self._clusters[of][1].query(account, metric, ALL_TIME)).sum / (
            1 if metric == "calls" else 100
        )

    async def total_is_accepted(self, metric="bytes"):
        return await self.total(metric) == self._accepted

    async def dropped_and_stored(self):
        reports = " ".join((await self._ask("state"))["reports"])
        return sum(map(int, re.findall(r"(\d+) refused events", reports))) + await self.total("later")

    async def balance(self):
        found = await self._admin.entitlement("acme", "api")
        return found.used, found.held

    async def balance_is_served(self, held=0):
        return await self.balance() == (self._served, held)

    async def holds_share(self):
        return (await self.balance())[1] % 1_000 > 0

    async def _events(self, metric="calls"):
        return [event async for event in self._admin.list_events("acme", 0, 2**62, metric_code=metric)]

    async def settlement_is_at_call(self, metric="calls"):
        (event,) = await self._events(metric)
        return event.timestamp_ns // 10**6 in self._settling_ms

    async def settlement_is_older(self, seconds):
        (event,) = await self._events()
        return time.time_ns() - event.timestamp_ns > seconds * 1e9

    async def marked(self):
        return sum(event.properties.get("tallymark.unchecked") == "true" for event in await self._events())

    # ------------------------------------------------------------ the outbox

    async def _command(self, *words, cluster="production"):
        server = self._clusters[cluster][0].address
        status, output = await _run(
            COMMAND, "outbox", *words, "--json", TALLYMARK_SERVER=server, TALLYMARK_KEY=ADMIN
        )
        return status, json.loads(output)

    async def resend(self):
        status, found = await self._command("resend", self._outbox)
        return status, found["stored"]

    async def resend_beside_another(self):
        """Return whether the command leaves the kept files alone."""
        before = [*self._outbox.glob("refused-*")]
        with resending._alone_in(self._outbox):
            status, _ = await _run(
                COMMAND,
                "outbox",
                "resend",
                self._outbox,
                TALLYMARK_SERVER=self._clusters["production"][0].address,
                TALLYMARK_KEY=ADMIN,
            )
        return status == 1 and [*self._outbox.glob("refused-*")] == before

    async def total_is_within(self, of, units):
        return await self.total("bytes", of=of) in units

    async def reassign(self, to):
        _, (row,) = await self._command("show", self._outbox)
        assert (await self._command("reassign", self._outbox, "--from", row["for"], cluster=to))[0] == 0

    def _files(self):
        return [path for path in sorted(self._outbox.iterdir()) if path.stat().st_size]

    async def files(self):
        return ["damaged" if path.suffix == ".damaged" else path.name for path in self._files()]

    async def is_within(self, size):
        return sum(path.stat().st_size for path in self._files()) <= size

    async def delete_folder(self):
        shutil.rmtree(self._outbox)

    async def damage(self, how):
        """Damage the file of ten events."""
        (path,) = self._files()
        data, times = path.read_bytes(), path.stat()
        middle = len(data) * 11 // 20
        changed = {
            "zeros": data[:middle].ljust(len(data), b"\0"),
            "byte": data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :],
            "cut": data[:-5],
        }
        path.write_bytes(changed[how])
        os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))

    async def age_notes(self):
        """Make the files of shares as old as they are when their shares' usable time is over."""
        paths = [*self._outbox.glob("*-shares*")]
        assert paths
        for path in paths:
            os.utime(path, ns=(time.time_ns() - 13 * 10**9,) * 2)

    async def hide_segments(self, hides=True):
        """Label the segments for another cluster, so that they wait."""
        for path in self._outbox.glob("*-outbox*"):
            old, new = (".cluster-", ".cluster-x") if hides else (".cluster-x", ".cluster-")
            path.rename(path.with_name(path.name.replace(old, new)))

    async def released_file(self):
        """Leave an event of 7 units, in the bytes and under the name that 09f8bc5 gives it."""
        self._outbox.mkdir()
        if self._language == "python":
            name, now_ns = f"{'ab' * 12}-00000001.python-outbox", time.time_ns()
            payload = msgspec.msgpack.encode([now_ns, "acme", "bytes", 700, now_ns, {}, 0, "released"])
            data = (
                struct.pack(
                    "<2sII", b"\xc1\x01", len(payload), zlib.crc32(payload, zlib.crc32(name.encode()))
                )
                + payload
            )
        else:
            is_go = self._language == "go"
            name = f"1790000000000-{'ab12' if is_go else '5f0c-4e2a-0'}.1a2b-77.{self._language}-outbox"
            event = {"account": "acme", "metric": "bytes", "value": "700" if is_go else 7, "id": "released"}
            payload, offset = (
                struct.pack("<I", time.time_ns() // 10**9) + json.dumps(event).encode(),
                struct.pack("<I", 12),
            )
            data = (
                b"TMO1"
                + offset
                + struct.pack("<III", zlib.crc32(offset), len(payload), zlib.crc32(payload))
                + payload
            )
        (self._outbox / name).write_bytes(data)
        os.utime(self._outbox / name, (1, 1))

    async def mount(self, is_full=False):
        """Put the outbox on a small disk."""
        assert await _run("mount", "-t", "tmpfs", "-o", "size=128k", "outbox", self._disk) == (0, "")
        self._is_mounted = True
        if is_full:
            await self.fill_disk()

    async def fill_disk(self):
        with contextlib.suppress(OSError):
            (self._disk / "filler").write_bytes(bytes(2**20))

    async def free(self):
        (self._disk / "filler").unlink()


# The steps whose result comes about in the background.
_EVENTUAL = {"total", "balance", "balance_is_served", "reports", "dropped_and_stored"}


async def _run(*command, **environment):
    prefix = ["sudo"] if command[0] in {"mount", "umount"} and os.geteuid() else []
    process = await asyncio.create_subprocess_exec(
        *prefix, *command, stdout=subprocess.PIPE, env=os.environ | environment
    )
    output, _ = await process.communicate()
    return process.returncode, output.decode()
