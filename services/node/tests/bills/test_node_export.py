"""`tallymark export` and `tallymark compare`: totals that leave for an invoice, and totals of another
system.
"""

import csv
import io
import json
from decimal import Decimal

import pyarrow.parquet as pq
import pytest


@pytest.fixture(scope="module", autouse=True)
def usage(node):
    """Store usage of November and December, of a sum, a greatest value and a count."""
    from ....conftest import Http

    api = Http(node.api_address)
    for metric in (
        {"code": "gb", "aggregation": "sum", "decimals": 2, "dimensions": [{"key": "region"}]},
        {"code": "peak", "aggregation": "max", "time_zone": "America/New_York"},
        {"code": "calls"},
    ):
        assert api("POST", "/v1/metrics", {**metric, "period": "calendar"})[0] == 201
    usage = [("acme", 1.25, "eu", 30), ("acme", 2, "us", 30), ("=cmd()", 7, None, 30), (42, "-0.5", "eu", 30)]
    events = [
        {
            "account": account,
            "metric": metric,
            "value": value if metric == "gb" else 3,
            "time": f"2026-11-{day}T12:00:00Z",
            "properties": {} if region is None else {"region": region},
        }
        for account, value, region, day in usage
        for metric in ("gb", "peak", "calls")
    ]
    events.append({"account": "acme", "metric": "gb", "value": 100, "time": "2026-12-01T00:00:00Z"})
    assert api("POST", "/v1/events", events)[0] == 200


def rows_of(text):
    """Return the rows of a CSV file by its columns, in an order of their own."""
    return sorted(
        csv.DictReader(io.StringIO(text)), key=lambda row: (row["metric"], row["account"], str(row))
    )


@pytest.mark.ci
def test_each_account_and_metric_is_an_invoice_line(tally):
    """The totals are those of the month in the metric's zone. A spreadsheet runs no account's name."""
    rows = rows_of(tally("export", "2026-11").stdout)
    found = {(row["account"], row["metric"]): (row["total"], row["events"]) for row in rows}
    assert found == {
        ("acme", "gb"): ("3.25", "2"),
        ("'=cmd()", "gb"): ("7", "1"),
        ("42", "gb"): ("-0.5", "1"),
        **{(name, "peak"): ("3", count) for name, count in (("acme", "2"), ("'=cmd()", "1"), ("42", "1"))},
        **{(name, "calls"): (count, count) for name, count in (("acme", "2"), ("'=cmd()", "1"), ("42", "1"))},
    }
    assert {row["from"] for row in rows if row["metric"] == "peak"} == {"2026-11-01T04:00:00Z"}
    assert rows[-1]["account_id"]


def test_a_breakdown_has_a_line_for_each_value(tally, tmp_path):
    """As Parquet, totals are exact decimals, and names are as they are."""
    file = tmp_path / "november.parquet"
    tally("export", "2026-11", "--metric", "gb", "--by", "region", "--output", file)
    found = {(row["account"], row["region"]): row["total"] for row in pq.read_table(file).to_pylist()}
    assert found == {
        ("acme", "eu"): Decimal("1.25"),
        ("acme", "us"): 2,
        ("=cmd()", None): 7,
        ("42", "eu"): Decimal("-0.5"),
    }
    assert [path.name for path in tmp_path.iterdir()] == [file.name]
    assert "no metric has the dimension" in tally("export", "2026-11", "--by", "colour", status=2).output
    nowhere = tally("export", "2026-11", "--output", tmp_path / "no" / "november.csv", status=2)
    assert "november.csv.part: No such file" in nowhere.output


def test_a_month_is_a_period_of_every_question(tally):
    """As of `export`; in the zone of the metric."""
    assert json.loads(tally("usage", "acme", "gb", "--period", "2026-11", "--json").stdout)["total"] == "3.25"
    recounted = json.loads(tally("recount", "acme", "gb", "--period", "2026-12", "--json").stdout)
    assert (recounted["start"][:7], recounted["differs"]) == ("2026-12", [])
    assert "must be one of" in tally("usage", "acme", "gb", "--period", "2026-13", status=2).output


def test_totals_of_another_system_are_compared(tally, tmp_path):
    """Rows of the same account and window are added up. A difference is an exit status."""
    file = tmp_path / "usage.csv"
    head = "window_start,window_end,subject,region,value\n"
    window = "2026-11-30T00:00:00Z,2026-12-01T00:00:00Z"
    file.write_text(
        f"{head}{window},acme,eu,1.25\n{window},acme,us,2\n{window},42,eu,-0.5\n{window},=cmd(),,7\n"
    )
    assert "3 totals compared, 0 differ" in tally("compare", file, "--metric", "gb").stdout
    file.write_text(f"{head}{window},acme,eu,1.25\n{window},rival,us,2\n")
    output = tally("compare", file, "--metric", "gb", status=1).stdout
    # 42 and =cmd() have usage that the file has no row for.
    assert "4 totals compared, 4 differ" in output
    assert "+2.00" in output
    assert (
        "2 totals compared, 2 differ"
        in tally("compare", file, "--metric", "gb", "--listed-only", status=1).stdout
    )
    days = [f"2026-{day}T00:00:00Z" for day in ("11-28", "11-29", "12-01", "12-02")]
    file.write_text(f"{head}{days[0]},{days[1]},acme,eu,0\n{days[2]},{days[3]},acme,eu,0\n")
    found = json.loads(tally("compare", file, "--metric", "gb", "--json", status=1).stdout)
    gap = {(one["account"], one["there"], one["here"]) for one in found["different"]}
    assert gap == {("acme", "0", "3.25"), ("42", "0", "-0.5"), ("=cmd()", "0", "7"), ("acme", "0", "100")}
    file.write_text("who,what\na,b\n")
    assert "no column for the account" in tally("compare", file, "--metric", "gb", status=2).output


def test_totals_without_accounts_are_not_compared(tally, tmp_path):
    """Else a file of totals over all accounts would seem to be right."""
    file = tmp_path / "usage.csv"
    file.write_text("window_start,window_end,subject,value\n2026-11-01T00:00:00Z,2026-11-02T00:00:00Z,,5\n")
    assert "must be by account" in tally("compare", file, "--metric", "gb", status=2).stderr


def test_a_line_end_within_a_value_breaks_no_row(tally, api, tmp_path):
    """Whichever it is."""
    values = ["a\rb", "a\nb", "a\r\nb", "a,b"]
    assert (
        api("POST", "/v1/metrics", {"code": "notes", "period": "calendar", "dimensions": [{"key": "note"}]})[
            0
        ]
        == 201
    )
    events = [
        {"account": "x", "metric": "notes", "time": "2026-11-30T12:00:00Z", "properties": {"note": value}}
        for value in values
    ]
    assert api("POST", "/v1/events", events)[0] == 200
    tally("export", "2026-11", "-m", "notes", "--by", "note", "-o", tmp_path / "notes.csv")
    for text in (
        (tmp_path / "notes.csv").read_bytes().decode(),
        tally("export", "2026-11", "-m", "notes", "--by", "note").stdout_bytes.decode(),
    ):
        rows = list(csv.DictReader(io.StringIO(text, newline="")))
        assert sorted((row["note"], row["total"]) for row in rows) == sorted((value, "1") for value in values)
        assert text.startswith("account,account_id,metric,from,to,total,events,note\n")
