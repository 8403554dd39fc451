"""`tallymark ingest`: a file is recognised, shown and loaded, and every event counts once."""

import hashlib
import json

import msgspec
import pytest

from tallymark import Client, Event, current_month

pytestmark = pytest.mark.ci

NOVEMBER = 1_796_040_000 * 10**9


def loaded(tally, *arguments, **options):
    return json.loads(tally("ingest", *arguments, "--json", **options).stdout)


def total(tally, account, metric):
    return json.loads(tally("usage", account, metric, "--period", "all", "--json").stdout)["total"]


SHEET = (
    "Nutzung November;;\n;;\nKunde;Datum;Menge\n"
    "Müller;30.11.2026;1.234,5\nÖz;01.12.2026;12,25\nSumme;;1.246,75\n"
)


def test_a_file_is_shown_before_it_counts(tally, tmp_path):
    """With --dry-run nothing is stored. With --yes there is no question."""
    path = tmp_path / "sheet.csv"
    path.write_bytes(SHEET.encode("cp1252"))
    shown = tally("ingest", path, "--dry-run").stdout
    assert "sheet: the sum of Menge, to be created" in shown
    assert "Müller" in shown
    assert "1,234.5" in shown
    assert "left out: 1 row with the sum of others" in shown
    assert "no metric" in tally("usage", "Müller", "sheet", status=1).stderr
    look = loaded(tally, path, "--dry-run")
    assert look["metrics"]["sheet"]["months"]["2026-11"] == {"events": 1, "total": "1234.5"}
    assert look["creates"] == ["sheet"]
    assert "give --yes" in tally("ingest", path, status=2).stderr
    assert loaded(tally, path, "--yes")["stored"] == 2
    assert loaded(tally, path, "--yes")["duplicates"] == 2
    assert total(tally, "Müller", "sheet") == "1234.5"


def test_a_question_names_the_option_that_answers_it(tally, tmp_path):
    """Then the same command loads the file."""
    tally("metrics", "create", "asked", "--agg", "sum")
    path = tmp_path / "usage.csv"
    path.write_text("customer,at,gb\n42,12/01/2026,5\n")
    command = ("ingest", path, "--metric", "asked")
    assert "--date-order mdy: 12/01/2026 is 1 December" in tally(*command, status=2).stderr
    tally(*command, "--date-order", "mdy")
    events = tally("events", 42, "--metric", "asked", "--json").stdout
    assert json.loads(events)["time"] == "2026-12-01T00:00:00Z"


def test_a_file_without_times_needs_a_name_or_a_time(tally, tmp_path):
    """The same total on another day is no repeat."""
    tally("metrics", "create", "daily", "--agg", "sum")
    path = tmp_path / "daily.csv"
    path.write_text("customer,calls\n42,100\n")
    assert "--at" in tally("ingest", path, "--metric", "daily", status=2).stderr
    for day in ("2026-11-01", "2026-11-02", "2026-11-02"):
        tally("ingest", path, "--metric", "daily", "--at", day)
    assert total(tally, 42, "daily") == 200
    tally("ingest", path, "--metric", "daily", "--source", "third")
    assert total(tally, 42, "daily") == 300


def test_a_forgotten_scale_does_no_harm(tally, tmp_path):
    """The metric knows how its values are stored. Its totals are shown as they were."""
    tally("metrics", "create", "scaled", "--agg", "sum")
    for name, text, options in (("a", "1.5", ("--scaled",)), ("b", "20", ())):
        (tmp_path / name).write_text(f"customer,at,gb\n42,2026-11-0{len(text)},{text}\n")
        tally("ingest", tmp_path / name, "--metric", "scaled", *options)
    assert total(tally, 42, "scaled") == 21_500_000


@pytest.mark.parametrize("form", ["csv", "json"])
def test_what_an_earlier_release_has_loaded_counts_once(tally, server, tmp_path, form):
    """That release knew a row by its text, and had stored a part of the file."""
    metric = f"upgraded_{form}"
    tally("metrics", "create", metric, "--agg", "sum")
    rows = [["42", "2026-11-30T12:00:00Z", str(n // 2), "x"] for n in range(40)]
    lines = [",".join(row) for row in rows]
    if form == "json":
        lines = [json.dumps({"customer": 42, "at": row[1], "n": row[2]}) for row in rows]
    seen, events = {}, []
    for row, line in list(zip(rows, lines, strict=True))[:25]:
        content = line.encode() if form == "json" else msgspec.json.encode(row)
        digest = hashlib.blake2b(content, digest_size=16).hexdigest()
        seen[digest] = seen.get(digest, 0) + 1
        events.append(Event(42, metric, int(row[2]), NOVEMBER, id=f"{digest}:{seen[digest]}"))
    with Client(server) as client:
        assert client.ingest(events).n_stored == 25
    path = tmp_path / f"usage.{form}"
    path.write_text("\n".join([*(["customer,at,n,note"] if form == "csv" else []), *lines]))
    command = (path, "--metric", metric, "--account", "customer", "--value", "n", "--time", "at")
    found = loaded(tally, *command)
    assert (found["stored"], found["duplicates"], found["rejected"]) == (15, 25, 0)
    assert loaded(tally, *command)["duplicates"] == 40
    assert total(tally, 42, metric) == sum(n // 2 for n in range(40))


@pytest.mark.parametrize("sent", [int, str])
def test_ids_that_are_numbers_match_those_of_programs(tally, server, tmp_path, sent):
    """Whether a program sends them as integers or as texts."""
    metric = f"numbered_{sent.__name__}"
    tally("metrics", "create", metric, "--agg", "sum")
    with Client(server) as client:
        client.ingest(
            [Event(42, metric, 30, NOVEMBER, id=sent(90001)), Event(42, metric, 5, NOVEMBER, id=sent(3))]
        )
    path = tmp_path / "usage.csv"
    path.write_text(
        "id,customer,at,minutes\n90001,42,2026-11-30T12:00Z,30\n"
        "2,42,2026-11-30T12:00Z,7\n3,42,2026-11-30T12:00Z,8\n"
    )
    found = loaded(tally, path, "--metric", metric, "--id", "id", status=1)
    assert (found["stored"], found["duplicates"], found["rejected"]) == (1, 1, 1)
    assert total(tally, 42, metric) == 42


def test_events_can_be_checked_without_storing_them(tally, server):
    """What would become of them is known before, and changes nothing."""
    tally("metrics", "create", "checked", "--agg", "sum")
    columns = {
        "account_ids": [7, 7, 8],
        "values": [1, 2, 3],
        "timestamps_ns": NOVEMBER,
        "ids": ["a", "b", "c"],
    }
    with Client(server) as client:
        assert client.check_columns("checked", **columns).n_stored == 3
        assert client.check_columns("checked", **columns).n_stored == 3
        assert client.ingest(Event(7, "checked", 1, NOVEMBER, id="a")).n_stored == 1
        assert client.ingest(Event(8, "checked", 9, NOVEMBER, id="c")).n_stored == 1
        found = client.check_columns("checked", **columns)
        assert (found.n_stored, found.n_duplicates, found.n_conflicts) == (1, 1, 1)
        assert client.query(7, "checked", current_month()).value.count == 0
        twice = {**columns, "account_ids": [7, 7, 7], "values": [5, 5, 6], "ids": ["d", "d", "d"]}
        found = client.check_columns("checked", **twice)
        assert (found.n_stored, found.n_duplicates, found.n_conflicts) == (1, 1, 1)
        assert client.ingest_columns("checked", **columns).n_stored == 1


def test_a_file_with_a_header_alone_has_nothing_to_load(tally, tmp_path):
    """That is no error: nightly exports may be empty."""
    tally("metrics", "create", "nightly", "--agg", "sum")
    path = tmp_path / "usage.csv"
    path.write_text("customer,at,n\n")
    assert loaded(tally, path, "--metric", "nightly", "--value", "n")["rows"] == 0
    assert "no column" in tally("ingest", path, "--metric", "nightly", "--value", "m", status=2).stderr


def test_corrected_rows_are_loaded_by_themselves(tally, tmp_path):
    """Their file keeps the options of its source, and what the whole source has shown."""
    tally("metrics", "create", "corrected", "--agg", "sum", "--decimals", "2", "-d", "region")
    path = tmp_path / "usage.csv"
    path.write_text(
        "kunde;wann;menge;region\n7;31/01/2026;1,5;eu\n"
        "7;01/02/2026;1.000;eu\n7;02/02/2026;viel;us\n7;03/02/2026;1,5\n"
    )
    found = loaded(tally, path, "--metric", "corrected", "--zone", "Europe/Berlin", status=1)
    assert (found["stored"], found["rejected"]) == (2, 2)
    rejects = tmp_path / "usage.rejects.csv"
    rejects.write_text(rejects.read_text().replace("viel", "2.000").replace('"1,5"', '"1,5",eu'))
    found = loaded(tally, rejects)
    assert (found["stored"], found["rejected"]) == (2, 0)
    assert total(tally, 7, "corrected") == "3003"
    february = tally(
        "usage", 7, "corrected", "--from", "2026-01-31T23:00Z", "--to", "2026-02-01T23:00Z", "--json"
    )
    assert json.loads(february.stdout)["total"] == "1000"


def test_a_day_that_is_said_is_one_of_the_metrics_zone(tally, tmp_path):
    """As `usage --from` reads it."""
    tally("metrics", "create", "local", "--agg", "sum", "--zone", "America/New_York")
    path = tmp_path / "usage.csv"
    path.write_text("customer,n\n42,5\n")
    tally("ingest", path, "--metric", "local", "--value", "n", "--at", "2026-11-01")
    shown = tally("usage", 42, "local", "--from", "2026-11-01", "--to", "2026-11-02", "--json").stdout
    assert json.loads(shown)["total"] == 5


GROWN = [f"{1 + n % 3},2026-12-0{1 + n % 9},r{n},{n % 4}" for n in range(30)]


@pytest.mark.parametrize(
    ("header", "first", "second", "options"),
    [
        ("customer,day,ref,amount", GROWN[:3], GROWN, ["--yes"]),
        ("customer,day,id,amount", GROWN, GROWN, ["--metric", "loads_1"]),
        ("customer,day,id,amount", GROWN, [*GROWN, GROWN[5]], ["--yes", "--id", "id"]),
        ("customer,day,id,amount", GROWN, [*GROWN, "1,2026-12-09,r5,100"], ["--yes", "--id", ""]),
    ],
    ids=["columns look different", "an option less", "a row twice", "an id twice"],
)
def test_a_file_loaded_again_counts_once(tally, tmp_path, request, header, first, second, options):
    """Though it has grown, or the options differ."""
    number = request.node.callspec.indices["header"]
    metric = f"loads_{number}"
    path = tmp_path / f"{metric}.csv"
    path.write_text("\n".join([header, *first, ""]))
    tally("ingest", path, "--yes")
    path.write_text("\n".join([header, *second, ""]))
    again = loaded(tally, path, *options)
    rows = set(second)
    assert again["duplicates"] == len(first) + len(second) - len(rows)
    expected = sum(int(row.split(",")[3]) for row in rows if row.startswith("1,"))
    assert total(tally, 1, metric) == str(expected)


def test_a_few_rows_that_are_stored_under_other_ids_count_once(tally, tmp_path):
    """Also among thousands, where no sample would show them."""
    tally("metrics", "create", "few", "--agg", "sum")
    path, header = tmp_path / "few.csv", "id,customer,day,amount\n"
    rows = [f"{n},{n % 7},2026-11-01,1\n" for n in range(9_000)]
    path.write_text(header + "".join(rows[4_000:4_003]))
    tally("ingest", path, "--metric", "few", "--id", "id")
    path.write_text(header + "".join(rows))
    assert loaded(tally, path, "--metric", "few")["duplicates"] == 3
    assert loaded(tally, path, "--metric", "few", "--source", "other")["stored"] == 9_000


def test_corrected_rows_of_several_metrics_count_once(tally, tmp_path):
    """Each metric has its own dimensions, in the file of rejected rows as well."""
    tally("metrics", "create", "ma", "--agg", "sum", "-d", "region")
    tally("metrics", "create", "mb", "--agg", "sum", "-d", "plan")
    path = tmp_path / "both.csv"
    text = (
        "customer,day,metric,amount,region,plan\n1,2026-11-01,ma,5,eu,pro\n"
        "1,2026-11-02,ma,x,eu,pro\n1,2026-11-02,mb,y,us,pro\n"
    )
    path.write_text(text)
    tally("ingest", path, "--metric-column", "metric", "--value", "amount", status=1)
    rejects = tmp_path / "both.rejects.csv"
    rejects.write_text(rejects.read_text().replace("ma,x", "ma,100").replace("mb,y", "mb,200"))
    assert loaded(tally, rejects)["stored"] == 2
    path.write_text(text.replace("ma,x", "ma,100").replace("mb,y", "mb,200"))
    assert loaded(tally, path, "--metric-column", "metric", "--value", "amount")["duplicates"] == 3
    assert [total(tally, 1, metric) for metric in ("ma", "mb")] == [105, 200]


def test_an_id_that_comes_twice_is_asked_about(tally, tmp_path):
    """Such a row may be the same event, or another one."""
    path = tmp_path / "twice.csv"
    path.write_text("\n".join(["customer,day,id,amount", *GROWN, GROWN[5], ""]))
    shown = tally("ingest", path, "--yes", status=2).stderr
    assert "--id id: such a row is the same event, and counts once" in shown
    assert "--id '': each row is an event of its own" in shown


def test_rows_count_once_that_an_early_release_loaded_without_a_dimension(tally, tmp_path):
    """It did not find the column of a key in capitals.

    A later load leaves the dimension out, too, and says so.
    """
    tally("metrics", "create", "bare", "--agg", "sum", "-d", "Region", "-d", "plan")
    path = tmp_path / "bare.csv"
    text = "customer,day,amount,Region,plan\n1,2026-11-01,5,eu,pro\n1,2026-11-02,6,us,pro\n"
    path.write_text(text)
    assert loaded(tally, path, "--metric", "bare", "-p", "plan")["stored"] == 2
    path.write_text(f"{text}1,2026-11-03,7,us,pro\n")
    assert "already stored, without Region" in tally("ingest", path, "--metric", "bare").stderr
    assert total(tally, 1, "bare") == 18
    assert loaded(tally, path, "--metric", "bare")["duplicates"] == 3


def test_a_row_that_comes_again_under_its_id_counts_once(tally, tmp_path):
    """Also if the file was loaded before without these ids."""
    tally("metrics", "create", "again", "--agg", "sum")
    path = tmp_path / "again.csv"
    text = "id,customer,day,amount\nx1,1,2026-11-01,5\nx2,1,2026-11-02,6\n"
    path.write_text(text)
    assert loaded(tally, path, "--metric", "again")["stored"] == 2
    path.write_text(f"{text}x2,1,2026-11-02,6\nx3,1,2026-11-02,6\n")
    assert loaded(tally, path, "--metric", "again", "--id", "id")["stored"] == 1
    assert total(tally, 1, "again") == 17


def test_a_day_whose_rows_were_numbered_counts_once(tally, tmp_path):
    """Its file alone has an id for each row.

    In the next export the numbers come again, with the newest day first.
    """
    path, header = tmp_path / "numbered.csv", "id,customer,day,amount\n"
    first, second = ([f"{n},1,2026-11-0{day},1{n}\n" for n in range(3)] for day in (1, 2))
    path.write_text(header + "".join(first))
    assert loaded(tally, path, "--yes")["stored"] == 3
    path.write_text(header + "".join(second + first))
    assert loaded(tally, path, "--yes", "--value", "amount")["stored"] == 3
    assert total(tally, 1, "numbered") == "66"


def test_voided_usage_stays_out_though_the_file_comes_again(tally, tmp_path):
    """Also where the metric has no other usage, and the file's events are known in another way."""
    tally("metrics", "create", "undone", "--agg", "sum")
    path = tmp_path / "undone.csv"
    path.write_text("id,customer,date,amount\nx1,lee,2026-11-02,5\n")
    tally("ingest", path, "--metric", "undone", "--id", "id")
    tally("void", "lee", "undone", "--id", "x1")
    assert loaded(tally, path, "--metric", "undone")["stored"] == 0
    assert total(tally, "lee", "undone") == 0
