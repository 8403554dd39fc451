"""Reads the accepted events of a stopped store, from its archive and its log. Changes no file.

Calls block, and raise the errors of a damaged store.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec
import numpy as np

from tallymark_protocol.chunks.payload import COLUMNS, OK, explain, locate_payload, metric_codes
from tallymark_protocol.definitions.metrics import MetricRecord, shared_record
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.zones import UTC
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.disk import ByteArray, Disk
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive.event_columns import file_schema
from tallymark_store.archive.lazy_arrow import pa, pc
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.slices import SLICE_EVENTS
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.checkpoints import checkpoint, loader, wal_start
from tallymark_store.partition.account_names import decode_names
from tallymark_store.partition.folder import folder
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.scan.record_source import WalSource
from tallymark_store.verify.archived_files import log_tables
from tallymark_store.verify.overlay_disk import OverlayDisk
from tallymark_store.wal import RecordKind, Wal, WalConfig, open_wal
from tallymark_store.wal.format import parse_batch

_STAND_IN_UIDS: Final = 1 << 62  # and those above it, which no metric has
_ROWS: Final = 8_192  # that are Python objects at a time
_ID_TYPES: Final[dict[str | None, Callable[[str], bytes | uuid.UUID | int]]] = {
    "bytes": bytes.fromhex,
    "uuid": uuid.UUID,
    "int": int,
}


class Row(msgspec.Struct, gc=False):
    """An event, with the columns of the archive."""

    metric: str
    metric_uid: int
    account: int
    time_ns: int
    append_time_ns: int
    value: int | None
    value_text: str | None
    value_kind: str | None
    operation: str
    id: str | None
    id_kind: str | None
    dimensions: str | None
    properties: str | None
    offset: int

    def sent_value(self) -> int | str:
        """Return the value as it was sent."""
        if self.value_text is None:
            return self.value or 0
        return self.value_text if self.value_kind == "text" else int(self.value_text)

    def sent_properties(self) -> dict[str, str]:
        """Return the dimensions and the other properties."""
        declared, other = (
            msgspec.json.decode(text or "{}", type=dict[str, str])
            for text in (self.dimensions, self.properties)
        )
        return declared | other

    def sent_id(self) -> str | bytes | None:
        """Return the id as a text, or as the canonical bytes of another type."""
        if self.id is None or self.id_kind == "text":
            return self.id
        return encode_event_id(_ID_TYPES[self.id_kind](self.id))


def open_log(store: Disk) -> tuple[Wal, list[str]]:
    """Return a store's log, which the caller must close, and a sentence for each damage in it."""
    start = wal_start.load_wal_start(store.at("checkpoints"), OverlayDisk(store.at("wal")))
    config = WalConfig(segment_bytes=1 << 20)  # the overlay may create a segment in memory
    wal, found = open_wal(OverlayDisk(store.at("wal")), new_log_id=bytes(16), config=config, start=start)
    return wal, [damage.sentence for damage in found.damages.values()]


class PartitionEvents:
    """The events of one partition from the offset `start` on.

    Attributes:
        state: has the names, erasures and metrics as of the log's end, and nothing else. The log may lack
            records (`Replay`), which a ledger couldn't do without.
        lost_metrics: by the uid that stands in for it, each metric whose definition was in such records.
        unreadable: ranges of offsets whose events the folder may lack.
    """

    def __init__(self, store: Disk, wal: Wal, cluster: Cluster, number: int, start: int) -> None:
        self._log, self._start, self._end = WalSource(wal, number), start, wal.log_end(number)
        self._archive = store.at("archive").at(folder(number))
        partition = Partition(number, dedup_window_ns=cluster.dedup_window_ns, indexes=wal.partitions)
        checkpoints = store.at("checkpoints").at(folder(number))
        if (saved := checkpoint.load_manifest(checkpoints)) is not None:
            loader.restore(partition, checkpoints, saved, id_bytes=0)
        self.state = partition.judged
        self.lost_metrics: dict[int, str] = {}
        self._read_definitions(wal, number)
        archived = (start, self._log.log_start)
        manifest = (start < archived[1] and manifests.load(self._archive)) or manifests.Manifest(number, "")
        files = [one for one in manifest.files if one.end_offset > start and one.start_offset < archived[1]]
        self._files = [one for one in files if one.local_name in self._archive.list()]
        self.unreadable = [
            *manifests.subtract_ranges([archived], manifest.covered_ranges(archived[1])),
            *((one.start_offset, one.end_offset) for one in files if one not in self._files),
            *(
                (one.start_offset, one.end_offset)
                for one in manifests.dropped_within(manifest.dropped, [archived])
            ),
        ]

    def _read_definitions(self, wal: Wal, number: int) -> None:
        state, offset, has_gap = self.state, self.state.end, False
        while offset < self._end:
            if (record := wal.read(number, offset)) is None:
                raise UnavailableError(f"the log of partition {number} doesn't continue its checkpoint")
            meta, body = record
            has_gap |= meta.kind == RecordKind.EPOCH_START and not len(body)
            if meta.kind == RecordKind.SCHEMA:
                state.schemas.put(shared_record(body.tobytes()), offset)
            elif meta.kind == RecordKind.NAMES:
                change = decode_names(body.tobytes())
                state.names.apply(change, offset)
                state.erased = state.erased.plus(change.erased, offset) if change.erased else state.erased
            elif meta.kind == RecordKind.EVENTS and has_gap:
                self._add_lost_metrics(body, offset)
            offset += meta.count

    def _add_lost_metrics(self, body: ByteArray, offset: int) -> None:
        """Define the unknown metrics of a record of events. An export needs only their codes."""
        view, columns = parse_batch(body, 0, len(body)), np.zeros(COLUMNS, dtype=np.int64)
        if (status := locate_payload(view.data, view.payload_base, view.payload_length, columns)) != OK:
            raise explain(status, "logged payload")
        codes = metric_codes(view.data, columns)
        for code, slot in zip(codes, self.state.schemas.resolve_codes(codes), strict=True):
            if slot < 0:
                uid = _STAND_IN_UIDS + len(self.lost_metrics)
                self.lost_metrics[uid] = code
                self.state.schemas.put(MetricRecord(uid, 1, MetricSchema(code=code), UTC), offset)

    def rows(self) -> Iterator[Row]:
        """Yield the events in the order of their offsets."""
        number, log_start = self._log.partition, self._log.log_start
        for file in self._files:
            parquet, end = StoredFile(self._archive, number, file).verified(), min(file.end_offset, log_start)
            for first in range(max(self._start, file.start_offset), end, SLICE_EVENTS):
                groups = (
                    parquet.read_row_group(one, file_schema().names) for one in range(parquet.num_row_groups)
                )
                yield from _rows(groups, first, min(first + SLICE_EVENTS, end))
        # A slice has whole records, so the first may begin before `start`.
        start = max(self._start, log_start)
        for _, tables in log_tables(self._log, MetricNames(self.state.schemas), number, start, self._end):
            yield from _rows(tables, start, self._end)


def _rows(tables: Iterable[pa.Table], start: int, end: int) -> Iterator[Row]:
    wanted = [
        one.filter(pc.and_(pc.greater_equal(one["offset"], start), pc.less(one["offset"], end)))
        for one in tables
    ]
    if wanted:
        for batch in pa.concat_tables(wanted).sort_by("offset").to_batches(_ROWS):
            yield from msgspec.convert(batch.to_pylist(), list[Row])
