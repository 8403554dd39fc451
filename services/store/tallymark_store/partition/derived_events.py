"""Adds the events of derived metrics.

A metric's `source` may name another metric, whose events then count for both. After the leader judges a
payload, it adds the accepted events of the source metric to the same record again, under the derived metric's
code. Both metrics therefore count the same events atomically, on every replica. The added events have no ids,
because their originals were already checked. They form a separate chunk, with a producer id that no client
uses.

`metric_sources` in the gateway ensures that every event that the source metric accepts is valid for the
derived metric.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.payload import (
    C_ACCOUNT,
    C_ACCOUNT_ENCODING,
    C_CHUNK_TABLE,
    C_EVENTS,
    C_ID_BYTES,
    C_ID_ENDS,
    C_METRIC_BYTES,
    C_METRIC_ENDS,
    C_METRICS,
    C_PROPERTY_ENDS,
    C_TEXT_BYTES,
    C_TEXT_ENDS,
)
from tallymark_store.partition.built_payloads import parse_header, parse_payload
from tallymark_store.partition.dedup import chunk_entries
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, FoldItem, Ints, Prepared
from tallymark_store.wal.format import pack_batch_prefix

PRODUCER: Final = int.from_bytes(b"2ndcount", "little")

_NUMBER_BYTES: Final = 9  # the size of a 64-bit number in the text column, with its tag
_WIDTHS: Final = {  # the bytes per event of each fixed-width column
    lay.COLUMN_ACCOUNT: 8,
    lay.COLUMN_METRIC: 2,
    lay.COLUMN_VALUE: 8,
    lay.COLUMN_TIME: 8,
    lay.COLUMN_OPERATION: 1,
    lay.COLUMN_PROPERTIES: 4,
}


def add_derived_events(
    partition: Partition,
    prepared: Prepared,
    payload: Bytes,
    columns: Ints,
    derived: Sequence[tuple[int, str]],
) -> Prepared:
    """Return a judged record with its accepted events added again for their derived metrics.

    Args:
        partition: a partition that this store leads.
        prepared: the judge's result, which has a record.
        payload: the record's payload.
        columns: where the payload's columns lie.
        derived: pairs of an index in the payload's metric table and the code of a derived metric.
    """
    item = prepared.item
    assert item is not None, "a payload of repeats only makes no record"
    rows, metrics = _events_to_derive(
        payload, columns, item.verdicts, [metric_index for metric_index, _ in derived]
    )
    added = len(rows)
    if not added:
        return prepared
    base, append_ns, n = item.base_offset, item.append_ns, int(columns[C_EVENTS])
    entry = lay.CHUNK_ENTRY.pack(PRODUCER, base, append_ns, 0, added, 0, 0)
    codes = [code.encode() for _, code in derived]
    extended = _with_added_events(payload, columns, entry, codes, rows, metrics)
    data, new_columns, checksum = parse_payload(extended, "payload with events for a derived metric")
    verdicts = item.verdicts
    if verdicts is not None:
        verdicts = np.concatenate((verdicts, np.zeros(added, dtype=np.uint8)))
    words = np.frombuffer(entry, dtype=np.uint64).reshape(1, -1)
    chunk = chunk_entries(words, np.array([base + n], dtype=np.int64), base, append_ns)
    return msgspec.structs.replace(
        prepared,
        commit_offset=base + n + added,
        item=FoldItem(base + n + added, base, append_ns, data, new_columns, verdicts, None),
        record=[pack_batch_prefix(checksum, n + added, verdicts, prepared.originals), data],
        chunks=np.concatenate((prepared.chunks, chunk)),
        may_alert=partition.judged.schemas.metrics_of(data, new_columns).thresholds > 0,
    )


def _events_to_derive(
    payload: Bytes, columns: Ints, verdicts: Bytes | None, metric_indexes: Sequence[int]
) -> tuple[Ints, npt.NDArray[np.uint16]]:
    """Return the rows of the events to add, and their derived metrics' indexes in the extended table."""
    n, metrics = int(columns[C_EVENTS]), int(columns[C_METRICS])
    of_event = np.zeros(n, dtype=np.uint16)
    if columns[C_ACCOUNT_ENCODING + lay.COLUMN_METRIC] == lay.PLAIN:
        of_event = _column_bytes(payload, columns, lay.COLUMN_METRIC).view("<u2")
    if verdicts is not None:
        of_event = np.where(verdicts == 0, of_event, np.uint16(metrics))  # an index that matches no metric
    found = [np.flatnonzero(of_event == metric_index) for metric_index in metric_indexes]
    derived = [np.full(len(rows), metrics + number, dtype=np.uint16) for number, rows in enumerate(found)]
    return np.concatenate(found), np.concatenate(derived)


def _with_added_events(
    payload: Bytes,
    columns: Ints,
    entry: bytes,
    codes: list[bytes],
    rows: Ints,
    metrics: npt.NDArray[np.uint16],
) -> bytes:
    """Return a payload with one more chunk: the events at `rows` again, under the new `codes`."""
    ends = payload[columns[C_METRIC_ENDS] : columns[C_METRIC_BYTES]].view("<u4")
    end = int(ends[-1])
    more_ends = end + np.cumsum([len(code) for code in codes])
    parts: list[Any] = [
        payload[columns[C_CHUNK_TABLE] : columns[C_METRIC_ENDS]],
        entry,
        ends,
        more_ends.astype("<u4"),
        payload[columns[C_METRIC_BYTES] : columns[C_PROPERTY_ENDS]],
        *codes,
        payload[columns[C_PROPERTY_ENDS] : columns[C_ACCOUNT]],
    ]
    for column, width in _WIDTHS.items():
        data = _column_bytes(payload, columns, column)
        parts.append(data)
        if column == lay.COLUMN_METRIC:
            if len(data) == 0:  # the payload had one metric, and so no metric column
                parts.append(np.zeros(int(columns[C_EVENTS]), dtype="<u2"))
            parts.append(metrics.astype("<u2"))
        elif columns[C_ACCOUNT_ENCODING + column] == lay.PLAIN:
            parts.append(data.reshape(-1, width)[rows])
    id_ends = payload[columns[C_ID_ENDS] : columns[C_ID_BYTES]].view("<u4")
    parts.append(id_ends)
    if len(id_ends):
        parts.append(np.full(len(rows), id_ends[-1], dtype="<u4"))
    parts.append(payload[columns[C_ID_BYTES] : columns[C_TEXT_ENDS]])
    texts = _extended_text_column(payload, columns, rows)
    parts += texts
    header = parse_header(payload).with_encoding(lay.COLUMN_METRIC, lay.PLAIN)
    return header._replace(
        event_count=header.event_count + len(rows),
        chunk_count=header.chunk_count + 1,
        metric_count=header.metric_count + len(codes),
        metric_bytes=header.metric_bytes + sum(map(len, codes)),
        text_bytes=header.text_bytes + (texts[-1].nbytes if texts else 0),
    ).with_body(b"".join(part if isinstance(part, bytes) else part.tobytes() for part in parts))


def _column_bytes(payload: Bytes, columns: Ints, column: int) -> Bytes:
    """Return the bytes of a fixed-width column. They end where the next column begins."""
    start, end = columns[C_ACCOUNT + column : C_ACCOUNT + column + 2]
    return payload[start:end]


def _extended_text_column(payload: Bytes, columns: Ints, rows: Ints) -> list[npt.NDArray[Any]]:
    """Return the text column with the texts of `rows` added: old ends, new ends, old texts, new texts.

    Only numbers of 2^63 or more are copied, which a COUNT_UNIQUE metric needs. A COUNT needs no texts, and no
    other kind of derived metric receives any.
    """
    ends = payload[columns[C_TEXT_ENDS] : columns[C_TEXT_BYTES]].view("<u4").astype(np.int64)
    if len(ends) == 0:
        return []
    starts = np.concatenate(([0], ends[:-1]))
    lengths = (ends - starts)[rows]
    lengths[lengths != _NUMBER_BYTES] = 0
    more_ends = np.cumsum(lengths)
    text = payload[columns[C_TEXT_BYTES] : columns[C_TEXT_BYTES] + ends[-1]]
    at = np.repeat(starts[rows] - more_ends + lengths, lengths) + np.arange(int(more_ends[-1]))
    return [ends.astype("<u4"), (ends[-1] + more_ends).astype("<u4"), text, text[at]]
