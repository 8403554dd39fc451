"""The content of CORRECTION records: the steps of a correction, settlements of adjustments, and changes to bills.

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
from tallymark_protocol.messages import BillsChange, CorrectionTerms, Settlement, TotalChange
from tallymark_store.fold.billing.bill_pages import Page
from tallymark_store.fold.billing.stale_levels import LevelsRestored, LevelsWatch

Ints = npt.NDArray[np.int64]
# By account, uid of a feature and start of a month: an amount of the feature.
Charges = list[tuple[int, int, int, int]]

_TABLE_BYTES_MAX: Final = 512 * 1024 * 1024


class Use:
    """The columns of a table of events that have used a feature."""

    ACCOUNT, FEATURE, TRACKS_USAGE, OFFSET, STORED, TIME, COST = range(7)
    WORDS = 7


class Charged:
    """The columns of a table of changes of what accounts have used of recounted features: see `ledger.versions.Charge`."""

    ACCOUNT, FEATURE, SOURCE, TIME, PRECEDES_FEATURE, COST = range(6)
    WORDS = 6


class Capped:
    """The columns of a table of changes of what recent events add to the counts of caps: see `ledger.cap_corrections`."""

    ACCOUNT, FEATURE, SOURCE, COST, TIME, STORED, OFFSET, PROPERTIES = range(8)
    WORDS = 8


class SealedValue:
    """The columns of a table of the values that a correction gives events of sealed periods."""

    OFFSET, SLOT, ACCOUNT, TIME, ORDER_TIME, VALUE = range(6)
    WORDS = 6


class Step(msgspec.Struct, frozen=True, tag="step", forbid_unknown_fields=True, omit_defaults=True):
    """A correction comes into force for some accounts, or ends for them."""

    uid: int  # of the metric
    terms: CorrectionTerms
    is_revert: bool = False
    is_last: bool = False  # no account is left
    # Where the events lie that the correction covers, or has stored: the uids of their metrics, and the range
    # of their times.
    uids: list[int] = []
    times: tuple[int, int] | None = None
    accounts: dict[int, int] = {}  # that the step concerns, each with the number of its chosen events
    # The correction gets these tables. A revert has the rows that the correction loses.
    covered: bytes = b""  # offsets
    values: bytes = b""  # `SealedValue`
    due: bytes = b""  # offsets of covered events in whose place others have yet to be stored
    replaced: bytes = (
        b""  # the offset of a covered event, and that of the event in its place; -1: it was refused
    )
    kept_out: bytes = b""  # offsets of events that never count again
    # What becomes of the totals.
    taken_out: bytes = b""  # offsets
    put_back: bytes = b""  # offsets
    cells: bytes = b""  # `layouts.Cell`
    members: bytes = b""  # `layouts.CountedMember`
    adjustments: list[tuple[int, TotalChange]] = []  # each with the uid of its metric
    # Joined accounts with sealed events, for which a review makes the adjustments of joined lines.
    deferred: list[int] = []
    # Sealed events of metrics whose lines span periods, from rules 13 on: account, uid, and the first and
    # last time.
    awaited: list[tuple[int, int, int, int]] = []
    charged: bytes = b""  # `Charged`
    capped: bytes = b""  # `Capped`
    cap_properties: list[dict[str, str]] = []  # to which the column `PROPERTIES` refers by position
    # What becomes of the grants of features that aren't recounted: see `ledger.corrected_uses`.
    given_back: bytes = b""  # `Use`
    used_again: bytes = b""  # `Use`
    refunded: Charges = []  # the accounts' entries of `Corrections.refunded`
    refunds: Charges = []  # the changes of these entries that the ledger has made for the step before


class Settle(msgspec.Struct, frozen=True, tag="settle", forbid_unknown_fields=True):
    """Adjustments are settled."""

    ids: list[str]
    settlement: Settlement


class ClosedPage(msgspec.Struct, frozen=True, tag="closed", forbid_unknown_fields=True):
    """Bills are closed. The fields without a comment are those of `BillsStore`."""

    month: int
    as_of: int
    bills: list[tuple[int, int]]  # of each bill of the page, the account and the end
    page: Page
    settled: list[tuple[str, int, int]]
    joined: list[int]


class LinesFinal(msgspec.Struct, frozen=True, tag="lines_final", forbid_unknown_fields=True):
    """Lines for which corrections wait are closed or sealed."""

    lines: list[tuple[int, int, int]]  # an account, the uid of a metric, and the end of its last such line


class ShedBills(msgspec.Struct, frozen=True, tag="shed_bills", forbid_unknown_fields=True):
    """Some of the closed bills and settled adjustments that rules 12 have kept in memory become month records."""

    pages: int  # at most
    adjustments: int  # at most


class _OfBills(msgspec.Struct, frozen=True, tag="bills", forbid_unknown_fields=True):
    """Holds a message, which is an array, among the maps of other records."""

    change: BillsChange


CorrectionChange = (
    Step | Settle | ClosedPage | LinesFinal | ShedBills | BillsChange | LevelsWatch | LevelsRestored
)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(
    Step | Settle | ClosedPage | LinesFinal | ShedBills | _OfBills | LevelsWatch | LevelsRestored
).decode


def encode_correction(change: CorrectionChange) -> bytes:
    """Return the payload of a CORRECTION record."""
    return _encode(_OfBills(change) if isinstance(change, BillsChange) else change)


def decode_correction(payload: bytes) -> CorrectionChange:
    """Return the change in a CORRECTION record.

    Raises:
        RemoteProtocolError: a later release has written the record, or its bytes are damaged.
    """
    try:
        change: CorrectionChange | _OfBills = _decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a record of a correction: {error}") from error
    return change.change if isinstance(change, _OfBills) else change


def packed(numbers: npt.ArrayLike) -> bytes:
    """Return a table as a record has it."""
    data = np.asarray(numbers, "<i8").tobytes()
    return data and zlib.compress(data, 1)


def unpacked(data: bytes, width: int = 0) -> Ints:
    """Return a table of a record with rows of some width; without one, a plain list of numbers.

    Raises RemoteProtocolError.
    """
    try:
        numbers = np.frombuffer(zlib.decompressobj().decompress(data, _TABLE_BYTES_MAX), "<i8")
        return numbers.reshape(-1, width) if width else numbers
    except (zlib.error, ValueError) as error:
        raise RemoteProtocolError(f"a table of a correction is malformed: {error}") from error
