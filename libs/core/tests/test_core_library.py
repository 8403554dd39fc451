"""Checks that the native library, its header and the Python bindings agree."""

import ctypes
import re
import runpy
from pathlib import Path

import numpy as np
import pytest

from tallymark_core import CoreMissingError, layouts
from tallymark_core.header import LIBRARY, read_header
from tallymark_core.library import Core, core
from tallymark_protocol import limits
from tallymark_protocol.chunks import layout
from tallymark_protocol.errors import Reason
from tallymark_protocol.model import AggType

CORE = Path(__file__).parents[1]


def constant(name: str) -> int:
    """Return a number that the header defines."""
    found = re.search(rf"#define {name} (.+?)(?: /\*|$)|^ +{name} = (\d+)", read_header(), re.MULTILINE)
    assert found, name
    return eval(re.sub(r"(?<=\d)(?:ll|u)\b", "", found[1] or found[2]))


def test_limits_are_those_of_the_protocol():
    """Python and C each define the limits, and must refuse the same input."""
    names = re.findall(r"^#define (\w+_MAX|\w+_NS_MAX|PRODUCER_\w+)\b", read_header(), re.MULTILINE)
    assert len(names) >= 18
    assert {name: constant(name) for name in names} == {name: getattr(limits, name) for name in names}


def test_formats_are_those_of_the_protocol():
    """The core reads what the encoder writes."""
    for name in (
        "CHUNK_MAGIC",
        "PAYLOAD_MAGIC",
        "CHUNK_HEADER_BYTES",
        "PAYLOAD_HEADER_BYTES",
        "CHUNK_ENTRY_BYTES",
    ):
        assert constant(name) == getattr(layout, name), name
    for reason in (
        "DUPLICATE",
        "CONFLICT",
        "REPEAT",
        "UNKNOWN_METRIC",
        "TIME_BEFORE_EPOCH",
        "VALUE_NOT_NUMBER",
    ):
        assert constant(reason) == Reason[reason], reason
    for kind in AggType:
        assert constant(f"AGGREGATION_{kind.name}") == kind


def test_signatures_are_those_of_the_header():
    """The generated stubs are up to date; `make signatures` regenerates them."""
    written = runpy.run_path(str(CORE / "write_signatures.py"))
    assert written["signatures"]() == written["TARGET"].read_text()
    assert written["layouts"]() == (CORE / "tallymark_core" / "layouts.pyi").read_text()


def test_a_struct_is_a_row_of_numbers():
    """Field offsets are right for 32-bit fields, arrays, nested structs and unions."""
    assert (layouts.Cell.KEY, layouts.Cell.METRIC, layouts.Cell.COUNT, layouts.Cell.WORDS) == (2, 2, 3, 12)
    assert (layouts.Alert.METRIC, layouts.Alert.PERIOD_END, layouts.Alert.VALUE_HI) == (1, 3, 5)
    assert (layouts.Counters.FREE_ROWS, layouts.Counters.SPILLED) == (6, 30)
    assert not hasattr(layouts.Cell, "COMBINATION")  # it begins within a word


def test_a_library_of_another_header_is_refused():
    """After an update without a rebuild, the library could have other struct layouts than the header."""
    header = read_header().replace("int64_t count;", "int32_t count;", 1)
    with pytest.raises(CoreMissingError, match="install Tallymark again"):
        Core(LIBRARY, header)


def test_only_contiguous_arrays_are_taken():
    """The core gets only an address and a length, so it can't follow strides."""
    with pytest.raises(ctypes.ArgumentError, match="contiguous"):
        core.are_keys_sorted(np.zeros(8, dtype=np.uint64)[::2], 4)
    with pytest.raises(TypeError, match="contiguous"):
        core.structures["schemas"](metrics=np.zeros((4, 4))[:, 1])


def test_an_unknown_field_is_refused():
    """A field that was renamed only in the header would otherwise stay NULL."""
    with pytest.raises(AttributeError, match="metric_table"):
        core.structures["schemas"](metric_table=np.zeros(4))
