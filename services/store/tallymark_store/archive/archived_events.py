"""The events of an archive, as queries list them."""

from __future__ import annotations

import collections
import uuid
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.identifiers import decode_event_id, encode_event_id, text_of_event_id
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.payload import parse_properties
from tallymark_store.archive.decoded_columns import (
    numbers_of,
    property_sets,
    read_columns,
    tagged_texts,
    text_of,
    whole_column,
    words_of,
)
from tallymark_store.archive.event_columns import ID_KINDS, OPERATIONS, VALUE_KINDS
from tallymark_store.archive.lazy_arrow import pa, pq
from tallymark_store.queries.scan.archived_rows import (
    IntArray,
)
from tallymark_store.queries.scan.equal_bytes import are_equal_to
from tallymark_store.queries.scan.event_pages import text_value

if TYPE_CHECKING:
    from tallymark_store.archive.reading import ArchiveReader, FileIndex, MappedFile, OpenedFiles, Wanted

DECODED_MAX_BYTES: Final = 32 * 1024 * 1024  # of decoded row groups that a page of events keeps
HITS: Final = 1_024  # events made in one step

_NO_OFFSETS: Final = np.empty(0, np.int64)
_EVENT_COLUMNS: Final = (
    "metric", "account", "time_ns", "append_time_ns", "value", "value_text", "value_kind", "operation", "id", "id_kind",
    "dimensions", "properties", "offset",
)  # fmt: skip


class EventsCursor:
    """Finds the first wanted events of an archive, file by file (`scan.archived_rows.ArchivedEvents`).

    Rows of a file are not in the order of offsets. So the cursor first selects wanted rows by their offsets, in the row group with
    the lowest offset first, until no further group can have a lower offset than the selected rows. Then it makes the
    events of these rows, in order.
    """

    def __init__(
        self,
        reader: ArchiveReader,
        files: OpenedFiles,
        wanted: Wanted,
        count: int,
        event_ids: Sequence[bytes],
    ) -> None:
        self.found: list[tuple[int, EventRecord]] = []
        self._reader = reader
        self._files = files
        self._wanted = wanted
        self._left = count
        self._event_ids = event_ids
        self._next_file = 0
        self._file: MappedFile | None = None
        self._opened: pq.ParquetFile | None = None
        self._index: FileIndex | None = None
        self._groups: list[int] = []  # still to select from, the group with the lowest offset last
        self._hits: IntArray = np.empty((0, 3), np.int64)  # offset, row, group; by offset
        self._made = 0  # so many of the hits are events by now
        self._is_selecting = False
        self._decoded: collections.OrderedDict[int, pa.Table] = collections.OrderedDict()
        self._decoded_bytes = 0

    def advance(self) -> bool:
        """Do a bounded piece of work; return False when everything is done."""
        self.found = []
        if self._is_selecting:
            self._select()
            return True
        if self._made < len(self._hits):
            self._make()
            return True
        if self._next_file == len(self._files) or self._left <= 0:
            self._opened = self._file = None
            self._decoded.clear()
            return False
        file = self._file = self._files[self._next_file]
        self._next_file += 1
        index = self._index = self._reader.index(file)
        groups = index.groups(*self._wanted)
        self._groups = groups[np.argsort(-index.offset_low[groups], kind="stable")].tolist()
        self._hits, self._made = self._hits[:0], 0
        self._decoded.clear()
        self._decoded_bytes = 0
        if self._groups:
            self._opened = self._reader.open(file)
            self._is_selecting = True
        return True

    def _select(self) -> None:
        """Select rows of the next row group."""
        assert self._file is not None, "a file is being looked at"
        assert self._opened is not None, "it is open"
        assert self._index is not None, "its index is known"
        group = self._groups.pop()
        wanted = self._wanted
        columns = read_columns(self._reader, self._file, self._opened, group, self._index, (), uid=wanted.uid)
        found = np.empty((columns.rows, 2), np.int64)
        choice = core.structures["event_choice"](
            account=wanted.account or 0,
            all_accounts=int(wanted.account is None),
            uid=wanted.uid or 0,
            all_metrics=int(wanted.uid is None),
            start=int(wanted.starts[0]),
            end=int(wanted.ends[0]),
            first_offset=wanted.first,
        )
        count = core.select_archived(columns.native(_NO_OFFSETS), choice, wanted.last, found)
        found = self._with_id(group, found[:count]) if self._event_ids and count else found[:count]
        hits = np.column_stack((found, np.full(len(found), group, np.int64)))
        hits = np.concatenate((self._hits, hits))
        hits = hits[hits[:, 0].argsort(kind="stable")][: self._left]
        self._hits = hits
        if self._groups and len(hits) == self._left:
            next_low = int(self._index.offset_low[self._groups[-1]])
            if next_low > int(hits[-1, 0]):
                self._groups = []
        if not self._groups:
            self._is_selecting = False
            self._left -= len(hits)

    def _with_id(self, group: int, found: IntArray) -> IntArray:
        """Return the selected rows of a row group whose ids are wanted."""
        assert self._file is not None, "a file is being looked at"
        assert self._opened is not None, "it is open"
        table, rows = self._reader.read(self._file, self._opened, group, ("id", "id_kind")), found[:, 1]
        kinds = np.broadcast_to(
            words_of(self._reader, self._file, table, "id_kind", ID_KINDS, 1), table.num_rows
        )
        data, bounds = text_of(whole_column(table, "id"))
        is_wanted = np.zeros(len(rows), np.bool_)
        for event_id in self._event_ids:
            text = text_of_event_id(decode_event_id(event_id)).encode()
            is_wanted |= (kinds[rows] == event_id[0]) & are_equal_to(
                text, data, bounds[rows], bounds[rows + 1]
            )
        return found[is_wanted]

    def _make(self) -> None:
        """Make the events of the next hits."""
        hits = self._hits[self._made : self._made + HITS]
        self._made += len(hits)
        made: list[tuple[int, EventRecord] | None] = [None] * len(hits)
        for group in np.unique(hits[:, 2]).tolist():
            places = np.flatnonzero(hits[:, 2] == group)
            table = self._table(group).take(pa.array(hits[places, 1]))
            assert self._file is not None, "hits are of a file"
            events = _events(self._reader, self._file, table)
            for place, event in zip(places.tolist(), events, strict=True):
                made[place] = event
        self.found = [event for event in made if event is not None]
        assert len(self.found) == len(hits), "each hit is a row"

    def _table(self, group: int) -> pa.Table:
        found = self._decoded.get(group)
        if found is not None:
            self._decoded.move_to_end(group)
            return found
        assert self._file is not None, "hits are of a file"
        assert self._opened is not None, "it is open"
        found = self._decoded[group] = self._reader.read(self._file, self._opened, group, _EVENT_COLUMNS)
        self._decoded_bytes += found.nbytes
        while self._decoded_bytes > DECODED_MAX_BYTES and len(self._decoded) > 1:
            self._decoded_bytes -= self._decoded.popitem(last=False)[1].nbytes
        return found


def _events(reader: ArchiveReader, file: MappedFile, table: pa.Table) -> list[tuple[int, EventRecord]]:
    """Return the events of rows, each with the bytes of its properties, id and text."""
    rows = table.num_rows
    kinds = words_of(reader, file, table, "value_kind", VALUE_KINDS, 1)
    texts, text_bounds = tagged_texts(reader, file, table, kinds)
    sets = [property_sets(reader, file, table, name) for name in ("dimensions", "properties")]
    operations = np.broadcast_to(words_of(reader, file, table, "operation", OPERATIONS, 0), rows).tolist()
    id_kinds = np.broadcast_to(words_of(reader, file, table, "id_kind", ID_KINDS, 1), rows).tolist()
    id_data, id_ends = text_of(whole_column(table, "id"))
    codes = whole_column(table, "metric").to_pylist()
    values, times, appends, offsets = (
        numbers_of(table, name).tolist() for name in ("value", "time_ns", "append_time_ns", "offset")
    )
    accounts = numbers_of(table, "account").view(np.uint64).tolist()
    of_sets = [np.broadcast_to(places, rows).tolist() for places, _, _ in sets]
    known: dict[tuple[int, int], tuple[int, dict[str, str]]] = {}
    events = []
    for row in range(rows):
        pair = (of_sets[0][row], of_sets[1][row])
        found = known.get(pair)
        if found is None:
            parts = [
                data[bounds[place, 0] : bounds[place, 1]].tobytes()
                for place, (_, data, bounds) in zip(pair, sets, strict=True)
            ]
            encoded = parts[0] or parts[1] if not (parts[0] and parts[1]) else _joined(*parts)
            found = known[pair] = (len(encoded), parse_properties(encoded))
        size, properties = found
        event_id = None
        if id_kinds[row]:
            text = id_data[id_ends[row] : id_ends[row + 1]].tobytes()
            try:
                event_id = _ID_OF[id_kinds[row] - 1](text)
            except ValueError as error:
                raise reader.damaged(file.listed, f"an id is malformed: {error}") from error
        start, end = text_bounds[row].tolist()
        events.append(
            (
                size + (len(event_id) if event_id else 0) + end - start,
                EventRecord(
                    account_id=accounts[row],
                    metric_code=codes[row],
                    value=text_value(texts[start:end].tobytes()) if start < end else values[row],
                    event_time_ns=times[row],
                    append_time_ns=appends[row],
                    operation=operations[row],
                    properties=dict(properties),
                    event_id=event_id,
                    partition=reader.partition,
                    offset=offsets[row],
                ),
            )
        )
    return events


def _joined(declared: bytes, other: bytes) -> bytes:
    """Return the property set that was split into two. Keys are in the order of their bytes."""
    entries = [*_entries(declared), *_entries(other)]
    entries.sort()
    return b"".join(entry for _, entry in entries)


def _entries(encoded: bytes) -> list[tuple[bytes, bytes]]:
    entries = []
    at = 0
    while at < len(encoded):
        key_end = at + 1 + encoded[at]
        end = key_end + 2 + int.from_bytes(encoded[key_end : key_end + 2], "little")
        entries.append((encoded[at + 1 : key_end], encoded[at:end]))
        at = end
    return entries


# By `ID_KINDS`: how a text becomes the canonical bytes of an id.
_ID_OF: Final[tuple[Callable[[bytes], bytes], ...]] = (
    lambda text: b"\x01" + text,
    lambda text: b"\x02" + bytes.fromhex(text.decode("ascii")),
    lambda text: b"\x03" + uuid.UUID(text.decode("ascii")).bytes,
    lambda text: encode_event_id(int(text)),
)
