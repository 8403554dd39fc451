"""Loading a file: every event counts once, whatever ends the load, and every refused row is written down."""

import asyncio
import csv
import os
from types import SimpleNamespace

import numpy as np
import pytest

from tallymark import UnavailableError
from tallymark.answers.entitlements import without_index
from tallymark.answers.failures import ingest_error
from tallymark_files.formats.csv_table import saved_options
from tallymark_files.formats.tables import BadRow
from tallymark_files.ingestion.loader import Tally, load
from tallymark_files.ingestion.rejects import Rejects
from tallymark_files.mapping import Manner
from tallymark_files.recognition.plan import Said, make_plan
from tallymark_files.rows.converter import EventReader
from tallymark_files.rows.notations import Forms
from tallymark_protocol.errors import InvalidRequestError, Reason, sentence
from tallymark_protocol.model import AggType, MetricSchema

from .file_reading import table_of

SUM = MetricSchema(code="m", agg_type=AggType.SUM)


class FakeClient:
    """A client that stores events by id.

    A scripted call fails before it stores the events, or loses its answer.
    """

    def __init__(self, failures=()):
        self.stored = {}
        self.calls = 0
        self.under_way = 0
        self.under_way_max = 0
        self._failures = list(failures)  # per call: None, "lost" (stored, no answer) or "dead"

    async def ingest_columns(
        self, metric, *, account_ids, values, timestamps_ns, ids, properties, operations
    ):
        self.under_way += 1
        self.under_way_max = max(self.under_way, self.under_way_max)
        await asyncio.sleep(0)
        self.under_way -= 1
        failure = self._failures[self.calls] if self.calls < len(self._failures) else None
        self.calls += 1
        if failure == "dead":
            raise self._error(always=True)
        receipt = self._store(ids, values)
        if failure == "lost":
            raise self._error(receipt)
        return receipt

    def _error(self, receipt=None, *, always=False):
        async def retry(timeout):
            if always:
                raise self._error(always=True)
            return receipt

        return ingest_error(UnavailableError("gone"), receipt, retry)

    def _store(self, ids, values):
        stored = duplicates = 0
        rejected, conflicts = [], []
        for index, (entry, value) in enumerate(zip(ids, values.tolist(), strict=True)):
            key = bytes(entry) if isinstance(entry, np.ndarray) else entry
            if value == 666:
                message = f"event {index}: no metric has this code"
                rejected.append(SimpleNamespace(index=index, message=message))
            elif key not in self.stored:
                self.stored[key] = value
                stored += 1
            elif self.stored[key] == value:
                duplicates += 1
            else:
                conflicts.append(SimpleNamespace(index=index))
        return SimpleNamespace(
            n_stored=stored,
            n_duplicates=duplicates,
            rejected=rejected,
            conflicts=conflicts,
            ok=not rejected and not conflicts,
        )


async def run_load(client, text, path, *, size=3, in_flight=2, tally=None, on_progress=lambda: None, **said):
    """Load a text; return the tally and the rejected rows."""
    table, manner = table_of(text), Manner(source="file")
    forms = Forms(table, manner)
    said = Said(**{"metric": "m", "account": "a", "value": "v", **said})
    plan = make_plan(table, said, manner, forms, {"m": SUM}, "x", can_search=True, creates=False)
    rejects = Rejects(str(path), table.header)
    tally = tally or Tally()
    try:
        await load(
            client,
            table.rows(plan.mapping.columns()),
            EventReader(table, plan.mapping, manner, plan.schemas, forms),
            rejects,
            tally=tally,
            in_flight=in_flight,
            request_events=size,
            on_progress=on_progress,
        )
    finally:
        rejects.close()
    return tally, rejects


async def test_every_row_has_one_outcome(tmp_path):
    """Each is stored, a duplicate or rejected."""
    text = "a,v,i\n" + "".join(f"{n},{n},id{n}\n" for n in range(10)) + "-1,1,e\n1,666,f\n0,0,id0\n0,5,id0\n"
    client = FakeClient()
    tally, rejects = await run_load(client, text, tmp_path / "r.csv", id="i")
    assert (tally.rows, tally.stored, tally.duplicates, tally.rejected) == (14, 10, 1, 3)
    assert tally.settled == tally.rows
    assert [line for line, _ in rejects.first] == [12, 13, 15]
    assert rejects.first[1][1] == "no metric has this code"
    assert "other content" in rejects.first[2][1]


async def test_a_second_load_stores_only_new_rows(tmp_path):
    """The file is the same as in the first load, or has grown."""
    client = FakeClient()
    text = "a,v\n1,2\n1,2\n3,4\n"
    first, _ = await run_load(client, text, tmp_path / "r.csv")
    again, _ = await run_load(client, text, tmp_path / "r.csv", size=1)
    grown, _ = await run_load(client, text + "1,2\n", tmp_path / "r.csv", size=100)
    assert (first.stored, first.duplicates) == (3, 0)
    assert (again.stored, again.duplicates) == (0, 3)
    assert (grown.stored, grown.duplicates) == (1, 3)
    assert len(client.stored) == 4


async def test_a_corrected_rejects_file_stores_only_corrected_rows(tmp_path):
    """All other rows are rejected again."""
    client = FakeClient()
    path = tmp_path / "r.csv"
    first, _ = await run_load(client, "a,v\n1,2\n3,4\n-6,6\n-8,8\n", path)
    assert (first.stored, first.rejected) == (2, 2)
    corrected = path.read_text().replace(",-6,6", ",5,6")
    second, _ = await run_load(client, corrected, tmp_path / "r2.csv")
    assert (second.stored, second.duplicates, second.rejected) == (1, 0, 1)
    with (tmp_path / "r2.csv").open(newline="") as file:
        rows = list(csv.reader(file))
    assert rows[0] == ["rejected_line", "rejected_reason", "a", "v"]
    assert [row[2:] for row in rows[1:]] == [["-8", "8"]]
    fixed, _ = await run_load(client, "a,v\n5,6\n", path)
    assert (fixed.stored, fixed.duplicates) == (0, 1)


async def test_a_request_whose_answer_is_lost_counts_once(tmp_path):
    """The load sends the request again under the same identity."""
    client = FakeClient(failures=["lost", None])
    tally, _ = await run_load(client, "a,v\n1,2\n3,4\n5,6\n7,8\n", tmp_path / "r.csv")
    assert (tally.stored, tally.duplicates) == (4, 0)
    assert len(client.stored) == 4


async def test_a_load_that_fails_can_be_repeated(tmp_path):
    """The load settles the requests in flight before it ends. A second load stores the other rows."""
    client = FakeClient(failures=[None, "dead"])
    text = "a,v\n" + "".join(f"{n},{n}\n" for n in range(9))
    with pytest.raises(UnavailableError, match="gone"):
        await run_load(client, text, tmp_path / "r.csv")
    stored = len(client.stored)
    tally, _ = await run_load(client, text, tmp_path / "r.csv")
    assert (tally.stored, tally.duplicates) == (9 - stored, stored)


async def test_in_order_one_request_waits_for_the_other(tmp_path):
    """As LATEST and COUNT_UNIQUE metrics need it."""
    client = FakeClient()
    await run_load(client, "a,v\n" + "1,2\n" * 20, tmp_path / "r.csv", in_flight=1)
    assert (client.calls, client.under_way_max) == (7, 1)


@pytest.mark.ci
async def test_a_load_can_be_cancelled(tmp_path):
    """The reading thread ends first, because it uses a file that the caller is about to close."""
    text = "a,v\n" + "".join(f"{n},{n}\n" for n in range(900_000))
    tally, progressed = Tally(), asyncio.Event()
    loading = asyncio.create_task(
        run_load(
            FakeClient(),
            text,
            tmp_path / "r.csv",
            size=100_000,
            in_flight=1,
            tally=tally,
            on_progress=progressed.set,
        )
    )
    await progressed.wait()
    loading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await loading
    assert 0 < tally.settled < 900_000


def test_a_rejection_omits_the_events_index_in_the_request():
    """The file of rejected rows names the row's line."""
    assert (
        without_index(sentence(Reason.UNKNOWN_METRIC, index=3, detail="cpu"))
        == "no metric has this code (cpu)"
    )


def test_a_file_of_rejected_rows_keeps_their_bytes(tmp_path):
    """Then they are refused again until somebody has corrected them."""
    path = tmp_path / "r.csv"
    rejects = Rejects(str(path), ["a", "b"])
    rejects.add(BadRow(2, "bad \udce9", ("J\udce9r", '"x"')))
    rejects.close()
    assert path.read_bytes() == b'rejected_line,rejected_reason,a,b\r\n2,bad \\udce9,J\xe9r,"""x"""\r\n'


def test_rejected_rows_have_no_formulas_and_load_as_they_were(tmp_path):
    path, names = tmp_path / "r.csv", ["=1+1", "'=1+1", "a;@b", "o'hara"]
    rejects = Rejects(str(path), ["@user", "value"], options="--round")
    for name in names:
        rejects.add(BadRow(2, "bad", (name, "-5")))
    rejects.close()
    assert path.read_text().splitlines()[1] == "2,bad,'=1+1,-5,'--round"
    assert table_of(path.read_text()).first_rows().columns["@user"].to_pylist() == names
    assert saved_options(path.read_bytes()) == "--round"


def test_a_load_never_replaces_the_rejects_file_of_another_load(tmp_path):
    """It may have the only copy of rows. The same rows again need no other file."""
    path = tmp_path / "r.csv"
    for reason, expected in (("a", "r.csv"), ("b", "r-2.csv"), ("b", "r-2.csv"), ("c", "r-3.csv")):
        rejects = Rejects(str(path), ["x"], replaces=False)
        rejects.add(BadRow(1, reason, ("7",)))
        rejects.close()
        assert rejects.path == str(tmp_path / expected)
    assert len(list(tmp_path.iterdir())) == 3


def test_a_rejects_file_that_cant_be_written_is_an_error():
    """Else rows would be lost."""
    reading, writing = os.pipe()
    rejects = Rejects(f"/dev/fd/{writing}", ["x"])
    rejects.add(BadRow(1, "r", ("7",)))
    os.close(reading)
    os.close(writing)
    with pytest.raises(InvalidRequestError, match="Broken pipe"):
        rejects.close()
    with pytest.raises(InvalidRequestError, match="can't write"):
        Rejects("/no/such/folder", ["x"]).add(BadRow(1, "r", ()))


@pytest.mark.parametrize(
    ("text", "stays"),
    [("rejected_line,rejected_reason,a\n1,x,2\n", False), ("rejected_lines\n", True), ("a,b\n", True)],
)
def test_a_stale_rejects_file_is_removed(tmp_path, text, stays):
    """After a load without rejected rows, an old file of that name would seem to belong to it."""
    path = tmp_path / "r.csv"
    path.write_text(text)
    Rejects(str(path), ["a"]).remove_stale()
    assert path.exists() is stays
