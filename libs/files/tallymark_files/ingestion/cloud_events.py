"""Reads files of CloudEvents, such as another product's export: JSON, or a table with a column per attribute.

The events count for the metrics whose `source` names their type, and get the same ids as over HTTP. An event
that a program also sent therefore counts once.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from tallymark import AsyncClient, Event, IngestError, InvalidRequestError, MetricSchema
from tallymark.answers.entitlements import without_index
from tallymark_documents.cloud_events import CloudEvent, check, usage_of
from tallymark_documents.events import event_of
from tallymark_documents.values import decimal_decoder
from tallymark_files.cells.times import months_of
from tallymark_files.formats.json_cells import cells_in
from tallymark_files.formats.json_table import ROW_COLUMN, JsonTable
from tallymark_files.formats.tables import BadRow, Table
from tallymark_files.ingestion.load_codes import LoadCodes, check_kept
from tallymark_files.ingestion.loader import retried
from tallymark_files.ingestion.preview import MetricPreview, MonthPreview
from tallymark_files.mapping import Condition
from tallymark_files.recognition.named_columns import named_conditions
from tallymark_files.rows.row_filter import RowFilter
from tallymark_protocol.periods.zones import transitions

_ATTRIBUTES: Final = frozenset({"id", "source", "type"})
_SOME: Final = frozenset({"specversion", "subject"})  # a CloudEvent has at least one of these, too
_DATA: Final = "data"
_DATABASE_TIME: Final = re.compile(r"(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d(?:\.\d+)?)")
_WRAPPER: Final = "event"  # the member in which OpenMeter's export has each event
_BATCH: Final = 5_000
_decoder: Final = decimal_decoder(Any)
_encoder: Final = msgspec.json.Encoder(decimal_format="number")

# By type of CloudEvents the metrics that count them.
Counting = dict[str, list[MetricSchema]]


class CountedLines(NamedTuple):
    """What some lines of a file count."""

    events: list[Event]
    indexes: list[int]  # by event the index of its line
    rejected: list[BadRow]
    lines: int
    left_out: int  # lines whose types no metric counts
    text_of: Callable[[int], str]  # of the line at an index
    numbers: list[int]  # of the lines
    metrics: set[str]  # that count the types of the lines, also where a line has no value for them

    def refused(self, items: Iterable[Any]) -> list[BadRow]:
        """Return the lines that can't count, with those whose events a receipt names as rejected."""
        found = {row.line: row for row in self.rejected}
        for item in items:
            index = self.indexes[item.index]
            line = self.numbers[index]
            found.setdefault(line, BadRow(line, without_index(item.message), (self.text_of(index),)))
        return [found[line] for line in sorted(found)]


class CloudPreview(NamedTuple):
    """What a file of CloudEvents has."""

    lines: int
    types: Counter[str]
    counted: Counter[str]  # by metric


def counting_of(schemas: Iterable[MetricSchema]) -> Counting:
    """Return by type of CloudEvents the metrics that count them."""
    found: Counting = {}
    for schema in schemas:
        if schema.source is not None and schema.source.type:
            found.setdefault(schema.source.type, []).append(schema)
    return found


class _AttributeTable:
    """A table with a column for each attribute. Rejected rows are written as objects."""

    header: Sequence[str] = (ROW_COLUMN,)

    def __init__(self, table: Table) -> None:
        self._table = table

    def documents(self) -> Iterator[tuple[list[dict[str, Any]], Sequence[int], list[BadRow]]]:
        """Read the rows as objects."""
        names = self._table.names
        for rows in self._table.rows(names):
            cells = [rows.columns[name].to_pylist() for name in names]
            documents = [
                {name: cell for name, cell in zip(names, row, strict=True) if cell is not None}
                for row in zip(*cells, strict=True)
            ]
            yield documents, rows.lines, rows.bad


class CloudTable:
    """The objects of a file of CloudEvents that a filter keeps.

    Attributes:
        header: the names of a rejected row's fields.
        filtered: the number of objects that the filter excludes, once the file is read to its end.
        warnings: about the filter, likewise.
    """

    def __init__(self, objects: JsonTable | _AttributeTable, where: Sequence[Condition]) -> None:
        self.header = objects.header
        self._objects = objects
        self._where = where
        self.filtered = 0
        self.warnings: list[str] = []

    def documents(self) -> Iterator[tuple[list[dict[str, Any]], Sequence[int], list[BadRow]]]:
        """As `JsonTable.documents`. Raises InvalidRequestError at the end if the filter keeps no object."""
        row_filter = RowFilter(self._where)
        for documents, lines, bad in self._objects.documents():
            columns = {one.column: cells_in(documents, one.column) for one in self._where}
            is_kept = row_filter.keeps(columns, len(documents))
            if row_filter.count(is_kept):
                yield list(compress(documents, is_kept)), list(compress(lines, is_kept)), bad
            else:
                yield documents, lines, bad
        self.filtered, self.warnings = row_filter.excluded, row_filter.finish()


def cloud_table(table: Table, where: Sequence[str] = ()) -> CloudTable | None:
    """Return a table whose first row is a CloudEvent, with the conditions `where`; None for any other.

    Raises:
        InvalidRequestError: a condition or the choice of a list can't apply.
    """
    if not isinstance(table, JsonTable) and not _has_attributes(table.names):
        return None
    found = table if isinstance(table, JsonTable) else _AttributeTable(table)
    documents, _, _ = next(found.documents(), ([], [], []))
    if not documents or _event_in(documents[0]) is None:
        return None
    if isinstance(table, JsonTable) and table.is_unfolded:
        raise InvalidRequestError(
            f"--rows: the file has CloudEvents, and each is one event, whatever {table.list_name} holds: "
            "leave the option out"
        )
    return CloudTable(found, named_conditions(table, where, can_search=True))


def preview_types(table: CloudTable, counting: Counting) -> CloudPreview:
    """Return how many events of each type a file has, and for which metrics they count."""
    types: Counter[str] = Counter()
    counted: Counter[str] = Counter()
    lines = 0
    for documents, _, bad in table.documents():
        lines += len(documents) + len(bad)
        for document in documents:
            kind = str((_event_in(document) or {}).get("type", ""))
            types[kind] += 1
            counted.update(schema.code for schema in counting.get(kind, ()))
    return CloudPreview(lines, types, counted)


def counted_lines(table: CloudTable, counting: Counting) -> Iterator[CountedLines]:
    """Yield what a file's lines count, some lines at a time."""
    for documents, numbers, bad in table.documents():
        for first in range(0, len(documents), _BATCH):
            part = documents[first : first + _BATCH]
            yield _counted(part, list(numbers[first : first + _BATCH]), counting)
        if bad:
            yield CountedLines([], [], bad, len(bad), 0, str, [], set())


def _event_in(document: dict[str, Any]) -> dict[str, Any] | None:
    """Return a line's CloudEvent: bare, wrapped as in OpenMeter's API, or as a row of a database."""
    for found in (document, document.get(_WRAPPER)):
        if isinstance(found, dict) and _has_attributes(found):
            return _from_database(found)
    return None


def _has_attributes(names: Iterable[str]) -> bool:
    return _ATTRIBUTES.issubset(names) and not _SOME.isdisjoint(names)


def _from_database(event: dict[str, Any]) -> dict[str, Any]:
    """Return an event whose data may be JSON as text, and whose time may lack the zone, which is UTC then."""
    time = _DATABASE_TIME.fullmatch(str(event.get("time")))
    if time is not None:
        event = {**event, "time": f"{time[1]}T{time[2]}Z"}
    if isinstance(event.get(_DATA), str):
        try:
            event = {**event, _DATA: _decoder.decode(event[_DATA])}
        except msgspec.DecodeError:
            return event
    return event


def _counted(documents: list[dict[str, Any]], numbers: list[int], counting: Counting) -> CountedLines:
    events: list[Event] = []
    indexes: list[int] = []
    rejected: list[BadRow] = []
    left_out = 0
    metrics: set[str] = set()

    def text_of(index: int) -> str:
        return _encoder.encode(documents[index]).decode()

    for index, document in enumerate(documents):
        found = _event_in(document)
        try:
            if found is None:
                raise InvalidRequestError("not a CloudEvent: it needs specversion, id, source and type")
            event = msgspec.convert(found, CloudEvent)
            schemas = counting.get(event.type, ())
            if schemas:
                check(event)
        except (InvalidRequestError, msgspec.ValidationError) as error:
            rejected.append(BadRow(numbers[index], str(error), (text_of(index),)))
            continue
        left_out += not schemas
        metrics.update(schema.code for schema in schemas)
        wrong = ""
        for schema in schemas:
            try:
                usage = usage_of(event, schema)
                events.append(event_of(usage, schema, str(usage.id)))
            except InvalidRequestError as error:
                wrong = wrong or str(error)  # the event still counts for the other metrics, as over HTTP
            else:
                indexes.append(index)
        if wrong:
            rejected.append(BadRow(numbers[index], wrong, (text_of(index),)))
    return CountedLines(events, indexes, rejected, len(documents), left_out, text_of, numbers, metrics)


def check_loads(schemas: Iterable[MetricSchema]) -> None:
    """Refuse loads for a file whose events count for some metrics.

    Raises InvalidRequestError where a metric can't have loads.
    """
    for schema in schemas:
        if schema.aggregation.counts_distinct:
            raise InvalidRequestError(
                f"the file's events also count for {schema.code!r}, which counts distinct values and has no "
                "loads: load the file without a load"
            )


class StoredLines(NamedTuple):
    """What became of some lines."""

    stored: int  # events
    duplicates: int
    differing: int  # of the duplicates, events that the file has with another value, time or property
    refused: list[BadRow]


async def store_lines(client: AsyncClient, lines: CountedLines, codes: LoadCodes | None) -> StoredLines:
    """Store what some lines count, in loads if `codes` is given.

    Raises:
        IngestError: some events are unresolved after several tries. Loading the file again stores each event
            once.
    """
    events = lines.events
    if not events:
        return StoredLines(0, 0, 0, lines.refused(()))
    if codes is not None:
        found = {code: await codes.code_of(code) for code in {event.metric_code for event in events}}
        events = [msgspec.structs.replace(event, metric_code=found[event.metric_code]) for event in events]
    try:
        receipt = await client.ingest(events)
    except IngestError as error:
        receipt = await retried(error)
    if codes is not None:
        check_kept(receipt.rejected)
    # OpenMeter drops a repeat, whatever its content, and its exports have shorter times than the events that
    # programs sent.
    duplicates = receipt.n_duplicates + receipt.n_conflicts
    return StoredLines(receipt.n_stored, duplicates, receipt.n_conflicts, lines.refused(receipt.rejected))


def add_months(
    found: dict[str, MetricPreview], events: list[Event], schemas: Mapping[str, MetricSchema]
) -> None:
    """Add events to what metrics have by month."""
    for code in {event.metric_code for event in events}:
        schema = schemas[code]
        chosen = [event for event in events if event.metric_code == code]
        look = found.setdefault(code, MetricPreview())
        look.events += len(chosen)
        times = np.array([-1 if event.timestamp is None else event.timestamp for event in chosen], np.int64)
        numbers = np.where(times < 0, -1, months_of(times, transitions(schema.time_zone)))
        for event, number in zip(chosen, numbers.tolist(), strict=True):
            month = look.months.setdefault(
                "" if number < 0 else str(np.datetime64(number, "M")), MonthPreview()
            )
            month.events += 1
            if schema.aggregation.subtracts:
                month.total += int(event.value) if schema.aggregation.has_values else 1
