"""Builds the record that stores the ledger's pending events, which are overage and alerts. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from tallymark_protocol.messages import Appended
from tallymark_store.ledger.storage.pending_events import pending_events_payload
from tallymark_store.ledger.storage.tables import Rows
from tallymark_store.partition.built_payloads import parse_payload
from tallymark_store.partition.chunk_table import chunk_words
from tallymark_store.partition.dedup import chunk_entries
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import FoldItem, Prepared
from tallymark_store.wal.format import pack_batch_prefix


def pending_event_record(
    partition: Partition, rows: Rows, codes: Mapping[int, str], end: int, now_ns: int
) -> Prepared:
    """Return a record of pending events.

    The other arguments are those of `pending_events.pending_events_payload`.
    """
    judged, n = partition.judged, len(rows)
    base, append_ns = judged.end, judged.stamp(now_ns)
    payload = pending_events_payload(rows, codes, end, append_ns, judged.ledger.month_of)
    data, columns, checksum = parse_payload(payload, "payload of pending events")
    return Prepared(
        answer=Appended(None, base),
        commit_offset=base + n,
        relies_on_commit=False,
        item=FoldItem(base + n, base, append_ns, data, columns, None, None),
        record=[pack_batch_prefix(checksum, n, None, None), payload],
        min_time_ns=int(rows["time"].min()),
        max_time_ns=int(rows["time"].max()),
        chunks=chunk_entries(chunk_words(data, columns), np.array([base], np.int64), base, append_ns),
        may_alert=judged.schemas.metrics_of(data, columns).thresholds > 0,
    )
