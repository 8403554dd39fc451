"""Refuses events that arrive for an account after its erasure, and keeps their content out of the log.

The log stores refused events like any others. The judge therefore works on a payload in which these events
have no id, properties or text. The chunk table is unchanged, and a retried chunk gets its original response.

A sender's report log still accepts events that name no customer, because the sender must record what it
reports of the account's totals.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import google_crc32c
import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.payload import (
    C_ACCOUNT,
    C_ACCOUNT_ENCODING,
    C_ID_BYTES,
    C_ID_ENDS,
    C_PROPERTIES,
    C_PROPERTY_BYTES,
    C_PROPERTY_ENDS,
    C_PROPERTY_SETS,
    C_TEXT_BYTES,
    C_TEXT_ENDS,
    COLUMNS,
    OK,
    metric_codes,
    parse_properties,
)
from tallymark_protocol.chunks.single_events import (
    account_numbers,
    metric_numbers,
    property_numbers,
    property_set_at,
)
from tallymark_protocol.definitions.senders import IMPERSONAL_KEYS
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.erased_accounts import Erased
from tallymark_store.partition.prepared import Bytes, Ints

Mask = npt.NDArray[np.bool_]


class Withheld(NamedTuple):
    """A payload without the content of late events."""

    payload: Bytes
    columns: Ints
    checksum: int
    is_late: Mask  # by event


def may_have_late(erased: Erased, payload: Bytes, columns: Ints) -> bool:
    """Return whether a checked payload has an event of an erased account."""
    start = int(columns[C_ACCOUNT])
    is_plain = columns[C_ACCOUNT_ENCODING] == lay.PLAIN
    accounts = payload[start : int(columns[C_ACCOUNT + 1]) if is_plain else start + 8].view("<u8")
    return bool((erased.accounts.take(erased.accounts.searchsorted(accounts), mode="clip") == accounts).any())


def withheld(erased: Erased, payload: Bytes, columns: Ints) -> Withheld | None:
    """Return a checked payload without the content of its late events; None where it has no such event."""
    if not may_have_late(erased, payload, columns):
        return None
    is_late = (erased.offsets_of(account_numbers(payload, columns)) >= 0) & ~_of_ledgers(payload, columns)
    if not is_late.any():
        return None
    data = np.frombuffer(_without_content(payload, columns, is_late), np.uint8)
    placed = np.zeros(COLUMNS, np.int64)
    status = core.validate_payload(data, len(data), 0, len(data), placed)
    assert status == OK, "a valid payload stays valid without ids, properties and texts"
    return Withheld(data, placed, int(google_crc32c.value(data)), is_late)


def _of_ledgers(payload: Bytes, columns: Ints) -> Mask:
    """Return which events are entries of a sender's ledger that name no customer."""
    is_ledger = np.array([kind_of(code) is MetricKind.SENT for code in metric_codes(payload, columns)])
    found: Mask = is_ledger[metric_numbers(payload, columns)]
    sets = property_numbers(payload, columns)
    impersonal = [
        number
        for number in sorted_distinct(sets[found]).tolist()
        if parse_properties(property_set_at(payload, columns, number)).keys() <= IMPERSONAL_KEYS
    ]
    return found & np.isin(sets, impersonal)


def _without_content(payload: Bytes, columns: Ints, is_late: Mask) -> bytes:
    sets = np.where(is_late, 0, property_numbers(payload, columns))
    is_used = np.zeros(1 + int(columns[C_PROPERTY_SETS]), np.bool_)
    is_used[sets] = True
    is_used[0] = False  # stands for no set
    set_ends, set_bytes = _kept(payload, columns[C_PROPERTY_ENDS], columns[C_PROPERTY_BYTES], is_used[1:])
    id_ends, id_bytes = _kept(payload, columns[C_ID_ENDS], columns[C_ID_BYTES], ~is_late)
    text_ends, text_bytes = _kept(payload, columns[C_TEXT_ENDS], columns[C_TEXT_BYTES], ~is_late)
    header = list(lay.PAYLOAD_HEADER.unpack(payload[: lay.PAYLOAD_HEADER_BYTES].tobytes()))
    parts: list[npt.NDArray[Any]] = [
        payload[lay.PAYLOAD_HEADER_BYTES : columns[C_PROPERTY_ENDS]],
        set_ends[is_used[1:]],
        set_bytes,
        payload[columns[C_ACCOUNT] : columns[C_PROPERTIES]],
    ]
    header[4] &= ~(15 << 4 * lay.COLUMN_PROPERTIES)
    if is_used.any():
        header[4] |= lay.PLAIN << 4 * lay.COLUMN_PROPERTIES
        parts.append(is_used.cumsum()[sets].astype("<u4"))
    body = b"".join(part.tobytes() for part in (*parts, id_ends, id_bytes, text_ends, text_bytes))
    header[1] = lay.PAYLOAD_HEADER_BYTES + len(body)
    header[8:12] = int(is_used.sum()), len(set_bytes), len(id_bytes), len(text_bytes)
    return lay.PAYLOAD_HEADER.pack(*header) + body


def _kept(payload: Bytes, ends_at: int, bytes_at: int, is_kept: Mask) -> tuple[npt.NDArray[np.uint32], Bytes]:
    """Return the ends and the bytes of a section in which the entries that aren't kept are empty."""
    ends = payload[ends_at:bytes_at].view("<u4").astype(np.int64)
    if not len(ends):
        return np.zeros(0, "<u4"), payload[:0]
    lengths = np.diff(ends, prepend=0)
    content = payload[bytes_at : bytes_at + ends[-1]]
    return (lengths * is_kept).cumsum().astype("<u4"), content[np.repeat(is_kept, lengths)]
