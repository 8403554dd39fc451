"""Copies one partition of the old cluster into a `PartitionSplit`, and follows the partition's log.

The follower always holds a `PinSet` on the partition, and gets the next pin set before it releases the
previous one. The store therefore keeps the log from the follower's offset on. If a store crash ends the pin
set and the store then drops that part of the log, the follower copies the partition again.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import google_crc32c
import msgspec

from tallymark_node.backup.cuts import KEEP_ALIVE_S, PinSet
from tallymark_node.backup.writer import PART_BYTES
from tallymark_node.move.old_cluster import OldCluster
from tallymark_protocol.errors import ErrorCode, RemoteProtocolError, ServerError, UnavailableError
from tallymark_protocol.messages import BackupFile
from tallymark_runtime.disk import Disk, RealDisk
from tallymark_store.archive import manifest as archives
from tallymark_store.checkpoints import checkpoint
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.partition.folder import folder
from tallymark_store.replicas.packed_records import unpack_records
from tallymark_store.replication.ports import Member
from tallymark_store.split.partition_split import PartitionSplit, RecordEnd
from tallymark_store.split.successors import Successors


class Follower:
    """Follows one partition of the old cluster. Call `close` at the end.

    Args:
        old: the old cluster.
        successors: the partition's successors.
        scratch: a folder for this follower alone.
        store: the new store's folder.
        dedup_window_ns: the cluster's deduplication window.
        rng: generates ids and names.
        progress: called with a description of the current step.

    Attributes:
        clock_ahead_ns: the leader's clock minus the event loop's clock, as of the last pin set.
    """

    def __init__(
        self,
        old: OldCluster,
        successors: Successors,
        scratch: Path,
        store: Path,
        *,
        dedup_window_ns: int,
        rng: random.Random,
        progress: Callable[[str], None],
    ) -> None:
        self.clock_ahead_ns = 0
        self._old = old
        self._successors = successors
        self._number = successors.partition
        self._scratch = scratch
        self._store = store
        self._dedup_window_ns = dedup_window_ns
        self._rng = rng
        self._progress = progress
        self._split: PartitionSplit | None = None  # None until the first copy is complete
        self._pin_set: PinSet | None = None
        self._keeping = asyncio.get_running_loop().create_task(self._keep_alive())

    async def close(self) -> None:
        """Release the pin set, and close the local copy."""
        self._keeping.cancel()
        await self._hold(None)
        self._drop_copy()

    def _drop_copy(self) -> None:
        split, self._split = self._split, None
        if split is not None:
            split.close()

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(KEEP_ALIVE_S)
            if self._pin_set is not None:
                await self._pin_set.keep_alive()

    async def _hold(self, pin_set: PinSet | None) -> None:
        """Replace the current pin set, and release the previous one."""
        last, self._pin_set = self._pin_set, pin_set
        if pin_set is not None:
            self.clock_ahead_ns = pin_set.plan.now_ns - int(asyncio.get_running_loop().time() * 1e9)
        if last is not None:
            await last.end()

    # ------------------------------------------------------------ the steps of a move

    async def catch_up(self, *, flushes: bool = False) -> None:
        """Catch up with the log's current end. With `flushes`, also write its events to the successors.

        Raises TallymarkError, DiskError.
        """
        split = self._split or await self._copy()
        await self._follow(split, is_last=False)
        if flushes:
            await _in_thread(split.flush)

    async def finish(self, copies: dict[int, Member]) -> RecordEnd:
        """Catch up with the closed cluster's log, complete the successors, and return the log's end.

        Raises as `catch_up`.
        """
        split = self._split
        if split is None:
            raise UnavailableError(f"partition {self._number} has to be copied again")
        await self._follow(split, is_last=True)
        await _in_thread(split.finish, copies)
        return split.log_end

    def filed_since(self, time_ns: int) -> dict[int, int]:
        """Return by account when the filed erasures were requested that were finished from a time on."""
        assert self._split is not None, "the partition is finished"
        return self._split.partition.fold.erased.filed_since(time_ns)

    # ------------------------------------------------------------ the log

    async def _follow(self, split: PartitionSplit, *, is_last: bool) -> None:
        try:
            pin_set = await self._old.pin(self._number, log_from=split.log_end.offset, is_last=is_last)
        except UnavailableError as error:
            if error.details.get("is_gone"):
                self._drop_copy()
            raise
        await self._hold(pin_set)
        await self._read_log(split, pin_set)

    async def _read_log(self, split: PartitionSplit, pin_set: PinSet) -> None:
        while (end := split.log_end).offset < pin_set.plan.log_end:
            self._progress(f"partition {self._number}: log, offset {end.offset} of {pin_set.plan.log_end}")
            piece = await pin_set.read("", end.offset)
            if (piece.epoch, piece.append_ns) != (end.epoch, end.append_ns):
                self._drop_copy()
                raise UnavailableError(f"partition {self._number}: its log was rolled back")
            data = bytearray(piece.data)
            while piece.next_skip or (len(data) < PART_BYTES and piece.next_offset < pin_set.plan.log_end):
                piece = await pin_set.read("", piece.next_offset, skip=piece.next_skip)
                data += piece.data
                if not piece.data:
                    raise RemoteProtocolError(
                        f"partition {self._number}: its log ends before offset {pin_set.plan.log_end}"
                    )
            await _in_thread(split.apply, unpack_records(self._number, memoryview(data)))

    # ------------------------------------------------------------ the first copy

    async def _copy(self) -> PartitionSplit:
        """Copy checkpoint, archive and log as they are now."""
        pin_set = await self._old.pin(self._number)
        await self._hold(pin_set)
        plan = pin_set.plan
        if plan.archive_problem:
            raise ServerError(f"partition {self._number} would lose its archive: {plan.archive_problem}")
        try:
            manifest = (
                msgspec.msgpack.decode(plan.checkpoint, type=checkpoint.Manifest) if plan.checkpoint else None
            )
            archive = msgspec.json.decode(plan.archive, type=archives.Manifest) if plan.archive else None
        except msgspec.DecodeError as error:
            raise RemoteProtocolError(
                f"partition {self._number}: a manifest can't be decoded: {error}"
            ) from None
        split: PartitionSplit = await _in_thread(self._new_split)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(split.close)
            for file in await pin_set.list_checkpoint():
                if not file.damage:
                    await self._fetch(pin_set, file, split.checkpoint_folder)
                elif manifest is None or file.name not in {*manifest.lost_files} & {*manifest.month_files}:
                    # The file can't come back after a move.
                    raise RemoteProtocolError(f"{file.damage}; repair it before the move")
            first = await pin_set.read("", plan.log_start)
            await _in_thread(
                split.begin, manifest, archive, RecordEnd(plan.log_start, first.epoch, first.append_ns)
            )
            for listed in () if archive is None else archive.files:
                await self._fetch(
                    pin_set,
                    BackupFile("archive", listed.name, listed.bytes, listed.crc32c),
                    split.archive_folder,
                )
                await _in_thread(split.add_archived, listed)
            await self._read_log(split, pin_set)
            await _in_thread(split.split_past_periods)
            on_failure.pop_all()
        self._split = split
        return split

    def _new_split(self) -> PartitionSplit:
        """Remove the files of any earlier attempt, and start a new split."""
        written = [
            self._store / kind / folder(new)
            for kind in ("checkpoints", "archive")
            for new in self._successors.numbers
        ]
        for path in (self._scratch, *written):
            if path.exists():
                shutil.rmtree(path)
        disks = RealDisk(self._scratch), RealDisk(self._store)
        return PartitionSplit(self._successors, *disks, dedup_window_ns=self._dedup_window_ns, rng=self._rng)

    async def _fetch(self, pin_set: PinSet, listed: BackupFile, disk: Disk) -> None:
        with contextlib.closing(disk.create(listed.name)) as file:
            position = crc = 0
            while position < listed.bytes and (data := (await pin_set.read(listed.name, position)).data):
                await _in_thread(file.write, position, [data])
                position, crc = position + len(data), google_crc32c.extend(crc, data)
                self._progress(f"partition {self._number}: {listed.name}, {position} of {listed.bytes} bytes")
        if (position, crc) != (listed.bytes, listed.crc32c):
            raise UnavailableError(
                f"partition {self._number}: the store's file {listed.name} is damaged: its checksum is wrong",
                code=ErrorCode.PARTITION_DAMAGED,
            )


async def _in_thread(step: Callable[..., Any], *arguments: Any) -> Any:
    """Run a step in a thread.

    Even a cancelled caller waits for the step to end, because the next step may remove its files.
    """
    return await wait_despite_cancel(asyncio.to_thread(step, *arguments))
