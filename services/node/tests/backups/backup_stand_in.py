"""A store of one partition without a log, whose files a test can damage, for quick tests of backups."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

import google_crc32c
import msgspec

from tallymark_node.backup import layout
from tallymark_node.backup.cuts import Cut, PinSet
from tallymark_node.backup.pruning import Pruned, prune
from tallymark_node.backup.writer import BackupWriter, Summary
from tallymark_protocol.messages import BackupFile, BackupPiece, BackupPlan, StoreBackupRead
from tallymark_runtime.cluster.records import CLUSTER, Cluster
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.object_stores.targets import MemoryTarget, Target
from tallymark_runtime.system.clock import RealClock
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.fold.files.alert_files import head_crc

DAY_NS = 86_400 * 10**9
STATE = "state-1"


class StandIn:
    """Takes the place of a backup's `Cutter`, and of the store behind it.

    Attributes:
        files: the undamaged bytes, by name. Names that start with `events` are the archive's.
        served: by name, what a read returns or raises instead.
        known_damage: by name, the damage that the store lists.
        unknown: the files whose length and checksum the store doesn't know.
        cuts: how many cuts were taken.
    """

    def __init__(self, target: Target, *names: str, cluster_id: str = "ours") -> None:
        self.target = target
        self.cluster_id = cluster_id
        self.files: dict[str, bytes] = {}
        self.served: dict[str, bytes | Exception] = {}
        self.known_damage: dict[str, str] = {}
        self.unknown: set[str] = set()
        self.archive_problem = ""
        self.cuts = 0
        self.have(*names)

    def have(self, *names: str) -> None:
        """Replace all files but the state file."""
        self.files = {name: f"{self.cluster_id} {name}".encode() for name in (STATE, *names)}

    def object_of(self, name: str) -> str:
        file = self._listed(name)
        return layout.object_name(
            f"{file.kind}-0000", layout.with_head(name, file.head_crc), file.crc32c, file.bytes
        )

    async def back_up(self, day: float = 0, *, verifies_all: bool = False) -> Summary:
        coordinator = MemoryCoordinator(RealClock())
        await coordinator.put(CLUSTER, msgspec.msgpack.encode(Cluster(1, cluster_id=self.cluster_id)))
        writer = BackupWriter(self.target, coordinator, random.Random(1), verifies_all=verifies_all)
        writer._cutter = self
        try:
            return await writer.run(int(day * DAY_NS))
        finally:
            await coordinator.close()

    def prune(self, number: int, day: float, keep_days: int = 30) -> Pruned:
        now_ns = int(day * DAY_NS)
        run = prune(self.target, number, keep_ns=keep_days * DAY_NS, now_ns=now_ns, rng=random.Random(number))
        with ThreadPoolExecutor(1) as thread:  # a target's hooks call this too
            return thread.submit(asyncio.run, run).result()

    async def back_up_and_prune(self, day: float, keep_days: int = 30) -> Pruned:
        return self.prune((await self.back_up(day)).number, day, keep_days)

    def _listed(self, name: str) -> BackupFile:
        data = b"" if name in self.unknown else self.files[name]
        kind = "archive" if name.startswith("events") else "checkpoint"
        head = head_crc(data) if name.startswith("alerts") else ""
        return BackupFile(
            kind, name, len(data), google_crc32c.value(data), self.known_damage.get(name, ""), head
        )

    @contextlib.asynccontextmanager
    async def cut(self, _: int) -> AsyncIterator[Cut]:
        self.cuts += 1
        files = [self._listed(name) for name in self.files]
        months = [file.name for file in files[1:] if file.kind == "checkpoint"]
        manifest = msgspec.msgpack.encode(Manifest(5, 0, 1, 1, STATE, month_files=months))
        plan = BackupPlan("token", 1, 1, manifest, b"", files, archive_problem=self.archive_problem)
        yield Cut([], 1, [PinSet(0, self, plan, is_listed=True, timeout_s=1)])

    async def call(self, call: StoreBackupRead, *_: object, **__: object) -> BackupPiece:
        assert call.name not in self.known_damage
        found = self.served.get(call.name, self.files.get(call.name, b""))
        if isinstance(found, Exception):
            raise found
        return BackupPiece(found[call.position :])

    async def close(self) -> None:
        pass


def flipped(data: bytes) -> bytes:
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]


def flip(target: MemoryTarget, name: str) -> None:
    target.objects[name] = flipped(target.objects[name])


def read_back(target: Target, number: int) -> set[str]:
    """Verify the files of a backup, and return their names."""
    (part,) = layout.load_manifest(target, number).partitions
    files = (*part.checkpoint_files, *part.archive_files)
    for file in files:
        list(layout.read_object(target, file.object, file.bytes, file.crc32c))
    return {file.name for file in files}
