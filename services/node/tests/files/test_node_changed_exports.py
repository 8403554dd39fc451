"""Exports whose columns change from one to the next: the same usage counts once, or the command says that it
can't tell.
"""

import json
import random

import pytest

from tallymark import Client, Event

pytestmark = pytest.mark.ci

DAYS = [f"{1 + n % 3},2026-12-{1 + n // 3:02},{n % 5}" for n in range(27)]


def loaded(tally, *arguments):
    return json.loads(tally("ingest", *arguments, "--json").stdout)


def total(tally, metric):
    rows = tally("export", "2026-12", "-m", metric).stdout.splitlines()[1:]
    return sum(int(row.split(",")[5]) for row in rows)


def with_region(rows, regions=("eu", "us")):
    return [f"{row},{regions[n % len(regions)]}" for n, row in enumerate(rows)]


@pytest.mark.parametrize("is_newest_first", [False, True])
def test_a_column_more_is_no_further_usage(tally, tmp_path, is_newest_first):
    """The first export lacked the dimension. New rows have it."""
    metric = f"gained.{is_newest_first}"
    tally("metrics", "create", metric, "--agg", "sum", "--period", "calendar", "-d", "region", "-d", "plan")
    path = tmp_path / "usage.csv"
    path.write_text("\n".join(["customer,day,calls", *DAYS[:12], ""]))
    loaded(tally, path, "--metric", metric, "--value", "calls")
    rows = with_region(DAYS)
    path.write_text(
        "\n".join(["customer,day,calls,region", *(reversed(rows) if is_newest_first else rows), ""])
    )
    result = tally("ingest", path, "--metric", metric, "--value", "calls")
    assert f"12 events of {metric}, such as one for " in result.stderr
    assert "are already stored, without region. Each counts once" in result.stderr
    assert total(tally, metric) == sum(int(row.split(",")[2]) for row in DAYS)
    assert loaded(tally, path, "--metric", metric, "--value", "calls")["duplicates"] == len(DAYS)


def test_a_column_less_is_no_further_usage(tally, tmp_path):
    """Also where events differed by this dimension alone."""
    path = tmp_path / "lost.csv"
    rows = with_region([*DAYS[:12], DAYS[0]], ("eu", "us", ""))
    path.write_text("\n".join(["customer,day,seats,region", *rows, ""]))
    assert loaded(tally, path, "--yes")["stored"] == 13
    path.write_text("\n".join(["customer,day,seats", *DAYS, DAYS[0], ""]))
    result = tally("ingest", path, "--yes")
    assert "are already stored, with region. Each counts once" in result.stderr
    assert total(tally, "seats") == sum(int(row.split(",")[2]) for row in [*DAYS, DAYS[0]])


def test_usage_that_only_resembles_other_usage_counts(tally, tmp_path):
    """Two systems report to one metric, and one of them knows no region.

    A few of their events are alike, and the command names them.
    """
    tally("metrics", "create", "alike", "--agg", "sum", "--period", "calendar", "-d", "region")
    path = tmp_path / "usage.csv"
    path.write_text("\n".join(["customer,day,calls", *DAYS, ""]))
    loaded(tally, path, "--metric", "alike", "--value", "calls")
    others = [f"{row.rpartition(',')[0]},{100 + n if n % 9 else n % 5}" for n, row in enumerate(DAYS)]
    path.write_text("\n".join(["customer,day,calls,region", *with_region(others), ""]))
    result = tally("ingest", path, "--metric", "alike", "--value", "calls")
    assert (
        "3 events of alike, such as one for 1 at 2026-12-01 00:00 (UTC), are already stored, without region. "
        "They are counted again" in result.stderr
    )
    assert total(tally, "alike") == sum(int(row.split(",")[2]) for row in [*DAYS, *others])


def test_equal_rows_count_once_in_any_order(tally, tmp_path):
    """Though some loads knew them by a column of ids, and some by what they say."""
    header = "id,customer,day,calls"
    rows = [f"x{n},7,2026-12-01,5" for n in range(6)]
    tally("metrics", "create", "sorted", "--agg", "sum", "--period", "calendar")
    path = tmp_path / "usage.csv"
    for chosen, options in (
        (rows[:2], []),
        ([rows[4], *rows[1::-1]], ["--id", "id"]),
        (rows[::-1], ["--id", "id"]),
        ([rows[3], *rows], ["--id", "id"]),
        (rows, []),
        (rows[::-1], ["--id", ""]),
    ):
        path.write_text("\n".join([header, *chosen, ""]))
        loaded(tally, path, "--metric", "sorted", "--value", "calls", *options)
        stored = len({*chosen}) if len(chosen) < 6 else 6
        assert total(tally, "sorted") == 5 * stored


@pytest.mark.parametrize("seed", range(1, 12))
def test_a_growing_file_counts_once_however_it_is_loaded(tally, tmp_path, seed):
    """Its rows come in any order, some are equal, and each load knows them in another way."""
    chance = random.Random(seed)
    metric = f"grown.{seed}"
    tally("metrics", "create", metric, "--agg", "sum", "--period", "calendar")
    path = tmp_path / "usage.csv"
    rows: list[str] = []
    for _ in range(6):
        rows += [
            f"x{len(rows) + n},{chance.choice('ab')},2026-12-01,{chance.choice((5, 7))}"
            for n in range(chance.randrange(4))
        ]
        chance.shuffle(rows)
        path.write_text("\n".join(["id,customer,day,calls", *rows, ""]))
        options = chance.choice((["--id", "id"], [], ["--id", ""]))
        loaded(tally, path, "--metric", metric, "--value", "calls", *options)
        assert total(tally, metric) == sum(int(row.split(",")[3]) for row in rows)


def test_a_corrected_row_that_a_program_sent_as_well_counts_once(tally, server, tmp_path):
    """The load counts already, so nobody compares it with the metric again.

    Without a common id, the command names the row.
    """
    tally("metrics", "create", "both", "--agg", "sum", "--period", "calendar")
    path = tmp_path / "both.csv"
    path.write_text(
        "id,customer,at,calls\nr1,acme,2026-12-01T10:00Z,5\n"
        "r2,acme,2026-12-01T11:00Z,x\nr3,acme,2026-12-01T12:00Z,x\n"
    )
    load = ("ingest", path, "--metric", "both", "--value", "calls", "--id", "id", "--load", "december")
    tally(*load, status=1)
    tally("loads", "apply", "both", "december")
    with Client(server) as client:
        noon = 1_796_126_400 * 10**9
        sent = [
            Event("acme", "both", 6, noon - 3600 * 10**9, id="r2"),
            Event("acme", "both", 7, noon, id="own"),
        ]
        assert client.ingest(sent).ok
    rejects = tmp_path / "both.rejects.csv"
    rejects.write_text(rejects.read_text().replace(",x", ",6", 1).replace(",x", ",7", 1))
    result = tally("ingest", rejects)
    assert "1 row of this file may duplicate events of both that an application sent" in result.stderr
    assert "one for acme at 2026-12-01 12:00 (UTC)" in result.stderr
    assert total(tally, "both") == 5 + 6 + 2 * 7


def test_an_estimate_that_became_final_counts_once(tally, tmp_path):
    """Rows that differ in another dimension are further usage."""
    path = tmp_path / "usage.csv"
    for state, region, expected in (("true", "eu", 21), ("false", "eu", 21), ("false", "us", 42)):
        rows = [f"{row},{state},{region}" for row in DAYS[:12]]
        path.write_text("\n".join(["customer,day,segments_count,Estimated,region", *rows, ""]))
        result = tally("ingest", path, "--metric", "revised", "--yes")
        assert ("with another value of estimated" in result.stderr) == ((state, region) == ("false", "eu"))
        assert total(tally, "revised") == expected


@pytest.mark.parametrize(("options", "repeated", "rejected"), [((), 2, 0), (("--property", "step"), 0, 2)])
def test_the_preview_of_repeated_ids_agrees_with_the_load(tally, tmp_path, options, repeated, rejected):
    """A job's steps are duplicates, or conflicts if the caller asks for a property in which they differ."""
    path, metric = tmp_path / "steps.csv", f"jobs{rejected}"
    rows = [f"j{n},1,2026-12-01,{n},{step}" for n in (1, 2) for step in ("build", "test")]
    path.write_text("\n".join(["job_id,customer,day,job_calls,step", *rows, ""]))
    arguments = ("ingest", path, "--metric", metric, "--id", "job_id", "--yes", "--json", *options)
    look = json.loads(tally(*arguments, "--dry-run", status=min(rejected, 1)).stdout)
    done = json.loads(tally(*arguments, status=min(rejected, 1)).stdout)
    assert (
        (look["repeated"], look["rejected"]) == (done["duplicates"], done["rejected"]) == (repeated, rejected)
    )
    assert total(tally, metric) == 3
