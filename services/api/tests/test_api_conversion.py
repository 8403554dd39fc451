"""A document's fields are filled from the SDK's results, and a result type's new field reaches its mirror."""

import datetime as dt
from decimal import Decimal
from typing import Annotated

import msgspec
import pytest

from tallymark import Period
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import MetricCode, TextOrNull, Units, read_from
from tallymark_documents.fields.mirrors import mirrors
from tallymark_documents.fields.schemas import schema_components
from tallymark_protocol.amounts import ScaledInt


class Result(msgspec.Struct, frozen=True, kw_only=True):
    account_id: int = 7
    metric_code: str = "gb"
    used: ScaledInt = 1_250  # the usage; None never
    left: ScaledInt | None = None
    by_day: list[ScaledInt] = msgspec.field(default_factory=lambda: [5, 0])
    total: Decimal = Decimal("1E+3")
    count: int = 1_250
    at: dt.datetime | None = dt.datetime(2026, 11, 3, tzinfo=dt.UTC)
    period: Period = Period(0, 10**9)
    note: str = ""
    decimals: int = 2


@mirrors(Result, without=["note"])
class Mirror(msgspec.Struct):
    """A document."""

    unit: str
    metric: MetricCode


def test_a_mirror_has_the_fields_of_its_result_in_units_and_in_order():
    assert [*msgspec.to_builtins(convert(Mirror, Result(), unit="GB")).items()] == [
        ("metric", "gb"),
        ("used", "12.5"),
        ("left", None),
        ("by_day", ["0.05", "0"]),
        ("total", "1000"),
        ("count", 1_250),
        ("at", "2026-11-03T00:00:00Z"),
        ("period", {"start": "1970-01-01T00:00:00Z", "end": "1970-01-01T00:00:01Z"}),
        ("unit", "GB"),
    ]
    _, components = schema_components([Mirror], "{name}")
    assert components["Mirror"]["properties"]["used"]["description"] == "The usage; null never."


def test_a_mirror_must_name_the_document_of_a_nested_result():
    with pytest.raises(TypeError, match="contains a Result"):
        mirrors(msgspec.defstruct("Outer", [("lines", list[Result])]))(msgspec.defstruct("Document", []))


def test_an_empty_value_is_left_out_or_null_but_zero_stays():
    class Sparse(msgspec.Struct):
        reason: Annotated[TextOrNull, read_from("note")]
        note: str | msgspec.UnsetType = msgspec.UNSET
        left: Units | msgspec.UnsetType = msgspec.UNSET
        used: Units | msgspec.UnsetType = msgspec.UNSET

    assert msgspec.to_builtins(convert(Sparse, Result(used=0))) == {"reason": None, "used": "0"}
