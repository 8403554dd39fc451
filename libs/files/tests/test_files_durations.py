"""Durations count exactly, and one with two readings is a question."""

import pytest

from tallymark_files.ingestion.preview import look_at
from tallymark_files.mapping import Manner
from tallymark_protocol.model import AggType, MetricSchema

from .test_files_events import plan_of
from .test_files_layouts import DAY, question_of, totals_of


def file_of(*cells, column="elapsed"):
    return f"customer;day;{column}\n" + "".join(f"c{n};{DAY};{cell}\n" for n, cell in enumerate(cells))


def test_each_clear_notation_counts_in_seconds():
    """Also beside each other. A text that is no duration is rejected alone."""
    seconds = {
        "00:12:34": 754,
        "1-02:03:05": 93_785,
        "26:03:05": 93_785,
        "1 day, 2:03:05": 93_785,
        "0 days 00:00:01.500000": 1.5,
        "2 days": 172_800,
        "1.02:03:05": 93_785,
        "12:34.567": 754.567,
        "PT1H30M": 5_400,
        "P1DT0,5S": 86_400.5,
        "0": 0,
    }
    others = ["UNLIMITED", "P1M", "PT", "1-25:00:00", "1-02:03", "00:61:00", "-1 day, 23:00:00"]
    totals, refused = totals_of(file_of(*seconds, *others), value="elapsed")
    assert [*totals.values()] == [*seconds.values()]
    assert [reason.endswith("is not a number") for reason in refused.values()] == [True] * len(others)


def test_two_parts_are_a_question_also_beside_three_parts():
    """12:34 is minutes and seconds in a job's log, and hours and minutes in a timesheet."""
    text = file_of("12:34", "01:00:00")
    assert question_of(text) == ("value", ["elapsed", ""])
    assert question_of(text, value="elapsed") == ("duration_format", ["hh:mm", "mm:ss"])
    for form, seconds in (("hh:mm", 45_240), ("mm:ss", 754)):
        found = totals_of(text, value="elapsed", manner=Manner(duration_format=form))
        assert found == ({"c0": seconds, "c1": 3_600}, {})


@pytest.mark.parametrize(
    ("column", "metric"), [("Hours", "work"), ("billedMins", "work"), ("duration", "call_minutes")]
)
def test_a_name_with_another_unit_is_a_question(column, metric):
    """The column's name, or the metric's."""
    text, options = file_of("07:30:00", "00:20:00", column=column), {"value": column, "metric": metric}
    assert question_of(text, **options) == ("duration_unit", ["seconds", "minutes", "hours", "days"])
    totals, refused = totals_of(text, manner=Manner(duration_unit="hours"), **options)
    assert (totals, refused) == ({"c0": 7.5, "c1": 0.333333333333}, {})


def test_a_unit_is_a_word_of_a_name():
    """`admin` has no minutes, and `stage` no days."""
    assert totals_of(file_of("00:01:00", column="admin_stage"), value="admin_stage") == ({"c0": 60}, {})


def test_among_plain_numbers_a_duration_is_rejected_until_its_options_are_given():
    """Each reason names the option that is missing. Plain numbers stay as they are."""
    text, work = file_of("7.5", "1:30"), [MetricSchema(code="work", agg_type=AggType.SUM, decimals=2)]

    def loaded(**manner):
        return totals_of(text, work, metric="work", value="elapsed", manner=Manner(**manner))

    assert "(--duration-unit)" in loaded()[1][3]
    assert "(--duration-format)" in loaded(duration_unit="hours")[1][3]
    assert loaded(duration_unit="hours", duration_format="hh:mm") == ({"c0": 7.5, "c1": 1.5}, {})


def test_a_unit_for_a_file_without_durations_gets_a_warning():
    """The caller may expect seconds to become hours."""
    for cell, count in (("3600", 1), ("01:00:00", 0)):
        table, plan, reader = plan_of(file_of(cell), value="elapsed", manner=Manner(duration_unit="hours"))
        assert len(look_at(table, plan, reader).warnings) == count


def test_labels_that_look_like_durations_are_no_values():
    """A time of day, and the length of a window."""
    text = f"customer,day,slot,window,minutes\nkiwi,{DAY},10:30,PT1H,5\n"
    assert totals_of(text) == ({"kiwi": 5}, {})
    assert totals_of(f"customer,day,slot\nkiwi,{DAY},10:30\n") == ({"kiwi": 1}, {})


def test_durations_with_suffixes_count():
    """As Go and Kubernetes write them. Capitals and units out of order are no durations."""
    seconds = {"10m30s": 630, "1h5m": 3_900, "2d3h": 183_600, "1.5h": 5_400, "250ms": 0.25, "1s500µs": 1.0005}
    totals, refused = totals_of(file_of(*seconds, "10M", "5s1h", "h"), value="elapsed")
    assert ([*totals.values()], len(refused)) == ([*seconds.values()], 3)
    assert question_of(file_of(*seconds)) == ("value", ["elapsed", ""])


def test_a_lone_m_is_minutes_only_with_a_unit_for_durations():
    """It may be millions."""
    text = file_of("10m", "1h5m")
    assert question_of(text, value="elapsed")[0] == "duration_unit"
    assert totals_of(text, value="elapsed", manner=Manner(duration_unit="minutes"))[0] == {"c0": 10, "c1": 65}
    totals, refused = totals_of(file_of("500", "10m", column="tokens"), value="tokens")
    assert (totals, "may be minutes or millions" in refused[3]) == ({"c0": 500}, True)
