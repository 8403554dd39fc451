"""Tables as people save them: in any dialect, encoding, packing and container."""

import bz2
import csv
import datetime as dt
import gzip
import io
import json
import lzma
import zipfile

import openpyxl
import pyarrow as pa
import pyarrow.parquet
import pytest

from tallymark_files.cells.columns import UnclearError
from tallymark_files.formats.detection import Form, open_table
from tallymark_files.streams.blocks import PIECE_BYTES
from tallymark_files.streams.compression import SourceFile
from tallymark_protocol.errors import InvalidRequestError

from .file_reading import cells_of, table_of

NAMES = ["customer", "day", "amount", "note"]
ROWS = [
    ["Müller", "2026-11-30", "12.5", "two\nlines"],
    ["Öz", "2026-12-01", "7", 'a "b", c'],
    ["Zoë", "2026-12-02", "0", None],
]


def text_of(rows, delimiter=",", **options):
    file = io.StringIO()
    csv.writer(file, delimiter=delimiter, **options).writerows([[cell or "" for cell in row] for row in rows])
    return file.getvalue()


PLAIN = text_of([NAMES, *ROWS])
WIDE = ["", "", "", ""]


@pytest.mark.parametrize(
    "data",
    [
        PLAIN,
        text_of([NAMES, *ROWS], ";"),
        text_of([NAMES, *ROWS], "\t"),
        text_of([NAMES, *ROWS], "|"),
        text_of([NAMES, *ROWS], quoting=csv.QUOTE_ALL),
        "sep=;\r\n" + text_of([NAMES, *ROWS], ";"),
        "\n\n" + PLAIN + "\n  \n\n",
        text_of([["Usage of November", "", "", ""], WIDE, NAMES, *ROWS, WIDE]),
        "# exported: 2026-12-01\n# by: finance\n" + PLAIN,
        text_of([["Who", "", "What", ""], NAMES, *ROWS]),
        f"```csv\n{PLAIN}```\n",
        PLAIN.rstrip("\r\n"),
        PLAIN.replace("customer,day", "customer , day"),
        b"\xef\xbb\xbf" + PLAIN.encode(),
        PLAIN.encode("utf-16"),
        text_of([NAMES, *ROWS], "\t").encode("utf-16"),
        PLAIN.encode("utf-16-le"),
        PLAIN.encode("utf-32"),
        PLAIN.encode("cp1252"),
        gzip.compress(PLAIN.encode()),
        bz2.compress(PLAIN.encode()),
        lzma.compress(PLAIN.encode()),
        pa.compress(PLAIN.encode(), "zstd", asbytes=True),
        gzip.compress(PLAIN.encode("utf-16")),
    ],
    ids=lambda _: "file",
)
def test_a_saved_table_is_the_same_table(data):
    """Whatever program has written it."""
    assert cells_of(table_of(data)) == (NAMES, ROWS, [])


DRAWN = [["acme", "2026-12-01", "5"], ["globex", "2026-12-02", None]]


@pytest.mark.parametrize(
    "text",
    [
        (" customer |     at     | calls \n----------+------------+-------\n acme     | 2026-12-01 |     5 "
        "\n globex   | 2026-12-02 |       \n(2 rows)\n\n"),
        ("+----------+------------+-------+\n| customer | at         | calls "
        "|\n+----------+------------+-------+\n| acme     | 2026-12-01 |     5 |\n| globex   | 2026-12-02 |  "
        "NULL |\n+----------+------------+-------+\n2 rows in set (0.00 sec)\n"),
        "| customer | at | calls |\n|---|:---|---:|\n| acme | 2026-12-01 | 5 |\n| globex | 2026-12-02 | |\n",
        "#Version: 1.0\n#Fields: customer at calls\nacme\t2026-12-01\t5\nglobex\t2026-12-02\t-\n",
        ("#Software: IIS\n#Fields: customer at calls\nacme 2026-12-01 5\n#Fields: customer at calls\nglobex "
        "2026-12-02 -\n"),
    ],
    ids=["psql", "mysql", "markdown", "tabs", "spaces"],
)  # fmt: skip
def test_a_table_that_a_program_has_drawn(text):
    """Its lines are no rows."""
    table = table_of(text)
    names, rows, bad = cells_of(table)
    indexes = [names.index(name) for name in ("customer", "at", "calls")]
    found = [[row[index] and row[index].strip() for index in indexes] for row in rows]
    assert [[None if cell in {"", "-", "NULL"} else cell for cell in row] for row in found] == DRAWN
    assert bad == []


def zipped(files):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return file.getvalue()


def workbook(rows, **others):
    book = openpyxl.Workbook()
    for name, cells in {"Usage": rows, **others}.items():
        sheet = book.create_sheet(name)
        for row in cells:
            sheet.append(row)
    del book["Sheet"]
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


CELLS = [
    ["Usage of November"],
    [],
    NAMES,
    ["Müller", dt.datetime(2026, 11, 30), 12.5, "two\nlines"],  # noqa: DTZ001
    ["Öz", dt.date(2026, 12, 1), 7, 'a "b", c'],
    ["Zoë", "2026-12-02", 0.0, None],
]


def test_an_archive_with_one_file_is_that_file():
    """What an archiver adds for itself doesn't count. Of several files a person chooses one."""
    assert cells_of(table_of(zipped({"usage.csv": PLAIN, "__MACOSX/usage.csv": "x"})))[1] == ROWS
    two = zipped({"usage.csv": PLAIN, "other.csv": "a,b\n1,2\n"})
    with pytest.raises(InvalidRequestError, match=r"2 files.*--member"):
        table_of(two)
    assert cells_of(table_of(two, member="usage.csv"))[1] == ROWS
    assert cells_of(table_of(zipped({"d/book": workbook(CELLS)})))[1] == ROWS


def test_a_workbook_is_a_table_of_texts():
    """Dates are ISO 8601, and whole numbers have no point. Of several sheets a person chooses one."""
    assert cells_of(table_of(workbook(CELLS))) == (NAMES, ROWS, [])
    assert cells_of(table_of(workbook(CELLS, Empty=[])))[1] == ROWS
    two = workbook(CELLS, Prices=[["a", "b"], [1, 2]])
    with pytest.raises(InvalidRequestError, match="--sheet"):
        table_of(two)
    assert cells_of(table_of(two, sheet="Prices")) == (["a", "b"], [["1", "2"]], [])
    with pytest.raises(InvalidRequestError, match="no sheet"):
        table_of(two, sheet="x")


def test_numbers_typed_as_texts_are_read_with_those_beside_them():
    """One that has two readings is refused."""
    book = workbook([["a", "n"], ["x", 1.5], ["y", "1.234,5"], ["z", "1.234"], ["u", "7"]])
    assert [row[1] for row in cells_of(table_of(book))[1]] == ["1.5", "1234.5", "the text 1.234", "7"]


def test_a_parquet_file_is_a_table_of_texts():
    """Nested columns have paths as names."""
    table = pa.table(
        {
            "at": pa.array([dt.datetime(2026, 11, 30)], pa.timestamp("us", "UTC")),  # noqa: DTZ001
            "usage": [{"amount": 0.1, "unit": "GB"}],
            "tags": [["a"]],
        }
    )
    file = io.BytesIO()
    pyarrow.parquet.write_table(table, file)
    found = table_of(file.getvalue())
    assert cells_of(found)[:2] == (
        ["at", "usage.amount", "usage.unit"],
        [["2026-11-30 00:00:00.000000Z", "0.1", "GB"]],
    )
    assert next(found.rows(["at"])).fields_of([0]) == {0: ["2026-11-30 00:00:00.000000Z", "0.1", "GB"]}


EVENTS = [
    {"id": 1, "usage": {"gb": 1.50}, "labels": [{"key": "env", "value": "prod"}]},
    {"id": 2, "who": "ä"},
]


@pytest.mark.parametrize(
    "text",
    [
        "\n".join(map(json.dumps, EVENTS)),
        json.dumps(EVENTS),
        json.dumps({"events": EVENTS}),
        json.dumps({"data": {"page": 1, "items": EVENTS}}, indent=2),
        "\n".join(json.dumps(event, indent=1) for event in EVENTS),
        "\n\n" + json.dumps(EVENTS, ensure_ascii=False, indent=4),
    ],
)
def test_json_of_any_shape_is_a_table(text):
    """Nested members and lists of labels have paths as names."""
    names, rows, bad = cells_of(table_of(text))
    assert names == ["id", "usage.gb", "labels.env", "who"]
    assert rows == [["1", "1.5", "prod", None], ["2", None, None, "ä"]]
    assert bad == []


def test_a_bad_row_is_refused_alone():
    """With its line, also behind cells of several lines."""
    text = 'a,b\n"x\ny",1\n1,2,3\n"x"y,1\nz,4\n'
    assert cells_of(table_of(text)) == (
        ["a", "b"],
        [["x\ny", "1"], ["z", "4"]],
        [(4, "the row has 3 fields, the header has 2"), (5, "not a row of CSV: ',' expected after '\"'")],
    )
    names, rows, bad = cells_of(table_of('{"a": 1}\n[2]\n{"a": \n{"a": 3}\n'))
    assert (names, rows, [line for line, _ in bad]) == (["a"], [["1"], ["3"]], [2, 3])


def test_a_stray_byte_refuses_its_row_alone():
    """The rest of the file is UTF-8."""
    data = "who,n\n" + "Jérôme,1\n" * 9
    _, rows, bad = cells_of(table_of(data.encode() + b"J\xe9r\xf4me,2\n"))
    assert (len(rows), [line for line, _ in bad]) == (9, [11])
    assert "--encoding" in bad[0][1]


@pytest.mark.parametrize(
    ("word", "encoding"), [("Договор", "cp1251"), ("壁果表", "cp932"), ("Crème", "cp1252")]
)
def test_an_encoding_that_the_bytes_dont_show_is_doubted(word, encoding):
    """A person has to choose, by what the file would say."""
    data = f"who,n\n{word},1\n".encode(encoding)
    doubt = table_of(data).doubt
    assert isinstance(doubt, UnclearError)
    assert word in dict(doubt.choices)[encoding]
    assert cells_of(table_of(data, encoding=encoding))[1] == [[word, "1"]]


@pytest.mark.ci
def test_a_large_file_is_read_in_pieces():
    """Lines keep their numbers, and no cell is cut."""
    count = 3 * PIECE_BYTES // 40
    text = "n,text\n" + "".join(
        f'{n},"{"x" * 20}\n,{n}"\n' if n % 1000 == 0 else f"{n},{'y' * 30}\n" for n in range(count)
    )
    table = table_of(text)
    parts = list(table.rows(["n"]))
    assert len(parts) > 2
    assert [int(n) for part in parts for n in part.columns["n"].to_pylist()] == list(range(count))
    last = parts[-1]
    assert last.lines[-1] == text.count("\n")
    assert last.fields_of([len(last.lines) - 1])[len(last.lines) - 1][0] == str(count - 1)


def test_no_piece_of_short_rows_exceeds_its_size():
    """The reader's memory grows with the rows of a piece."""
    row = b"acme,2026-11-01,5\n"
    table = table_of(gzip.compress(b"customer,at,gb\n" + row * 500_000, 1))
    counts = [len(part.lines) for part in table.rows(["gb"])]
    assert sum(counts) == 500_000
    assert max(counts) <= PIECE_BYTES // len(row)


@pytest.mark.ci
def test_a_cut_file_gives_its_rows_and_then_its_end():
    """Nobody may take a part for the whole."""
    rows = "a,b\n" + "".join(f"{n},{n * n}\n" for n in range(200_000))
    packed = gzip.compress(rows.encode())
    found = []

    def read():
        for part in table_of(packed[: len(packed) // 2]).rows(["a"]):
            found.extend(part.columns["a"].to_pylist())

    with pytest.raises(
        InvalidRequestError, match=r"line \d+: the rest of the file can't be read: Compressed file ended"
    ):
        read()
    assert found == [str(n) for n in range(len(found))]
    assert found
    document = json.dumps({"events": [{"a": n} for n in range(50_000)]})
    with pytest.raises(InvalidRequestError, match="after object"):
        list(table_of(document[: len(document) // 2]).rows(["a"]))


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"", "empty"),
        (b"\n\n", "empty"),
        (b"%PDF-1.7", "PDF"),
        (b"SQLite format 3\0", "SQLite"),
        (b"PK\x03\x04" + b"\0" * 40, "archive"),
        (b"PAR1" + b"\0" * 40, "Parquet"),
        (b"{]", "not JSON"),
        (gzip.compress(b"PAR1\0\0"), "unpack"),
    ],
    ids=lambda _: "file",
)
def test_a_file_without_a_table_is_refused_by_its_cause(data, words):
    """By what its bytes are, never by its name."""
    with pytest.raises(InvalidRequestError, match=words):
        cells_of(table_of(data))


def test_a_table_without_names_has_numbered_columns():
    """And two columns of one name stay apart."""
    assert table_of("7,2026-11-30\n8,2026-11-30\n").names == ["column 1", "column 2"]
    assert table_of("a,b,a\n1,2,3\n").names == ["a", "b", "a (2)"]


def test_a_source_can_be_opened_again():
    """Its head is not taken from it."""
    source = SourceFile.of_bytes("x", b"a,b\n1,2\n")
    assert source.head() == source.head() == b"a,b\n1,2\n"
    with source.open() as raw:
        assert raw.read(3) == b"a,b"
        assert source.position() == 8


def test_only_one_list_of_a_document_may_have_usage():
    """Others may have the same usage again: a person chooses. Lists without numbers have none."""
    day = {"customer": "acme", "day": "2026-11-30", "amount": 1}
    for document in (
        {"daily": [day, day], "monthly": [day]},
        {"people": [{"id": 1, "name": "acme"}], "usage": [day]},
        {"accounts": {"acme": [day], "globex": [day]}},
    ):
        with pytest.raises(InvalidRequestError, match="the document has several lists"):
            table_of(json.dumps(document))
    links = [{"rel": "next", "href": "/2"}]
    assert cells_of(table_of(json.dumps({"links": links, "usage": [day], "count": 1})))[0] == list(day)


def test_cells_of_a_drawn_table_have_no_spaces():
    """So that NULL is a missing account."""
    table = table_of(
        "+------+------+\n| who  | n    |\n+------+------+\n| NULL |    1 |\n| a    | NULL "
        "|\n+------+------+\n"
    )
    (rows,) = table.rows(["who", "n"])
    assert rows.columns["who"].to_pylist()[0] is None
    assert rows.columns["n"].to_pylist()[1] is None


def test_a_log_may_change_its_columns():
    """Then its parts are files of their own."""
    table = table_of("#Fields: a b\n1 2\n#Fields: b a\n1 2\n")
    with pytest.raises(InvalidRequestError, match="the log's columns change"):
        cells_of(table)


@pytest.mark.ci
def test_a_long_workbook_is_read_whole():
    """And its rows have the numbers that a spreadsheet shows."""
    book = openpyxl.Workbook(write_only=True)
    sheet = book.create_sheet()
    for row in [[]] * 3 + [["customer", "amount"]] + [["acme", number] for number in range(50_010)]:
        sheet.append(row)
    file = io.BytesIO()
    book.save(file)
    found = [
        (line, int(cell))
        for rows in table_of(file.getvalue()).rows(["amount"])
        for line, cell in zip(rows.lines, rows.columns["amount"].to_pylist(), strict=True)
    ]
    assert found == [(number + 5, number) for number in range(50_010)]


def test_a_stray_quote_holds_up_no_rows_of_a_pipe():
    """Only the last line may be cut off."""
    text = "customer,note\n" + "acme,x\n" * 9 + 'acme,5" pipe\n' + "acme,x\n" * 990 + "acme,"

    class Pipe(SourceFile):
        is_live = True

        def may_be_cut(self):
            return True

    table = open_table(Pipe("-", lambda: io.BytesIO(text.encode()), None), Form())
    _, rows, bad = cells_of(table)
    assert len(rows) == 1_000
    assert [line for line, _ in bad] == [1_002]
