"""Keeps the final roll-forwards of paid credits, as month records that a query node has encoded (ADR 83)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from tallymark_protocol.messages import RollForwardsEnd, RollForwardsStore
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_store.fold.month_records import MonthRecords, RecordKind

_UID_BYTES: Final = 8  # a record begins with its feature's uid
NO_MONTH: Final = -1


def add_records(change: RollForwardsStore, records: MonthRecords) -> None:
    """Apply a log record with roll-forwards."""
    prefix = change.uid.to_bytes(_UID_BYTES)
    for account, month, record in change.records:
        records.add(RecordKind.ROLL_FORWARD, month, account, prefix + record)


def record_among(stored: Iterable[bytes], uid: int) -> bytes | None:
    """Return a feature's roll-forward among an account's records of one month."""
    prefix = uid.to_bytes(_UID_BYTES)
    return next((one[_UID_BYTES:] for one in stored if one.startswith(prefix)), None)


def with_closing(closings: Mapping[int, int], end: RollForwardsEnd) -> dict[int, int]:
    """Return `Bills.roll_forwards` after a closing, without the closings that another one includes."""
    if any(month >= end.month and ended_ns >= end.ended_ns for month, ended_ns in closings.items()):
        return dict(closings)
    kept = {month: one for month, one in closings.items() if month > end.month or one > end.ended_ns}
    return dict(sorted({**kept, end.month: end.ended_ns}.items()))


def last_ended_month(month: int, ended_ns: int, zone: ZoneTable) -> int:
    """Return the last month that a closing makes final for a feature in some time zone."""
    return min(month, month_number(ended_ns, zone) - 1)


def last_final_month(closings: Mapping[int, int], zone: ZoneTable) -> int:
    """Return the last month whose roll-forward is final for a feature in some time zone, or NO_MONTH."""
    return max((last_ended_month(*one, zone) for one in closings.items()), default=NO_MONTH)
