"""Writes the seed corpus of the fuzz targets, using the product's own encoders.

usage: python libs/core/fuzz/write_corpus.py

Inputs that a fuzzer found are in the same folders, with names that start with `found-`. This script doesn't
touch them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from tallymark_core.layouts import Cutoff
from tallymark_core.library import core
from tallymark_ingest.ingestion.split import split
from tallymark_protocol.chunks.events import encode_columns, encode_events
from tallymark_protocol.chunks.payload import COLUMNS, OK, validate_payload
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.model import (
    AggType,
    AlertThreshold,
    DimensionFilter,
    Event,
    MetricSchema,
    OperationType,
    UniqueType,
)
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.checkpoints.dimension_writer import write_dimensions
from tallymark_store.fold import Fold, cold_groups
from tallymark_store.fold.files.cell_files import SpillBatch, encode
from tallymark_store.fold.files.cell_groups import BLOCK_BYTES
from tallymark_store.partition.dedup.id_file import ENTRY_DTYPE
from tallymark_store.wal.format import pack_batch_prefix

CORPUS = Path(__file__).parent / "corpus"
DAY = 86_400 * 10**9
BASE = 19_800 * DAY
HIGHEST = 2**63 - 1

_THRESHOLDS = [AlertThreshold(code="a", value=2), AlertThreshold(code="b", value=3, recurring=True)]
# The metrics of totals.c, in the same order.
_SCHEMAS = [
    MetricSchema(code="calls", thresholds=_THRESHOLDS),
    MetricSchema(
        code="bytes",
        agg_type=AggType.SUM,
        filters=[DimensionFilter(key="region"), DimensionFilter(key="size", values=["large"])],
        thresholds=_THRESHOLDS,
    ),
    MetricSchema(code="peak", agg_type=AggType.MAX, filters=[DimensionFilter(key="region")]),
    MetricSchema(code="seats", agg_type=AggType.LATEST, thresholds=[AlertThreshold(code="a", value=2)]),
    MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE, thresholds=[AlertThreshold(code="a", value=2)]),
    MetricSchema(code="names", agg_type=AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING),
]


def _events() -> list[Event]:
    """Return events of every metric, with everything that an event can have."""
    sets = [
        {},
        {"region": "eu", "size": "large"},
        {"region": "us", "note": 'a "quoted" \\ text\n'},
        {"size": "é"},
    ]
    ids = [None, "order-1", b"\0\xff", -(2**70), 0, 300]
    values: list[list[int | str]] = [
        [1],
        [5, -7, HIGHEST],
        [3, -(2**63)],
        [2, 9],
        [4, 2**64 - 1],
        ["ann", "bob", ""],
    ]
    events = []
    for number in range(42):
        metric = number % len(_SCHEMAS)
        events.append(
            Event(
                account_id=(7, 2**64 - 1, 0)[number % 5 % 3],
                metric_code=_SCHEMAS[metric].code,
                value=values[metric][number // 6 % len(values[metric])],
                timestamp=None if number % 4 == 0 else BASE + number * DAY // 5,
                properties=sets[number % 7 % 4],
                operation_type=OperationType(number // 6 % 3) if metric >= 4 else OperationType.NONE,
                id=ids[number % 11 % 6],
            )
        )
    return events


def _chunks() -> dict[str, bytes]:
    lone = Event(7, "calls", id="order-1")
    many = np.arange(2_500, dtype=np.uint64) * 3
    sealed = {"producer_id": 77, "sequence": 5, "first_sent_ns": BASE}
    found = {
        "lone": encode_events([lone], **sealed),
        "mixed": encode_events(_events(), **sealed),
        "columns": encode_columns("bytes", many, -2, BASE, **sealed),
        "one-account": encode_columns("calls", 9, [1, 2, 3], ids=["a", "b", "a"], **sealed),
    }
    assert not any(encoded.bad for encoded in found.values())
    return {name: encoded.chunks[0].data for name, encoded in found.items()}


def _payloads(chunks: dict[str, bytes]) -> dict[str, bytes]:
    found = {name: [data] for name, data in chunks.items()}
    found["joined"] = [chunks["lone"], chunks["mixed"], chunks["one-account"]]
    return {name: bytes(split(parts, 1).payloads[0].data) for name, parts in found.items()}


def _records(payloads: dict[str, bytes]) -> dict[str, bytes]:
    found = {name: pack_batch_prefix(1, _count(data), None, None) + data for name, data in payloads.items()}
    data = payloads["mixed"]
    verdicts = np.zeros(_count(data), np.uint8)
    verdicts[3::5] = 1
    verdicts[4::9] = 19
    originals = np.arange(np.count_nonzero(verdicts == 1), dtype=np.int64)
    found["verdicts"] = pack_batch_prefix(1, len(verdicts), verdicts, originals) + data
    return found


def _count(payload: bytes) -> int:
    return int.from_bytes(payload[8:12], "little")


def _fold(payloads: dict[str, bytes]) -> Fold:
    """Return a fold with the events of a payload."""
    fold = Fold(0)
    for offset, schema in enumerate(_SCHEMAS):
        fold.put_schema(make_record(100 + offset, schema), offset)
    data = np.frombuffer(payloads["mixed"], np.uint8)
    columns = np.zeros(COLUMNS, np.int64)
    assert validate_payload(data, 0, len(data), columns) == OK
    fold.apply(data, columns, None, len(_SCHEMAS), BASE + 20 * DAY)
    return fold


def _snapshot(fold: Fold) -> bytes:
    state = fold.state
    counts = state.counters[:3].tolist()
    arrays = [
        arena.array[:count].tobytes()
        for arena, count in zip((state.cells, state.members, state.rows), counts, strict=True)
    ]
    return struct.pack("<4q", *counts, 0) + b"".join(arrays)


def _cell_file(fold: Fold) -> bytes:
    """Spill all cells to a file, and return the file's blocks."""
    *_, sizes = cold_groups.set_sizes(fold)
    piece = SpillBatch(np.array([HIGHEST] * 3 + [0] * (Cutoff.WORDS - 3)), fold.state.cell_rows)
    assert cold_groups.collect(fold, piece, 0, fold.state.cell_rows, sizes) == fold.state.cell_rows
    for _ in cold_groups.collect_sets(fold, piece):
        pass
    parts = list(encode(0, piece.sorted_records(), piece.record_count, piece.group_count))
    data = np.zeros(max(at + len(part) for at, part in parts), np.uint8)
    for at, part in parts:
        data[at : at + len(part)] = part
    blocks = -(-piece.record_count // 42)
    return bytes(data[BLOCK_BYTES : BLOCK_BYTES * (1 + blocks)])


def _dimension_file(fold: Fold) -> bytes:
    """Return the file of a fold's dimension values."""
    file = write_dimensions(MemoryDisk(), 0, fold.applied, fold.dimensions.arrays.frozen())
    return bytes(file.read(0, file.counts.size))


def _ids() -> bytes:
    """Return the entries of a file of ids, some of which are renewals with their origins."""
    entries = np.zeros(300, ENTRY_DTYPE)
    key = np.zeros(2, np.uint64)
    for number in range(0, 300, 2):
        text = f"id {number}".encode()
        core.blake2b_128(7, 100, text, len(text), key)
        entries[number] = (key[0], key[1], number * 77, 1_000 + number)
        stranger = number % 10 == 0  # a different key with the same low half
        entries[number + 1] = (
            key[0],
            key[1] ^ np.uint64(1 << 63) if not stranger else 5,
            number,
            1_000 + number,
        )
    return entries[np.argsort(entries["lo"], kind="stable")].tobytes()


def _inputs() -> Iterator[tuple[str, dict[str, bytes]]]:
    chunks = _chunks()
    payloads = _payloads(chunks)
    yield "chunks", chunks
    yield "payloads", payloads
    yield "records", _records(payloads)
    sets = b'{"region":"eu","size":"large"}\n{"a":"\\u000a\\"\\\\"}\n18446744073709551615\n\xc3\xa9'
    yield "archive_texts", {"sets": sets, "set": sets.split(b"\n", 1)[0], "number": b"9223372036854775808"}
    yield "id_files", {"renewals": _ids()}
    fold = _fold(payloads)
    yield "snapshots", {"mixed": _snapshot(fold)}
    yield "dimension_files", {"mixed": _dimension_file(fold)}
    yield "cell_files", {"mixed": _cell_file(fold)}


def main() -> None:
    """Write all inputs."""
    for target, inputs in _inputs():
        folder = CORPUS / target
        folder.mkdir(parents=True, exist_ok=True)
        for name, data in inputs.items():
            (folder / name).write_bytes(data)


if __name__ == "__main__":
    main()
