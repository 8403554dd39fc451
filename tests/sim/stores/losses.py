"""ARCHIVE-2: a store keeps the raw events that it has, also if all other stores have lost them.

All members but one give up a file, as `--accept-loss` does, or their whole archive, as a store has after a
time without one. Then the remaining member is damaged, so that a leader without those events rebuilds it or
sends it a snapshot. A store's archive may only have a hole where the store never had an intact file, or where
the run itself has taken one away.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter, defaultdict
from typing import Any, Final

import msgspec

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.incoming_archive import missing_offsets
from tallymark_store.archive.manifest import ArchiveError, Manifest
from tallymark_store.partition.folder import folder

from ..world.loop import MILLISECOND, SimulationError
from ..world.process import Process

_POLL_NS: Final = 50 * MILLISECOND

Range = tuple[int, int]


class Losses:
    """Takes raw events from the stores of a `Simulation`, and checks that no others get lost.

    Attributes:
        counts: of the losses, and of the blows that the remaining member got.
    """

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self.counts = Counter[str]()
        self._s = simulation
        self._rng = rng
        self._given_up = defaultdict[int, list[Range]](list)  # by partition, at any store
        # By disk and partition: the offsets of the files at the last check. A wiped store has another disk.
        self._held: dict[tuple[MemoryDisk, int], list[Range]] = {}

    def plan(self, end_ns: int) -> None:
        """Draw the times of losses."""
        self._s.world.after(_POLL_NS, self._poll)
        for _ in range(self._rng.randint(1, 3)):
            self._s.world.at(self._rng.randint(end_ns // 4, end_ns * 3 // 4), self._lose)

    # ------------------------------------------------------------ losing

    def _lose(self) -> None:
        rng, number = self._rng, self._rng.randrange(self._s.partition_count)
        members = [self._s.processes[member.node_id] for member in self._s.members(number)]
        if self._s.faults.is_healed:
            return
        if len(members) < 3 or not all(_has_dropped_log(process, number) for process in members):
            self._s.world.after(4 * _POLL_NS, self._lose)
            return
        holder = members.pop(rng.randrange(len(members)))
        is_whole = rng.random() < 0.4
        for process in members:
            self._give_up(process, number, is_whole=is_whole)
        blow = rng.choice((self._damage_log, self._damage_file, self._damage_manifest))
        self._s.world.after(rng.randint(0, 1_000) * MILLISECOND, blow, holder, number)

    def _give_up(self, process: Process, number: int, *, is_whole: bool) -> None:
        """Restart a store without its first file that the log can't replace, or without all of them."""
        if any(one is process for one, _ in self._s.faults.files.present()):
            return
        log_start = process.store.partitions[number].index.log_start
        process.crash("to give up raw events", is_power_lost=True)
        self._s.world.after(self._rng.randint(5, 200) * MILLISECOND, self._s.restart, process)
        self._check(process, number)
        disk, manifest = _folder(process, number), _manifest(process, number)
        if manifest is None or any(name.startswith(manifests.INCOMING) for name in disk.list()):
            return
        files = [file for file in manifest.files if file.end_offset <= log_start]
        for file in files if is_whole else files[:1]:
            manifest = manifests.with_gap(manifest, file.start_offset, file.end_offset)
            self._given_up[number].append((file.start_offset, file.end_offset))
            self._s.trace("operator", "gives up %s of partition %d on %s", file.name, number, process)
            self.counts["files_given_up"] += 1
        dropped = (msgspec.structs.replace(item, is_at_most=True) for item in manifest.dropped)
        manifests.publish(disk, msgspec.structs.replace(manifest, dropped=tuple(dropped)))
        self._held.pop((process.disk, number), None)

    def _damage_log(self, process: Process, _number: int) -> None:
        if not self._s.faults.is_healed and self._s.faults.rot(process) is not False:
            self.counts["holder_with_damaged_log"] += 1

    def _damage_file(self, process: Process, number: int) -> None:
        files = self._s.faults.files
        names = [name for name in files.intact_files(process, number) if name.startswith("events-")]
        if names and process.is_serving and not self._s.faults.is_healed:
            files.damage(process, number, names[-1], is_held=True)
            process.verify_files()
            self.counts["holder_with_damaged_file"] += 1

    def _damage_manifest(self, process: Process, number: int) -> None:
        """Damage the manifest of a store that is down for so long that it may need a snapshot."""
        faults = self._s.faults
        if faults.is_healed or not process.is_up:
            return
        process.crash("before its manifest is damaged", is_power_lost=True)
        self._s.world.after(self._rng.randint(200, 2_000) * MILLISECOND, self._s.restart, process)
        self._check(process, number)
        if manifests.NAME in faults.files.intact_files(process, number):
            faults.files.damage(process, number, manifests.NAME, is_held=True)
            self.counts["holder_with_damaged_manifest"] += 1

    # ------------------------------------------------------------ checking

    def _poll(self) -> None:
        self.check()
        self._s.world.after(_POLL_NS, self._poll)

    def check(self) -> None:
        """Compare each archive with its store's files at the last check. Raises SimulationError."""
        for process in self._s.processes.values():
            for number in range(self._s.partition_count):
                self._check(process, number)

    def _check(self, process: Process, number: int) -> None:
        key, manifest = (process.disk, number), _manifest(process, number)
        if process.store is not None and number not in process.store.replicas and process.is_serving:
            self._held.pop(key, None)  # the replica was moved to another store
        if manifest is None:
            return
        damaged = self._s.faults.files.damaged_names(number)
        taken = sorted(parts[:2] for name in damaged if (parts := manifests.parse_file_name(name)))
        held = manifests.subtract_ranges(self._held.get(key, ()), taken)
        holes = missing_offsets(manifest, manifest.end_offset)
        if manifests.subtract_ranges(held, holes) != held:
            raise SimulationError(
                f"ARCHIVE-2: {process} partition {number} had files for the offsets {held}, and lacks {holes}"
            )
        if manifests.subtract_ranges(holes, sorted(self._given_up[number])):
            raise SimulationError(
                f"ARCHIVE-2: {process} partition {number} lacks {holes}, but only {self._given_up[number]} "
                "were given up"
            )
        names = _folder(process, number).list()
        self._held[key] = [
            (file.start_offset, file.end_offset)
            for file in manifest.files
            if file.is_remote or file.name in names
        ]


def _has_dropped_log(process: Process, number: int) -> bool:
    """Return whether a store serves, and has a file with events that its log doesn't have any more."""
    manifest = _manifest(process, number)
    if not process.is_serving or manifest is None or not manifest.files:
        return False
    return manifest.files[0].end_offset <= process.store.partitions[number].index.log_start


def _folder(process: Process, number: int) -> MemoryDisk:
    return process.disk.at("archive").at(folder(number))


def _manifest(process: Process, number: int) -> Manifest | None:
    """Return a folder's manifest, unless it is missing, corrupt or another partition's."""
    inode = process.disk._memory.names.get(f"archive/{folder(number)}/{manifests.NAME}")
    with contextlib.suppress(ArchiveError):
        if inode is not None and (found := manifests.decode(inode.data.tobytes())).partition == number:
            return found
    return None
