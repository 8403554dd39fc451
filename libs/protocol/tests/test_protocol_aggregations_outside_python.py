"""C, Go and the screens name every aggregation.

`make check` runs this file, since `mypy` sees only Python.
"""

import re
from pathlib import Path

from tallymark_protocol.arithmetic.aggregations import AGGREGATION_NAMES, AggType

ROOT = Path(__file__).parents[3]


def found(pattern, path):
    return re.findall(pattern, (ROOT / path).read_text())


def test_the_header_has_every_aggregation_under_its_number():
    numbers = found(r"AGGREGATION_(\w+) = (\d+)", "libs/core/tallymark_core/native/api/common.h")
    assert numbers == [(kind.name, str(kind.value)) for kind in AggType]


def test_the_screens_have_a_unit_for_every_aggregation():
    [units] = found(
        r"export const UNITS = \{([^}]*)\}", "services/api/tallymark_api/screens/metering/usage.js"
    )
    assert tuple(re.findall(r"(\w+): ", units)) == AGGREGATION_NAMES


def test_the_go_client_names_every_aggregation_and_reads_its_total():
    constants = {
        name: constant
        for constant, name in found(r'(Agg\w+) +Aggregation = "(\w+)"', "clients/go/billing/metrics.go")
    }
    assert tuple(constants) == AGGREGATION_NAMES
    del constants["count"]  # Every usage has its count.
    cases = found(r"case (Agg[\w, ]+):", "clients/go/billing/usage.go")
    assert ", ".join(cases).split(", ") == list(constants.values())
