"""Lists within lists and pairs of time and value give the right totals, or a question whose answer does."""

import json

import pytest

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, MetricSchema

from .test_files_layouts import DAY, lines_of, question_of, totals_of

pytestmark = pytest.mark.ci

NOON = 1_795_521_600


def group(keys, **amounts):
    return {
        "Keys": keys,
        "Metrics": {kind: {"Amount": text, "Unit": "USD"} for kind, text in amounts.items()},
    }


def costs(*days, **more):
    """Return a response of AWS Cost Explorer with these groups for each day."""
    results = [
        {"TimePeriod": {"Start": f"2026-11-0{n}", "End": f"2026-11-0{n + 1}"}, "Groups": groups, **more}
        for n, groups in enumerate(days, 1)
    ]
    return {"GroupDefinitions": [{"Type": "DIMENSION", "Key": "LINKED_ACCOUNT"}], "ResultsByTime": results}


DAYS = (
    [group(["700000000001"], Cost="1.25"), group(["700000000002"], Cost="2.5")],
    [],
    [group(["700000000001"], Cost="4")],
)
TOTALS = ({"700000000001": 5.25, "700000000002": 2.5}, {})


@pytest.mark.parametrize("more", [{}, {"Total": {"Cost": {"Amount": "0"}}}], ids=["groups", "with a total"])
def test_each_answer_leads_to_the_list_in_a_list(more):
    """The list, then the account."""
    text = json.dumps(costs(*DAYS, **more), indent=1)
    assert question_of(text) == ("rows", ["GroupDefinitions", "ResultsByTime"])
    option, choices = question_of(text, rows="ResultsByTime")
    assert (option, choices[0]) == ("account", "Groups.Keys[0]")
    options = {"account": choices[0], "value": "Groups.Metrics.Cost.Amount" if more else None}
    assert totals_of(text, rows="ResultsByTime", **options) == TOTALS


@pytest.mark.parametrize("account", ["Groups.Keys", "Groups[].Keys", "groups.keys.0"])
def test_the_inner_list_is_read_in_any_form_of_the_file(account):
    """A document, its list alone, and a page in each line."""
    document = costs(*DAYS)
    assert totals_of(json.dumps(document), rows="ResultsByTime.Groups", account=account) == TOTALS
    assert totals_of(json.dumps(document["ResultsByTime"]), account=account) == TOTALS
    pages = lines_of(costs(DAYS[0]), costs(*DAYS[1:]))
    assert totals_of(pages, account=f"ResultsByTime.{account}") == TOTALS


def test_several_keys_and_several_amounts_are_questions():
    """Two kinds of cost are never added up, and an account is no array."""
    groups = [group(["700000000001", kind], Blended="1", Unblended="2") for kind in ("compute", "storage")]
    totals = {"Blended": {"Amount": "0"}, "Unblended": {"Amount": "0"}}
    for more in ({}, {"Total": totals}):
        text = json.dumps(costs(groups, **more)["ResultsByTime"])
        assert question_of(text, account="Groups.Keys") == ("account", ["Groups.Keys[0]", "Groups.Keys[1]"])
        option, choices = question_of(text, account="Groups.Keys[0]")
        assert (option, "Groups.Metrics.Unblended.Amount" in choices) == ("value", True)
        options = {"account": "Groups.Keys[0]", "value": "Groups.Metrics.Unblended.Amount"}
        assert totals_of(text, **options)[0] == {"700000000001": 4}
        assert totals_of(text, where=("Groups.Keys[1]=storage",), **options)[0] == {"700000000001": 2}


def test_each_level_counts_by_its_own_values():
    """An outer value is never taken for each inner entry."""
    days = [{"day": DAY, "usage": {"minutes": 2}}, {"day": DAY, "usage": {"minutes": 3}}]
    projects = [{"label": "x", "days": days}, {"label": "y", "days": days[:1]}]
    text = json.dumps([{"customer": "kiwi", "month": "2026-11", "projects": projects}])
    assert totals_of(text) == ({"kiwi": 7}, {})
    assert totals_of(text, value="") == ({"kiwi": 1}, {})
    assert totals_of(text, [MetricSchema(code="m")], metric="m") == ({"kiwi": 1}, {})
    assert totals_of(text, value="", rows="projects") == ({"kiwi": 2}, {})
    text = text.replace('"month"', '"seats": 9, "month"')
    assert totals_of(text) == ({"kiwi": 9}, {})
    with pytest.raises(InvalidRequestError, match=r"seats belongs to all entries of projects\.days together"):
        totals_of(text, value="seats", time="projects.days.day")


def test_a_value_in_a_list_of_customers_is_no_account():
    """Though its whole name begins with the word."""
    text = json.dumps([{"day": DAY, "customers": [{"name": "a", "tokens": 5}, {"name": "b", "tokens": 7}]}])
    assert totals_of(text) == ({"a": 5, "b": 7}, {})


def test_one_of_two_lists_is_chosen_by_its_name_or_by_its_value():
    """The question's answer works."""
    text = lines_of(*[{"customer": "a", "day": DAY, "input": [{"tokens": 5}], "output": [{"tokens": 7}]}] * 2)
    assert question_of(text) == ("rows", ["input", "output"])
    assert totals_of(text, rows="output") == totals_of(text, value="output.tokens") == ({"a": 14}, {})


def test_a_list_that_the_file_lacks_is_refused():
    """The error names those that it has."""
    with pytest.raises(
        InvalidRequestError, match="no list 'Results'; there are: GroupDefinitions, ResultsByTime"
    ):
        totals_of(json.dumps(costs(*DAYS)), rows="Results")
    with pytest.raises(InvalidRequestError, match="the file has no JSON"):
        totals_of(f"customer,day\na,{DAY}\n", rows="days")


def series(member, points):
    result = [{"metric": {"customer": name}, member: points} for name in ("kiwi", "lime")]
    return json.dumps({"status": "success", "data": {"result": result}})


@pytest.mark.parametrize(
    ("member", "points"),
    [
        ("values", [[NOON + 0.5, "1.5"], [NOON + 60, "NaN"], [NOON + 120, "2"]]),
        ("datapoints", [[1.5, NOON], [None, NOON + 60], [2, NOON + 120]]),
        ("points", [["2026-11-24T12:00:00Z", 1.5], ["2026-11-24T13:00:00Z", 2]]),
        ("value", [NOON, "3.5"]),
    ],
    ids=["Prometheus", "Graphite", "dates", "one pair"],
)
def test_pairs_of_time_and_value_are_rows(member, points):
    """With no option, or with the value alone."""
    expected = ({"kiwi": 3.5, "lime": 3.5}, {})
    assert totals_of(series(member, points)) == expected
    assert totals_of(series(member, points), value=f"{member}.{int(member != 'datapoints')}") == expected


def test_pairs_need_no_list_of_series():
    """In a single object, or by themselves."""
    points = [[NOON, 1], [NOON + 60, 2]]
    assert totals_of(json.dumps({"customer": "a", "values": points}, indent=1)) == ({"a": 3}, {})
    assert totals_of(json.dumps(points), one_account="a") == ({"a": 3}, {})


def test_a_pair_of_two_possible_times_is_a_question():
    """Bytes may be as large as a Unix time."""
    text = series("values", [[NOON, "1500000000"]])
    assert question_of(text) == ("time", ["values[0]", "values[1]"])
    assert totals_of(text, time="values[0]")[0] == {"kiwi": 1.5e9, "lime": 1.5e9}


def test_entries_behind_the_sampled_ones_count():
    """The columns are detected in the first entries alone."""
    assert totals_of(series("values", [[NOON + n, "1"] for n in range(150)]))[0] == {"kiwi": 150, "lime": 150}


def test_lists_beside_an_event_leave_it_one_row():
    """With a value of its own, or counted."""
    extra = {
        "tags": ["a", "b"],
        "size": [3, 4],
        "attempts": [{"timing": {"wait": 3}}, {"timing": {"wait": 4}}],
    }
    assert totals_of(lines_of(*[{"customer": "a", "day": DAY, "tokens": 5, **extra}] * 2))[0] == {"a": 10}
    assert totals_of(lines_of(*[{"customer": "a", "day": DAY, **extra}] * 2))[0] == {"a": 2}


def counter(values, **labels):
    points = [[NOON + 60 * n, str(value)] for n, value in enumerate(values)]
    return {"metric": {"customer": "kiwi", **labels}, "values": points}


@pytest.mark.parametrize(
    ("values", "labels"),
    [([100, 150, 7], {"__name__": "calls_total"}), ([1, 1, *range(2, 12)], {})],
    ids=["by its name", "by its values"],
)
def test_a_counter_is_refused_for_a_sum(values, labels):
    """Until the caller insists. Its maximum is meaningful."""
    text = json.dumps({"data": {"result": [counter(values, **labels)]}})
    with pytest.raises(InvalidRequestError, match=r"export increase\(.*--where 'values\[1\]=\*'"):
        totals_of(text, value="values[1]")
    assert totals_of(text, where=("values[1]=*",))[0] == {"kiwi": sum(values)}
    assert not totals_of(text, [MetricSchema(code="m", agg_type=AggType.MAX)], metric="m")[1]


def test_a_filter_may_exclude_a_counter_but_doesnt_insist_by_choosing_it():
    """One response may have several metrics."""
    text = json.dumps([counter([1, 2], __name__="calls_total"), counter([4, 8], __name__="calls:increase1h")])
    assert totals_of(text, where=("metric.__name__!=calls_total",))[0] == {"kiwi": 12}
    with pytest.raises(InvalidRequestError, match="named as a counter"):
        totals_of(text, where=("metric.__name__=calls_total",))


def test_points_of_cloud_monitoring_are_rows():
    """Its `metric` and `resource` have the same members, and are no rows. A cumulative series is refused."""
    points = [
        {"interval": {"endTime": f"{DAY}T0{n}:00:00Z"}, "value": {"int64Value": f"{n}"}} for n in (3, 4)
    ]
    one = {
        "metric": {"type": "calls", "labels": {"code": "200"}},
        "resource": {"type": "job", "labels": {"project_id": "kiwi"}},
        "metricKind": "DELTA",
        "valueType": "INT64",
        "points": points,
    }
    text = json.dumps({"timeSeries": [one]})
    assert totals_of(text) == totals_of(text, rows="timeSeries.points") == ({"kiwi": 7}, {})
    with pytest.raises(InvalidRequestError, match="ALIGN_DELTA"):
        totals_of(text.replace("DELTA", "CUMULATIVE"))
