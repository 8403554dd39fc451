"""A chart of spend asks for its largest groups, and gets one row of the others."""

import datetime as dt
import json
import random
from collections import Counter

import msgspec
import pytest

from tallymark import (
    AggType,
    Client,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
)
from tallymark_protocol import limits
from tallymark_protocol.messages import QuerySpend, QuerySpendTop, StoreSpend, StoreSpendTop
from tallymark_protocol.wire import codec
from tallymark_store.calls.spend import calls as store_calls

pytestmark = pytest.mark.ci
SETTINGS = {"test_clock": "2041-04-30", "partition_count": 3}
MAY = "2041-05"


def day(number):
    return dt.datetime(2041, 5, number, 9, tzinfo=dt.UTC)


@pytest.fixture(scope="module")
def client(server):
    """Each of 30 accounts has three members. "everywhere" is the smallest in each, and the largest of all."""
    rng = random.Random(1)
    with Client(server) as client:
        filters = [DimensionFilter(key="member")]
        for code in ("calls", "images"):
            client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, filters=filters))
        client.features.create(Feature("ai", [Draw("calls"), Draw("images", 3)]))
        client.advance_clock(to=day(9))
        events = [
            Event(f"a{number}", code, value, day(at), properties={"member": member})
            for number in range(30)
            for code in ("calls", "images")
            for at in (2, 3, 4)
            for member, value in (
                ("everywhere", 100_000),
                (f"m{number}", rng.randrange(200_000, 900_000)),
                (
                    "(others)" if number == 7 else f"n{number}",
                    rng.randrange(200_000, 900_000) + 10**6 * (number == 7),
                ),
            )
        ]
        assert client.ingest(events).ok
        client.accounts.join("a1", into="a2")
        yield client


def rows_of(found):
    return [(row.period, row.is_others, *row.group.values(), row.used, row.compared) for row in found.rows]


@pytest.mark.parametrize("account", [None, "a2"])
@pytest.mark.parametrize("keys", [["member"], ["account"], ["metric", "member"], ["account", "member"]])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"unit": "day"},
        {"unit": "month", "billed": True},
        {"unit": "day", "filters": {"metric": "images"}},
    ],
)
def test_the_rows_are_those_of_the_whole_split_with_the_smaller_groups_added_up(
    client, account, keys, options
):
    whole = client.spend(account, "ai", MAY, group_by=keys, **options)
    totals = Counter()
    for row in whole.rows:
        totals[*row.group.values()] += row.used
    largest, others, expected = dict(totals.most_common(3)), Counter(), []
    for row in whole.rows:
        if (*row.group.values(),) in largest:
            expected.append((row.period, False, *row.group.values(), row.used, None))
        else:
            others[row.period] += row.used
    expected += [(period, True, *["(others)"] * len(keys), used, None) for period, used in others.items()]
    found = client.spend(account, "ai", MAY, group_by=keys, top=3, **options)
    assert rows_of(found) == sorted(expected, key=lambda row: row[0].start_ns if row[0] else 0)
    assert (found.used, found.other_groups) == (whole.used, len(totals) - len(largest))


def test_a_group_counts_with_all_partitions_and_a_value_is_never_taken_for_the_others(client):
    found = client.spend(None, "ai", (day(1), day(5)), group_by="member", top=2, compare=(day(3), day(4)))
    assert [(row.group["member"], row.is_others) for row in found.rows] == [
        ("everywhere", False),
        ("(others)", False),
        ("(others)", True),
    ]
    assert found.compared == sum(row.compared for row in found.rows) > 0


def test_charts_and_rankings_have_more_groups_than_a_result_has_rows(client, api, tally, monkeypatch):
    ranking = rows_of(client.spend(None, "ai", MAY, group_by="member", limit=4))
    monkeypatch.setattr(store_calls, "GROUPED_ROWS_MAX", 0)
    path = f"/v1/spend?feature=ai&period={MAY}&group_by=member&by=day"
    assert api("GET", path)[1]["code"] == "too_large"
    status, found, _ = api("GET", f"{path}&top=5")
    assert (status, found["other_groups"]) == (200, 56)
    assert [row.get("is_others") for row in found["rows"]] == [*[None] * 5, True] * 3
    command = ["usage", "--feature", "ai", "--period", MAY, "--by", "member", "--unit", "day", "--top", 5]
    assert json.loads(tally(*command, "--json").stdout) == found
    assert rows_of(client.spend(None, "ai", MAY, group_by="member", limit=4)) == ranking


@pytest.fixture
def leaders_answers(monkeypatch):
    """Return the leaders' answers as they come. A leader sends no row beyond the limit."""
    found, result_of = [], store_calls.result_of

    def noted(*arguments):
        found.append(result_of(*arguments))
        return found[-1]

    monkeypatch.setattr(limits, "FEW_ROWS", 0)
    monkeypatch.setattr(store_calls, "result_of", noted)
    return found


@pytest.mark.parametrize("account", [None, "a2"])
@pytest.mark.parametrize("keys", [["member"], ["metric"], ["metric", "member"], ["account", "member"]])
def test_a_limit_gives_the_first_rows_of_the_whole_split(client, leaders_answers, account, keys):
    whole = client.spend(account, "ai", MAY, group_by=keys)
    for limit in (1, 2, 3, 7, 30, 200):
        found = client.spend(account, "ai", MAY, group_by=keys, limit=limit)
        assert (rows_of(found), found.used) == (rows_of(whole)[:limit], whole.used)


@pytest.mark.parametrize(("limit", "readings"), [(4, 1), (1, 3)])
def test_leaders_are_asked_again_only_for_a_large_group_that_one_of_them_has_omitted(
    client, leaders_answers, limit, readings
):
    """In one partition, "everywhere" is only the second largest."""
    found = client.spend(None, "ai", MAY, group_by="member", limit=limit)
    assert (found.rows[0].group["member"], found.rows[0].used) == ("everywhere", 30 * 3 * 4 * 100_000)
    assert [len(one.rows) for one in leaders_answers[:3]] == [limit] * 3
    assert len(leaders_answers) == 3 * readings


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"top": 3}, "with group_by"),
        ({"top": 3, "group_by": "member", "limit": 3}, "without a limit"),
        ({"top": 0, "group_by": "member"}, "top must be 1 to 1000"),
    ],
)
def test_a_top_that_means_nothing_is_refused(client, options, text):
    with pytest.raises(InvalidRequestError, match=text):
        client.spend(None, "ai", MAY, **options)


@pytest.mark.parametrize("known", [QuerySpend | StoreSpendTop, QuerySpendTop | StoreSpend])
def test_a_node_that_would_ignore_top_refuses_the_call(client, monkeypatch, known):
    decoder = msgspec.msgpack.Decoder(known | StoreSpend)
    monkeypatch.setattr(codec, "_call_decoder", decoder)
    with pytest.raises(InvalidRequestError, match="the server is too old"):
        client.spend(None, "ai", MAY, group_by="member", top=3)
