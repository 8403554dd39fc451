"""The guard of formulas in CSV files."""

import csv
import io
import itertools

from tallymark_protocol.values.csv_lines import csv_line, unguarded


def test_no_delimiter_uncovers_a_formula_and_every_text_comes_back():
    for text in map("".join, itertools.product(["", *"a=';,\"\t\n "], repeat=4)):
        line = csv_line(["x", text, "y"])
        assert [*map(unguarded, next(csv.reader([line])))] == ["x", text, "y"]
        for delimiter in ",;\t":
            rows = csv.reader(io.StringIO(line), delimiter=delimiter)
            assert not any(cell.lstrip(" ").startswith("=") for row in rows for cell in row), line


def test_only_numbers_keep_a_leading_minus():
    assert csv_line(["-1", "-1.5", "-1+1", "＠a", "a-b"], {1, 2}) == "'-1,-1.5,'-1+1,'＠a,a-b"
