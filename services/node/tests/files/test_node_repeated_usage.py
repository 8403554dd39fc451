"""The advice that `tallymark ingest` prints for repeated usage and for empty accounts, followed literally."""

import json
import re
import shlex

import pytest

pytestmark = pytest.mark.ci

ROWS = (("r1", "kiwi", 1, 30), ("r1", "kiwi", 2, 30), ("r2", "", 3, 500), ("r3", "kiwi", 4, 7))


def test_the_advice_ends_at_the_right_total(tally, tmp_path):
    """The row without an account gives status 1 until the caller leaves it out."""
    path = tmp_path / "responses.csv"
    lines = [f"{one},{account},2025-03-01T10:00:0{second}Z,{value}" for one, account, second, value in ROWS]
    path.write_text("\n".join(["request_id,customer,time,tokens", *lines, ""]))
    command = ["ingest", path, "--metric", "repeats", "--yes"]
    command += shlex.split(re.search(r"\n  (--id [^:]+):", tally(*command, status=2).stderr)[1])
    command += shlex.split(re.search(r"--where '.*'", tally(*command, "--dry-run", status=1).stdout)[0])
    for stored in (2, 0):
        done = json.loads(tally(*command, "--json").stdout)
        assert (done["stored"], done["duplicates"], done["filtered"]) == (stored, 3 - stored, 1)
    assert (
        json.loads(tally("usage", "kiwi", "repeats", "--period", "2025-03", "--json").stdout)["total"] == 37
    )
