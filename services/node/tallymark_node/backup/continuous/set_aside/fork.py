"""Finds where a folder's history leaves its bucket's.

Offsets alone don't say that. A snapshot ends at offset 100, while its server goes on to 500. If the snapshot
is then served without the bucket, it has other events from 100 on. Their append times tell them apart.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.increments import Contents, Increment, WriterState
from tallymark_node.backup.layout import DamagedObjectError
from tallymark_store.replicas.packed_records import unpack_records
from tallymark_store.wal import RecordKind

# A folder notes a number after that increment's cut. A folder that has noted n may therefore have records of
# n + 1 and n + 2, and has none of a later increment.
_UNNOTED_MAX: Final = 2


class Fork:
    """What a folder shares with the bucket.

    Attributes:
        contents: the last state that the folder has written to the bucket. If that increment has expired,
            the last state of its writer.
        is_exact: whether the folder is known to contain `contents`.
        has_waited: whether it was written with `backup_wait`; None if that is unknown.
        later: the numbers of the bucket's increments after `contents`.
        has_new_history: whether the bucket's newest state is that of a restored or moved cluster.
    """

    def __init__(self, last: Contents, noted: Increment | None) -> None:
        self.contents = (noted and noted.contents) or last
        self.is_exact = noted is not None
        self.has_waited = None if noted is None else noted.state is WriterState.WAITING
        self.later = range(0)
        self.has_new_history = False
        self._last_ends = last.ends
        self._read_from: dict[int, int] = {}  # by partition: the first offset that `add_records` got
        self._records = defaultdict[tuple[int, int], list[range]](list)  # by partition and append time

    def add_records(self, partition: int, data: bytes) -> None:
        """Note packed records that the bucket has after `contents`."""
        for meta, _ in unpack_records(partition, memoryview(data)):
            self._read_from.setdefault(partition, meta.base_offset)
            if meta.kind == RecordKind.EVENTS:
                self._records[partition, meta.append_ns].append(
                    range(meta.base_offset, meta.base_offset + meta.count)
                )

    def end_records(self) -> None:
        """Note that `add_records` got all records that the folder may share."""
        self._read_from = {number: end.offset for number, end in enumerate(self.contents.ends)}

    def first_offset(self, partition: int) -> int:
        """Return an offset below which the bucket has all of the folder's events."""
        return self.contents.ends[partition].offset if self.is_exact else 0

    def is_shared(self, partition: int, offset: int, append_ns: int) -> bool:
        """Return whether the bucket has the folder's event at an offset."""
        end = self._last_ends[partition]
        if offset < self._read_from.get(partition, end.offset):
            return offset < end.offset and append_ns <= end.append_ns
        return any(offset in offsets for offsets in self._records.get((partition, append_ns), ()))


async def find(chain: Chain, noted: Mapping[str, int]) -> Fork | None:
    """Return the fork of a folder with these `FolderMark.numbers`; None if the bucket knows none of them.

    Raises OSError, TallymarkError.
    """
    newest = await chain.newest()
    if newest is None or not noted:
        return None
    # A claim repeats the last state of the writer before it.
    last, last_number, claim = newest.contents, newest.number, await chain.read(newest.claim)
    while claim.writer not in noted:
        if not claim.previous_claim:
            return None
        last, last_number, claim = claim.contents, claim.number - 1, await chain.read(claim.previous_claim)
    if last is None:
        return None
    number, fork = min(noted[claim.writer], last_number), Fork(last, None)
    fork.is_exact = number == last_number
    with contextlib.suppress(DamagedObjectError):  # the increments may have expired
        fork = Fork(last, await chain.read(number))
        await _read_unnoted(chain, fork, range(number + 1, newest.number + 1))
    fork.later = range(number + 1, newest.number + 1)
    fork.has_new_history = newest.contents is not None and newest.contents.cluster != last.cluster
    return fork


async def _read_unnoted(chain: Chain, fork: Fork, numbers: range) -> None:
    left, may_have_gap = _UNNOTED_MAX, False
    for number in numbers:
        one = await chain.read(number)
        if not left or one.contents is None or one.contents.cluster != fork.contents.cluster:
            break
        left -= one.number != one.claim
        may_have_gap |= one.contents.base.after == number - 1
        for records in one.records:
            fork.add_records(records.partition, records.data)
        for part in one.parts:
            fork.add_records(part.partition, await chain.read_part(one, part))
    if not may_have_gap:
        fork.end_records()
