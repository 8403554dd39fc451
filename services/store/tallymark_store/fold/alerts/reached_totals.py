"""The content of THRESHOLDS records: totals of a metric over time that have reached thresholds."""

from __future__ import annotations

import msgspec

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.zones import TIME_END_NS


class ReachedTotals(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Totals in one billing period, as the leader has worked them out.

    The fold compares them with the thresholds.
    """

    uid: int  # of the metric
    time_ns: int  # an instant of the period
    totals: bytes  # `layouts.Reached`, packed as the tables of `correction_steps`
    is_own: bool = False  # whether the period is each account's own month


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
