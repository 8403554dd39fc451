"""Reads JSON as a table: one object per line, an array, or a document that contains a list.

Each member of the objects is a column, including nested members: `usage.tokens`. A list of key-value pairs,
the form in which cloud providers write labels, is read like an object: `labels.env`. The entries of any other
list of objects become rows: `measurements.value`. The positions of an array are columns: `values[0]`.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from decimal import Decimal, InvalidOperation
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

import ijson
import msgspec

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.csv_table import CUT, REJECTED_COLUMNS, CsvTable, Opener
from tallymark_files.formats.json_cells import encoded, getter_of, members_of, texts_of
from tallymark_files.formats.json_lists import (
    ENTRIES_SAMPLED,
    find_lists,
    has_lists,
    is_array,
    is_point,
    list_among,
    lists_in,
    no_such_list,
    spread,
)
from tallymark_files.formats.spaced_logs import begins_with_time
from tallymark_files.formats.tables import SAMPLE_ROWS, BadRow, Rows, Table, is_within
from tallymark_files.streams.blocks import end_of_lines, pieces
from tallymark_files.streams.compression import BLOCK_BYTES, UNPACKING_ERRORS
from tallymark_protocol.errors import InvalidRequestError

ROW_COLUMN: Final = "row"  # of a file of rejected rows, with each object's text
_OBJECTS: Final = 20_000  # of a document, taken together
_FOUND_MAX: Final = 500  # columns
_UNFOLDED_ROWS: Final = 5 * SAMPLE_ROWS  # that show the columns of an unfolded list
_ARRAYS: Final = "values"  # the name of the entries of a document that is a list of arrays
_PARTS: Final = 2_000  # of a document, looked at together
_PREFIX_CHARACTERS_MAX: Final = 10_000
_PREFIXES_MAX: Final = 100_000  # in a document, where values are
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


class JsonTable(Table):
    """Rows of JSON objects.

    Args:
        objects: reads the file from its start.
        first: the objects at its start.
        unfolds: the list whose entries are the rows, whatever columns are read; None: see `Table.list_name`.

    Attributes:
        objects: the first objects, with their lists.
        is_unfolded: whether `unfolds` names the list.
        positions: the columns that are positions in arrays. They are among `names` only if the list is
            unfolded.
        sample: the first rows.
        key_members: in a table with a row for each key of an object, the columns that belong to one key.
    """

    header = (ROW_COLUMN,)
    has_all_names = False

    def __init__(
        self, objects: Callable[[], Iterator[_Objects]], first: _Objects, unfolds: str | None = None
    ) -> None:
        self._objects = objects
        self._start = _Objects(
            first.documents[:SAMPLE_ROWS], first.lines[:SAMPLE_ROWS], first.bad[:SAMPLE_ROWS]
        )
        self.objects = self._start.documents
        self.is_unfolded = unfolds is not None
        self.list_name, self.other_list = find_lists(self.objects) if unfolds is None else (unfolds, "")
        self._first = self._spread(self._start, is_sample=self.is_unfolded)
        found: dict[str, bool] = {}
        positions: dict[str, bool] = {}
        for document in self._first.documents:
            for name, value, is_position in members_of(document):
                known = positions if is_position else found
                if len(known) < _FOUND_MAX or name in known:
                    known[name] = known.get(name, False) or isinstance(value, Decimal)
        self.positions = list(positions)
        if self.is_unfolded:
            found |= positions
        self.names = [name for name in found if name != self.list_name]
        self._rounded = found
        self.sample = self._first.documents
        self.key_members: set[str] = set()

    def unfolded(self, list_name: str) -> JsonTable:
        """Return a table with a row for each entry of a list, which may lie in the entries of other lists."""
        table = JsonTable(self._objects, self._start, list_name)
        table.doubt = self.doubt
        return table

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
        getters = {name: getter_of(name) for name in wanted}
        has_entries = self.is_unfolded or any(is_within(name, self.list_name) for name in wanted)
        for objects in self._objects():
            yield _rows_of(self._spread(objects) if has_entries else objects, getters)

    def first_rows(self, more: Collection[str] = ()) -> Rows:
        """As `Table`."""
        # By name: objects have their members in any order, and what is recognised must not depend on it.
        return _rows_of(self._first, {name: getter_of(name) for name in sorted({*self.names, *more})})

    def _spread(self, objects: _Objects, *, is_sample: bool = False) -> _Objects:
        """Return each entry of the list as an object. A sample has only the first entries of each list."""
        if not self.list_name:
            return objects
        parts, most = self.list_name.split("."), ENTRIES_SAMPLED if is_sample else None
        documents: list[dict[str, Any]] = []
        lines: list[int] = []
        for document, line in zip(objects.documents, objects.lines, strict=True):
            rows = spread(document, parts, keeps_empty=not self.is_unfolded, entries_max=most)
            documents += rows
            lines += [line] * len(rows)
            if is_sample and len(documents) >= _UNFOLDED_ROWS:
                break
        return _Objects(documents, lines, objects.bad)


def _rows_of(objects: _Objects, getters: Mapping[str, Callable[[dict[str, Any]], Any]]) -> Rows:
    documents = objects.documents

    def fields_of(indexes: Collection[int]) -> dict[int, Sequence[str]]:
        if objects.data:
            texts = objects.data.split(b"\n")
            return {index: (texts[index].strip().decode("utf-8", "surrogateescape"),) for index in indexes}
        written = {index: encoded(documents[index]) for index in indexes}
        return {index: () if text is None else (text,) for index, text in written.items()}

    columns = {name: texts_of([get(document) for document in documents]) for name, get in getters.items()}
    return Rows(columns, objects.lines, objects.bad, fields_of, kind="json")


# Decimals keep every digit; floats would not.
_decoder = msgspec.json.Decoder(dict[str, Any], float_hook=Decimal)


def json_table(
    opener: Opener,
    head: bytes,
    doubt: UnclearError | None = None,
    *,
    can_search: bool = True,
    rows: str | None = None,
    **growing: Callable[[], bool],
) -> JsonTable:
    """Return the table of a JSON file.

    Args:
        opener: opens the file as UTF-8, at its start.
        head: its first bytes.
        doubt: why the encoding may be wrong.
        can_search: whether the file can be read again.
        rows: the list whose entries are the rows; None: it is detected.
        growing: `is_waiting` and `may_be_cut`, as for `pieces`.

    Raises:
        UnclearError: a document has several lists.
        InvalidRequestError: the file has no objects, or no such list.
    """
    inner = rows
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
        prefix, inner = _prefix_of_objects(head, opener, rows, can_search=can_search)

        def objects() -> Iterator[_Objects]:
            return _of_document(opener, prefix)

        try:
            first = next(objects())
        except StopIteration:
            raise InvalidRequestError("the file has no JSON objects") from None
    table = JsonTable(objects, first)
    table.doubt = doubt
    if rows is None or inner is None:
        return table
    if inner not in (lists := lists_in(table.objects)):
        raise no_such_list(rows, [rows.removesuffix(inner) + name for name in lists])
    return table.unfolded(inner)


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
        return not begins_with_time(head)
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
    """Return whether most lines have the braces of an object.

    Within a document, commas and brackets lie between objects.
    """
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


def _prefix_of_objects(
    head: bytes, opener: Opener, rows: str | None, *, can_search: bool
) -> tuple[str, str | None]:
    """Return where a document's objects are, as a prefix of ijson, and the list `rows` within them."""
    if head.lstrip().startswith(b"["):
        return "item", rows
    found: set[tuple[str, str]] = set()
    with opener() if can_search else nullcontext(io.BytesIO(head)) as stream:
        parts = map(itemgetter(0, 1), ijson.parse(stream, multiple_values=True, buf_size=BLOCK_BYTES))
        try:
            while part := set(islice(parts, _PARTS)):
                found |= part
                if any(len(prefix) > _PREFIX_CHARACTERS_MAX for prefix, _ in part):
                    raise InvalidRequestError("the file's objects are nested deeper than usage data can be")
                if len(found) > _PREFIXES_MAX:
                    break
        except (ijson.JSONError, *UNPACKING_ERRORS) as error:
            # The head may end anywhere, and a file is read up to its damage.
            if not found:
                raise InvalidRequestError(f"the file is not JSON: {_first_line(error)}") from None
    return list_among(found, rows)


def _first_line(error: Exception) -> str:
    """Return what a parser says is wrong, without its drawing of the position. Parsers give text or bytes."""
    text = error.args[0] if error.args else ""
    shown = text.decode(errors="replace") if isinstance(text, bytes) else str(text)
    return next(iter(shown.splitlines()), "")[:200]


def _of_document(opener: Opener, prefix: str) -> Iterator[_Objects]:
    with opener() as stream:
        count, has_arrays = 0, False
        items = ijson.items(stream, prefix, multiple_values=True, buf_size=BLOCK_BYTES)
        while True:
            documents: list[dict[str, Any]] = []
            bad: list[BadRow] = []
            lines: list[int] = []
            failure: Exception | None = None
            try:
                for item in islice(items, _OBJECTS):
                    count += 1
                    has_arrays = has_arrays or (count == 1 and is_point(item))
                    if isinstance(item, dict) or (has_arrays and is_array(item)):
                        documents.append(item if isinstance(item, dict) else {_ARRAYS: item})
                        lines.append(count)
                    else:
                        bad.append(BadRow(count, "not a JSON object", (encoded(item) or "",)))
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
