"""Reads JSON as a table: one object per line, an array, or a document that contains a list.

Each member of the objects is a column, including nested members: `usage.tokens`. A list of key-value pairs, the form in which
cloud providers write labels, is read like an object: `labels.env`. The entries of any other list of objects become rows:
`measurements.value`.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from decimal import Decimal, InvalidOperation
from itertools import islice
from operator import itemgetter, methodcaller
from typing import Any, Final, NamedTuple

import ijson
import msgspec
import pyarrow as pa

from tallymark_files.cells.columns import MISSING_TEXTS, UnclearError
from tallymark_files.formats.csv_table import CUT, REJECTED_COLUMNS, CsvTable, Opener
from tallymark_files.formats.json_lists import (
    DEPTH_MAX,
    find_lists,
    has_lists,
    is_labels,
    is_number,
    list_among,
    spread,
)
from tallymark_files.formats.tables import KEYS, SAMPLE_ROWS, BadRow, Rows, column_of, is_within
from tallymark_files.presets import ANY
from tallymark_files.streams.blocks import end_of_lines, pieces
from tallymark_files.streams.compression import BLOCK_BYTES, UNPACKING_ERRORS
from tallymark_protocol.errors import InvalidRequestError

ROW_COLUMN: Final = "row"  # of a file of rejected rows, with each object's text
_OBJECTS: Final = 20_000  # of a document, taken together
_FOUND_MAX: Final = 500  # columns
_PARTS: Final = 2_000  # of a document, looked at together
_PLACE_CHARACTERS_MAX: Final = 10_000
_PLACES_MAX: Final = 100_000  # in a document, where values are
_FIRST_LINES: Final = 20  # that show whether a file has one object a line
_COMMENT = re.compile(rb"\s*(#|//|--|/\*.*\*/\s*$)")
_DOCUMENT = re.compile(rb"\s*(\{\s*(\"|$)|\[\s*(\{|$))")  # the first line of a document
_JSON_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, InvalidOperation, RecursionError)


class _Objects(NamedTuple):
    """Objects that follow each other."""

    documents: list[dict[str, Any]]
    lines: Sequence[int]
    bad: list[BadRow]
    data: bytes = b""  # the lines that have them, if each has one


class JsonTable:
    """Rows of JSON objects.

    Args:
        objects: reads the file from its start.
        first: the objects at its start.

    Attributes:
        sample: the first rows.
        key_members: in a table with a row for each key of an object, the columns that belong to one key.
    """

    header: Sequence[str] = (ROW_COLUMN,)
    has_all_names = False
    zone: str | None = None

    def __init__(self, objects: Callable[[], Iterator[_Objects]], first: _Objects) -> None:
        self.doubt: UnclearError | None = None
        self._objects = objects
        self.list_name, self.other_list = find_lists(first.documents[:SAMPLE_ROWS])
        self._first = self._spread(
            _Objects(first.documents[:SAMPLE_ROWS], first.lines[:SAMPLE_ROWS], first.bad[:SAMPLE_ROWS])
        )
        found: dict[str, bool] = {}
        for document in self._first.documents:
            for name, value in _members(document):
                if len(found) < _FOUND_MAX or name in found:
                    found[name] = found.get(name, False) or isinstance(value, Decimal)
        self.names = [name for name in found if name != self.list_name]
        self._rounded = found
        self.sample = self._first.documents
        self.key_members: set[str] = set()

    def expanded(self, rows_of: Callable[[dict[str, Any]], Iterable[dict[str, Any]]]) -> JsonTable:
        """Return a table in which each row of this table is several rows."""

        def expand(objects: _Objects) -> Iterator[_Objects]:
            rows = (
                (row, line)
                for document, line in zip(objects.documents, objects.lines, strict=True)
                for row in rows_of(document)
            )
            bad = objects.bad
            while (part := list(islice(rows, _OBJECTS))) or bad:
                yield _Objects([row for row, _ in part], [line for _, line in part], bad)
                bad = []

        table = JsonTable(
            lambda: (part for objects in self._objects() for part in expand(self._spread(objects))),
            next(expand(self._first)),
        )
        table.doubt = self.doubt
        return table

    def documents(self) -> Iterator[tuple[list[dict[str, Any]], Sequence[int], list[BadRow]]]:
        """Read the file's objects: some at a time, with the line of each, and the lines that have none."""
        for objects in self._objects():
            yield objects.documents, objects.lines, objects.bad

    def late_names(self) -> list[str]:
        """As `Table`: members of the objects themselves."""
        found: dict[str, None] = {}
        for objects in self._objects():
            if len(found) < _FOUND_MAX:
                found |= dict.fromkeys(
                    key for key in set().union(*objects.documents) if key not in self._rounded
                )
        return sorted(found)

    def has_points(self, name: str) -> bool:
        """As `Table`: numbers of JSON have no other sign."""
        return self._rounded.get(name, True)

    def is_rounded(self, name: str) -> bool:
        """As `Table`: JSON has numbers as programs print their doubles."""
        return self._rounded.get(name, True)

    def rows(self, wanted: Collection[str]) -> Iterator[Rows]:
        """As `Table`."""
        getters = {name: _getter(name) for name in wanted}
        has_entries = any(is_within(name, self.list_name) for name in wanted)
        for objects in self._objects():
            yield _rows_of(self._spread(objects) if has_entries else objects, getters)

    def first_rows(self, more: Collection[str] = ()) -> Rows:
        """As `Table`."""
        # By name: objects have their members in any order, and what is recognised must not depend on it.
        return _rows_of(self._first, {name: _getter(name) for name in sorted({*self.names, *more})})

    def _spread(self, objects: _Objects) -> _Objects:
        """Return each entry of the list as an object."""
        if not self.list_name:
            return objects
        documents, places = spread(objects.documents, self.list_name)
        return _Objects(documents, [objects.lines[place] for place in places], objects.bad)


def _rows_of(objects: _Objects, getters: Mapping[str, Callable[[dict[str, Any]], Any]]) -> Rows:
    documents = objects.documents

    def fields_of(places: Collection[int]) -> dict[int, Sequence[str]]:
        if objects.data:
            texts = objects.data.split(b"\n")
            return {place: (texts[place].strip().decode("utf-8", "surrogateescape"),) for place in places}
        texts_of = {place: _encoded(documents[place]) for place in places}
        return {place: () if text is None else (text,) for place, text in texts_of.items()}

    columns = {name: _column([get(document) for document in documents]) for name, get in getters.items()}
    return Rows(columns, objects.lines, objects.bad, fields_of, kind="json")


_encoder = msgspec.json.Encoder(decimal_format="number")
# Decimals keep every digit; floats would not.
_decoder = msgspec.json.Decoder(dict[str, Any], float_hook=Decimal)


def json_table(
    opener: Opener,
    head: bytes,
    doubt: UnclearError | None = None,
    *,
    can_search: bool = True,
    **growing: Callable[[], bool],
) -> JsonTable:
    """Return the table of a JSON file.

    Args:
        opener: opens the file as UTF-8, at its start.
        head: its first bytes.
        doubt: why the encoding may be wrong.
        can_search: whether the file can be read again.
        growing: `is_waiting` and `may_be_cut`, as for `pieces`.

    Raises:
        InvalidRequestError: the file has no objects.
    """
    objects: Callable[[], Iterator[_Objects]]
    if has_lines(head):

        def objects() -> Iterator[_Objects]:
            return _of_lines(opener, growing)

        first = _decoded(head, 1)
    else:
        if _COMMENT.match(head):
            line = head.count(b"\n", 0, len(head) - len(head.lstrip())) + 1
            raise InvalidRequestError(
                f"line {line} is a comment, which a JSON document can't have: remove it"
            )
        place = _place_of_objects(head, opener, can_search=can_search)

        def objects() -> Iterator[_Objects]:
            return _of_document(opener, place)

        try:
            first = next(objects())
        except StopIteration:
            raise InvalidRequestError("the file has no JSON objects") from None
    table = JsonTable(objects, first)
    table.doubt = doubt
    return table


def rejected_objects(table: CsvTable) -> JsonTable:
    """Return the table of a file of rejected JSON rows."""

    def objects() -> Iterator[_Objects]:
        for rows in table.rows([ROW_COLUMN]):
            documents, lines, bad = [], [], [*rows.bad]
            for line, text in zip(rows.lines, rows.columns[ROW_COLUMN].to_pylist(), strict=True):
                found = _decoded((text or "").encode("utf-8", "surrogateescape"), line)
                documents += found.documents
                lines += [line] * len(found.documents)
                bad += found.bad
            yield _Objects(documents, lines, bad)

    return JsonTable(objects, next(objects(), _Objects([], [], [])))


def is_rejected_json(head: bytes) -> bool:
    """Return whether a file begins as a file of rejected JSON rows does."""
    names = ",".join((*REJECTED_COLUMNS, ROW_COLUMN)).encode()
    return re.match(names + rb"(,rejected_options)?\r?\n", head) is not None


def is_json(head: bytes) -> bool:
    """Return whether a file begins as JSON does, also below comments or a damaged line."""
    if head.lstrip()[:1] in {b"{", b"["}:
        return True
    lines = _first_lines(head)
    return bool(lines) and (_DOCUMENT.match(lines[0]) is not None or _are_objects(lines[1:]))


def has_lines(head: bytes) -> bool:
    """Return whether a file has one object a line. Its first line may be as wrong as any other."""
    lines = _first_lines(head)
    # A document of one line that has all events in a list is no event itself.
    has_others = len(lines) > 1 and lines[1].startswith(b"{")
    try:
        return bool(lines) and (not has_lists(_decoder.decode(lines[0])) or has_others)
    except RecursionError:
        return False  # the parser of documents takes deeper objects
    except _JSON_ERRORS:
        return _are_objects(lines[1:])


def _first_lines(head: bytes) -> list[bytes]:
    """Return a file's first lines, without empty lines and comments."""
    lines = (line.strip() for line in io.BytesIO(head))
    return list(islice((line for line in lines if line and not _COMMENT.match(line)), _FIRST_LINES))


def _are_objects(lines: Sequence[bytes]) -> bool:
    """Return whether most lines have the braces of an object. Within a document, commas and brackets lie between objects."""
    objects = sum(
        line[:1] + line[-1:] == b"{}"
        and _DOCUMENT.match(line) is not None
        and (line.count(b"{"), line.count(b"[")) == (line.count(b"}"), line.count(b"]"))
        for line in lines
    )
    return 2 * objects >= len(lines) > 0 and not any(
        line.startswith((b",", b"]", b"}")) or line.endswith(b"},") for line in lines
    )


def _of_lines(opener: Opener, growing: Mapping[str, Callable[[], bool]]) -> Iterator[_Objects]:
    with opener() as stream:
        for data, line in pieces(stream, 1, end_of_lines, **growing):
            yield _decoded(data, line) if data is not None else _Objects([], [], [BadRow(line, CUT, ())])


def _decoded(data: bytes, line: int) -> _Objects:
    """Return the objects of lines; the fast way needs an object in each."""
    try:
        documents = _decoder.decode_lines(data)
        if len(documents) == data.count(b"\n") + (not data.endswith(b"\n")):
            return _Objects(documents, range(line, line + len(documents)), [], data)
    except _JSON_ERRORS:
        pass
    documents, lines, bad = [], [], []
    for number, text in enumerate(data.split(b"\n"), line):
        if not text.strip() or _COMMENT.match(text):
            continue
        try:
            documents.append(_decoder.decode(text))
            lines.append(number)
        except _JSON_ERRORS as error:
            bad.append(
                BadRow(
                    number,
                    f"not a JSON object: {error!s:.200}",
                    (text.strip().decode("utf-8", "surrogateescape"),),
                )
            )
    return _Objects(documents, lines, bad)


def _place_of_objects(head: bytes, opener: Opener, *, can_search: bool) -> str:
    """Return where a document's events are, as ijson names places: a list of objects, or the document itself."""
    if head.lstrip().startswith(b"["):
        return "item"
    found: set[tuple[str, str]] = set()
    with opener() if can_search else nullcontext(io.BytesIO(head)) as stream:
        parts = map(itemgetter(0, 1), ijson.parse(stream, multiple_values=True, buf_size=BLOCK_BYTES))
        try:
            while part := set(islice(parts, _PARTS)):
                found |= part
                if any(len(place) > _PLACE_CHARACTERS_MAX for place, _ in part):
                    raise InvalidRequestError("the file's objects are nested deeper than usage data can be")
                if len(found) > _PLACES_MAX:
                    break
        except (
            ijson.JSONError,
            *UNPACKING_ERRORS,
        ) as error:  # the head may end anywhere, and a file is read up to its damage
            if not found:
                raise InvalidRequestError(f"the file is not JSON: {_first_line(error)}") from None
    return list_among(found)


def _first_line(error: Exception) -> str:
    """Return what a parser says is wrong, without its drawing of the place. Parsers give text or bytes."""
    text = error.args[0] if error.args else ""
    shown = text.decode(errors="replace") if isinstance(text, bytes) else str(text)
    return next(iter(shown.splitlines()), "")[:200]


def _of_document(opener: Opener, place: str) -> Iterator[_Objects]:
    with opener() as stream:
        count = 0
        items = ijson.items(stream, place, multiple_values=True, buf_size=BLOCK_BYTES)
        while True:
            documents: list[dict[str, Any]] = []
            bad: list[BadRow] = []
            lines: list[int] = []
            failure: Exception | None = None
            try:
                for item in islice(items, _OBJECTS):
                    count += 1
                    if isinstance(item, dict):
                        documents.append(item)
                        lines.append(count)
                    else:
                        bad.append(BadRow(count, "not a JSON object", (_encoded(item) or "",)))
            except (ijson.JSONError, *UNPACKING_ERRORS) as error:
                failure = error
            if documents or bad:
                yield _Objects(documents, lines, bad)
            if failure is not None:
                raise InvalidRequestError(
                    f"the file can't be read after object {count:,}: {failure!s:.200}"
                ) from failure
            if not documents and not bad:
                return


def _members(document: Mapping[str, Any], begin: str = "", depth: int = 0) -> Iterator[tuple[str, Any]]:
    """Yield the columns of an object, and its cells."""
    for key, value in document.items():
        name = f"{begin}{key}"
        if isinstance(value, list) and is_labels(value):
            value = {item["key"]: item.get("value") for item in value}
        if isinstance(value, dict) and depth < DEPTH_MAX:
            yield from _members(value, f"{name}.", depth + 1)
        elif not isinstance(value, list):
            yield name, value


def _getter(name: str) -> Callable[[dict[str, Any]], Any]:
    """Return a function that takes a column's cell from an object.

    `x.*` is the key of a row that was made of a key; or the only number in the object `x`; or else the object itself, which is no value.
    """
    if name.endswith(ANY):
        get_object = _getter(name.removesuffix(ANY))

        def get_number(document: dict[str, Any]) -> Any:
            found = get_object(document)
            if isinstance(found, dict) and KEYS in found:
                return found[KEYS]
            numbers = (
                [value for value in found.values() if is_number(value)] if isinstance(found, dict) else []
            )
            return numbers[0] if len(numbers) == 1 else found or None

        return get_number
    if "." not in name:
        return methodcaller("get", name)
    parts = name.split(".")

    def get(document: Any) -> Any:
        if name in document:
            return document[name]
        for part in parts:
            if isinstance(document, list):
                document = next(
                    (
                        item.get("value")
                        for item in document
                        if isinstance(item, dict) and item.get("key") == part
                    ),
                    None,
                )
            else:
                document = document.get(part) if isinstance(document, dict) else None
        return document

    return get


def _column(values: list[Any]) -> pa.Array:
    """Return members as texts. Whole columns of texts or numbers take the fast way."""
    kinds = set(map(type, values)) - {type(None)}
    if kinds == {int}:
        try:
            return pa.array(values, pa.int64()).cast(pa.string())
        except (OverflowError, pa.ArrowInvalid):
            pass
    if not kinds <= {str}:
        values = list(map(_text, values))
    elif any(text in values for text in MISSING_TEXTS):
        values = [None if value in MISSING_TEXTS else value for value in values]
    return column_of(values)


def _text(value: Any) -> str | None:
    if value is None or value in MISSING_TEXTS:
        return None
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | Decimal):
        return str(value)
    return _encoded(value)


def _encoded(value: Any) -> str | None:
    """Return an object or a list as text; None if it is nested too deep for that, as no usage is."""
    try:
        return _encoder.encode(value).decode()
    except RecursionError:
        return None
