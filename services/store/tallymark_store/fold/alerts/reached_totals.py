"""The payload of THRESHOLDS records: totals of an amount over time that have reached thresholds."""

from __future__ import annotations

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.zones import TIME_END_NS


class ReachedTotals(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Totals of one billing period, as computed by the leader.

    The fold compares the totals with the metric's thresholds, and raises the alerts.
    """

    uid: int  # the metric's uid
    time_ns: int  # any instant within the period
    totals: bytes  # rows of `layouts.Reached`, encoded by `correction_steps.packed`
    is_own: bool = False  # whether the period is each account's billing month, not the metric's period


encode_reached = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ReachedTotals).decode


def decode_reached(payload: bytes) -> ReachedTotals:
    """Return the totals in a THRESHOLDS record.

    Raises:
        RemoteProtocolError: a later release has written the record, or its bytes are damaged.
    """
    try:
        reached = _decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a record of thresholds: {error}") from error
    if not 0 <= reached.time_ns < TIME_END_NS:
        raise RemoteProtocolError("a record of thresholds names no billing period")
    return reached
