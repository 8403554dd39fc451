"""Restores the state of an increment: its full backup, and then the records and keys of the increments."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import increments
from tallymark_node.backup.continuous.chain import Chain, in_order
from tallymark_node.backup.continuous.increments import Contents, Increment
from tallymark_node.backup.layout import Backup, DamagedObjectError
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine.ports import Offload
from tallymark_store.replicas.log_feed import end_of
from tallymark_store.replicas.packed_records import append_packed, unpack_records
from tallymark_store.wal import RecordKind, RecordMeta, Wal

READS_MAX: Final = by_memory(32, 64)  # increments that are read at a time
_PART_READS_MAX: Final = by_memory(4, 16)
_BATCH_BYTES: Final = 8 * MIB  # of records between two syncs


async def load_base(chain: Chain, contents: Contents) -> Backup:
    """Return the manifest of a state's full backup. Raises RemoteProtocolError, OSError."""
    name = layout.manifest_name(contents.base.backup)
    try:
        backup = await chain.request(layout.load_manifest, chain.target, contents.base.backup)
    except FileNotFoundError:
        raise DamagedObjectError.of(name, "is missing") from None
    if (backup.taken_ns, backup.cluster) != (contents.base.taken_ns, contents.cluster):
        raise DamagedObjectError.of(name, "was replaced by another backup")
    return backup


class Replay:
    """Appends the records of increments to the log of a restored full backup.

    Args:
        chain: has the increments.
        contents: names the full backup.
        wal: the restored log.
        offload: runs the writes to the log.
        skips_damaged: whether to go on after damaged increments and parts. The log then has a record without
            content in place of their records, so it can be exported, but not served.

    Attributes:
        skipped: a sentence for each object that was skipped.
    """

    def __init__(
        self, chain: Chain, contents: Contents, wal: Wal, offload: Offload, *, skips_damaged: bool = False
    ) -> None:
        self.skipped: list[str] = []
        self._skips_damaged = skips_damaged
        self._chain = chain
        self._wal = wal
        self._offload = offload
        self._number = contents.base.after  # of the last increment that was replayed
        # The first increments overlap the full backup.
        self._base_ends = [wal.log_end(number) for number in range(len(contents.ends))]
        self._keys: dict[bytes, KeyValue] = {}
        self._has_all_keys = False  # whether an increment has had all keys
        self._batch: list[tuple[int, bytes]] = []
        self._batch_bytes = 0

    async def up_to(self, last: Increment) -> list[KeyValue]:
        """Replay up to an increment, and return its keys, still encrypted. A later call goes on from there.

        Raises:
            RemoteProtocolError: an increment is damaged or missing.
            LaterFormatError, OSError, DiskError: as their names say.
        """
        numbers = range(self._number + 1, last.number + 1)
        async with in_order((self._intact(self._chain.read, one) for one in numbers), READS_MAX) as found:
            async for increment in found:
                if increment is not None:
                    increment.apply_keys(self._keys)
                    self._has_all_keys |= increment.has_all_keys
                    await self._apply_records(increment)
        await self._write_batch()
        self._number = last.number
        ends = tuple(
            end_of(self._wal, number, self._wal.log_end(number)) for number in range(len(self._base_ends))
        )
        is_whole = self._has_all_keys and last.contents is not None and ends == last.contents.ends
        if not (is_whole or self.skipped):
            raise increments.damaged(last.number, "the objects before it don't add up to its state")
        return [self._keys[key] for key in sorted(self._keys)]

    async def _intact[T](self, read: Callable[..., Awaitable[T]], *args: object) -> T | None:
        try:
            return await read(*args)
        except DamagedObjectError as error:
            if not self._skips_damaged:
                raise
            self.skipped.append(error.message)
            return None

    async def _apply_records(self, increment: Increment) -> None:
        for records in increment.records:
            await self._add(records.partition, records.data)
        if increment.parts:
            reads = (self._intact(self._chain.read_part, increment, part) for part in increment.parts)
            async with in_order(reads, _PART_READS_MAX) as found:
                for part in increment.parts:
                    data = await anext(found)
                    await self._add(part.partition, data or b"")

    async def _add(self, partition: int, data: bytes) -> None:
        if partition >= len(self._base_ends):
            raise RemoteProtocolError(
                f"the backup has records of a partition {partition}, which doesn't exist"
            )
        self._batch.append((partition, data))
        self._batch_bytes += len(data)
        if self._batch_bytes >= _BATCH_BYTES:
            await self._write_batch()

    async def _write_batch(self) -> None:
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        await wait_despite_cancel(self._offload(self._write, batch))

    def _write(self, batch: Iterable[tuple[int, bytes]]) -> None:
        for partition, data in batch:
            if self.skipped:
                self._fill_up_to(partition, data)
            append_packed(self._wal, partition, data, skip_below=self._base_ends[partition])
        self._wal.sync_all()

    def _fill_up_to(self, partition: int, data: bytes) -> None:
        """Let one record stand for the skipped records before some packed records."""
        end = self._wal.log_end(partition)
        for first, _ in itertools.islice(unpack_records(partition, memoryview(data)), 1):
            if (count := first.base_offset - end) > 0:
                at_ns = first.append_ns
                meta = RecordMeta(
                    partition, RecordKind.EPOCH_START, first.epoch, end, count, at_ns, at_ns, at_ns
                )
                self._wal.append(meta, [b""])
