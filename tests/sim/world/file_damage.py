"""Damages the files of checkpoints and archives, and plays the operator who puts the right bytes back.

Any number of replicas may have damaged files, because such damage costs no vote. The operator leaves some
damage to the cluster, as long as the partition has an intact replica. All other files come back after a few
seconds. The operator restarts a store only if a partition is still stopped after its files are back.

A snapshot may copy a damaged file to another store. A file is therefore known by its path and its checksum,
and is looked for on every disk.
"""

from __future__ import annotations

import contextlib
import functools
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import google_crc32c

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import manifest as archives
from tallymark_store.checkpoints import checkpoint
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.folder import folder
from tallymark_store.replication.effects import Role
from tallymark_store.replication.ports import Member

from .loop import MILLISECOND
from .process import Process

_MANIFESTS: Final = ("MANIFEST", archives.NAME)
# The kinds of files, by the prefix of their names.
FILE_KINDS: Final = {
    checkpoint.IDS: "ids",
    checkpoint.CELLS: "cells",
    checkpoint.ALERTS: "alerts",
    checkpoint.MONTH: "months",
    checkpoint.TEXTS: "texts",
    checkpoint.DIMENSIONS: "dimensions",
    checkpoint.STATE: "state",
    "events-": "archive",
    archives.NAME: "archive_manifest",
    "MANIFEST": "manifest",
}
WAYS: Final = ("missing", "cut", "flipped", "stale", "foreign")
_POLL_NS: Final = 250 * MILLISECOND
_HEAD_BYTES: Final = 128
_NEVER: Final = 2**63
_PLACEHOLDER_CHECKSUM: Final = 0  # of an entry for events that the sender of a snapshot couldn't read


@dataclass
class DamagedFile:
    """A file that was damaged on one store."""

    process: Process
    disk: MemoryDisk
    number: int  # of the partition
    name: str
    right: bytes
    wrong: bytes | None  # None: the file is missing
    mapped: Any  # the array that the store may have mapped before the damage
    due_ns: int  # when the operator attends to the file
    is_left: bool  # whether the operator leaves the file to a cluster that has an intact replica

    @property
    def path(self) -> str:
        return _path(self.number, self.name)


def kind_of(name: str) -> str:
    """Return the kind of a file; "" for a file that is never damaged."""
    return next((kind for prefix, kind in FILE_KINDS.items() if name.startswith(prefix)), "")


class FileDamage:
    """The damaged files of one cluster.

    Attributes:
        counts: of the damaged files by their kind, by the way, and by the circumstances.
    """

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self.counts = Counter[str]()
        self._s = simulation
        self._rng = rng
        self._files: dict[tuple[str, object], DamagedFile] = {}  # by path, and by checksum or store
        self._earlier: dict[tuple[str, int, str, int], bytes] = {}  # by store, partition, name and checksum
        self._put_back_in: dict[tuple[Process, int], int] = {}  # by store and partition: the store's life
        self._ever_damaged: set[tuple[int, str]] = set()  # partitions and names
        self._is_watching = False

    # ------------------------------------------------------------ damaging

    def intact_files(self, process: Process, number: int) -> list[str]:
        """Return the names of a replica's undamaged files whose creation is durable."""
        memory, names = process.disk._memory, [*self._needed(process, number), *_MANIFESTS]
        damaged = {file.name for one, file in self.present() if one is process and file.number == number}
        changing = {path for _, paths, _ in memory.pending for path in paths.split("\0")}
        return [
            name
            for name in names
            if name not in damaged
            and (path := _path(number, name)) not in changing
            and path in memory.names
            and not memory.names[path].pending
        ]

    def intact_files_of(self, process: Process) -> list[tuple[int, str]]:
        """Return `intact_files` for all partitions of a store, each name with its partition."""
        numbers = range(self._s.partition_count)
        return [(number, name) for number in numbers for name in self.intact_files(process, number)]

    def damage_any(self, process: Process) -> bool:
        """Damage one file of a store, of a drawn kind. Return whether there was a file."""
        rng, files = self._rng, self.intact_files_of(process)
        if not files:
            return False
        kinds = sorted({kind_of(name) for _, name in files})
        # A running store reads neither its state file nor its manifests, and soon replaces them.
        weights = [1 if process.is_up and kind.endswith(("state", "manifest")) else 3 for kind in kinds]
        (kind,) = rng.choices(kinds, weights)
        self.damage(process, *rng.choice([file for file in files if kind_of(file[1]) == kind]))
        return True

    def damage(
        self, process: Process, number: int, name: str, *, way: str = "", is_held: bool = False
    ) -> None:
        """Damage a file in one of `WAYS` if that is possible, or else in a drawn way.

        With `is_held`, the operator waits for `release`.
        """
        rng, right = self._rng, _content(process.disk, _path(number, name))
        assert right, "the file is intact"
        copies = {one: self._copies(process, number, name, one) for one in ("stale", "foreign")}
        possible = [one for one in (*WAYS, "stale") if copies.get(one, True)]  # stale is often impossible
        way = way if way in possible else rng.choice(possible)
        wrong: bytes | None = None
        if way == "cut":
            wrong = right[: rng.choice((0, len(right) - 1, rng.randrange(len(right))))]
        elif way == "flipped":
            # Small files consist mostly of padding.
            used = [at for at, byte in enumerate(right) if byte]
            at = rng.choice(rng.choice((range(min(_HEAD_BYTES, len(right))), range(len(right)), used, used)))
            wrong = right[:at] + bytes([right[at] ^ 1 << rng.randrange(8)]) + right[at + 1 :]
        elif way in copies:
            wrong = rng.choice((copies[way][-1], rng.choice(copies[way])))  # often the newest
        file = self.replace(process, number, name, wrong, way)
        if is_held:
            file.due_ns = _NEVER

    def replace(self, process: Process, number: int, name: str, wrong: bytes | None, way: str) -> DamagedFile:
        """Give a file other bytes, or remove it."""
        rng, path = self._rng, _path(number, name)
        mapped = process.disk._memory.names[path].data
        due_ns = self._s.world.now_ns + rng.randint(100, 3_000) * MILLISECOND
        key = process if name in _MANIFESTS else self._needed(process, number)[name]
        file = DamagedFile(
            process, process.disk, number, name, mapped.tobytes(), wrong, mapped, due_ns, rng.random() < 0.6
        )
        self._files[path, key] = file
        self._ever_damaged.add((number, name))
        _write(process.disk, path, wrong, is_in_place=way in {"cut", "flipped"} or rng.random() < 0.7)
        self._s.trace("faults", "%s on the disk of %s is %s", path, process, way)
        self.counts.update(
            [
                f"damaged_{kind_of(name)}",
                f"damage_{way}",
                "damage_while_running" if process.is_up else "damage_while_stopped",
                "damage_in_cluster" if len(self._s.processes) > 1 else "damage_at_only_replica",
            ]
        )
        self.watch()
        return file

    def _copies(self, process: Process, number: int, name: str, way: str) -> list[bytes]:
        """Return the store's earlier files of this kind, or those of its other partitions.

        Files of the same month and of the same length are preferred: they are the hardest to notice.
        """
        right = _content(process.disk, _path(number, name)) or b""
        found = [
            (other, content)
            for (store, partition, other, _), content in self._earlier.items()
            if store == process.name
            and (partition == number) == (way == "stale")
            and kind_of(other) == kind_of(name)
            and content != right
        ]
        if kind_of(name) in {"months", "texts"}:
            month = name[: len(checkpoint.MONTH) + len("2026-01")]
            found = [one for one in found if one[0].startswith(month)] or found
        contents = [content for _, content in found]
        same = [content for content in contents if len(content) == len(right)]
        return contents if name in _MANIFESTS else same or contents

    def forget_earlier_files(self) -> None:
        """Keep no copy of the files so far, because an erasure can't reach the operator's copies."""
        self._earlier.clear()

    # ------------------------------------------------------------ finding

    def _damaged_manifest(self, process: Process, number: int, name: str) -> DamagedFile | None:
        file = self._files.get((_path(number, name), process))
        if file is None or _content(process.disk, file.path) != file.wrong:
            return None
        # A store that has removed listed files has done without the manifest, which is now stale itself.
        has_files = all(
            _path(number, listed) in process.disk._memory.names or (number, listed) in self._ever_damaged
            for listed in _checksums_in(name, file.right)
        )
        return file if has_files and process.disk is file.disk else None

    def _needed(self, process: Process, number: int) -> dict[str, int]:
        """Return the checksums of the files that a replica's manifests list, or that the replica reads."""
        found: dict[str, int] = {}
        for name in _MANIFESTS:
            damaged = self._damaged_manifest(process, number, name)
            if content := damaged.right if damaged else _content(process.disk, _path(number, name)):
                found |= _checksums_in(name, content)
        if process.store is not None and (partition := process.store.partitions.get(number)):
            found |= {
                one.name: one.entry.crc32c for one in partition.files() if one.entry and not one.staged_name
            }
        return found

    def present(self) -> list[tuple[Process, DamagedFile]]:
        """Return the damaged files that replicas still need, each with its store."""
        found, needed = [], {}
        for key, file in list(self._files.items()):
            if file.name in _MANIFESTS:
                if self._damaged_manifest(file.process, file.number, file.name):
                    found.append((file.process, file))
                else:
                    del self._files[key]
                continue
            for process in self._s.processes.values():
                if _content(process.disk, file.path) != file.right:
                    if (replica := (process, file.number)) not in needed:
                        needed[replica] = self._needed(*replica)
                    if needed[replica].get(file.name) == key[1]:
                        found.append((process, file))
        return found

    @contextlib.contextmanager
    def skipping_damaged(self) -> Iterator[None]:
        """End a checker's block that reads a file which was damaged. No other file may fail."""
        try:
            yield
        except FileDamagedError as error:
            if (error.partition, error.file_name) not in self._ever_damaged:
                raise

    def was_damaged(self, number: int, *kinds: str) -> bool:
        """Return whether a partition has had a damaged file of one of these kinds, or of any kind."""
        return any(
            own == number and (not kinds or kind_of(name) in kinds) for own, name in self._ever_damaged
        )

    def damaged_names(self, number: int) -> set[str]:
        """Return the names of a partition's files that were ever damaged, on any store."""
        return {name for own, name in self._ever_damaged if own == number}

    def may_be_rebuilt(self, number: int, member: Member) -> bool:
        """Return whether a member may have given up its vote for a damaged file, or may be about to."""
        store = self._s.processes[member.node_id].store
        replica = None if store is None else store.replicas.get(number)
        return self.was_damaged(number) and (
            replica is None
            or replica.copy_id != member.copy_id
            or replica.role is Role.DAMAGED
            or replica.has_damaged_files
        )

    def is_named_in(self, message: str) -> bool:
        """Return whether an error's message names a file that was damaged."""
        return any(name in message for _, name in self._ever_damaged)

    def has_intact_replica(self, number: int) -> bool:
        """Return whether a member has no damage, and has the records that the other members have dropped."""
        damaged = {process for process, file in self.present() if file.number == number}
        stores = {one: one.store for one in self._s.processes.values() if one.store is not None}
        indexes = [store.wal.partitions.get(number) for store in stores.values()]
        start = max((index.log_start for index in indexes if index is not None), default=0)
        for member in self._s.members(number):
            process = self._s.processes[member.node_id]
            if (
                process not in damaged
                and not process.is_tainted
                and _PLACEHOLDER_CHECKSUM not in self._needed(process, number).values()
                and process.durable_ends.get(number, 0) >= start
            ):
                return True
        return False

    # ------------------------------------------------------------ the operator

    def watch(self) -> None:
        """From now on, keep copies of the stores' files, and attend to the damaged files."""
        if not self._is_watching:
            self._is_watching = True
            self._s.world.after(_POLL_NS, self._poll)

    def _poll(self) -> None:
        if self._s.faults.files is self:  # otherwise the cluster has a successor
            self._keep_copies()
            self._attend()
            self._s.world.after(_POLL_NS, self._poll)

    def _keep_copies(self) -> None:
        for process in self._s.processes.values():
            for path, inode in process.disk._memory.durable_names.items():
                number, _, name = path.partition("/p-")[2].partition("/")
                if kind_of(name) and len(inode.data) and not inode.pending:
                    version = google_crc32c.value(inode.data) if name in _MANIFESTS else 0
                    if (key := (process.name, int(number), name, version)) not in self._earlier:
                        self._earlier[key] = inode.data.tobytes()

    def release(self) -> None:
        """Have the operator attend to all damaged files now."""
        for file in self._files.values():
            file.due_ns = 0
        self._attend()

    def _attend(self) -> None:
        for process, file in self.present():
            is_due = file.due_ns <= self._s.world.now_ns
            if is_due and not (file.is_left and self.has_intact_replica(file.number)):
                self._put_back(process, file)
        for (process, number), life in list(self._put_back_in.items()):
            if process.life != life:
                del self._put_back_in[process, number]
            elif _is_stopped(process, number) and not any(
                one is process and file.number == number for one, file in self.present()
            ):
                process.crash("the operator restarts it", is_power_lost=False)
                self._s.restart(process)
                self.counts["damage_ended_by_restart"] += 1

    def _put_back(self, process: Process, file: DamagedFile) -> None:
        partition = None if process.store is None else process.store.partitions.get(file.number)
        # A store that hasn't noticed the damage keeps its mapping, so the operator overwrites that file.
        is_noticed = partition is not None and file.name in partition.damaged_files
        is_in_place = not is_noticed or self._rng.random() < 0.5
        _write(process.disk, file.path, file.right, is_in_place=is_in_place)
        if is_in_place and process is file.process:
            file.mapped.data[:] = file.right
        self._put_back_in[process, file.number] = process.life
        self._s.trace("operator", "puts %s back on the disk of %s", file.path, process)
        self.counts["damage_put_back"] += 1

    def unmended(self) -> Iterator[str]:
        """Describe the damage that is left: the damaged files, and the verdicts about intact files."""
        present = self.present()
        for process, file in present:
            yield f"DAMAGE-5: {process} has the damaged file {file.path}"
        for process in self._s.processes.values():
            if process.store is None or any(one is process for one, _ in present):
                continue
            for number, replica in process.store.replicas.items():
                partition = process.store.partitions[number]
                if partition.damaged_files or replica.has_damaged_files or _is_stopped(process, number):
                    why = partition.error or partition.damaged_files
                    yield f"DAMAGE-3: {process} takes its intact partition {number} for damaged: {why}"

    def verify_now(self) -> None:
        """Begin a pass of the verifier in each store that has a damaged file."""
        for process in dict.fromkeys(process for process, _ in self.present()):
            if process.store is not None:
                process.verify_files()


def _is_stopped(process: Process, number: int) -> bool:
    """Return whether a running store has given up a partition until its next start."""
    store = process.store
    if store is None or (replica := store.replicas.get(number)) is None:
        return False
    error = store.partitions[number].error
    return replica.is_stopped or (error is not None and not error.retriable)


def _path(number: int, name: str) -> str:
    top = "archive" if kind_of(name).startswith("archive") else "checkpoints"
    return f"{top}/{folder(number)}/{name}"


def _content(disk: MemoryDisk, path: str) -> bytes | None:
    inode = disk._memory.names.get(path)
    return None if inode is None else inode.data.tobytes()


@functools.lru_cache(maxsize=32)
def _checksums_in(name: str, content: bytes) -> dict[str, int]:
    """Return the checksums of the local files that an intact manifest lists, by the files' names."""
    if name == archives.NAME:
        return {file.name: file.crc32c for file in archives.decode(content).files if not file.is_remote}
    disk = MemoryDisk()
    _write(disk, name, content)
    return {file: entry.crc32c for file, entry in checkpoint.load_manifest(disk).entries.items()}


def _write(disk: MemoryDisk, path: str, content: bytes | None, *, is_in_place: bool = False) -> None:
    """Durably replace or remove a file. In place, as with `cp`, a mapping of the file shows the new bytes."""
    memory = disk._memory
    if content is None:
        del memory.names[path], memory.durable_names[path]
    elif is_in_place and path in memory.names:
        size = len(memory.names[path].data)
        disk.overwrite(path, 0, content[:size])
        if size != len(content):
            disk.cut(path, len(content))
            disk.overwrite(path, 0, content)
    else:
        other = MemoryDisk()  # has space, and no planned errors
        other.create(path).write_sync(0, [content])
        memory.names[path] = memory.durable_names[path] = other._memory.names[path]
