"""`tallymark ingest` with a filter, durations and nested lists: advice works, and rows count once."""

import json
import shlex

import pytest

pytestmark = pytest.mark.ci

JOBS = "JobID|Account|Start|Elapsed\n" + "".join(
    f"{job}{step}|optics|2025-04-01T08:00:00|{elapsed}\n"
    for job, elapsed in ((71, "1-00:00:00"), (72, "01:40"))
    for step in ("", ".batch", ".extern")
)


def total(tally, account, metric):
    return json.loads(tally("usage", account, metric, "--period", "all", "--json").stdout)["total"]


def answer(result, number):
    """Return the words of an option that a question offers."""
    offered = [line for line in result.stderr.splitlines() if line.startswith("  --")]
    return shlex.split(offered[number].partition(": ")[0])


def test_jobs_count_without_their_steps_and_a_load_is_replaced_under_another_filter(tally, tmp_path):
    """A filter that keeps no row leaves the load as it is, also on a pipe."""
    tally("metrics", "create", "jobs", "--agg", "sum")
    path = tmp_path / "jobs.txt"
    path.write_text(JOBS)
    options = ["--metric", "jobs", "--value", "Elapsed", "--load", "april", "--replace", "--apply"]
    question = tally("ingest", path, *options, status=2)
    options += answer(tally("ingest", path, *options, *answer(question, 0), status=2), 1)
    shown = tally("ingest", path, *options, *answer(question, 1)).stdout
    assert "leave them out with --where" in shown
    assert total(tally, "optics", "jobs") == 259_500
    assert "4, which --where excludes" in tally("ingest", path, *options, *answer(question, 0)).stdout
    assert total(tally, "optics", "jobs") == 86_500
    refused = tally("ingest", "-", *options, "--where", "Account=Optics", stdin=JOBS, status=2)
    assert "no row meets the conditions" in refused.stderr
    assert total(tally, "optics", "jobs") == 86_500


def test_a_file_is_loaded_in_parts(tally, tmp_path):
    """Identical events of the parts both count, and count once under a wider filter."""
    tally("metrics", "create", "parts", "--agg", "sum")
    path = tmp_path / "parts.csv"
    rows = ["a,2025-04-01,ok,5", "a,2025-04-01,late,5", "A,2025-04-01,ok,1", "a,2025-04-02,test,?"]
    path.write_text("customer,day,state,calls\n" + "".join(f"{row}\n" for row in rows))
    command = ("ingest", path, "--metric", "parts", "--where")
    assert "'A' and 'a' differ only in case" in tally(*command, "state=ok").stderr
    for condition in ("state=late", "state!=test"):
        tally(*command, condition)
        assert total(tally, "a", "parts") == 10


def test_rejected_entries_are_loaded_with_their_options(tally, tmp_path):
    """With the filter, and with a dimension that is a position in an array."""
    groups = [
        {"keys": ["a", "gpu"], "cost": {"amount": "much"}},
        {"keys": ["a", "cpu"], "cost": {"amount": "much"}},
        {"keys": ["a", "gpu"], "cost": {"amount": "2"}},
        {"keys": ["a", "gpu"], "cost": {"amount": "3"}},
    ]
    path, rejects = tmp_path / "costs.json", tmp_path / "rest.csv"
    path.write_text(
        json.dumps({"kinds": [{"id": 1}], "days": [{"day": "2025-04-01", "n": 4, "groups": groups}]})
    )
    options = ["--account", "groups.keys.0", "--value", "groups.cost.amount", "--metric", "nested", "--yes"]
    options += ["--rows", "days", "--where", "groups.keys.1=gpu"]
    tally("ingest", path, *options, "--rejects", rejects, status=1)
    rejects.write_text(rejects.read_text().replace('""much""', '""10""'))
    tally("ingest", rejects)
    path.write_text(path.read_text().replace("much", "10"))
    assert json.loads(tally("ingest", path, *options, "--json").stdout)["duplicates"] == 3
    assert total(tally, "a", "nested") == "15"
