"""Lists the events of an archive for queries."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.values.identifiers import decode_event_id, encode_event_id, text_of_event_id
from tallymark_store.archive.reader import OpenedFiles, RowGroups
from tallymark_store.queries.scan.archived_rows import IntArray, Wanted
from tallymark_store.queries.scan.equal_bytes import are_equal_to
from tallymark_store.queries.scan.event_pages import decode_text_value

HITS: Final = 1_024  # matching rows decoded per step

_NO_OFFSETS: Final = np.empty(0, np.int64)
_NO_HITS: Final = np.empty((0, 3), np.int64)
_NUMBERS: Final = (
    "metric", "time_ns", "append_time_ns", "value", "value_kind", "operation", "id_kind", "dimensions",
    "properties", "offset",
)  # fmt: skip
_EVENT_COLUMNS: Final = (*_NUMBERS, "account", "value_text", "id", "partition")


class EventsCursor:
    """Lists the first matching events of an archive in offset order, file by file.

    A file's rows aren't sorted by offset. The cursor therefore first selects the matching rows, starting with
    the row group that has the lowest offset, until no remaining group can have a lower offset than the
    selected rows. Then it decodes those rows to events, in order. It implements
    `queries.scan.archived_rows.ArchivedEvents`.
    """

    def __init__(self, files: OpenedFiles, wanted: Wanted, count: int, event_ids: Sequence[bytes]) -> None:
        self.found: list[tuple[int, EventRecord]] = []
        self._files = files
        self._wanted = wanted
        self._choice = core.structures["event_filter"](
            account=wanted.account or 0,
            all_accounts=int(wanted.account is None),
            uid=wanted.uid or 0,
            all_metrics=int(wanted.uid is None),
            start=int(wanted.starts[0]),
            end=int(wanted.ends[0]),
            first_offset=wanted.first,
        )
        self._left = count
        self._event_ids = event_ids
        self._next_file = 0
        self._file: RowGroups | None = None
        self._groups: list[int] = []  # row groups yet to search; the lowest offset comes last
        # The selected rows that aren't decoded yet, as (offset, row, row group), sorted by offset.
        self._hits: IntArray = _NO_HITS

    def advance(self) -> bool:
        """Do one bounded step of work. Return False when the listing is complete."""
        self.found = []
        if self._file is not None and self._groups:
            self._select_next_rows(self._file)
        elif self._file is not None and len(self._hits):
            self._decode_next_rows(self._file)
        elif self._next_file < len(self._files) and self._left > 0:
            self._file = self._files.open(self._next_file)
            self._next_file += 1
            lows = self._file.index.offset_low
            self._groups = sorted(
                self._file.index.matching_row_groups(*self._wanted), key=lambda group: -lows[group]
            )
        else:
            self._file = None
        return self._file is not None

    def _select_next_rows(self, file: RowGroups) -> None:
        """Select the matching rows of the next row group."""
        group = self._groups.pop()
        columns = file.columns(group, (), has_uids=self._wanted.uid is not None)
        found = np.empty((columns.rows, 2), np.int64)
        count = core.select_archived(columns.native(_NO_OFFSETS), self._choice, self._wanted.last, found)
        found = self._filter_by_id(file, group, found[:count]) if self._event_ids and count else found[:count]
        if len(found):
            earlier = len(self._hits)
            hits = np.empty((earlier + len(found), 3), np.int64)
            hits[:earlier], hits[earlier:, :2], hits[earlier:, 2] = self._hits, found, group
            self._hits = hits[hits[:, 0].argsort()[: self._left]]
        is_full = len(self._hits) == self._left
        if self._groups and is_full and file.index.offset_low[self._groups[-1]] > self._hits[-1, 0]:
            self._groups = []
        if not self._groups:
            self._left -= len(self._hits)

    def _filter_by_id(self, file: RowGroups, group: int, found: IntArray) -> IntArray:
        """Narrow a row group's selected rows to those that have one of the requested event ids."""
        decoded, rows = file.decoded(group, ("id", "id_kind")), found[:, 1]
        kinds, ids = decoded.values_at("id_kind", rows), decoded.texts["id"]
        starts, ends = ids.bounds.take(rows, axis=0, mode="clip").T
        is_wanted = np.zeros(len(rows), np.bool_)
        for event_id in self._event_ids:
            text = text_of_event_id(decode_event_id(event_id)).encode()
            is_wanted |= (kinds == event_id[0]) & are_equal_to(text, ids.data, starts, ends)
        return found[is_wanted]

    def _decode_next_rows(self, file: RowGroups) -> None:
        """Decode the next selected rows to events."""
        hits, self._hits = self._hits[:HITS], self._hits[HITS:]
        groups = hits[:, 2]
        for group in set(groups.tolist()):
            self.found += _decode_events(file, group, hits[groups == group, 1])
        self.found.sort(key=lambda found: found[1].offset)


def _decode_events(file: RowGroups, group: int, rows: IntArray) -> list[tuple[int, EventRecord]]:
    """Decode rows of a row group to events, each with the size of its properties, id and text value."""
    # Later steps and the next page may need this group again.
    decoded = file.decoded(group, _EVENT_COLUMNS, keeps=True)
    texts = decoded.texts
    accounts = decoded.values_at("account", rows).view(np.uint64).tolist()
    numbers = [decoded.values_at(name, rows).tolist() for name in _NUMBERS]
    codes: dict[int, str] = {}
    sets: dict[tuple[int, int], tuple[int, dict[str, str]]] = {}
    events = []
    # An event from before a move carries the partition that first stored it, not the file's partition.
    partitions = decoded.values_at("partition", rows).tolist()
    for row, account, partition, *fields in zip(rows.tolist(), accounts, partitions, *numbers, strict=True):
        metric, time_ns, append_ns, value, value_kind, operation, id_kind, declared, other, offset = fields
        if metric not in codes:
            codes[metric] = texts["metric"].at(metric).decode()
        if (declared, other) not in sets:
            encoded = _merge_property_sets(texts["dimensions"].at(declared), texts["properties"].at(other))
            sets[declared, other] = len(encoded), parse_properties(encoded)
        size, properties = sets[declared, other]
        event_id = None
        if id_kind:
            try:
                event_id = _ID_ENCODERS[id_kind - 1](texts["id"].at(row))
            except (ValueError, IndexError) as error:
                raise file.file.damage(f"an id is malformed: {error}") from error
            size += len(event_id)
        if value_kind:
            text = texts["value_text"].at(row)
            value, size = decode_text_value(text), size + len(text)
        event = EventRecord(
            account_id=account,
            metric_code=codes[metric],
            value=value,
            event_time_ns=time_ns,
            append_time_ns=append_ns,
            operation=operation,
            properties=dict(properties),
            event_id=event_id,
            partition=partition,
            offset=offset,
        )
        events.append((size, event))
    return events


def _merge_property_sets(declared: bytes, other: bytes) -> bytes:
    """Recombine a property set from the columns `dimensions` and `properties`, sorted by key bytes."""
    if not declared or not other:
        return declared or other
    entries = [*_split_property_set(declared), *_split_property_set(other)]
    entries.sort()
    return b"".join(entry for _, entry in entries)


def _split_property_set(encoded: bytes) -> list[tuple[bytes, bytes]]:
    entries = []
    at = 0
    while at < len(encoded):
        key_end = at + 1 + encoded[at]
        end = key_end + 2 + int.from_bytes(encoded[key_end : key_end + 2], "little")
        entries.append((encoded[at + 1 : key_end], encoded[at:end]))
        at = end
    return entries


# For each of `ID_KINDS`: converts an id's text in the file to its canonical bytes.
_ID_ENCODERS: Final[tuple[Callable[[bytes], bytes], ...]] = (
    lambda text: b"\x01" + text,
    lambda text: b"\x02" + bytes.fromhex(text.decode("ascii")),
    lambda text: b"\x03" + uuid.UUID(text.decode("ascii")).bytes,
    lambda text: encode_event_id(int(text)),
)
