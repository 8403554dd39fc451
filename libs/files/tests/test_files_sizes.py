"""Small files that would become large: each is refused at once, with a sentence that says why."""

import gzip
import io
import zipfile

import openpyxl
import pytest

from tallymark_files.formats.detection import Form, open_table
from tallymark_files.streams.compression import SourceFile
from tallymark_protocol.errors import ErrorCode, InvalidRequestError

ROWS = b"customer,at,gb\nacme,2026-11-01,5\n"
NAMESPACES = " ".join(
    f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in ("office", "table", "text")
)


def opened(data, **limits):
    """Return the table in some bytes."""
    return open_table(SourceFile.of_bytes("usage", data), Form(), **limits)


def excel(*far):
    """Return a workbook with a small table, and a cell at each of some references."""
    workbook = openpyxl.Workbook()
    sheet = workbook.active
    sheet.append(["customer", "at", "gb"])
    sheet.append(["acme", "2026-11-01", 5])
    for reference in far:
        sheet[reference] = 1
    data = io.BytesIO()
    workbook.save(data)
    return data.getvalue()


def calc(*rows):
    """Return an OpenDocument workbook: of each row how often it comes, and its cells as (text, how often)."""
    body = "".join(
        f'<table:table-row table:number-rows-repeated="{count}">'
        + "".join(
            f'<table:table-cell table:number-columns-repeated="{width}"'
            + (f' office:value-type="string"><text:p>{text}</text:p></table:table-cell>' if text else "/>")
            for text, width in cells
        )
        + "</table:table-row>"
        for count, cells in rows
    )
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        archive.writestr(
            "content.xml",
            f"<office:document-content {NAMESPACES}><office:body><office:spreadsheet>"
            f'<table:table table:name="S">{body}</table:table>'
            "</office:spreadsheet></office:body></office:document-content>",
        )
    return data.getvalue()


TABLE = [(1, [("customer", 1), ("gb", 1)]), (1, [("acme", 1), ("5", 1)])]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("data", "words"),
    [
        (excel("XFD5000"), "reaches to column 16,384 of row 5,000"),
        (excel("Z1048576"), "column 26 of row 1,048,576"),
        (calc(*TABLE, (4_998, [("", 16_384)]), (1, [("", 16_383), ("1", 1)])), "column 16,384 of row 5,001"),
        (calc(*TABLE, (500_000, [("x", 1_000)])), "column 1,000 of row 500,002"),
        (b"," * 300_000, "4,096"),
        (gzip.compress(b"," * 50_000_000), "4,096"),
        (b'[{"customer": "acme", "gb": ' + b"1" * 300_000 + b"}]", "4,096 digits"),
        (b'{"customer": "acme", "gb": ' + b"[" * 100_000 + b"]" * 100_000 + b"}", "nested"),
        (b'{"a":' * 40_000 + b"1" + b"}" * 40_000, "nested"),
    ],
)
def test_a_file_with_far_too_much_is_refused(data, words):
    """Read as it is, each of them would take gigabytes, or end the process."""
    with pytest.raises(InvalidRequestError, match=words):
        list(opened(data).rows(["gb"]))


@pytest.mark.parametrize(
    "data", [excel(), excel("AAA20"), calc(*TABLE, (1_048_574, [("", 16_384)])), calc(*TABLE)]
)
def test_empty_rows_and_columns_behind_a_table_do_no_harm(data):
    """LibreOffice writes them."""
    assert opened(data).names[0] == "customer"


def test_a_packed_file_holds_no_more_than_its_limit():
    """Wherever the size shows: while the file is read, or in its directory."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("usage.csv", ROWS * 100_000)
    for data in (gzip.compress(ROWS * 100_000), packed.getvalue()):
        assert sum(len(rows.lines) for rows in opened(data).rows(["gb"])) == 199_999
        with pytest.raises(InvalidRequestError, match="more than 1,000,000 bytes") as caught:
            list(opened(data, unpacked_max=1_000_000).rows(["gb"]))
        assert caught.value.code == ErrorCode.TOO_LARGE
    with pytest.raises(InvalidRequestError, match="more than 1,000 bytes"):
        opened(excel(), unpacked_max=1_000)
