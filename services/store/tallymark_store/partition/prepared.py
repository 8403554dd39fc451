"""The judge's output for a payload: the value types passed between the judge, the log and the fold."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import Reason
from tallymark_protocol.messages import Appended
from tallymark_store.fold.alerts.reached_totals import ReachedTotals
from tallymark_store.fold.billing.correction_steps import CorrectionChange
from tallymark_store.fold.rules import Change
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


# The content of control records that change the state.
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
    control: Control | None  # what the record changes, where it is no event batch


class Prepared(msgspec.Struct, frozen=True):
    """What the judge made of a payload.

    Where `item` is None, nothing is to be appended, and the fields behind it say nothing.
    """

    answer: Appended
    commit_offset: int  # the answer may go out once everything below is committed
    relies_on_commit: bool  # also an ASYNC answer waits for that
    item: FoldItem | None = None  # the record for the fold
    record: Sequence[bytes | Bytes] = ()  # the record for the log
    min_time_ns: int = 0  # of its events
    max_time_ns: int = 0
    chunks: Words = NO_CHUNKS  # that the log did not have yet, as the producer windows remember them
    originals: Ints = NO_OFFSETS  # of the record's duplicates and conflicts, in order
    stored: int = 0  # events that are accepted
    may_alert: bool = False  # one of the record's metrics has thresholds
    refused: Sequence[Refusal] = ()  # the takes for which too little is left


class JudgedChunks(NamedTuple):
    """The producer windows' verdicts about a payload's chunks."""

    verdicts: Bytes  # NEW, REPEAT, REUSED, UNKNOWN
    # Of a chunk's first event. REPEAT: of the remembered chunk. NEW, and repeats of new chunks: counted as if
    # only the new chunks were in the record; but repeats are in it, too (see `repeats`).
    first_offsets: Ints
    record_offsets: Ints  # base offsets of the records that hold the chunks


class LoggedVerdicts(NamedTuple):
    """The verdicts of a record, used to respond to a retry."""

    base_offset: int
    verdicts: Bytes | None
    originals: Ints


def as_array(data: AnyBytes) -> Bytes:
    """Return bytes as the core's functions take them, without a copy."""
    return np.frombuffer(data, np.uint8) if isinstance(data, bytes) else data


def as_columns(columns: Ints | bytes) -> Ints:
    """Return where a payload's columns lie, as the core's functions take it."""
    return np.frombuffer(columns, np.int64) if isinstance(columns, bytes) else columns


def exceptions_of(
    verdicts: Bytes | None, originals: Ints, start: int, count: int
) -> list[tuple[int, int, int]]:
    """Return the events of [start, start + count) of a batch that were not stored: (index, reason, original or -1)."""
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
