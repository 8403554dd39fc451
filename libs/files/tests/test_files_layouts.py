"""Files that don't have one account in each row of a CSV table: each gives the right totals, or a question
whose answer does.
"""

import json
from collections import Counter
from decimal import Decimal

import pytest

from tallymark_files.cells.columns import UnclearError
from tallymark_files.ingestion.lookalike_names import name_warnings
from tallymark_files.mapping import Manner
from tallymark_files.recognition.layouts import arranged, check_values
from tallymark_files.recognition.plan import Said, make_plan
from tallymark_files.rows.converter import EventReader
from tallymark_files.rows.notations import Forms
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, DimensionFilter, MetricSchema

from .file_reading import cells_of, table_of
from .test_files_events import MIDNIGHT, metrics

DAY = "2026-11-24"


def totals_of(text, existing=(), *, manner=None, delimiter=None, rows=None, **said):
    """Return a file's totals by account, and the reasons of its refused rows by line."""
    known, manner = metrics(*existing), manner or Manner()
    table, said = arranged(table_of(text, delimiter=delimiter, rows=rows), Said(**said), known)
    forms = Forms(table, manner)
    plan = make_plan(table, said, manner, forms, known, "usage", can_search=True, creates=True)
    check_values(table, plan)
    reader = EventReader(table, plan.mapping, manner, plan.schemas, forms)
    totals, refused = Counter(), {}
    for some in table.rows(plan.mapping.columns()):
        batch = reader.read(some)
        refused |= {row.line: row.reason for row in batch.rejected}
        for part in batch.events:
            for index, account in enumerate(part.accounts):
                value = part.values if isinstance(part.values, int) else int(part.values[index])
                totals[str(account)] += Decimal(value).scaleb(-(plan.schemas[part.metric].places or 0))
    reader.close()
    return {account: float(total) for account, total in totals.items()}, refused


def question_of(text, **options):
    """Return the option that a file's question names, and its answers."""
    with pytest.raises(UnclearError) as asked:
        totals_of(text, **options)
    return asked.value.option, [value for value, _ in asked.value.choices]


def lines_of(*objects):
    return "".join(f"{json.dumps(one)}\n" for one in objects)


# ------------------------------------------------------------ aligned columns


@pytest.mark.parametrize(
    "text",
    [
        (
            "customer  calls  at\n--------  -----  ----------------\nBig Co    1200   2026-11-24 20:00\nkiwi "
            "    "
            " 7      2026-11-24 21:00\n"
        ),
        (
            "CUSTOMER   NOTE     CALLS   DAY\nBig Co     a, b   1,200.0   2026-11-24\nkiwi                   "
            " 7  "
            " 2026-11-24\n"
        ),
        (
            "customer calls day\n-------- ----- ----------\nBig Co    1200 2026-11-24\nkiwi         7 "
            "2026-11-24\n\n(2 rows)\n"
        ),
        (
            "Usage of November\n\ncustomer  calls  day\nBig Co    1200   2026-11-24\nkiwi      7      "
            "2026-11-24\n"
        ),
    ],
    ids=["sqlite", "right-aligned with an empty cell", "one space and a ruler", "title"],
)
def test_aligned_columns_are_read_as_columns(text):
    """Also with a time for all rows: no line becomes an account."""
    for manner in (Manner(), Manner(at_ns=MIDNIGHT)):
        assert totals_of(text, manner=manner) == ({"Big Co": 1200, "kiwi": 7}, {})


def test_a_wide_cell_keeps_its_account_and_a_line_with_two_readings_is_refused():
    """No value moves into another column."""
    text = (
        "customer  plan  calls  day\n--------  ----  -----  ----------\n"
        f"A very long name  pro  5  {DAY}\n株式会社  pro   6      {DAY}\nA  B            7      {DAY}\n"
    )
    totals, refused = totals_of(text)
    assert (totals, [*refused]) == ({"A very long name": 5, "株式会社": 6}, [5])


@pytest.mark.parametrize("separator", [" ", "^"])
def test_lines_with_an_unusual_delimiter_are_no_accounts(separator):
    """The question offers the delimiter."""
    text = f"customer,day,calls\nkiwi,{DAY},5\nlime,{DAY},6\n".replace(",", separator)
    assert question_of(text, manner=Manner(at_ns=MIDNIGHT)) == ("delimiter", [separator])
    assert totals_of(text, delimiter=separator) == ({"kiwi": 5, "lime": 6}, {})


@pytest.mark.parametrize(
    "text", ["customer calls\nBig Co 5\nkiwi 6\n", "┌──────────┬───┐\n│ customer │ n │\n│ kiwi     │ 5 │\n"]
)
def test_a_table_without_clear_columns_is_refused(text):
    """Whatever account the caller gives."""
    with pytest.raises(InvalidRequestError, match="save it as CSV"):
        totals_of(text, manner=Manner(at_ns=MIDNIGHT), one_account="kiwi")


def test_padded_csv_and_a_list_of_names_stay_what_they_are():
    """Spaces alone make no aligned table."""
    assert totals_of(f"Usage  report\ncustomer,  day,  calls\nkiwi,  {DAY},  5\n")[0] == {"kiwi": 5}
    assert totals_of("customer name\nBig Co\nBig Co\n", manner=Manner(at_ns=MIDNIGHT))[0] == {"Big Co": 2}


# ------------------------------------------------------------ an object for each account


def allocation(day, **costs):
    return {
        name: {"name": name, "start": day, "cpuCost": 0.5, "totalCost": cost} for name, cost in costs.items()
    }


ALLOCATIONS = json.dumps(
    {
        "code": 200,
        "data": [allocation(DAY, web=1.5, team_b=2), allocation("2026-11-25", web=4, team_b=8, late=1)],
    }
)


def test_each_object_of_an_account_is_a_row():
    """Objects that name themselves by their keys need no option for the account."""
    expected = {"web": 5.5, "team_b": 10, "late": 1}, {}
    assert totals_of(ALLOCATIONS, value="totalCost") == expected
    assert totals_of(ALLOCATIONS, value="totalCost", account="*") == expected
    assert totals_of(ALLOCATIONS, value="totalCost", account="name") == expected


def test_the_account_of_one_object_is_refused_with_options_for_all_and_for_one():
    """The other objects would be lost."""
    with pytest.raises(InvalidRequestError, match=r"accounts name \(--account\) and the values totalCost"):
        totals_of(ALLOCATIONS, account="team_b.name", value="team_b.totalCost")
    one = totals_of(ALLOCATIONS, one_account="team_b", value="team_b.totalCost", time="team_b.start")
    assert one == ({"team_b": 10}, {})


def test_a_metric_that_a_load_of_one_object_has_created_is_refused():
    """That load's events have other properties, so that they would count again."""
    old = MetricSchema(code="cost", agg_type=AggType.SUM, filters=[DimensionFilter(key="team_b_name")])
    with pytest.raises(InvalidRequestError, match="would count twice"):
        totals_of(ALLOCATIONS, [old], metric="cost", value="totalCost")


@pytest.mark.parametrize(
    ("document", "said"),
    [
        ({"day": DAY, "org": "us", "customers": {"kiwi": {"calls": 5}, "lime": {"calls": 6}}}, {}),
        (
            {
                "e1": {"customer": "kiwi", "day": DAY, "calls": 5},
                "e2": {"customer": "lime", "day": DAY, "calls": 6},
            },
            {},
        ),
        ({DAY: {"customer": "kiwi", "calls": 5}, "2026-11-25": {"customer": "lime", "calls": 6}}, {}),
        ({"kiwi": {"day": DAY, "calls": 5}, "lime": {"day": DAY, "calls": 6}}, {"account": "*"}),
        ({"day": DAY, "calls": {"kiwi": 5, "lime": 6}}, {"account": "calls.*"}),
        ({"timestamp": 1_795_500_000, "kiwi": 5, "lime": 6}, {"account": "*"}),
    ],
)
def test_other_keyed_documents_lose_no_account(document, said):
    """Where nothing shows that the keys are accounts, the question offers them first."""
    text = json.dumps(document)
    if said:
        assert question_of(text)[1][0] == said["account"]
    assert totals_of(text, **said) == ({"kiwi": 5, "lime": 6}, {})


def test_a_key_without_a_number_is_refused():
    """The other keys count."""
    text = json.dumps({"day": DAY, "calls": {"kiwi": 5, "lime": "lots", "plum": 6}})
    totals, refused = totals_of(text, account="calls.*")
    assert (totals, [*refused]) == ({"kiwi": 5, "plum": 6}, [1])


@pytest.mark.ci
def test_keys_behind_the_first_rows_count():
    """A file has more accounts than a table has columns."""
    text = json.dumps({"day": DAY, "customers": {f"c{n}": {"calls": 1} for n in range(1_200)}})
    assert len(totals_of(text)[0]) == 1_200


def test_one_account_with_keyed_rows_is_offered_the_values_of_all():
    """Not only those of each key."""
    text = json.dumps({"vm1": {"day": DAY, "hours": 5}, "vm2": {"day": DAY, "hours": 6}})
    assert question_of(text, one_account="kiwi")[1][0] == "hours"
    assert totals_of(text, one_account="kiwi", value="hours") == ({"kiwi": 11}, {})


def test_a_value_beside_the_keys_is_not_counted_for_each():
    """It is the sum of all."""
    text = json.dumps({"day": DAY, "quantity": 11, "kiwi": {"calls": 5}, "lime": {"calls": 6}})
    with pytest.raises(InvalidRequestError, match="belongs to all keys"):
        totals_of(text, account="*", value="quantity")
    assert totals_of(text, account="*", value="calls")[0] == {"kiwi": 5, "lime": 6}


@pytest.mark.parametrize(
    ("event", "said"),
    [
        ({"customer": "kiwi", "input": {"tokens": 5}, "output": {"tokens": 9}}, {"value": "input.tokens"}),
        ({"customer": {"id": "kiwi", "name": "K"}, "plan": {"id": "p", "name": "P"}, "calls": 5}, {}),
        ({"payer": {"id": "kiwi"}, "plan": {"id": "p"}, "calls": 5}, {"account": "payer.id"}),
        (
            {"request": {"customer": "kiwi", "bytes": 1}, "response": {"bytes": 5}},
            {"value": "response.bytes"},
        ),
        (
            {"request": {"who": "kiwi", "bytes": 5}, "response": {"bytes": 1}},
            {"account": "request.who", "value": "request.bytes"},
        ),
    ],
)
def test_similar_members_of_one_event_stay_one_row(event, said):
    """Such files give the events that they have always given."""
    assert totals_of(lines_of({"day": DAY, **event}), **said) == ({"kiwi": 5}, {})


# ------------------------------------------------------------ a column for each account

COSTS = (
    '"Linked account","shop (000011112222)($)","lab (000011113333)($)","Total costs($)"\n'
    '"Linked account total","12.5","3","15.51"\n"2026-10-01","10","3","13.01"\n'
)


@pytest.mark.parametrize(("more", "shop"), [("", 10), ('"2026-11-01","2.5","","2.5"\n', 12.5)])
def test_cost_explorer_loads_all_accounts_without_its_sums(more, shop):
    """Its dates can't be taken for accounts."""
    assert totals_of(COSTS + more) == ({"shop": shop, "lab": 3}, {})
    assert question_of(COSTS + more, account="Linked account", value="Total costs($)") == ("account", ["*"])


def test_a_table_with_a_column_for_each_account_is_offered_as_such():
    """Columns of sums are left out, and a wrong cell costs only itself."""
    text = (
        f"day,year,team-a,team-b,lime,Total\n{DAY},2026,1,2,4,7\n"
        "2026-11-25,2026,10,20,,30\n2026-11-26,2026,lots,5,,\n"
    )
    assert question_of(text)[1][0] == "*"
    totals, refused = totals_of(text, account="*")
    assert (totals, [*refused]) == ({"team-a": 11, "team-b": 27, "lime": 4}, [4])


def test_a_column_that_may_be_an_account_or_not_is_not_dropped_unseen():
    with pytest.raises(InvalidRequestError, match="'Code' may or may not be an account"):
        totals_of(f"day,acme,globex,Code\n{DAY},1,2,4\n", account="*")


# ------------------------------------------------------------ the column of accounts


@pytest.mark.parametrize(
    ("header", "rows", "choices"),
    [
        (
            "workspaceId,ownerUserId",
            ["1700000000000001,", "1700000000000001,77"],
            ["workspaceId", "ownerUserId"],
        ),
        ("customer_id,user", ["1700000001,ann", "1700000001,bob"], ["customer_id", "user"]),
        ("customer,project", [",p1", "kiwi,p1"], ["customer", "project"]),
    ],
)
def test_a_doubtful_column_of_accounts_is_a_question(header, rows, choices):
    """The best column is partly empty, or has numbers that may be times."""
    text = f"{header},day,calls\n" + "".join(f"{row},{DAY},5\n" for row in rows)
    assert question_of(text, value="calls") == ("account", choices)
    full = 1 if header.startswith("customer,") else 0
    assert totals_of(text, account=choices[full], value="calls") == ({rows[0].split(",")[full]: 10}, {})


def test_a_few_empty_accounts_cost_only_their_rows():
    """Without a question."""
    text = "customer,user,day,calls\n" + f"kiwi,ann,{DAY},1\n" * 19 + f",ann,{DAY},1\n"
    reason = "customer is empty: fill it in, or leave such rows out with --where 'customer!='"
    assert totals_of(text) == ({"kiwi": 19}, {21: reason})


# ------------------------------------------------------------ floats


def cents(decimals):
    return MetricSchema(code="cost", agg_type=AggType.SUM, decimals=decimals)


def test_decimals_that_no_metric_can_keep_are_rounded():
    """Also a float that should be 0."""
    text = f"customer,day,cost\nkiwi,{DAY},0.12345678901278912\nlime,{DAY},5.551115123125783e-17\n"
    assert totals_of(text) == ({"kiwi": 0.123456789013, "lime": 0}, {})


def test_a_floats_noise_is_dropped_and_real_decimals_need_the_option():
    """The reason names it."""
    text = (
        f"customer,day,cost\nkiwi,{DAY},0.30000000000000004\n"
        f"kiwi,{DAY},123456.70000000001\nlime,{DAY},0.12645678901278912\n"
    )
    totals, refused = totals_of(text, [cents(2)])
    assert (totals, [*refused]) == ({"kiwi": 123457}, [4])
    assert "(--round)" in refused[4]
    assert totals_of(text, [cents(2)], manner=Manner(rounds=True))[0]["lime"] == 0.13


# ------------------------------------------------------------ the first line of JSON Lines

GOOD = lines_of(*({"customer": name, "day": DAY, "calls": 5} for name in ("kiwi", "lime")))


@pytest.mark.parametrize(
    ("first", "lines"),
    [
        ('{"customer": "kiwi", "day": "2026-11-24", "calls": NaN}', [1]),
        ('{"customer": "kiwi", "da', [1]),
        ('ls": 5}', [1]),
        ("// exported today", []),
        ("# one\n\n/* two */", []),
    ],
)
def test_a_wrong_first_line_costs_only_itself(first, lines):
    """A comment is no row, wherever it is."""
    totals, refused = totals_of(f"{first}\n{GOOD}# end\n")
    assert (totals, [*refused]) == ({"kiwi": 5, "lime": 5}, lines)


@pytest.mark.parametrize(
    "text",
    ['{"rows": [{"a": 1},\n{"a": 2}]}', '{"rows": [\n{"a": 1}\n,\n{"a": 2}\n]}', '[\n{"a": 1},\n{"a": 2}\n]'],
)
def test_a_document_with_an_object_in_each_line_stays_a_document(text):
    """A comment above it is named by its line."""
    assert cells_of(table_of(text)) == (["a"], [["1"], ["2"]], [])
    with pytest.raises(InvalidRequestError, match="line 1 is a comment"):
        table_of(f"// today\n{text}")


# ------------------------------------------------------------ names


@pytest.mark.parametrize(
    ("name", "words"),
    [("Big\u00a0Co", "no-break space"), ("Big \u200bCo", "zero width space"), ("Big  Co", "two spaces")],
)
def test_a_name_with_a_hidden_character_stays_and_gets_a_warning(name, words):
    """A normalised name would give the rows of a loaded file other ids."""
    totals, _ = totals_of(f"customer,day,calls\nBig Co,{DAY},1\n{name},{DAY},2\n")
    assert totals == {"Big Co": 1, name: 2}
    (warning,) = name_warnings([*totals, 42, "Müller GmbH"])
    assert words in warning
    assert "a different account from 'Big Co'" in warning


def test_names_that_differ_only_in_case_stay_and_get_a_warning():
    """One warning for each name, and a count after the first three."""
    totals, _ = totals_of(f"customer,day,calls\nACME,{DAY},1\nacme,{DAY},2\nkiwi,{DAY},3\n")
    assert totals == {"ACME": 1, "acme": 2, "kiwi": 3}
    (warning,) = name_warnings([*totals, 42])
    assert "'ACME' and 'acme' differ only in case" in warning
    assert "the form of their letters" in name_warnings(["ab", "\uff41\uff42"])[0]
    warnings = name_warnings(["Öz", "öz", "ÖZ", *"abcdABCD"])
    assert (len(warnings), warnings[-1]) == (4, "further names that accounts have in different case: 2")


@pytest.mark.parametrize(
    ("names", "doubted"),
    [
        (["# acme"], ["# acme"]),
        (["acme", "#acme", "None", "//b"], ["#acme", "//b", "None"]),
        (["#sales", "#support", "acme", "Nonesuch"], ["#sales", "#support"]),
        (["#sales", "#support", "acme"], []),
    ],
)
def test_a_comment_or_a_missing_value_as_an_account_gets_a_warning(names, doubted):
    """Unless most accounts begin with the sign."""
    assert [warning.split("'")[1] for warning in name_warnings(names)] == doubted
