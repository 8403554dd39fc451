"""Rejects events that arrive for an account after its erasure, and keeps their content out of the log.

The log stores rejected events like any others. The judge therefore works on a payload in which these events
have no id, properties or text. The chunk table is unchanged, and a retried chunk gets its original response.

A sender's report log still accepts events that name no customer, because the sender must record what it
reports of the account's totals.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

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
from tallymark_store.partition.built_payloads import BuiltPayload, parse_header, reparse_payload
from tallymark_store.partition.prepared import Bytes, Ints

Mask = npt.NDArray[np.bool_]


class RedactedPayload(NamedTuple):
    """A payload in which the events of erased accounts have no id, properties or text."""

    built: BuiltPayload
    is_erased: Mask  # which events belong to erased accounts


def has_erased_account(erased: Erased, payload: Bytes, columns: Ints) -> bool:
    """Return whether a validated payload has an event of an erased account."""
    start = int(columns[C_ACCOUNT])
    is_plain = columns[C_ACCOUNT_ENCODING] == lay.PLAIN
    accounts = payload[start : int(columns[C_ACCOUNT + 1]) if is_plain else start + 8].view("<u8")
    return bool((erased.accounts.take(erased.accounts.searchsorted(accounts), mode="clip") == accounts).any())


def redact_erased_events(erased: Erased, payload: Bytes, columns: Ints) -> RedactedPayload | None:
    """Redact the events of erased accounts in a validated payload. Return None if there are none."""
    if not has_erased_account(erased, payload, columns):
        return None
    is_erased = (erased.offsets_of(account_numbers(payload, columns)) >= 0) & ~_impersonal_report_mask(
        payload, columns
    )
    if not is_erased.any():
        return None
    return RedactedPayload(reparse_payload(_strip_erased_content(payload, columns, is_erased)), is_erased)


def _impersonal_report_mask(payload: Bytes, columns: Ints) -> Mask:
    """Return a mask of the events that belong to a sender's report log and name no customer."""
    is_report_log = np.array([kind_of(code) is MetricKind.SENT for code in metric_codes(payload, columns)])
    found: Mask = is_report_log[metric_numbers(payload, columns)]
    sets = property_numbers(payload, columns)
    impersonal = [
        number
        for number in sorted_distinct(sets[found]).tolist()
        if parse_properties(property_set_at(payload, columns, number)).keys() <= IMPERSONAL_KEYS
    ]
    return found & np.isin(sets, impersonal)


def _strip_erased_content(payload: Bytes, columns: Ints, is_erased: Mask) -> bytes:
    sets = np.where(is_erased, 0, property_numbers(payload, columns))
    is_used = np.zeros(1 + int(columns[C_PROPERTY_SETS]), np.bool_)
    is_used[sets] = True
    is_used[0] = False  # property set 0 means "no properties"
    set_ends, set_bytes = _mask_column(
        payload, columns[C_PROPERTY_ENDS], columns[C_PROPERTY_BYTES], is_used[1:]
    )
    id_ends, id_bytes = _mask_column(payload, columns[C_ID_ENDS], columns[C_ID_BYTES], ~is_erased)
    text_ends, text_bytes = _mask_column(payload, columns[C_TEXT_ENDS], columns[C_TEXT_BYTES], ~is_erased)
    parts: list[npt.NDArray[Any]] = [
        payload[lay.PAYLOAD_HEADER_BYTES : columns[C_PROPERTY_ENDS]],
        set_ends[is_used[1:]],
        set_bytes,
        payload[columns[C_ACCOUNT] : columns[C_PROPERTIES]],
    ]
    header = parse_header(payload).with_encoding(
        lay.COLUMN_PROPERTIES, lay.PLAIN if is_used.any() else lay.ABSENT
    )
    if is_used.any():
        parts.append(is_used.cumsum()[sets].astype("<u4"))
    body = b"".join(part.tobytes() for part in (*parts, id_ends, id_bytes, text_ends, text_bytes))
    return header._replace(
        property_count=int(is_used.sum()),
        property_bytes=len(set_bytes),
        id_bytes=len(id_bytes),
        text_bytes=len(text_bytes),
    ).with_body(body)


def _mask_column(
    payload: Bytes, ends_at: int, bytes_at: int, is_kept: Mask
) -> tuple[npt.NDArray[np.uint32], Bytes]:
    """Return the end positions and the bytes of a variable-length column, emptied where not `is_kept`."""
    ends = payload[ends_at:bytes_at].view("<u4").astype(np.int64)
    if not len(ends):
        return np.zeros(0, "<u4"), payload[:0]
    lengths = np.diff(ends, prepend=0)
    content = payload[bytes_at : bytes_at + ends[-1]]
    return np.where(is_kept, lengths, 0).cumsum().astype("<u4"), content[np.repeat(is_kept, lengths)]
