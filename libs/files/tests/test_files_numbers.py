"""Numbers as people write them, and the decimal sign that a column shows."""

from decimal import Decimal

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallymark_files.cells.columns import CellError, UnclearError
from tallymark_files.cells.numbers import SignSearch, decimal_of, read_numbers, sign_shown, size_of


def read(texts, decimals=0, sign=None, **options):
    cells = pa.array(texts, pa.string())
    search = SignSearch()
    search.look(cells)
    return read_numbers(cells, lambda: sign or search.found("n"), decimals, **options)


@pytest.mark.parametrize(
    ("text", "sign"),
    [
        ("12", ""), ("1.5", "."), ("1,5", ","), ("1.234,5", ","), ("1,234.5", "."), ("1.234", "?"),
        ("1,234", "?"), ("0.125", "."), ("1.234.567", ","), ("12,34,567", "."), ("1'234.50", "."),
        ("1 234,5", ","), ("-5", ""), ("1.2e-05", "."), ("1.234e3", "."), ("-0.5", "."), ("(12.5)", "."),
        ("x", None), ("1.2.3", None), ("", None),
    ],
)  # fmt: skip
def test_a_number_may_show_its_decimal_sign(text, sign):
    """Three digits behind a single sign may also be thousands."""
    assert sign_shown(text) == sign


@pytest.mark.parametrize(
    ("texts", "decimals", "values"),
    [
        (["7", "8"], 0, [7, 8]),
        (["59200.0", "7"], 0, [59200, 7]),
        (["1.5", "2"], 6, [1_500_000, 2_000_000]),
        (["1.234,5", "12,25"], 2, [123450, 1225]),
        (["1,234.5", "1,000"], 1, [12345, 10000]),
        (["1.00000E+05"], 0, [100_000]),
        (["１２", "3"], 0, [12, 3]),  # full-width digits
        (["5\u00a0000", "1"], 0, [5000, 1]),
        (["(5)", "\u22123"], 0, [-5, -3]),
        (["+4", " 5 "], 0, [4, 5]),
        ([str(2**63 - 1), str(-(2**63))], 0, [2**63 - 1, -(2**63)]),
    ],
)
def test_a_column_of_numbers_is_read_exactly(texts, decimals, values):
    """Whatever its signs are."""
    found = read(texts, decimals)
    assert (found.values.tolist(), found.problems) == (values, {})


def test_missing_numbers_are_no_problem():
    """Databases and spreadsheets have many words for them."""
    found = read([None, "", " ", "-", "n/a", "NaN", "3.5"], 1)
    assert found.missing.tolist() == [True] * 6 + [False]
    assert found.values[6] == 35


@pytest.mark.parametrize(
    ("text", "decimals", "words"),
    [
        ("about 5", 0, "is not a number"),
        ("11 GB", 0, "is not a number"),
        ("#DIV/0!", 0, "is not a number"),
        ("1.25", 1, "more than 1 decimals"),
        ("1.5", 0, "not a whole number"),
        ("9223372036854775808", 0, "out of range"),
        ("1e300", 0, "out of range"),
        ("inf", 0, "is not a number"),
        ("0x10", 0, "is not a number"),
    ],
)
def test_a_bad_number_is_a_problem_of_its_row_alone(text, decimals, words):
    """The other rows keep theirs."""
    found = read([text, "4"], decimals, ".")
    assert words in found.problems[0]
    assert found.values[1] == 4 * 10**decimals


def test_rounding_is_half_to_even_and_never_to_nothing():
    """It has to be asked for."""
    found = read(["0.0006545001", "0.0000025", "0.0000035", "0.0000001", "1"], 6, rounds=True)
    assert found.values.tolist() == [655, 2, 4, 0, 1_000_000]
    assert list(found.problems) == [3]


def test_thousands_dont_begin_with_zero():
    """0,125 among 1.5 is a mistake, and no 125."""
    assert list(read(["1.5", "2.5", "0,125"], 3).problems) == [2]


def test_one_clear_number_settles_the_sign_for_all():
    """Without one, a person has to choose."""
    assert read(["1.300", "2,5"], 1).values.tolist() == [13000, 25]
    with pytest.raises(UnclearError, match=r"1\.300 or 1300") as asked:
        read(["1.300", "7"])
    assert asked.value.option == "decimal_sign"
    assert [choice for choice, _ in asked.value.choices] == [".", ","]
    assert read(["1.300", "7"], sign=",").values.tolist() == [1300, 7]


def test_a_number_of_the_other_form_is_refused():
    """1,5 among 2.5 isn't 15."""
    found = read(["2.5", "3.5", "1,5"], 1)
    assert found.values[:2].tolist() == [25, 35]
    assert "decimal sign" in found.problems[2]


@given(st.decimals(min_value=-(10**9), max_value=10**9, places=4), st.sampled_from([".", ","]), st.booleans())
def test_every_spelling_gives_the_same_number(number, sign, grouped):
    """A decimal sign of either kind, with and without signs between thousands."""
    text = f"{number:,.4f}" if grouped else f"{number:.4f}"
    if sign == ",":
        text = text.translate(str.maketrans(",.", ".,"))
    assert decimal_of(text, sign) == number
    cells = pa.array([text], pa.string())
    assert read_numbers(cells, lambda: sign, 4).values[0] == int(number * 10_000)


def test_the_size_of_a_column_tells_its_decimals():
    """Zeros at the end count for nothing."""
    assert size_of(pa.array(["1.500", "120", None, "x"]), ".") == (1, 3)
    assert size_of(pa.array(["7", "-1200"]), ".") == (0, 4)
    with pytest.raises(CellError):
        decimal_of("1.2.3", ".")
    assert decimal_of("1.234,5", ",") == Decimal("1234.5")
