"""From a file to its events: recognised columns, exact values, and ids that depend on what events say."""

import itertools
import json
from collections import Counter

import numpy as np
import pytest

from tallymark_files.cells.columns import UnclearError
from tallymark_files.ingestion.preview import look_at
from tallymark_files.mapping import Manner
from tallymark_files.recognition.plan import Said, make_plan
from tallymark_files.rows.converter import EventReader
from tallymark_files.rows.event_ids import EventIds
from tallymark_files.rows.notations import Forms
from tallymark_files.rows.skipped import EMPTY, SUMS
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, DimensionFilter, MetricSchema, UniqueType
from tallymark_protocol.values.scale import in_units

from .file_reading import table_of

MIDNIGHT = 1_796_083_200 * 10**9  # 2026-12-01T00:00Z
MINUTES = MetricSchema(code="minutes", agg_type=AggType.SUM)


def metrics(*schemas):
    return {schema.code: schema for schema in schemas}


def plan_of(data, existing=(), *, name="usage.csv", manner=None, creates=True, asks=False, **said):
    table, manner = table_of(data), manner or Manner()
    forms = Forms(table, manner)
    known = metrics(*existing)
    found = make_plan(
        table, Said(**said), manner, forms, known, name, can_search=True, creates=creates, asks=asks
    )
    return table, found, EventReader(table, found.mapping, manner, found.schemas, forms)


def units(value, decimals):
    """Return a stored value in units; a distinct one as it is."""
    return in_units(int(value), decimals) if decimals else value


def events_of(data, existing=(), **options):
    """Return a file's events as (metric, account, units, day, properties), with its refused and left out
    rows.
    """
    table, plan, reader = plan_of(data, existing, **options)
    events, refused, left_out = [], {}, Counter()
    for rows in table.rows(plan.mapping.columns()):
        batch = reader.read(rows)
        refused |= {row.line: row.reason for row in batch.rejected}
        left_out += batch.left_out
        for part in batch.events:
            decimals = plan.schemas[part.metric].places or 0
            for number in range(len(part.indexes)):
                times = part.times
                time = times[number] if isinstance(times, np.ndarray) else times
                entry = 0 if part.properties is None else part.properties.numbers[number]
                events.append(
                    (
                        part.metric,
                        part.accounts[number],
                        units(part.values if isinstance(part.values, int) else part.values[number], decimals),
                        None if time is None else str(np.datetime64(int(time), "ns").astype("M8[D]")),
                        dict(part.properties.sets[entry - 1]) if entry else {},
                    )
                )
    reader.close()
    return events, refused, dict(left_out)


def ids_of(data, existing=(MINUTES,), **options):
    """Return the ids of a file's events, in their order."""
    table, plan, reader = plan_of(data, existing, **options)
    batches = [reader.read(rows) for rows in table.rows(plan.mapping.columns())]
    return [
        bytes(entry) if isinstance(entry, np.ndarray) else entry
        for b in batches
        for part in b.events
        for entry in part.ids
    ]


SHEET = """Nutzung November;;;
Kunde;Kundennr;Datum;Menge
Müller GmbH;1001;30.11.2026;1.234,5
Öz AG;1002;01.12.2026;12,25
;;;
Summe;;;1.246,75
"""


def test_a_sheet_from_finance_is_understood():
    """With title, decimal commas, German dates, and a sum at the end."""
    events, refused, left_out = events_of(SHEET, name="/home/x/November Nutzung.csv")
    code = "nutzung"
    assert events == [
        (code, 1001, 1234.5, "2026-11-30", {"kunde": "Müller GmbH"}),
        (code, 1002, 12.25, "2026-12-01", {"kunde": "Öz AG"}),
    ]
    assert (refused, left_out) == ({}, {EMPTY: 1, SUMS: 1})


def test_a_row_may_count_for_several_metrics():
    """As in a model provider's export, which has days without usage, too."""
    text = (
        "start_time,start_time_iso,project_id,num_model_requests,model,input_tokens,output_tokens\n"
        "1759622400,2025-10-05T00:00:00+00:00,p1,10.0,gpt,59200.0,0.0\n"
        "1759708800,2025-10-06T00:00:00+00:00,,,,,\n"
    )
    events, refused, left_out = events_of(text)
    assert events == [
        ("openai_requests", "p1", 10, "2025-10-05", {"model": "gpt"}),
        ("openai_input_tokens", "p1", 59200, "2025-10-05", {"model": "gpt"}),
    ]
    assert (refused, left_out) == ({}, {EMPTY: 1})


def test_a_column_may_name_the_metrics():
    """Each gets the aggregation and the decimals that its values need."""
    text = (
        "tenant_id,event_name,quantity,created_at\n7,call,,2026-01-01\n"
        "7,gb,1.5,2026-01-01\n8,gb,2,2026-01-02\n8,call,,2026-01-02\n"
    )
    _, plan, _ = plan_of(text)
    assert {schema.code: (schema.agg_type, schema.decimals) for schema in plan.new} == {
        "call": (AggType.COUNT, None),
        "gb": (AggType.SUM, 6),
    }
    events, refused, _ = events_of(
        text, [MetricSchema(code="gb", agg_type=AggType.SUM, decimals=1)], creates=False
    )
    assert events == [("gb", 7, 1.5, "2026-01-01", {}), ("gb", 8, 2, "2026-01-02", {})]
    assert refused[2] == "no metric has the code 'call': create it first"


@pytest.mark.parametrize(
    ("text", "events"),
    [
        (
            "customer,date,calls\n7,12/13/2026,1\n7,12/01/2026,2\n",
            [("7", 1, "2026-12-13"), ("7", 2, "2026-12-01")],
        ),
        ("customer,date,time,calls\n7,2026-12-13,23:30,1\n", [("7", 1, "2026-12-13")]),
        ("customer,month,calls\nacme,2026-12,5\n", [("acme", 5, "2026-12-01")]),
        ("customer,at,duration\n7,2026-12-13,00:03:25\n", [("7", 205, "2026-12-13")]),
    ],
)
def test_usual_columns_need_no_option(text, events):
    """Dates of any order, months, clocks beside dates, durations."""
    found, refused, _ = events_of(text)
    assert [(str(event[1]), event[2], event[3]) for event in found] == events
    assert refused == {}


def test_a_clock_beside_a_date_is_its_time():
    """In the zone that the caller says."""
    text = "customer,date,time,calls\n7,2026-12-13,23:30,1\n"
    found = events_of(text, manner=Manner(zone="America/New_York"))[0]
    assert found[0][3] == "2026-12-14"


def test_sums_are_left_out_where_no_row_has_a_time():
    """By their values, which are those of the rows above. A row that may be either is refused."""
    text = "customer,calls\nacme,2\nglobex,3\nSubtotal,5\ninitech,4\nGrand total:,9\n"
    manner = Manner(at_ns=MIDNIGHT)
    events, refused, left_out = events_of(text, manner=manner)
    assert [(event[1], event[2]) for event in events] == [("acme", 2), ("globex", 3), ("initech", 4)]
    assert (refused, left_out) == ({}, {SUMS: 2})
    events, refused, _ = events_of("customer,calls\nacme,2\nTotal,3\n", manner=manner)
    assert [event[1] for event in events] == ["acme"]
    assert "may be an account" in refused[3]


def test_a_file_never_counts_for_a_metric_of_another_kind():
    """Though the metric has the name that the file would give its own."""
    count = MetricSchema(code="minutes")
    with pytest.raises(InvalidRequestError, match="metric minutes exists, and is a count"):
        events_of("customer,at,minutes\n7,2026-12-01,5\n", [count])
    region = MetricSchema(code="minutes", agg_type=AggType.SUM, filters=[DimensionFilter(key="region")])
    text = "customer,at,minutes,region,plan\n7,2026-12-01,5,eu,pro\n"
    assert events_of(text, [region])[0] == [("minutes", 7, 5, "2026-12-01", {"region": "eu"})]


def test_an_invoice_counts_what_was_used():
    """Tax, refunds and fees have amounts, too, but count only as cost."""
    text = (
        "lineItem/UsageAccountId,lineItem/LineItemType,"
        "lineItem/UsageStartDate,lineItem/UsageAmount,lineItem/UnblendedCost\n"
        "111122223333,Usage,2026-12-01T00:00:00Z,2,0.5\n"
        "111122223333,Tax,2026-12-01T00:00:00Z,1,0.1\n"
    )
    events = events_of(text)[0]
    assert [(event[0], event[4]["line_item_type"]) for event in events] == [
        ("aws_usage", "Usage"),
        ("aws_cost", "Usage"),
        ("aws_cost", "Tax"),
    ]


def test_entries_of_a_list_are_rows():
    """With what their object says of all of them, if the usage is theirs."""
    text = (
        '{"org": "a", "at": "2026-12-01", "id": "x", "measurements": [{"kind": "logs", "value": 5}, {"kind": '
        '"spans", "value": 7}]}\n'
        '{"org": "b", "at": "2026-12-01", "id": "y", "measurements": []}\n'
        '{"org": "b", "at": "2026-12-02", "id": "z", "measurements": [{"kind": "logs", "value": 1}, {"kind": '
        '"logs", "value": "x"}]}\n'
    )
    events, refused, left_out = events_of(text)
    assert [(event[1], event[2], event[3], event[4]) for event in events] == [
        ("a", 5, "2026-12-01", {"kind": "logs"}),
        ("a", 7, "2026-12-01", {"kind": "spans"}),
        ("b", 1, "2026-12-02", {"kind": "logs"}),
    ]
    assert (list(refused), left_out) == ([3], {EMPTY: 1})
    inner = "".join(json.dumps({"data": json.loads(line)}) + "\n" for line in text.splitlines())
    assert [event[1:4] for event in events_of(inner)[0]] == [event[1:4] for event in events]
    alone = (
        '{"org": "a", "at": "2026-12-01", "calls": 3, "tags": [{"name": "x", "weight": 5}, {"name": "y", '
        '"weight": 7}]}\n' * 2
    )
    assert [event[2] for event in events_of(alone, value="calls")[0]] == [3, 3]
    with pytest.raises(InvalidRequestError, match="id belongs to all entries of measurements together"):
        events_of(text, id="id")


def test_an_answer_of_an_api_is_a_file():
    """Its days have usage by model."""
    text = """{"object": "page", "data": [
        {"object": "bucket", "start_time": 1796083200, "end_time": 1796169600, "results": [
            {"input_tokens": 1000, "output_tokens": 50, "num_model_requests": 5,
             "project_id": null, "api_key_id": "k1", "model": "m"},
            {"input_tokens": 10, "output_tokens": 0, "num_model_requests": 1,
             "project_id": null, "api_key_id": "k2", "model": "n"}]},
        {"object": "bucket", "start_time": 1796169600, "end_time": 1796256000, "results": []}],
        "has_more": false, "next_page": null}"""
    for data in (text, text.replace("\n", " ")):
        events, refused, left_out = events_of(data)
        assert [event[:3] for event in events] == [
            ("openai_requests", "k1", 5),
            ("openai_requests", "k2", 1),
            ("openai_input_tokens", "k1", 1000),
            ("openai_input_tokens", "k2", 10),
            ("openai_output_tokens", "k1", 50),
        ]
        assert events[0][3:] == ("2026-12-01", {"model": "m"})
        assert (refused, left_out) == ({}, {EMPTY: 1})


WIDE = [
    "customer,region,{},{},{},Total\n",
    "acme,eu,5,,7,12\n",
    "globex,us,1,2,x,3\n",
    "Total,,6,2,7,15\n",
]


@pytest.mark.parametrize(
    "months",
    [
        ["2026-10", "2026-11", "2026-12"],
        ["Oct 2026", "Nov 2026", "Dec 2026"],
        ["Oct-26", "Nov-26", "Dec-26"],
        ["2026-10-01", "2026-11-01", "2026-12-01"],
        ["01.10.2026", "01.11.2026", "01.12.2026"],
    ],
)
def test_a_column_for_each_month_has_its_values(months):
    """As in a report; sums at the end of rows and columns are none."""
    text = "".join(WIDE).format(*months)
    events, refused, left_out = events_of(text)
    assert [(event[1], event[2], event[3], event[4]) for event in events] == [
        ("acme", 5, "2026-10-01", {"region": "eu"}),
        ("acme", 7, "2026-12-01", {"region": "eu"}),
        ("globex", 1, "2026-10-01", {"region": "us"}),
        ("globex", 2, "2026-11-01", {"region": "us"}),
    ]
    assert (list(refused), left_out) == ([3], {SUMS: 3})


def test_a_bad_cell_refuses_its_own_row():
    """Also where a row counts for several metrics."""
    text = (
        "start_time,start_time_iso,project_id,num_model_requests,model,input_tokens,output_tokens\n"
        + "".join(
            f"1793577600,2026-11-02T00:00:00+00:00,p{n},1,gpt,{tokens},0\n"
            for n, tokens in enumerate(("10", "x", "30", "y"))
        )
    )
    events, refused, _ = events_of(text)
    assert [event[1:3] for event in events if event[0] == "openai_input_tokens"] == [("p0", 10), ("p2", 30)]
    assert list(refused) == [3, 5]


def test_rows_count_1_only_where_they_may():
    """Never beside a column of values, and never for a metric that has some."""
    calls = MetricSchema(code="api_calls")
    gigabytes = MetricSchema(code="gb", agg_type=AggType.SUM, decimals=6)
    text = "customer,day,api_calls\na,2026-01-01,1000\n"
    with pytest.raises(InvalidRequestError, match="the column api_calls has values such as 1000"):
        events_of(text, [calls], metric="api_calls")
    assert events_of(text, [calls], metric="api_calls", value="")[0][0][2] == 1
    text = "customer,day,m,amount\na,2026-01-01,api_calls,1000\nb,2026-01-01,api_calls,\nc,2026-01-01,gb,2\n"
    events, refused, _ = events_of(text, [calls, gigabytes], metric_column="m")
    assert [event[1:3] for event in events] == [("b", 1), ("c", 2)]
    assert "can't take the value '1000'" in refused[2]
    events, refused, _ = events_of("customer,day,m\na,2026-01-01,gb\n", [gigabytes], metric_column="m")
    assert (events, list(refused)) == ([], [2])


@pytest.mark.parametrize(
    "text",
    [
        "customer,day,amount\n" + "a,2026-01-01,\n" * 1_200 + "a,2026-01-01,500\n",
        '{"customer": "a", "day": "2026-01-01"}\n' * 1_200
        + '{"customer": "a", "day": "2026-01-01", "amount": 500}\n',
    ],
    ids=["csv", "json"],
)
def test_values_may_come_late(text):
    """Rows without one are left out."""
    events, _, left_out = events_of(text)
    assert ([event[1:3] for event in events], left_out) == ([("a", 500)], {EMPTY: 1_200})


def test_an_export_with_properties_counts_their_only_number():
    """An object with several numbers, or with a text instead, is refused; without any property it counts
    1.
    """
    begin = (
        '{"transaction_id": "%s", "external_subscription_id": "s", '
        '"code": "%s", "timestamp": 1796083200, "properties": %s}\n'
    )
    text = "".join(
        begin % entry
        for entry in [
            ("a", "gb", '{"gb": 5}'),
            ("b", "gb", '{"gb": 6, "zone": 3}'),
            ("c", "gb", '{"gb": "7 GB"}'),
            ("d", "calls", '{"region": "eu"}'),
            ("e", "calls", "{}"),
        ]
    )
    events, refused, _ = events_of(text)
    assert [(event[0], event[2]) for event in events] == [("gb", 5), ("calls", 1), ("calls", 1)]
    assert list(refused) == [2, 3]


def test_an_event_without_its_id_is_refused():
    """Alone."""
    text = "customer,at,id\n7,2026-01-01,\n7,2026-01-01,x\n"
    events, refused, _ = events_of(text, [MetricSchema(code="m")], metric="m", id="id")
    assert (len(events), refused) == (1, {2: "id is empty"})


@pytest.mark.parametrize(
    ("text", "events"),
    [
        ("customer,day,bytes\nacme,2026-11-01,1234567890\n", [("acme", 1234567890, "2026-11-01")]),
        ("customer,day,bytes\nacme,2026-11-01,20261213\n", [("acme", 20261213, "2026-11-01")]),
        (
            "customer,billing_period,exported_at,minutes\nacme,2026-10,2026-11-02,5\n",
            [("acme", 5, "2026-10-01")],
        ),
        (
            "customer,usage month,invoice date,minutes\nacme,2026-10,2026-11-02,5\n",
            [("acme", 5, "2026-10-01")],
        ),
        (
            '{"data": [{"customer": "acme", "day": "2026-11-01", "minutes": 5}]}\n',
            [("acme", 5, "2026-11-01")],
        ),
        (
            '{"data": [{"customer": "acme", "day": "2026-11-01", "minutes": 5}]}\n' * 2,
            [("acme", 5, "2026-11-01")] * 2,
        ),
    ],
)
def test_columns_are_known_by_name_and_cells(text, events):
    """A large number is no time, and the time of an export is none of usage."""
    found, refused, _ = events_of(text)
    assert [event[1:4] for event in found] == events
    assert found[0][0] in {"minutes", "bytes"}
    assert refused == {}


def test_a_duration_in_another_unit_is_refused():
    """01:30:00 in a column of hours isn't 5400 of them."""
    with pytest.raises(UnclearError, match="hours, suggests another unit"):
        events_of("customer,day,hours\na,2026-11-01,01:30:00\n")
    text = "customer,day,duration\na,2026-11-01,00:03:30\na,2026-11-01,7\n"
    assert list(events_of(text)[1]) == [2]


def test_a_customer_is_no_sum():
    """By the name of a company, or the text of a note."""
    manner = Manner(at_ns=MIDNIGHT)
    events, refused, left_out = events_of("customer,messages\nacme,5\nTotal Energies,7\n", manner=manner)
    assert ([event[2] for event in events], refused, left_out) == ([5, 7], {}, {})
    assert list(events_of("customer,messages\nacme,5\nTotal Energies,5\n", manner=manner)[1]) == [3]
    text = "customer,day,calls,note\nacme,2026-11-01,5,\nacme,,5,total outage\n"
    assert events_of(text)[1:] == ({3: "day is empty"}, {})
    text = "customer,plan,2026-10,2026-11\nacme,Total,5,2\nTotal,,5,2\n"
    events, _, left_out = events_of(text)
    assert ([event[2] for event in events], left_out) == ([5, 2], {SUMS: 2})


def test_what_would_count_twice_is_refused():
    """Days beside their month, two lists of an object, a table of values for a count."""
    with pytest.raises(InvalidRequestError, match="for days and for months"):
        events_of("customer,2026-10-30,2026-10-31,Oct 2026\nacme,1,2,3\n")
    text = '{"customer": "a", "day": "2026-11-01", "input": [{"tokens": 5}], "output": [{"tokens": 7}]}\n' * 2
    with pytest.raises(InvalidRequestError, match="several lists, input and output"):
        events_of(text)
    with pytest.raises(InvalidRequestError, match="counts events"):
        events_of("customer,2026-10,2026-11\nacme,500,600\n", [MetricSchema(code="m")], metric="m")


def test_logs_of_web_servers_are_in_utc():
    """Whatever the metric's zone is."""
    tokyo = MetricSchema(code="m", time_zone="Asia/Tokyo")
    text = "#Fields: date time cs-username\n2026-10-31 16:00:00 acme\n"
    assert events_of(text, [tokyo], metric="m", account="cs-username")[0][0][3] == "2026-10-31"


@pytest.mark.parametrize("other", [{"type": 1}, {"request": {"type": 1}}])
def test_a_new_dimension_is_found_again(other):
    """Beside a column with the same last part. Otherwise a second load would make other events."""
    text = json.dumps({"customer": 7, "at": "2026-12-01", "calls": 5, "message": {"type": "text"}, **other})
    created = plan_of(text, value="calls")[1].new
    assert ids_of(text, created, value="calls") == ids_of(text, (), value="calls")


def test_properties_have_different_names():
    """Where the last parts of two columns are equal, the whole names are taken."""
    text = '{"customer": 7, "at": "2026-12-01", "from": {"region": "eu"}, "to": {"region": "us"}}\n'
    assert events_of(text)[0][0][4] == {"from_region": "eu", "to_region": "us"}


@pytest.mark.parametrize(
    ("text", "option", "choices"),
    [
        ("customer,at,sent,served\n7,2026-01-01,1,2\n", "value", ["sent", "served", ""]),
        ("customer_id,account_id,at,calls\n7,8,2026-01-01,1\n", "account", ["customer_id", "account_id"]),
        ("customer,at,calls\n7,12/01/2026,1\n", "date_order", ["dmy", "mdy"]),
        ("customer,at,calls\n7,2026-01-01,1.300\n", "decimal_sign", [".", ","]),
        ("customer,calls\n7,5\n", "at", []),
        ("customer,at,duration\n7,2026-01-01,3 min\n", "value", [""]),
    ],
)
def test_what_a_file_doesnt_show_is_asked(text, option, choices):
    """With the answers that there are."""
    with pytest.raises(UnclearError) as asked:
        events_of(text)
    assert asked.value.option == option
    assert [value for value, _ in asked.value.choices] == choices


def test_a_time_without_a_zone_is_the_metrics():
    """Unless the caller says another one."""
    text = "customer,day,minutes\n42,2026-12-01,100\n"
    tokyo = MetricSchema(code="m", agg_type=AggType.SUM, time_zone="Asia/Tokyo")
    assert events_of(text, [tokyo], metric="m")[0][0][3] == "2026-11-30"
    assert (
        events_of(text, [tokyo], metric="m", manner=Manner(zone="America/New_York"))[0][0][3] == "2026-12-01"
    )


def test_an_option_that_cant_apply_is_refused():
    """By its cause."""
    text = "customer,at,calls\n7,2026-01-01,5\n"
    with pytest.raises(InvalidRequestError, match="takes no values"):
        events_of(text, [MetricSchema(code="m")], metric="m", value="calls")
    with pytest.raises(InvalidRequestError, match="did you mean 'calls'"):
        events_of(text, [MINUTES], metric="minutes", value="cals")
    with pytest.raises(InvalidRequestError, match="no column 'regoin'"):
        events_of(
            '{"customer": 1, "at": "2026-01-01", "region": "eu"}\n',
            [MetricSchema(code="m")],
            metric="m",
            properties=(("region", "regoin"),),
        )


def test_missing_texts_are_missing_properties():
    """Also for a metric's own dimensions, which need no option."""
    text = "customer,at,region\n42,2026-12-01,NULL\n42,2026-12-02,\\N\n42,2026-12-03,\n42,2026-12-04, eu \n"
    schema = MetricSchema(code="m", filters=[DimensionFilter(key="region")])
    assert [event[4] for event in events_of(text, [schema], metric="m")[0]] == [{}, {}, {}, {"region": "eu"}]


def test_accounts_are_names_or_numbers():
    """A number with a point is that number. A cell that can be neither is refused alone."""
    text = "customer,at\n7.0,2026-01-01\n8.0,2026-01-01\n"
    assert [event[1] for event in events_of(text, [MetricSchema(code="m")], metric="m")[0]] == [7, 8]
    text = "customer,at\n0x10,2026-01-01\n12,2026-01-01\n"
    assert [event[1] for event in events_of(text, [MetricSchema(code="m")], metric="m")[0]] == ["0x10", 12]
    text = (
        "customer,at\n007,2026-01-01\n acme ,2026-01-01\n"
        "-5,2026-01-01\n,2026-01-01\n18446744073709551615,2026-01-01\n"
    )
    events, refused, _ = events_of(text, [MetricSchema(code="m")], metric="m")
    assert [event[1] for event in events] == [7, "acme", 2**64 - 1]
    assert "2^64-1" in refused[4]
    assert refused[5].startswith("customer is empty: ")


def test_distinct_values_may_be_texts_or_large_numbers():
    """As programs send them."""
    text = "customer,at,who\n1,2026-01-01,a\n1,2026-01-01,b\n"
    schema = MetricSchema(code="u", agg_type=AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING)
    assert [event[2] for event in events_of(text, [schema], metric="u", value="who")[0]] == ["a", "b"]
    text = f"customer,at,who,op\n1,2026-01-01,{2**64 - 1},add\n1,2026-01-01,5,remove\n1,2026-01-01,5,x\n"
    schema = MetricSchema(code="u", agg_type=AggType.COUNT_UNIQUE)
    events, refused, _ = events_of(text, [schema], metric="u", value="who", operation="op")
    assert [int(event[2]) for event in events] == [2**64 - 1, 5]
    assert "add or remove" in refused[4]


SAME = (
    "customer,at,minutes\n42,2026-12-01T10:00:00Z,7\n42,2026-12-01T10:00:00Z,7\n43,2026-12-01T10:00:00Z,7\n"
)


@pytest.mark.parametrize(
    "text",
    [
        SAME,
        SAME.replace(",7", ",7.0"),
        SAME.replace("T10:00:00Z", " 12:00:00+02:00"),
        SAME.replace("\n4", "\n 4"),
        "minutes,customer,at,invoice\n"
        + "".join(f"7,{account},1796119200,{n}\n" for n, account in enumerate((42, 42, 43))),
        '{"customer": 42, "at": "2026-12-01T10:00Z", "minutes": 7}\n' * 2
        + '{"customer": "43", "at": 1796119200, "minutes": "7"}',
    ],
)
def test_events_are_known_by_what_they_say(text):
    """Not by how their row is written. Equal ones have a number."""
    found = ids_of(text, metric="minutes", account="customer", value="minutes")
    assert found == ids_of(SAME, metric="minutes")
    assert len(set(found)) == 3


def test_events_that_say_something_else_are_others():
    """Another account, time, value, property, metric or source makes another event."""
    region = MetricSchema(code="minutes", agg_type=AggType.SUM, filters=[DimensionFilter(key="region")])
    seconds = MetricSchema(code="seconds", agg_type=AggType.SUM)
    row = "customer,at,minutes,region\n42,2026-12-01,7,eu\n"
    found = [
        ids_of(row, metric="minutes"),
        ids_of(row.replace("42", "41"), metric="minutes"),
        ids_of(row.replace("42", "x42"), metric="minutes"),
        ids_of(row.replace("12-01", "12-02"), metric="minutes"),
        ids_of(row.replace("7", "8"), metric="minutes"),
        ids_of(row, [region], metric="minutes"),
        ids_of(row.replace("eu", "us"), [region], metric="minutes"),
        ids_of(row, [seconds], metric="seconds", value="minutes"),
        ids_of(row, metric="minutes", manner=Manner(source="a")),
        ids_of(row, metric="minutes", manner=Manner(source="b")),
    ]
    assert len(set(itertools.chain(*found))) == len(found)


def test_ids_of_a_column_are_those_that_programs_send():
    """A number is an integer, as a database's key is in a program."""
    text = "id,customer,at,minutes\n90001,42,2026-12-01,30\n007,42,2026-12-01,30\nx-1,42,2026-12-01,30\n"
    assert ids_of(text, metric="minutes", id="id") == [90001, "007", "x-1"]


@pytest.mark.ci
def test_numbers_of_equal_events_are_right_for_any_number_of_events():
    """Those that no longer fit into memory are in a file."""
    generator = np.random.default_rng(1)
    ids, seen = EventIds(entries_max=1 << 10), Counter()
    for _ in range(12):
        accounts = generator.integers(0, 900, 1_000)
        values = generator.integers(0, 4, 1_000)
        found = ids.next([accounts, values, 7])
        numbers = found[:, 16:].copy().view("<u4")[:, 0].tolist()
        for pair, number in zip(zip(accounts.tolist(), values.tolist(), strict=True), numbers, strict=True):
            seen[pair] += 1
            assert number == seen[pair]
    ids.close()


def test_a_look_has_the_totals_of_every_month():
    """Sums have any size, and nothing is stored."""
    text = "customer,at,minutes\n" + f"a,2026-11-30,{2**62}\n" * 3 + "b,2026-12-01,5\nb,x,1\n"
    table, plan, reader = plan_of(text, [MINUTES], metric="minutes")
    look = look_at(table, plan, reader)
    assert {name: (month.events, month.total) for name, month in look.metrics["minutes"].months.items()} == {
        "2026-11": (3, 3 * 2**62),
        "2026-12": (1, 5),
    }
    assert (look.rows, look.accounts, look.rejected, look.refused[0].line) == (5, {"a", "b"}, 1, 6)
    assert (look.first[3].account, look.first[3].value) == ("b", 5)


@pytest.mark.ci
@pytest.mark.parametrize("times", [2, 3, 9])
@pytest.mark.parametrize("said", [{}, {"metric": "minutes"}])
def test_a_row_that_comes_again_whole_is_asked_about(said, times):
    """Also in a small file, where all rows come again, and where the caller names the metric."""
    text = "id,customer,date,minutes\nx1,7,2026-11-02,5\n" + "x2,7,2026-11-03,6\n" * times
    with pytest.raises(UnclearError, match="an id in id that came before, such as 'x2'") as raised:
        events_of(text, [MINUTES], asks=True, **said)
    assert [value for value, _ in raised.value.choices] == ["id", ""]
    if said:  # a script that names the metric goes on, and its report counts equal events
        assert len({*ids_of(text, **said)}) == 1 + times
    else:
        with pytest.raises(UnclearError, match="came before"):
            ids_of(text)
    assert ids_of(text, id="id") == ["x1", *["x2"] * times]
    assert len({*ids_of(text, id="", **said)}) == 1 + times


def test_a_look_counts_an_event_once_that_comes_again_under_its_id():
    """Its totals are those that the load will have. An id belongs to its account."""
    text = (
        "id,customer,at,minutes\nx1,7,2026-11-02,100\n"
        "x1,7,2026-11-02,100\nx1,8,2026-11-02,20\nx2,7,2026-11-02,7\n"
    )
    table, plan, _ = plan_of(text, [MINUTES], id="id")
    reader = EventReader(table, plan.mapping, Manner(), plan.schemas, Forms(table, Manner()), has_ids=False)
    look = look_at(table, plan, reader)
    assert (look.repeated, look.metrics["minutes"].events, look.rejected) == (1, 3, 0)
    assert look.metrics["minutes"].months["2026-11"].total == 127


def test_a_look_refuses_what_the_load_will_refuse():
    """An id that comes again with another value is a mistake."""
    text = "id,customer,at,minutes\nx1,7,2026-11-02,5\nx1,7,2026-11-02,6\nx1,7,2026-11-02,5\n"
    table, plan, _ = plan_of(text, [MINUTES], id="id")
    reader = EventReader(table, plan.mapping, Manner(), plan.schemas, Forms(table, Manner()), has_ids=False)
    look = look_at(table, plan, reader)
    assert (look.repeated, look.metrics["minutes"].events, look.rejected) == (1, 1, 1)
    assert (look.refused[0].line, "other content" in look.refused[0].reason) == (3, True)


@pytest.mark.parametrize("last", ["c7,acme,2026-11-04,6", "c7,acme,2026-11-02,5\nc7,acme,2026-11-02,5"])
def test_numbers_of_customers_are_no_ids_of_events(last):
    """A row that comes again is further usage then."""
    text = (
        "id,customer,date,minutes\nc7,acme,2026-11-02,5\n"
        f"c8,globex,2026-11-02,6\nc7,acme,2026-11-03,5\n{last}\n"
    )
    assert len({*ids_of(text)}) == text.count("\n") - 1


def test_equal_events_are_counted_and_shown():
    """Nothing tells whether they are repeats."""
    text = "customer,date,minutes\n7,2026-11-02,5\n7,2026-11-02,5\n7,2026-11-02,6\n7,2026-11-02,5\n"
    table, plan, reader = plan_of(text, [MINUTES])
    look = look_at(table, plan, reader)
    assert (look.equal, look.metrics["minutes"].events) == (2, 4)


@pytest.mark.parametrize("key", ["Region", "region", "serviceTier", "service-tier"])
def test_a_dimension_is_found_however_it_is_written(key):
    """In capitals, or with other signs between its words."""
    schema = MetricSchema(code="minutes", agg_type=AggType.SUM, filters=[DimensionFilter(key=key)])
    text = "customer,at,minutes,Region,service_tier\n7,2026-12-01,5,eu,pro\n"
    value = "eu" if key.lower() == "region" else "pro"
    assert events_of(text, [schema])[0] == [("minutes", 7, 5, "2026-12-01", {key: value})]
