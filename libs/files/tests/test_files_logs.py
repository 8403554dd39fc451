"""Logs that are separated by spaces, lines that begin with `#`, and InfluxDB's tables."""

import pytest

from tallymark_files.formats.tables import BadRow
from tallymark_files.ingestion.rejects import Rejects
from tallymark_files.streams import blocks
from tallymark_protocol.errors import InvalidRequestError

from .file_reading import cells_of, table_of
from .test_files_layouts import DAY, question_of, totals_of

USAGE = (("kiwi", 500), ("lime", 70), ("kiwi", 3))
TOTALS = {"kiwi": 503, "lime": 70}
BALANCER = 'h2 2026-11-24T10:00:00Z {} 10.0.0.1:80 {} "GET /a?b=1,2,3 HTTP/2" "Fox (X11; like, Gecko)" "-"\n'
BUCKET = 'owner {} [24/Nov/2026:10:00:00 +0000] 10.0.0.1 {} "GET /a HTTP/1.1" - "cli/2 (a; b)"\n'
PROXY = '[2026-11-24T10:00:00.000Z] "GET /a HTTP/1.1" {} 200 {} "Fox"\n'


def log_of(line, usage=USAGE):
    return "".join(line.format(*row) for row in usage)


# ------------------------------------------------------------ spaces


@pytest.mark.parametrize(("line", "account", "value"), [(BALANCER, 3, 5), (BUCKET, 2, 6), (PROXY, 3, 5)])
def test_a_log_with_spaces_asks_for_its_delimiter(line, account, value):
    """Whatever columns the caller names, and also for a single line. A time in brackets is found."""
    said = {"account": f"column {account}", "value": f"column {value}"}
    assert question_of(log_of(line)) == question_of(log_of(line, USAGE[:1]), **said) == ("delimiter", [" "])
    assert totals_of(log_of(line), delimiter=" ", **said) == (TOTALS, {})


def test_a_log_with_spaces_may_have_a_header():
    """Its quoted cells have spaces."""
    text = "time customer bytes agent\n" + log_of(DAY + ' {} {} "Fox (a; b)"\n')
    assert question_of(text) == ("delimiter", [" "])
    assert totals_of(text, delimiter=" ") == (TOTALS, {})


def test_a_log_whose_fields_move_gets_no_delimiter_as_an_answer():
    """A column would have other fields in some lines."""
    with pytest.raises(InvalidRequestError, match="have 5 to 6 fields: save it as CSV"):
        table_of(log_of(DAY + " GET {} {} 200\n", [("kiwi", 5), ("Big Co", 6)]))


@pytest.mark.parametrize(("name", "warnings"), [("Big Co", 1), ('"Big Co"', 0)])
def test_a_log_whose_fields_move_gets_a_warning_with_the_delimiter(name, warnings):
    """The caller may have given the delimiter without having seen the refusal."""
    table = table_of(log_of(DAY + " GET {} {} 200\n", [(name, 6), ("kiwi", 5)]), delimiter=" ")
    cells_of(table)
    assert [text[:45] for text in table.warnings()] == [
        "line 2 has 5 fields, and other lines have 6. "
    ] * warnings


@pytest.mark.parametrize(
    "text",
    [
        "time,customer,bytes\n" + log_of(DAY + " 10:00:00 UTC,{},{}\n"),
        "note,day,customer,bytes\n" + log_of(f"sent on {DAY} by the night job,{DAY},{{}},{{}}\n"),
        log_of('10.0.0.1 - {} [24/Nov/2026:10:00:00 +0000] "GET / HTTP/1.1" 200 {} "-" "Fox (a; b)"\n'),
    ],
    ids=["times", "notes", "nginx"],
)
def test_spaces_alone_raise_no_question(text):
    """In the cells of a CSV file, and in a log of a known format."""
    assert totals_of(text, value="bytes") == (TOTALS, {})


def test_rejected_lines_of_a_log_keep_their_columns(tmp_path):
    """So that the options of the log load them."""
    table = table_of(log_of(BUCKET), delimiter=" ")
    rejects = Rejects(str(tmp_path / "rejects.csv"), table.header, options="--yes")
    for index, fields in table.first_rows().fields_of(range(len(USAGE))).items():
        rejects.add(BadRow(index + 1, "a reason", fields))
    rejects.close()
    text = (tmp_path / "rejects.csv").read_text()
    assert totals_of(text, account="column 2", value="column 6", time="column 3") == (TOTALS, {})


def test_a_comment_of_a_log_is_no_row():
    """Even if it has as many fields as a row."""
    text = f"#Fields: customer day bytes\nkiwi {DAY} 5\n#Date: {DAY} 10\nlime {DAY} 6\n"
    assert totals_of(text) == ({"kiwi": 5, "lime": 6}, {})


# ------------------------------------------------------------ lines with #


@pytest.mark.parametrize(
    "above", ["#types,text,date,number\n", "# by a, b, c, d, and e\n#unit,-,day,calls\n"]
)
def test_annotations_are_no_header(above):
    """Though they have a cell for each column."""
    text = f"{above}row,customer,day,calls\n" + log_of(f"x,{{}},{DAY},{{}}\n")
    assert totals_of(text) == (TOTALS, {})


@pytest.mark.parametrize("first", ["#", "#row", "#group", "#default", "#datatype"])
@pytest.mark.parametrize("units", ["", ",,,pieces\n"])
def test_a_header_and_a_row_may_begin_with_a_hash(first, units):
    """Neither is dropped."""
    text = f"{first},customer,day,calls\n{units}" + log_of(f"#a,{{}},{DAY},{{}}\n")
    assert table_of(text).names == [first, "customer", "day", "calls"]
    assert totals_of(text) == (TOTALS, {})


# ------------------------------------------------------------ InfluxDB

FIRST = (
    "#group,false,false,true,false,false,true,true\r\n"
    "#datatype,string,long,dateTime:RFC3339,dateTime:RFC3339,long,string,string\r\n"
    "#default,_result,,,,,,\r\n"
    ",result,table,_start,_time,_value,_field,customer\r\n"
    f",,0,2026-10-01T00:00:00Z,{DAY}T00:00:00Z,500,calls,kiwi\r\n"
    f",,1,2026-10-01T00:00:00Z,{DAY}T00:00:00Z,70,calls,lime\r\n\r\n"
)
FIELDS = ((500, "calls", "kiwi"), (70, "calls", "lime"), (3, "bytes", "kiwi"))
SECOND = (
    "#datatype,string,long,long,string,string,dateTime:RFC3339,long\r\n"
    "#default,_result,,,kiwi,,,\r\n"
    ",result,table,shard,customer,_field,_time,_value\r\n"
    f",,2,9000,,calls,{DAY}T01:00:00Z,3\r\n\r\n"
)


@pytest.mark.parametrize("piece_bytes", [30, 100, blocks.PIECE_BYTES])
def test_each_table_of_influx_has_its_own_columns(piece_bytes, monkeypatch):
    """And its own defaults, wherever a block of the file ends."""
    monkeypatch.setattr(blocks, "PIECE_BYTES", piece_bytes)
    assert totals_of(FIRST + SECOND) == (TOTALS, {})
    assert [*totals_of(FIRST + SECOND.replace(",3\r", ",lots\r"), value="_value")[1]] == [11]


def test_the_tables_of_influx_may_lack_annotations():
    """Its HTTP API writes none unless it is asked to."""
    lines = (FIRST + SECOND.replace("9000,,", "9000,kiwi,")).splitlines(keepends=True)
    assert totals_of("".join(line for line in lines if not line.startswith("#"))) == (TOTALS, {})


def test_a_whole_row_of_influx_has_the_columns_of_all_tables():
    """As the file of rejected rows has them."""
    table = table_of(FIRST + SECOND)
    row = dict(zip(table.header, table.first_rows().fields_of([2])[2], strict=True))
    assert (row["customer"], row["_value"], row["_start"]) == ("kiwi", "3", "")


@pytest.mark.parametrize(
    "text",
    [
        FIRST + SECOND.replace("calls", "bytes"),
        ",result,table,_time,_value,_field,customer\n" + log_of(f",_result,0,{DAY},{{}},{{}},{{}}\n", FIELDS),
        "_time,_value,_field,customer\n" + log_of(f"{DAY},{{}},{{}},{{}}\n", FIELDS),
    ],
    ids=["annotated", "without annotations", "chosen columns"],
)
def test_two_fields_of_influx_arent_added_up_unasked(text):
    """Calls and bytes share the column `_value`."""
    assert question_of(text) == ("where", ["_field=bytes", "_field=calls", "_field=*"])
    assert totals_of(text, where=("_field=calls",)) == ({"kiwi": 500, "lime": 70}, {})


def test_a_failed_query_of_influx_is_an_error():
    """Its rows are incomplete."""
    text = FIRST + "#datatype,string,long\r\n,error,reference\r\n,out of memory,576\r\n"
    with pytest.raises(InvalidRequestError, match=r"line 10: the query failed.*out of memory"):
        cells_of(table_of(text))
