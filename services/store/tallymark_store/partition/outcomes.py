"""Keeps the verdicts of recent records that have unstored events, to respond to retried chunks.

A retried chunk gets the same response as its first attempt. The verdicts are in the chunk's record, but the
log may have dropped that record, or never contained it if the replica started from a snapshot. `Outcomes`
therefore keeps verdicts for as long as the producer windows remember chunks. That takes little memory,
because nearly all events are stored, and it is limited: beyond `BYTES_MAX` the oldest verdicts are dropped. A
retry that needs them gets `outcome unknown`, unless the record is still in the log.

Old verdicts are dropped when records are folded, never because of a record that may still be truncated. The
retained verdicts are therefore a function of the log below the folded offset, identical on every replica, and
part of the digest. A leader drops verdicts earlier only if records waiting to be folded hold as many bytes
again.
"""

from __future__ import annotations

import hashlib
import itertools
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import numpy as np

from tallymark_protocol.errors import Reason, RemoteProtocolError
from tallymark_protocol.limits import PRODUCER_RETENTION_NS
from tallymark_store.partition.prepared import Bytes, Ints, LoggedVerdicts, unstored_events

BYTES_MAX = 32 * 1024 * 1024
_DUPLICATE = int(Reason.DUPLICATE)
_ENTRY_BYTES = 200  # the memory of an entry without its arrays


class _RecordOutcomes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The verdicts of a record in which some events were not accepted."""

    base: int
    append_ns: int
    count: int  # the number of its events
    positions: bytes  # u32 each: the indexes of the events that were not accepted, ascending
    reasons: bytes  # u8 each: an `errors.Reason`
    originals: bytes  # i64 each: the originals of its duplicates and conflicts

    @property
    def size(self) -> int:
        return _ENTRY_BYTES + len(self.positions) + len(self.reasons) + len(self.originals)


class _SavedOutcomes(msgspec.Struct, frozen=True, array_like=True):
    floor: int
    entries: list[_RecordOutcomes]


class Outcomes:
    """The verdicts of a partition's recent records. Add the records in log order."""

    def __init__(self, *, bytes_max: int = BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        # The verdicts of records below this offset are unknown. From this offset on, a record that isn't in
        # `_entries` has only accepted events.
        self._floor = 0
        self._entries: dict[int, _RecordOutcomes] = {}  # by base offset
        # The entries of folded records, and those of unfolded records, each in log order.
        self._folded: deque[_RecordOutcomes] = deque()
        self._waiting: deque[_RecordOutcomes] = deque()
        self._folded_bytes = self._waiting_bytes = 0

    @property
    def memory_bytes(self) -> int:
        """The memory of the verdicts."""
        return self._folded_bytes + self._waiting_bytes

    def add_record(self, base: int, append_ns: int, verdicts: Bytes | None, originals: Ints | None) -> None:
        """Keep a record's verdicts. If `verdicts` is None, all its events were accepted."""
        if verdicts is None:
            return
        positions = verdicts.nonzero()[0]
        if not len(positions):
            return
        packed = b"" if originals is None else originals.astype("<i8").tobytes()
        entry = _RecordOutcomes(
            base,
            append_ns,
            len(verdicts),
            positions.astype("<u4").tobytes(),
            verdicts[positions].tobytes(),
            packed,
        )
        self._entries[base] = entry
        self._waiting.append(entry)
        self._waiting_bytes += entry.size
        while self._folded_bytes + self._waiting_bytes > 2 * self._bytes_max:
            self._drop_oldest()

    def advance(self, folded_end: int, folded_ns: int) -> None:
        """Drop old verdicts. The log is folded below `folded_end`, up to the append time `folded_ns`."""
        waiting, folded = self._waiting, self._folded
        while waiting and waiting[0].base < folded_end:
            entry = waiting.popleft()
            folded.append(entry)
            self._waiting_bytes -= entry.size
            self._folded_bytes += entry.size
        oldest_ns = folded_ns - PRODUCER_RETENTION_NS
        while folded and (self._folded_bytes > self._bytes_max or folded[0].append_ns < oldest_ns):
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        if self._folded:
            entry = self._folded.popleft()
            self._folded_bytes -= entry.size
        else:
            entry = self._waiting.popleft()
            self._waiting_bytes -= entry.size
        del self._entries[entry.base]
        self._floor = entry.base + 1

    def find(self, base: int) -> LoggedVerdicts | None:
        """Return the verdicts of the record at `base`; None if they are not known any more."""
        if base < self._floor:
            return None
        entry = self._entries.get(base)
        if entry is None:
            return LoggedVerdicts(base, None, np.empty(0, np.int64))
        verdicts = np.zeros(entry.count, np.uint8)
        verdicts[np.frombuffer(entry.positions, "<u4")] = np.frombuffer(entry.reasons, np.uint8)
        return LoggedVerdicts(base, verdicts, np.frombuffer(entry.originals, "<i8"))

    def repeats_of(self, event: int) -> list[int]:
        """Return the offsets of the known duplicates of the event at the offset `event`."""
        found = []
        for entry in itertools.chain(reversed(self._waiting), reversed(self._folded)):
            if entry.base + entry.count <= event:
                break
            known = self.find(entry.base)
            if known is not None and event in known.originals:
                exceptions = unstored_events(known.verdicts, known.originals, 0, entry.count)
                found += [entry.base + at for at, *which in exceptions if which == [_DUPLICATE, event]]
        return found

    def truncate(self, log_end: int) -> None:
        """Forget the records at and above `log_end`, none of which is folded."""
        assert not self._folded or self._folded[-1].base < log_end, "folded records are never truncated"
        while self._waiting and self._waiting[-1].base >= log_end:
            entry = self._waiting.pop()
            self._waiting_bytes -= entry.size
            del self._entries[entry.base]
        self._floor = min(self._floor, log_end)  # new records from `log_end` on will have known verdicts

    def encode(self, end: int) -> bytes:
        """Return the outcomes of the records below `end` as bytes, for a checkpoint."""
        return self.encoder(end)()

    def encoder(self, end: int) -> Callable[[], bytes]:
        """Return a function that any thread can call later to get what `encode` would return now."""
        return partial(_encode_outcomes, min(self._floor, end), end, [*self._folded, *self._waiting])

    def digest(self, end: int) -> int:
        """Return a 128-bit digest of the outcomes below `end`, the applied offset."""
        return int.from_bytes(hashlib.blake2b(self.encode(end), digest_size=16).digest(), "little")

    @classmethod
    def decode(cls, data: Any, *, bytes_max: int = BYTES_MAX) -> Outcomes:
        """Rebuild the outcomes from the bytes of `encode`.

        Raises:
            RemoteProtocolError: the bytes are malformed.
        """
        try:
            part = msgspec.msgpack.decode(data, type=_SavedOutcomes)
        except (msgspec.DecodeError, TypeError) as error:
            raise RemoteProtocolError(f"malformed outcomes of records: {error}") from None
        outcomes = cls(bytes_max=bytes_max)
        outcomes._floor = part.floor
        before = -1
        for entry in part.entries:
            positions = np.frombuffer(entry.positions, "<u4") if len(entry.positions) % 4 == 0 else None
            if (
                positions is None
                or entry.base <= before
                or len(positions) != len(entry.reasons)
                or len(entry.originals) % 8
                or len(positions) == 0
                or int(positions.max()) >= entry.count
            ):
                raise RemoteProtocolError("malformed outcomes of records")
            before = entry.base
            outcomes._entries[entry.base] = entry
            outcomes._folded.append(entry)
            outcomes._folded_bytes += entry.size
        return outcomes


def _encode_outcomes(floor: int, end: int, entries: list[_RecordOutcomes]) -> bytes:
    """Encode a `_SavedOutcomes` entry by entry.

    A single call would hold the GIL for up to 60 ms, whereas `join` releases it.
    """
    pieces = [msgspec.msgpack.encode(entry) for entry in entries if entry.base < end]
    # Encode the list's header by using placeholders: each None is one byte, which is cut off below.
    head = msgspec.msgpack.encode((floor, [None] * len(pieces)))
    return b"".join([head[: len(head) - len(pieces)], *pieces])
