"""The judge's output for a payload: the value types passed between the judge, the log and the fold."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import ErrorCode, Reason, WireError
from tallymark_protocol.messages import Appended
from tallymark_store.fold.alerts.reached_totals import ReachedTotals
from tallymark_store.fold.billing.correction_steps import CorrectionChange
from tallymark_store.fold.rules import Change
from tallymark_store.immutable_files import REPAIR_ADVICE, FileDamagedError
from tallymark_store.ledger.records import LedgerChange
from tallymark_store.partition.account_names import NamesChange
from tallymark_store.partition.dedup import CHUNK_WORDS
from tallymark_store.partition.refusals import Refusal

Bytes = npt.NDArray[np.uint8]
AnyBytes = Bytes | bytes
Ints = npt.NDArray[np.int64]
Words = npt.NDArray[np.uint64]

NO_OFFSETS: Ints = np.zeros(0, dtype=np.int64)
NO_CHUNKS: Words = np.zeros((0, CHUNK_WORDS), dtype=np.uint64)
_HAS_ORIGINAL = (int(Reason.DUPLICATE), int(Reason.CONFLICT))


# The decoded content of a control record that changes the fold or the judge's state.
Control = (
    MetricRecord | Change | NamesChange | FeatureRecord | LedgerChange | CorrectionChange | ReachedTotals
)


class FoldItem(msgspec.Struct, frozen=True):
    """An appended record that waits to be folded."""

    end_offset: int
    base_offset: int
    append_ns: int
    data: AnyBytes
    columns: Ints | bytes  # see `as_columns`
    verdicts: Bytes | None
    control: Control | None  # the content of a control record; None for an event batch


class Prepared(msgspec.Struct, frozen=True):
    """The judge's result for a payload: its response, and the record to append.

    If `item` is None, there is no record, and the later fields have no meaning.
    """

    answer: Appended
    commit_offset: int  # the response may be sent once all records below this offset are committed
    relies_on_commit: bool  # whether even an ASYNC append has to wait for that commit
    item: FoldItem | None = None  # the record for the fold
    record: Sequence[bytes | Bytes] = ()  # the record for the log
    min_time_ns: int = 0  # the earliest and the latest time of the record's events
    max_time_ns: int = 0
    chunks: Words = NO_CHUNKS  # the new chunks, as entries for the producer windows
    originals: Ints = NO_OFFSETS  # for each duplicate and conflict, the stored event's offset
    stored: int = 0  # the number of accepted events
    may_alert: bool = False  # whether one of the record's metrics has thresholds
    refused: Sequence[Refusal] = ()  # the takes that were refused because too little is left
    has_unusual_value: bool = False  # whether `event_warnings` has to look at the values


class Unreadable(NamedTuple):
    """The events of a payload that need a damaged file."""

    events: npt.NDArray[np.bool_]
    error: FileDamagedError
    can_fail_over: bool = False  # another replica is about to lead, so the caller's retries will succeed
    is_rejected: bool = False  # the events don't wait for the file, but get the verdict MONTH_LOST

    @property
    def refusal(self) -> WireError:
        """The error for the callers of these events."""
        message = f"{self.error.message}; no event of this call was stored in this partition: {REPAIR_ADVICE}"
        code = ErrorCode.PARTITION_UNAVAILABLE if self.can_fail_over else ErrorCode.PARTITION_DAMAGED
        return WireError(int(code), True, message, self.error.details)


class JudgedChunks(NamedTuple):
    """The producer windows' verdicts about a payload's chunks."""

    verdicts: Bytes  # NEW, REPEAT, REUSED, UNKNOWN
    # The offset of each chunk's first event. For a retry it is the offset of the stored chunk. For a new
    # chunk, and its repeats in the same payload, it is counted as if the record had only the new chunks;
    # `retried_chunks` corrects that.
    first_offsets: Ints
    record_offsets: Ints  # base offsets of the records that hold the chunks


class LoggedVerdicts(NamedTuple):
    """The verdicts of a record, used to respond to a retry."""

    base_offset: int
    verdicts: Bytes | None
    originals: Ints


def as_array(data: AnyBytes) -> Bytes:
    """Return bytes as an array for the core, without copying them."""
    return np.frombuffer(data, np.uint8) if isinstance(data, bytes) else data


def as_columns(columns: Ints | bytes) -> Ints:
    """Return a payload's column positions as an array for the core. The fast path keeps them as bytes."""
    return np.frombuffer(columns, np.int64) if isinstance(columns, bytes) else columns


def unstored_events(
    verdicts: Bytes | None, originals: Ints, start: int, count: int
) -> list[tuple[int, int, int]]:
    """Return (index, reason, original's offset or -1) for each unstored event in [start, start + count)."""
    if verdicts is None:
        return []
    part = verdicts[start : start + count]
    at = np.flatnonzero(part)
    if len(at) == 0:
        return []
    reasons = part[at]
    related = np.full(len(at), -1, dtype=np.int64)
    has_original = (reasons == _HAS_ORIGINAL[0]) | (reasons == _HAS_ORIGINAL[1])
    before = verdicts[:start]
    skip = int(np.count_nonzero((before == _HAS_ORIGINAL[0]) | (before == _HAS_ORIGINAL[1])))
    many = int(np.count_nonzero(has_original))
    related[has_original] = originals[skip : skip + many]
    return list(zip(at.tolist(), reasons.tolist(), related.tolist(), strict=True))
