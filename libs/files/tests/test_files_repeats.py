"""Rows that repeat an id and its usage: a question whose answer gives the right total, or further usage."""

import pytest

from tallymark_files.cells.columns import UnclearError
from tallymark_files.mapping import Manner
from tallymark_files.recognition.plan import Said, make_plan
from tallymark_files.rows.converter import EventReader
from tallymark_files.rows.notations import Forms
from tallymark_files.streams import blocks

from .file_reading import table_of
from .test_files_events import MINUTES, events_of, ids_of, metrics
from .test_files_layouts import DAY, lines_of, question_of, totals_of

pytestmark = pytest.mark.ci


def at(second):
    return f"{DAY}T{second // 3600:02}:{second // 60 % 60:02}:{second % 60:02}Z"


def table_with(name, rows):
    """Return a table of (id, value) pairs, in which each row has its own time."""
    lines = (f"{one},kiwi,{at(second)},{value}\n" for second, (one, value) in enumerate(rows))
    return f"{name},customer,time,minutes\n{''.join(lines)}"


def part(second, message, tokens, stop="none"):
    content = [{"id": f"tool{second}", "kind": "text"}] * 2
    response = {"id": message, "content": content, "stop": stop, "usage": {"tokens": tokens}}
    return {"uuid": f"u{second}", "userType": "external", "time": at(second), "message": response}


TRANSCRIPT = lines_of(
    {"uuid": "u0", "userType": "external", "time": at(0), "message": {"text": "a question"}},
    part(1, "m1", 30),
    part(2, "m1", 30, "end"),
    part(3, "m2", 7),
    part(4, "m3", 100),
    part(5, "m3", 100),
)
OF_KIWI = {"one_account": "kiwi", "value": "message.usage.tokens"}


def test_the_lines_of_one_response_count_once():
    """Though each has its own `uuid` and time. A line without usage needs no id."""
    assert question_of(TRANSCRIPT, **OF_KIWI) == ("id", ["message.id", ""])
    assert totals_of(TRANSCRIPT, id="message.id", **OF_KIWI) == ({"kiwi": 137}, {})
    assert totals_of(TRANSCRIPT, id="", **OF_KIWI) == ({"kiwi": 267}, {})
    assert question_of(TRANSCRIPT, id="uuid", **OF_KIWI) == ("where", ["message.id=*"])
    assert totals_of(TRANSCRIPT, id="uuid", where=("message.id=*",), **OF_KIWI) == ({"kiwi": 267}, {})


@pytest.mark.parametrize("others", [[], [part(8, "m3", 9), part(9, "m3", 9)]], ids=["alone", "with repeats"])
def test_usage_that_grows_under_one_response_isnt_added_up_unasked(others):
    """The first row of a streamed response has only its first tokens, so `--id` would count too few."""
    rows = [part(1, "m1", 8), part(2, "m2", 2), part(3, "m1", 300, "end"), part(4, "m2", 50, "end")]
    text = lines_of(*rows, *others)
    with pytest.raises(UnclearError, match=r"grows from row to row with the same message\.id, such as 'm1'"):
        totals_of(text, **OF_KIWI)
    assert totals_of(text, where=("message.stop=end",), **OF_KIWI) == ({"kiwi": 350}, {})
    assert totals_of(text, where=("message.id=*",), **OF_KIWI) == ({"kiwi": 360 + 9 * len(others)}, {})


def test_values_that_rise_and_fall_under_one_response_are_added_up():
    """They aren't the counts so far."""
    text = lines_of(part(1, "m1", 8), part(2, "m1", 300), part(3, "m2", 50), part(4, "m2", 2))
    assert totals_of(text, **OF_KIWI) == ({"kiwi": 360}, {})


def test_a_kind_of_user_is_no_account():
    """Unless the caller says so."""
    assert question_of(TRANSCRIPT, value="message.usage.tokens") == ("account", [])
    said = {"value": "message.usage.tokens", "id": "message.id"}
    assert totals_of(TRANSCRIPT, account="userType", **said)[0] == {"external": 137}


def test_the_entries_of_a_list_are_no_repeats():
    """Each object is one row."""
    assert totals_of(lines_of(part(1, "m1", 30), part(2, "m2", 7)), **OF_KIWI) == ({"kiwi": 37}, {})


@pytest.mark.parametrize("name", ["request_id", "event_id", "trace_id", "id"])
def test_a_repeat_is_found_at_any_distance(name, monkeypatch):
    """Beyond the first rows, and in another block of the file."""
    monkeypatch.setattr(blocks, "PIECE_BYTES", 20_000)
    rows = [(f"r{number}", 2 + number % 9) for number in range(1_500)]
    text, said = table_with(name, [*rows, rows[1_100]]), {"existing": [MINUTES], "metric": "minutes"}
    assert question_of(text, **said) == ("id", [name, ""])
    assert totals_of(text, id=name, **said) == ({"kiwi": sum(value for _, value in rows)}, {})


def test_an_id_of_any_name_may_repeat_its_value():
    """If the rows look like events."""
    text = table_with("turn_id", [(f"t{n}", 10 * n) for n in (1, 1, 2, 3, 3, 3, 4, 4)])
    assert question_of(text) == ("id", ["turn_id", ""])
    assert totals_of(text, id="turn_id") == ({"kiwi": 100}, {})


def test_a_repeat_has_the_time_of_its_first_row():
    """A row with another value goes on to the store, which refuses it."""
    text = "request_id,customer,day,minutes\nr1,a,2026-10-31,5\nr1,a,2026-11-01,5\nr1,a,2026-11-02,6\n"
    events = events_of(text, [MINUTES], id="request_id")[0]
    assert [event[2:4] for event in events] == [(5, "2026-10-31"), (6, "2026-11-02")]


@pytest.mark.parametrize(
    ("name", "rows"),
    [
        ("volume_id", [f"v{n},a,2026-11-0{day},x,{10 * n}" for day in (1, 2, 3) for n in (1, 2, 3, 4)]),
        (
            "request_id",
            [f"r{n},a,{DAY},{kind},{v}" for n in (1, 2) for kind, v in (("in", 5), ("out", 5 * n))],
        ),
        ("request_id", [f"r{n},a,{DAY},{kind},1" for n in (1, 2) for kind in ("search", "fetch")]),
        ("message_id", [f"m{n},a,{at(9 * n + len(k))},{k},1" for n in (1, 2) for k in ("sent", "opened")]),
        ("request_id", [f"r1,{account},{at(n)},x,5" for n, account in enumerate("ab")]),
        ("request_id", [f"r1,a,{at(n)},x,{value}" for n, value in enumerate((0, 0, 5))]),
    ],
    ids=["daily sizes", "items", "items of 1", "states", "two accounts", "zeros"],
)
def test_usage_of_its_own_is_no_question(name, rows):
    """And its events have the ids that they have without the column."""
    text = "\n".join([f"{name},customer,time,kind,minutes", *rows, ""])
    said = {"existing": (), "metric": "minutes"}
    assert len(ids_of(text, **said)) == len(rows)
    assert ids_of(text, **said) == ids_of(text, id="", **said)


def test_a_stream_stops_at_a_repeat(monkeypatch):
    """Before the repeat becomes an event."""
    rows = [(f"r{number}", 5) for number in range(3)]
    table, manner = table_of(table_with("request_id", rows)), Manner()
    forms, said = Forms(table, manner, can_search=False), Said(metric="minutes")
    plan = make_plan(table, said, manner, forms, metrics(MINUTES), "-", can_search=False, creates=False)
    reader = EventReader(table, plan.mapping, manner, plan.schemas, forms)
    monkeypatch.setattr(blocks, "PIECE_BYTES", 40)
    later = table_of(table_with("request_id", [*rows, rows[0]])).rows(plan.mapping.columns())
    assert reader.read(next(later)).events
    with pytest.raises(UnclearError, match="the same request_id, such as 'r0'"):
        list(map(reader.read, later))
    reader.close()
