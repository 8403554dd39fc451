"""The content of LEDGER records: changes of the ledger that no event makes."""

from __future__ import annotations

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.period_names import CYCLE_DAY_MAX
from tallymark_protocol.zones import ZoneTable


class SetBilling(msgspec.Struct, frozen=True, tag="billing", forbid_unknown_fields=True):
    """An account has a billing day and a time zone from an instant on, in place of any that would begin then or later."""

    account: int
    from_ns: int
    day: int
    zone: ZoneTable | int  # the clock changes, or their place among those that the log has already


class Review(msgspec.Struct, frozen=True, tag="review", forbid_unknown_fields=True):
    """Time alone may have brought accounts to marks of a feature."""

    feature: int  # its uid
    accounts: list[int]


class DropPostings(msgspec.Struct, frozen=True, tag="drop", forbid_unknown_fields=True):
    """The postings below a number are of deleted features, and become no events."""

    end: int


LedgerChange = SetBilling | Review | DropPostings

encode_ledger_change = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(LedgerChange).decode


def decode_ledger_change(payload: bytes) -> LedgerChange:
    """Return the change in a LEDGER record.

    Raises:
        RemoteProtocolError: a later release has written the record, or its bytes are damaged.
    """
    try:
        change: LedgerChange = _decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a record of the ledger: {error}") from error
    if isinstance(change, SetBilling):
        problem = change.zone.problem() if isinstance(change.zone, ZoneTable) else None
        if problem or not 1 <= change.day <= CYCLE_DAY_MAX:
            raise RemoteProtocolError(f"not a billing day and a time zone: {problem or change.day}")
    return change
