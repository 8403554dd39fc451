"""Moves level changes whose event time is in a sealed period to the first instant that is still open.

Rejecting a "seat removed" event would leave the seat on every later invoice. If a level carries over, the
judge therefore works on a payload in which such changes have the new time. The log, the archive and every
scan then see an ordinary event. The chunk table is unchanged.

A duplicate has to equal the stored event, whose time is either its original time or the first instant that
was open when it arrived. A resent event gets whichever time makes it a duplicate.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.payload import C_ACCOUNT, C_EVENTS
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers, sent_times
from tallymark_store.fold.metrics.billing_days import BillingDays
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.partition.built_payloads import BuiltPayload, parse_header, reparse_payload
from tallymark_store.partition.prepared import Bytes, Ints

Mask = npt.NDArray[np.bool_]


def retime_sealed_changes(
    schemas: SchemaTable,
    billings: BillingDays,
    payload: Bytes,
    columns: Ints,
    slots: Ints,
    append_ns: int,
    sealing_ns: int,
    are_duplicates: Callable[[Bytes, Ints, Mask], Mask],
) -> BuiltPayload | None:
    """Return the payload with sealed level changes at the first open instant; None if it has none.

    Args:
        schemas: the partition's schemas.
        billings: the billing days of its accounts.
        payload: the gateway's bytes.
        columns: where the payload's columns lie.
        slots: the slots of the payload's metrics.
        append_ns: the record's append time.
        sealing_ns: the time that decides which periods are sealed.
        are_duplicates: is given a payload, its columns and a mask of events, and returns which of these
            events are duplicates.
    """
    carrying = schemas.sealed_carrying_slots
    if carrying.isdisjoint(slots.tolist()):
        return None
    verdicts, sealed = np.zeros((2, int(columns[C_EVENTS])), np.uint8)
    core.judge_events(payload, columns, slots, schemas.arrays.native, append_ns, verdicts)
    core.flag_sealed_events(
        payload, columns, slots, schemas.calendar.native, billings.native, sealing_ns, verdicts, sealed
    )
    metrics = metric_numbers(payload, columns)
    is_late = (sealed != 0) & np.isin(slots, list(carrying))[metrics]
    if not is_late.any():
        return None
    # For each event: the first open instant, and the start of the period before it, to which an earlier
    # attempt may have been moved.
    instants, late = np.zeros((len(metrics), 2), np.int64), np.flatnonzero(is_late)
    accounts = account_numbers(payload, columns)[late] if billings.count else np.zeros(len(late), np.uint64)
    keys, key_of_event = np.unique(
        np.column_stack([metrics[late].astype(np.uint64), accounts]), axis=0, return_inverse=True
    )
    found = []
    for number, account in keys.tolist():
        record, months = schemas.record(int(slots[number])), billings.months_of(account)
        open_ns = months.open_since(record.schema, record.zone, sealing_ns)
        found.append((open_ns, max(months.period_at(record.schema, record.zone, open_ns - 1).start_ns, 0)))
    instants[late] = np.array(found, np.int64)[key_of_event.reshape(-1)]
    is_late &= ~are_duplicates(payload, columns, is_late)
    times = np.where(is_late, instants[:, 1], sent_times(payload, columns))
    earlier = _with_event_times(payload, columns, times)
    is_late &= ~are_duplicates(earlier.payload, earlier.columns, is_late)
    return _with_event_times(payload, columns, np.where(is_late, instants[:, 0], times))


def _with_event_times(payload: Bytes, columns: Ints, times: Ints) -> BuiltPayload:
    start, end = columns[C_ACCOUNT + lay.COLUMN_TIME : C_ACCOUNT + lay.COLUMN_TIME + 2]
    parts = payload[lay.PAYLOAD_HEADER_BYTES : start], times.astype("<i8"), payload[end:]
    body = b"".join(part.tobytes() for part in parts)
    header = parse_header(payload).with_encoding(lay.COLUMN_TIME, lay.PLAIN)
    return reparse_payload(header.with_body(body))
