"""The payloads of CORRECTION records: steps of corrections, settlements, and changes to bills.

A step contains everything that a correction changes for some accounts, so the correction is atomic for each
account. Tables are little-endian int64 values in row order, compressed with zlib.
"""

from __future__ import annotations

import zlib
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import AdjustmentLine, BillsChange, CorrectionTerms, Settlement, TotalChange
from tallymark_store.fold.billing.bill_pages import Page
from tallymark_store.fold.billing.stale_levels import LevelsRestored, LevelsWatch

Ints = npt.NDArray[np.int64]
# Rows of account, feature uid, start of a month, and an amount of the feature.
Charges = list[tuple[int, int, int, int]]

_TABLE_BYTES_MAX: Final = 512 * 1024 * 1024


class Use:
    """Columns of a table of events that drew on a feature."""

    ACCOUNT, FEATURE, TRACKS_USAGE, OFFSET, STORED, TIME, COST = range(7)
    WORDS = 7


class Charged:
    """Columns of a table of usage changes for features that the ledger recounts; see its `Charge`."""

    ACCOUNT, FEATURE, SOURCE, TIME, PRECEDES_FEATURE, COST = range(6)
    WORDS = 6


class Capped:
    """Columns of a table of changes to the counts of caps (`ledger.updates.cap_corrections`)."""

    ACCOUNT, FEATURE, SOURCE, COST, TIME, STORED, OFFSET, PROPERTIES = range(8)
    WORDS = 8


class SealedValue:
    """Columns of a table of the corrected values of events in sealed periods."""

    OFFSET, SLOT, ACCOUNT, TIME, ORDER_TIME, VALUE = range(6)
    WORDS = 6


class Step(msgspec.Struct, frozen=True, tag="step", forbid_unknown_fields=True, omit_defaults=True):
    """One step of a correction: applies or reverts the correction for a batch of accounts."""

    uid: int  # the metric's uid
    terms: CorrectionTerms
    is_revert: bool = False
    is_last: bool = False  # whether this step handles the last remaining accounts
    # The metric uids and the time range of the events that the correction applies to, and of their
    # replacements.
    uids: list[int] = []
    times: tuple[int, int] | None = None
    accounts: dict[int, int] = {}  # the number of selected events of each account in this step
    # Rows to add to the `Correction`'s tables. In a revert, `covered` and `values` are rows to remove.
    covered: bytes = b""  # offsets of the events that the correction applies to
    values: bytes = b""  # rows of `SealedValue`
    due: bytes = b""  # offsets of covered events whose replacements aren't stored yet
    # Pairs of offsets: a covered event and its replacement, or -1 if the replacement was rejected.
    replaced: bytes = b""
    kept_out: bytes = b""  # offsets of events that are excluded permanently
    # Changes to the totals.
    taken_out: bytes = b""  # offsets of events that stop counting
    put_back: bytes = b""  # offsets of events that count again
    cells: bytes = b""  # the recounted cells, as rows of `layouts.Cell`
    members: bytes = b""  # the recounted entries of sets, as rows of `layouts.CountedMember`
    adjustments: list[tuple[int, TotalChange]] = []  # each with the uid of its metric
    # Joined accounts with corrected events in sealed periods. A later review creates their adjustments.
    deferred: list[int] = []
    # Corrected events in sealed periods whose bill line spans several periods: account, metric uid, and first
    # and last event time. See `bills.PostponedAdjustment`. Used from rules version 13 on.
    awaited: list[tuple[int, int, int, int]] = []
    charged: bytes = b""  # rows of `Charged`
    capped: bytes = b""  # rows of `Capped`
    cap_properties: list[dict[str, str]] = []  # indexed by the column `Capped.PROPERTIES`
    # Changes to the grants of features that aren't recounted: see `ledger.updates.legacy_corrections`.
    given_back: bytes = b""  # rows of `Use` to refund
    used_again: bytes = b""  # rows of `Use` to charge again
    refunded: Charges = []  # the entries of `Corrections.refunded` for this step's accounts
    refunds: Charges = []  # what the ledger added to `Corrections.refunded` in the previous step


class Settle(msgspec.Struct, frozen=True, tag="settle", forbid_unknown_fields=True):
    """Settles adjustments."""

    ids: list[str]
    settlement: Settlement


class Restated(msgspec.Struct, frozen=True, tag="restated", forbid_unknown_fields=True):
    """Replaces adjustments of one account, and adds parts of them, as in `AdjustmentsRestate`."""

    account_id: int
    adjustments: list[AdjustmentLine]


class ClosedPage(msgspec.Struct, frozen=True, tag="closed", forbid_unknown_fields=True):
    """Closes a page of bills. Fields without a comment mean the same as in `BillsStore`."""

    month: int
    as_of: int
    bills: list[tuple[int, int]]  # the account and the end of each bill in `page`
    page: Page
    settled: list[tuple[str, int, int]]
    joined: list[int]


class LinesFinal(msgspec.Struct, frozen=True, tag="lines_final", forbid_unknown_fields=True):
    """Reports that lines with a `bills.PostponedAdjustment` are now closed or sealed."""

    lines: list[tuple[int, int, int]]  # account, metric uid, and the end of the last closed or sealed line


class ShedBills(msgspec.Struct, frozen=True, tag="shed_bills", forbid_unknown_fields=True):
    """Moves closed bills and settled adjustments from before rules version 13 to month records."""

    pages: int  # the most to move with this record
    adjustments: int  # the most to move with this record


class _WrappedBillsChange(msgspec.Struct, frozen=True, tag="bills", forbid_unknown_fields=True):
    """Wraps a `BillsChange`, which encodes as an array, so that it fits a union of map-encoded records."""

    change: BillsChange


CorrectionChange = (
    Step
    | Settle
    | Restated
    | ClosedPage
    | LinesFinal
    | ShedBills
    | BillsChange
    | LevelsWatch
    | LevelsRestored
)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(
    Step
    | Settle
    | Restated
    | ClosedPage
    | LinesFinal
    | ShedBills
    | _WrappedBillsChange
    | LevelsWatch
    | LevelsRestored
).decode


def encode_correction(change: CorrectionChange) -> bytes:
    """Return the payload of a CORRECTION record."""
    return _encode(_WrappedBillsChange(change) if isinstance(change, BillsChange) else change)


def decode_correction(payload: bytes) -> CorrectionChange:
    """Return the change in a CORRECTION record.

    Raises:
        RemoteProtocolError: a later release has written the record, or its bytes are damaged.
    """
    try:
        change: CorrectionChange | _WrappedBillsChange = _decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a record of a correction: {error}") from error
    return change.change if isinstance(change, _WrappedBillsChange) else change


def packed(numbers: npt.ArrayLike) -> bytes:
    """Encode a table of integers for a record."""
    data = np.asarray(numbers, "<i8").tobytes()
    return zlib.compress(data, 1) if data else b""


def unpacked(data: bytes, width: int = 0) -> Ints:
    """Decode a table with `width` columns, or a flat array if `width` is 0.

    Raises RemoteProtocolError.
    """
    try:
        numbers = np.frombuffer(zlib.decompressobj().decompress(data, _TABLE_BYTES_MAX), "<i8")
        return numbers.reshape(-1, width) if width else numbers
    except (zlib.error, ValueError) as error:
        raise RemoteProtocolError(f"a table of a correction is malformed: {error}") from error
