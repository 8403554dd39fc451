"""An event counts once under the ids `101` and `"101"`. `test_partition.py` has random histories of both."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tallymark_core.library import core
from tallymark_protocol.errors import Reason
from tallymark_protocol.values.identifiers import encode_event_id, other_form
from tallymark_store.fold.rules import V15_OTHER_FORMS, VERSION
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.dedup.id_file import PAGE_BYTES
from tallymark_store.partition.other_forms import OtherForms
from tallymark_store.partition.unreadable_events import find_unreadable

from ..payload_builder import build_payload, event, with_columns
from ..store_driver import BASE, DAY, WINDOW, Driver
from .test_partition import SUM, started

STORED, DUPLICATE, CONFLICT = 0, Reason.DUPLICATE, Reason.CONFLICT
WARNED = "stored with a warning"


def upgraded(version: int = VERSION, **options: Any) -> Driver:
    driver = started(**options)
    driver.raise_rules(0, BASE, version)
    return driver


def send(driver: Driver, *rows: tuple[Any, int], now_ns: int = BASE) -> list[object]:
    """Append events with these ids and values as one chunk, and return what has become of each."""
    events = [event(1, "sum", value=value, id=encode_event_id(name)) for name, value in rows]
    answer = driver.append(
        0, events, [(1, driver.partitions[0].log_end, now_ns, len(rows), 1)], now_ns
    ).answer
    found: list[object] = [STORED] * len(rows)
    for at, reason, _ in answer.chunks[0].exceptions if answer.chunks else ():
        found[at] = reason
    for warning in answer.warnings:
        assert (warning.code, warning.metric_code) == ("id_in_two_forms", "sum")
        for at in warning.indexes:
            found[at] = WARNED
    return found


def checked(driver: Driver, events: list[dict[str, Any]]) -> tuple[Any, Any, Any]:
    data, columns = with_columns(build_payload(events))
    return data, columns, driver.partitions[0].judged.schemas.metrics_of(data, columns).slots


@pytest.fixture(scope="module")
def empty() -> Driver:
    return upgraded()


@settings(derandomize=True, deadline=None, database=None, max_examples=40)
@given(
    st.lists(st.integers() | st.integers().map(str) | st.text("-0129", min_size=1), min_size=1, max_size=9)
)
@example([0, "0", -1, 127, "128", -128, "-129", 2**63, str(-(2**63) - 1), 10**254, "9" * 255])
@example(["0101", "+101", "-0", "-", " 101", "101\n", "1_0", "1.0", "1e3", "\u0661", b"101", "job-101"])
def test_the_core_and_python_agree_on_the_other_form(empty: Driver, names: list[Any]) -> None:
    ids = [encode_event_id(name) for name in names]
    forms = OtherForms(empty.partitions[0], *checked(empty, [event(7, "sum", id=one) for one in ids]))
    for at, other in enumerate(map(other_form, ids)):
        assert bool(forms.wants[at]) == (other is not None)
        if other is not None:
            key = np.empty(2, np.uint64)
            core.blake2b_128(7, SUM.uid, other, len(other), key)
            assert key.tolist() == [forms.keys_lo[at], forms.keys_hi[at]]


def test_an_integer_may_be_too_long_for_a_text() -> None:
    longest = -(2 ** (255 * 8 - 1))
    assert other_form(encode_event_id(longest)) is None
    assert send(upgraded(), (longest, 1), (longest, 1)) == [STORED, DUPLICATE]


@pytest.mark.parametrize(("one", "other"), [(101, "101"), ("101", 101)])
@pytest.mark.parametrize("is_one_chunk", [False, True])
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([5, 5, 7], [DUPLICATE, DUPLICATE, CONFLICT]),
        ([7, 7, 5], [WARNED, DUPLICATE, CONFLICT]),
    ],
)
def test_only_an_equal_event_is_a_repeat(
    one: Any, other: Any, values: list[int], expected: list[object], *, is_one_chunk: bool
) -> None:
    driver, rows = upgraded(), [(one, 5), ("0101", 5), *((other, value) for value in values)]
    found = send(driver, *rows) if is_one_chunk else [send(driver, row)[0] for row in rows]
    assert found == [STORED, STORED, *expected]
    driver.sync()
    driver.check_digests()
    driver.crash()
    assert send(driver, (one, 5), (other, values[0]), (other, 9)) == [DUPLICATE, DUPLICATE, CONFLICT]


def test_the_rule_begins_with_its_version_and_finds_earlier_ids_in_files() -> None:
    driver = upgraded(V15_OTHER_FORMS - 1, id_bytes=0)
    assert send(driver, (1, 5), ("1", 5), (2, 5), ("3", 5), (4, 5)) == [STORED] * 5
    driver.sync()
    driver.checkpoint(0)
    assert driver.partitions[0].judged.dedup.spilled_end == driver.partitions[0].log_end
    driver.raise_rules(0, BASE)
    assert send(driver, ("1", 5), ("2", 5), (3, 5), ("4", 6)) == [DUPLICATE] * 3 + [WARNED]


def test_a_repeat_under_one_form_restarts_the_window_for_both() -> None:
    driver = upgraded()
    send(driver, (1, 5), (2, 5))
    assert send(driver, ("1", 5), now_ns=BASE + WINDOW - 1) == [DUPLICATE]
    assert send(driver, (1, 5), ("2", 5), now_ns=BASE + WINDOW + DAY) == [DUPLICATE, STORED]


def test_a_damaged_file_refuses_the_events_whose_other_form_it_may_have() -> None:
    driver = upgraded(id_bytes=0)
    send(driver, (101, 5))
    driver.sync()
    driver.checkpoint(0)
    (file,) = driver.partitions[0].judged.dedup.files
    driver.checkpoints(0).flip_bit(file.name, PAGE_BYTES + 1)
    driver.crash()
    partition = driver.partitions[0]
    with pytest.raises(FileDamagedError) as damage:
        send(driver, ("101", 5))
    partition.damaged_files[file.name] = damage.value.message
    data, columns, slots = checked(driver, [event(1, "sum", id=encode_event_id(one)) for one in ("101", "7")])
    (unreadable,) = find_unreadable(partition, (data, columns), slots, [], BASE, None)
    assert unreadable.events.tolist() == [True, False]
