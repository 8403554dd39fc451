"""What a file's columns and rows are: the same whatever the order of its members, and asked for where several
things may be meant.
"""

import json

import pytest

from tallymark_files.cells.columns import UnclearError
from tallymark_files.mapping import Manner
from tallymark_files.rows.skipped import OF_NOBODY, SUMS, UNFIT
from tallymark_files.rows.total_rows import COUNT, LEAVE_OUT
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import MetricSchema

from .test_files_events import MINUTES, events_of, ids_of, plan_of


def lines_of(*objects, is_turned=False):
    """Return JSON lines, with the members of each object in reverse order if `is_turned`."""
    turned = [dict(reversed(one.items())) if is_turned else one for one in objects]
    return "".join(f"{json.dumps(one)}\n" for one in turned)


EVENTS = [
    {
        "request_id": f"r-{n}",
        "id": f"e-{n}",
        "customer": "acme",
        "event_type": "usage",
        "event_name": "calls",
        "quantity": n,
        "time": f"2026-11-30T1{n}:00:00Z",
        "at": f"2026-11-30T1{n}:00:00.5Z",
    }
    for n in range(3)
]


@pytest.mark.parametrize("is_turned", [False, True])
def test_the_order_of_members_changes_nothing(is_turned):
    """Neither the ids nor the metric, the time or the numbers of a question's answers."""
    text = lines_of(*EVENTS, is_turned=is_turned)
    _, plan, _ = plan_of(text)
    mapping = plan.mapping
    assert (mapping.id, mapping.other_ids) == ("id", ("request_id",))
    assert (mapping.metric, mapping.time) == ("event_name", "time")
    rows = ({"customer": "acme", "at": "2026-11-30", "sent": 1, "got": 2, "lost": 3} for _ in range(3))
    with pytest.raises(UnclearError) as asked:
        events_of(lines_of(*rows, is_turned=is_turned))
    assert [value for value, _ in asked.value.choices] == ["got", "lost", "sent", ""]


def test_existing_metrics_say_which_column_names_them():
    """Of two columns that may."""
    usage = MetricSchema(code="usage", agg_type=MINUTES.agg_type)
    assert plan_of(lines_of(*EVENTS), [usage])[1].mapping.metric == "event_type"


def test_a_wrong_code_refuses_its_row_alone():
    """All others count for the metrics that they name."""
    rows = [f"acme,2026-11-{day:02d},{'api calls' if day == 7 else 'gb'},{day}\n" for day in range(1, 21)]
    events, refused, _ = events_of("customer,date,metric,value\n" + "".join(rows))
    assert (len(events), {event[0] for event in events}, [*refused]) == (19, {"gb"}, [8])


IDS = (
    "id,customer,date,prompt_tokens,completion_tokens\nr1,acme,2026-11-29,100,10\nr2,acme,2026-11-30,200,20\n"
)


def test_an_answer_about_values_leaves_the_ids_as_they_are():
    """Whether a person gives it at a terminal, or a request as a parameter."""
    with pytest.raises(UnclearError, match="what counts"):
        ids_of(IDS)
    assert ids_of(IDS, value="prompt_tokens") == ["r1", "r2"]
    assert ids_of(IDS, value="prompt_tokens", account="customer") == ["r1", "r2"]
    assert (
        len(ids_of(IDS, value="prompt_tokens", metric="minutes")[0]) == 20
    )  # who names the metric gets the same events as ever


@pytest.mark.parametrize(
    ("text", "column"),
    [
        ("account,hour,requests,created_at\nacme,2026-11-30 22:00,5,2026-12-01 00:05\n", "hour"),
        ("account,month,requests,created_date\nacme,2026-11,5,2026-12-01\n", "month"),
        ("account,week,requests,updated_at\nacme,2026-11-30,5,2026-12-07\n", "week"),
        ("account,day,hour,requests\nacme,2026-11-30,2026-11-30 22:00,5\n", "hour"),
        ("account,requests,created_at\nacme,5,2026-11-30 23:05\n", "created_at"),
        ("account,requests,created\nacme,5,1796040000\n", "created"),
    ],
)
def test_the_time_of_usage_comes_before_that_of_its_row(text, column):
    """When the row was made says when something was used only if no column does."""
    _, plan, _ = plan_of(text)
    assert plan.mapping.time == column
    assert [event[3][:7] for event in events_of(text)[0]] == ["2026-11"]


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["$12.50", "$3.00"], [12.5, 3]),
        (["12,50 €", "1.003,00 €"], [12.5, 1003]),
        (["USD 12.50", "($3.00)"], [12.5, -3]),
    ],
)
def test_money_is_a_number(cells, values):
    """With the sign of its currency, as spreadsheets save it."""
    text = "".join(f"acme;2026-11-30;{cell}\n" for cell in cells)
    events, refused, _ = events_of(f"customer;date;cost\n{text}")
    assert ([event[2] for event in events], refused) == (values, {})


def test_money_of_two_currencies_does_not_add_up():
    """The rows of the second one are refused."""
    events, refused, _ = events_of(
        "customer;date;cost\na;2026-11-30;$12.50\na;2026-11-30;3.00\na;2026-11-30;€4.00\n"
    )
    assert len(events) == 2
    assert refused == {4: "cost: '€4.00' has another currency than '$12.50', and they don't add up"}


@pytest.mark.parametrize(
    ("text", "choices"),
    [
        ("customer,date,minutes,amount\nacme,2026-11-30,5,12.5\n", ["minutes", "amount", ""]),
        ("customer,date,size\nacme,2026-11-30,10 GB\nacme,2026-12-01,12 GB\n", [""]),
        ("customer,date,minutes\nacme,2026-11-30,10\nacme,2026-12-01,many\n", ["minutes", ""]),
    ],
)
def test_what_counts_is_asked_where_two_things_may(text, choices):
    """An amount may be that of money, and 10 GB are no single thing."""
    with pytest.raises(UnclearError) as asked:
        events_of(text)
    assert [value for value, _ in asked.value.choices] == choices


REQUESTS = [
    {
        "started_at": 1796040000000 + n,
        "client_ip": "203.0.113.9",
        "consumer": {"username": name},
        "request": {"size": 75},
        "tries": [{"balancer_start": 1796040000000 + n, "balancer_latency": 0}] * (n + 1),
    }
    for n, name in enumerate(["acme", "globex"])
]


def test_attempts_are_no_requests():
    """A list beside the fields of the whole has rows only if it has the usage."""
    events = events_of(lines_of(*REQUESTS), value="")[0]
    assert [event[1:3] for event in events] == [("acme", 1), ("globex", 1)]
    events = events_of(lines_of(*REQUESTS), value="tries.balancer_latency")[0]
    assert [event[1] for event in events] == ["acme", "globex", "globex"]


MONTHS = "Customer,Month,Minutes\nacme,2026-10,1\nacme,2026-11,100\nglobex,2026-11,50\n"


@pytest.mark.parametrize(
    "rows",
    [
        "Total,2026-10,1\nTotal,2026-11,150\n",
        "Total,2026-11-30,151\n",
        "Grand total:,Total,151\n",
        "Total,,151\n",
    ],
)
def test_sums_are_left_out_though_they_have_a_time(rows):
    """That of their month, or of the report."""
    events, refused, left_out = events_of(MONTHS + rows)
    assert ([event[2] for event in events], refused, left_out) == ([1, 100, 50], {}, {SUMS: rows.count("\n")})


def test_sums_may_come_first_or_be_those_of_days():
    """The whole file shows what they are."""
    days = "".join(
        f"{name},2026-1{m}-{d:02},{m + d}\n" for m in (0, 1) for d in range(1, 29) for name in ("a", "b")
    )
    sums = [sum(2 * (m + d) for d in range(1, 29)) for m in (0, 1)]
    totals = f"Total,2026-10,{sums[0]}\nTotal,2026-11,{sums[1]}\n"
    for text in (totals + days, days + totals):
        events, refused, left_out = events_of(f"customer,date,calls\n{text}")
        assert (len(events), refused, left_out) == (112, {}, {SUMS: 2})


def test_a_company_may_be_called_total():
    """The values of such a file are no sums.

    A file whose kind can't be told is refused, unless an option names the kind.
    """
    energies = MONTHS + "Total Energies,2026-11,7\nTotal,2026-11,157\nTotal,2026-10,1\n"
    events, refused, left_out = events_of(energies)
    assert ([event[2] for event in events], refused, left_out) == ([1, 100, 50, 7], {}, {SUMS: 2})
    brand = f"{MONTHS}Total,2026-11,7\n"
    assert "may be an account, or the sum of others: say which (--sums)" in events_of(brand)[1][5]
    assert [event[2] for event in events_of(brand, manner=Manner(sums=COUNT))[0]] == [1, 100, 50, 7]
    assert events_of(brand, manner=Manner(sums=LEAVE_OUT))[2] == {SUMS: 1}


def test_one_account_may_have_the_whole_file():
    """Its events are those of a file with a column of that account."""
    text = "date,minutes\n2026-11-29,2\n2026-11-30,3\nTotal,5\n"
    with pytest.raises(InvalidRequestError, match="the account that the whole file belongs to"):
        events_of(text)
    events, refused, left_out = events_of(text, one_account="acme")
    assert ([event[1:3] for event in events], refused, left_out) == (
        [("acme", 2), ("acme", 3)],
        {},
        {SUMS: 1},
    )
    with_column = "customer,date,minutes\nacme,2026-11-29,2\nacme,2026-11-30,3\n"
    assert ids_of(text, one_account="acme") == ids_of(with_column)
    assert [event[1] for event in events_of(text, one_account="042")[0]] == [42, 42]
    with pytest.raises(InvalidRequestError, match="not both"):
        events_of(with_column, one_account="acme", account="customer")


LOG = """203.0.113.7 - acme [30/Nov/2026:20:00:00 +0100] "GET /v1/items?key=x HTTP/1.1" 200 500 "-" "curl/8.5"
203.0.113.8 - - [30/Nov/2026:20:19:00 +0100] "GET /v1/items HTTP/1.1" 401 20 "-" "a \\"b\\""
www.example.com:443 2001:db8::1 - globex [01/Dec/2026:00:19:00 +0100] "GET / HTTP/1.1" 200 501
2001:db8::1 - globex [01/Dec/2026:01:19:00 +0100] "GET / HTTP/1.1" 304 -
"""


def test_logs_of_nginx_and_apache_have_requests():
    """In the common and the combined format, with or without the host's name.

    Nobody pays for requests without a user.
    """
    events, refused, left_out = events_of(LOG)
    assert [event[1:4] for event in events] == [("acme", 500, "2026-11-30"), ("globex", 501, "2026-11-30")]
    assert (events[0][4], refused) == ({"method": "GET", "path": "/v1/items"}, {})
    assert left_out == {OF_NOBODY: 1, "rows without usage": 1}
    assert len(events_of(LOG, account="address", value="")[0]) == 4
    assert list(events_of(f"{LOG}\nmore\n")[1]) == [6]


@pytest.mark.parametrize(
    ("text", "refused"),
    [
        ("customer,at,calls\nacme,2026-12-01,5,\nglobex,2026-12-01,7,\n", {}),
        ("customer,at,calls,\nacme,2026-12-01,5\nglobex,2026-12-01,7,,\n", {}),
        (
            "customer,at,calls\nacme,2026-12-01,5,\nglobex,2026-12-01,7\nx,2026-12-01,7,y\n",
            {4: "the row has 4 fields, the header has 3"},
        ),
    ],
)
def test_delimiters_at_the_end_of_rows_mean_nothing(text, refused):
    """Some programs end each row with one."""
    events, found, _ = events_of(text)
    assert ([event[2] for event in events], found) == ([5, 7], refused)


def test_a_file_without_any_readable_row_says_why():
    """Its first row has the reason."""
    with pytest.raises(InvalidRequestError, match="line 2: the row has 4 fields, the header has 3"):
        events_of("customer,at,calls\n1,acme,2026-12-01,5\n2,globex,2026-12-01,7\n")
    with pytest.raises(InvalidRequestError, match="line 1: not a JSON object"):
        events_of("[[1, 2], [3, 4]]")


@pytest.mark.ci
@pytest.mark.parametrize("depth", [600, 2_000])
@pytest.mark.parametrize("form", ["%s\n%s\n", "[%s, %s]", '{"data": [%s, %s]}'])
def test_objects_may_be_nested_deep(depth, form):
    """Columns lie less deep, and the rest is no usage."""
    begin = '{"customer": "acme", "time": "2026-11-30T10:00:00Z", "calls": 5, "x": '
    deep = begin + '{"a": ' * depth + "1" + "}" * (depth + 1)
    assert [event[2] for event in events_of(form % (deep, deep))[0]] == [5, 5]


def test_operations_are_for_distinct_values():
    """A sum would add what the file takes out."""
    text = "customer,at,minutes,op\n7,2026-12-01,5,add\n7,2026-12-01,5,remove\n"
    with pytest.raises(InvalidRequestError, match="minutes counts no distinct values"):
        events_of(text, [MINUTES], metric="minutes", operation="op")


@pytest.mark.parametrize(
    ("last", "unfit"),
    [
        ("Total,,7.5\n", 0),
        ("Total,,7.501\n", 0),  # rounded
        ("Total,,110.5\n", 1),
        ("Subtotal,,7.5\nd,2026-11-09,1\nSubtotal,,1\nTotal,,8.5\n", 0),
        ("Subtotal,,7.5\nd,2026-11-09,1\nSubtotal,,2\nTotal,,9.5\n", 2),
        ("Total,2026-11-05,\n", 0),
    ],
)
def test_a_sum_that_does_not_fit_is_told_from_others(last, unfit):
    """The file may have been cut off."""
    text = f"Customer,Date,Minutes\na,2026-11-02,1.5\nb,2026-11-03,2\nc,2026-11-05,4\n{last}"
    left_out = events_of(text)[2]
    assert left_out.get(UNFIT, 0) == unfit
    assert sum(left_out.values()) == last.count("otal")


def test_the_file_of_another_month_counts_for_the_same_metric():
    """So does a corrected one. A metric that has the whole name goes on."""
    text = "customer,at,requests\na,2026-11-02,1\n"
    names = ("edge-2026-11.csv", "edge 2026-12 (corrected).csv", "november-edge-v2.csv", "edge_11-2026.csv")
    names += (
        "edge-2026-1.csv",
        "edge-nov-2026.csv",
        "Dezember_Edge.csv",
        "edge.20261130.csv",
        "edge (2).csv",
    )
    for name in names:
        assert plan_of(text, name=name, value="")[1].mapping.measures[0].metric == "edge"
    whole = MetricSchema(code="edge_2026_11")
    assert plan_of(text, [whole], name=names[0], value="")[1].mapping.measures[0].metric == "edge_2026_11"
    for name, code in (("november.csv", "november"), ("team-2.csv", "team_2"), ("mayo_s3.csv", "mayo_s_3")):
        assert plan_of(text, name=name, value="")[1].mapping.measures[0].metric == code


def test_an_option_changes_one_column_of_a_known_export():
    """Its metrics stay."""
    row = "r1,acme GmbH,7,2026-11-01T00:00:00Z,Usage,2.5,4,Hours,Compute"
    names = (
        "BillingAccountId,SubAccountName,SubAccountId,ChargePeriodStart,"
        "ChargeCategory,BilledCost,ConsumedQuantity,ConsumedUnit,ServiceName"
    )
    text = f"{names}\n{row}\n"

    def accounts(**said):
        return {(metric, account) for metric, account, *_ in events_of(text, **said)[0]}

    metrics = {metric for metric, _ in accounts()}
    assert accounts() == {(metric, 7) for metric in metrics}
    assert accounts(account="SubAccountName") == {(metric, "acme GmbH") for metric in metrics}
    assert accounts(one_account="us") == {(metric, "us") for metric in metrics}
    with pytest.raises(InvalidRequestError, match="--operation"):
        accounts(operation="ServiceName")


@pytest.mark.parametrize(
    ("text", "sums"),
    [
        (
            (
                "region,customer,date,minutes\neu,a,2026-11-02,5\n"
                "us,a,2026-11-02,6\nTotal,a,2026-11-02,11\neu,b,2026-11-02,9\n"
            ),
            [4],
        ),
        (
            "customer,date,minutes\na,2026-11-02,5\na,2026-11-03,6\na Total,2026-11-03,11\nb,2026-11-03,4\n",
            [4],
        ),
        ("region,customer,date,minutes\nTotal,7,2026-11-02,5\neu,7,2026-11-02,6\nTotal,8,2026-11-02,7\n", []),
    ],
)
def test_the_sum_of_one_accounts_rows_is_asked_for(text, sums):
    """Wherever the row says so. Rows with other values are usage."""
    every = text.count("\n") - 1
    events, refused, _ = events_of(text)
    assert (len(events), list(refused)) == (every - len(sums), sums)
    assert len(events_of(text, manner=Manner(sums=COUNT))[0]) == every
    events, refused, left_out = events_of(text, manner=Manner(sums=LEAVE_OUT))
    assert (len(events), refused, left_out) == (every - len(sums), {}, {SUMS: 1} if sums else {})


def test_a_customer_without_a_date_is_refused_whatever_its_name():
    """Also where the name has a word for a sum."""
    text = "customer,date,minutes\nacme,2026-11-02,5\nTotal Energies,,600\nacme,2026-11-03,6\n"
    assert events_of(text)[1:] == ({3: "date is empty"}, {})
