"""The soak's load, ledger and verdicts, the arguments of `tallymark bench`, and small loads of some
scenarios.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import types
from pathlib import Path
from typing import cast

import msgspec
import numpy as np
import pytest
from click.testing import CliRunner
from tests.plugins.tiers import rest_for_release

from tallymark import AsyncClient
from tallymark_bench import recharge_costs
from tallymark_bench.command import main
from tallymark_bench.harness.figures import Options
from tallymark_bench.harness.server_readings import Probe, Reading
from tallymark_bench.measurements import large_archive
from tallymark_bench.scenarios import SCENARIOS
from tallymark_bench.soaking import soak, turn_watch, two_builds
from tallymark_bench.soaking.soak_load import BATCH, COMBINATIONS, KINDS, Generator, Ints, Ledger
from tallymark_bench.soaking.soak_probe import ProbeTimes
from tallymark_bench.years import idle_accounts
from tallymark_bench.years import run as years

pytestmark = pytest.mark.ci

ACCOUNTS = 3_000
NOW = 1_763_000_000 * 10**9


def test_a_soak_batch_depends_on_its_number_and_the_seed() -> None:
    """Two generators with one seed make the same batches, except for the times of late events."""
    one, other = Generator(ACCOUNTS, 1), Generator(ACCOUNTS, 1)
    for number in range(20):
        first, second = one.batch(number, NOW), other.batch(number, NOW)
        assert first.kind == second.kind
        assert first.accounts.tolist() == second.accounts.tolist()
        assert first.values.tolist() == second.values.tolist()
        assert first.properties == second.properties
        assert (first.ids is None) == (first.kind != "jobs")
        assert (first.times is None) == (first.kind != "late")
    assert one.batch(0, NOW).accounts.tolist() != one.batch(1, NOW).accounts.tolist()
    assert Generator(ACCOUNTS, 2).batch(0, NOW).accounts.tolist() != one.batch(0, NOW).accounts.tolist()


def test_the_soak_ledger_counts_stored_events() -> None:
    """Its figures equal a plain count over all events of the sampled accounts."""
    generator, ledger = Generator(ACCOUNTS, 1), Ledger(ACCOUNTS)
    counts: dict[tuple[str, int, int], list[int]] = {}
    members: dict[int, set[int]] = {}
    total = 0
    for number in range(40):
        batch = generator.batch(number, NOW)
        ledger.stored(batch)
        indexes = batch.combinations if batch.combinations is not None else np.zeros(BATCH, np.int64)
        for account, value, index in zip(
            batch.accounts.tolist(), batch.values.tolist(), indexes.tolist(), strict=True
        ):
            found = counts.setdefault((batch.metric, account, index), [0, 0])
            found[0] += 1
            found[1] += value
            if batch.metric == "seats":
                members.setdefault(account, set()).add(value)
            if batch.metric == "used":
                total += value
    assert ledger.events == 40 * BATCH
    assert ledger.sums == {"used": total}
    assert ledger.sampled[0] == 0
    for sample, account in enumerate(ledger.sampled):
        wanted = [tuple(counts.get(("used", account, index), (0, 0))) for index in range(len(COMBINATIONS))]
        assert ledger.used(sample) == wanted
        assert ledger.jobs[sample] == counts.get(("jobs", account, 0), [0])[0]
        assert ledger.seats[sample] == counts.get(("seats", account, 0), [0])[0]
        assert ledger.members[sample].sum() == len(members.get(account, ()))


def _line(minute: int, **changed: float) -> soak.Line:
    fields = dict.fromkeys(Reading.__struct_fields__, 0) | {
        "handles": int(changed.pop("handles", 30)),
        "ids_on_disk": int(changed.pop("ids_on_disk", 10**6)),
        "log_full": False,
    }
    fields |= {
        "anonymous_bytes": int(changed.pop("memory", 2**30)),
        "log_bytes": int(changed.pop("log", 2**28)),
    }
    line = soak.Line(
        minute=minute,
        events_s=300_000,
        receipt_p50_ms=5,
        receipt_p99_ms=20,
        query_p50_ms=1,
        query_p99_ms=10,
        top_ms=50,
        cores=1,
        reading=msgspec.convert(fields, Reading),
    )
    return msgspec.structs.replace(line, **changed)


def _missed(lines: list[soak.Line]) -> set[str]:
    plan = soak.Plan(minutes=len(lines), memory_bytes=2 * 2**30)
    return {verdict.what for verdict in soak._verdicts(plan, lines) if not verdict.is_met}


def test_a_soak_judges_growth_and_latency() -> None:
    """Steady figures meet every condition. Growing memory, handles or log, and slow answers miss theirs."""
    steady = [_line(minute) for minute in range(9)]
    assert _missed(steady) == set()
    assert _missed([_line(m, memory=2**30 * (1 + m / 10)) for m in range(9)]) == {"memory flat, MiB"}
    assert "memory within the budget" in _missed([*steady, _line(9, memory=2**31 + 1)])
    assert _missed([_line(m, handles=30 + 5 * m) for m in range(9)]) == {"handles flat"}
    assert _missed([_line(m, ids_on_disk=10**6 * (m > 3)) for m in range(9)]) == {
        "remembered ids beyond their memory"
    }
    assert _missed([_line(m, log=2**30 * (1 + m / 5)) for m in range(9)]) == {"log flat, MiB"}
    assert _missed([*steady, _line(9, receipt_p99_ms=61)]) == {"p99 of receipts, ms"}
    assert _missed([*steady, _line(9, query_p99_ms=31)]) == {"p99 of queries, ms"}
    assert _missed([_line(m, events_s=250_000) for m in range(9)]) == {"events a second, sustained"}


def test_only_wrong_totals_fail_a_soak() -> None:
    """A missed condition of speed or growth is only reported.

    Wrong or unchecked totals end the command with 1.
    """
    slow = soak.Verdict(what="p99", wanted="1", found="2", is_met=False)
    right = soak.Verdict(what="totals", wanted="x", found="x", is_met=True, is_exact=True)
    assert soak.is_exact([slow, right])
    assert not soak.is_exact([slow])
    assert not soak.is_exact([right, msgspec.structs.replace(right, is_met=False)])


def test_a_soak_reading_has_the_peak_of_open_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Files that are opened and closed between two readings count."""
    monkeypatch.setattr(Probe, "_figures", lambda _: {})
    probe = Probe(os.getpid(), "", tmp_path)
    before = probe.read(0).handles
    with contextlib.ExitStack() as stack:
        for _ in range(20):
            stack.enter_context(Path(os.devnull).open("rb"))
        probe.look()
    assert probe.read(1).handles >= before + 20
    assert probe.read(2).handles < before + 20


class _Taking:
    """A client that stores each event once."""

    def __init__(self) -> None:
        self.ids: set[int] = set()

    async def ingest_columns(self, metric: str, *, ids: Ints | None, **_: object) -> types.SimpleNamespace:
        await asyncio.sleep(0)
        assert metric == "jobs"
        assert ids is not None
        fresh = set(ids.tolist()) - self.ids
        self.ids |= fresh
        return types.SimpleNamespace(n_stored=len(fresh), n_duplicates=len(ids) - len(fresh))


class _Filling:
    """The probe of a server that writes event ids to files once its memory for them is full."""

    def __init__(self, client: _Taking, ids_max: int) -> None:
        self._client = client
        self._ids_max = ids_max

    def ids_on_disk(self) -> int:
        return max(len(self._client.ids) - self._ids_max, 0)


async def test_a_soak_fills_the_memory_for_event_ids_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """The load never repeats the ids that filled the memory.

    Without a memory budget there is nothing to fill.
    """
    monkeypatch.setattr(soak, "_WATCH_S", 0)
    for memory_bytes, ids_max in ((2**30, 100 * BATCH), (-1, 0)):
        client = _Taking()
        plan = soak.Plan(minutes=1, accounts=1_000, memory_bytes=memory_bytes)
        run = soak.Soak(plan, cast("AsyncClient", client), cast("Probe", _Filling(client, ids_max)), 0)
        await run.fill()
        assert len(client.ids) == run.ledger.events == run.ledger.counts["jobs"]
        assert (len(client.ids) > ids_max) == (memory_bytes > 0)
        assert run._number % KINDS == 0
        assert run._number * BATCH > max(client.ids, default=-1)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--soak", "1", "--rate", "0"], "a number of events a second"),
        (["--soak", "1", "--rate", "fast"], "a number of events a second"),
        (["--soak", "1", "--set", "archiv=on"], "there is no setting 'archiv'"),
        (["--month-end"], "are for --soak"),
        (["--soak", "1", "--month-end", "--compare-with", "/bin/sh"], "leave out --month-end"),
        (["--set", "archive=on"], "--set is for"),
        (["--archive", "10"], "--archive"),
        (["--move-to", "8"], "--move-to is for --archive"),
        (["--archive", str(10**15)], "TMPDIR names another folder"),
    ],
)
def test_bad_arguments_of_bench_are_refused(arguments: list[str], said: str) -> None:
    """The command names the bad argument before it starts anything."""
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 2
    assert said in result.output


@pytest.mark.release
async def test_a_small_archive_is_measured_and_moved() -> None:
    """The benchmark compares the totals itself, and raises if one differs."""
    plan = large_archive.Plan(events=100_000, accounts=1_000, seconds=0.1, move_to=8)
    figures = {figure.name: figure.figure async for figure in large_archive.measure(plan)}
    assert {"tallymark move", "the longest call during the move", "tallymark verify"} <= figures.keys()
    assert all(any(map(str.isdigit, figure)) for figure in figures.values())


def test_the_large_archive_covers_the_next_calendar_month() -> None:
    """The month begins and ends in UTC."""
    day = 86_400 * 10**9
    month = large_archive._month(NOW)  # in November 2025
    assert month.start_ns == 1_764_547_200 * 10**9
    assert month.end_ns - month.start_ns == 31 * day


@pytest.mark.parametrize("arguments", [["--cluster"], ["--failover", "1"], ["--alerts"]])
def test_a_benchmark_of_a_cluster_needs_etcd(arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says how to get etcd."""
    monkeypatch.setenv("PATH", "")
    result = CliRunner().invoke(main, [*arguments, "--quick"])
    assert result.exit_code == 1
    assert result.stderr.startswith("Error: a cluster needs etcd, and there is none on the PATH: `make etcd`")


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    rest_for_release(
        [
            "keys",
            "names",
            "http",
            "takes",
            "grants",
            "caps",
            "plans",
            "customers",
            "voids",
            "backdating",
            "corrections",
            "bills",
            "anchors",
            "amounts",
            "scaling",
            "seats",
        ],
        4,
    ),
)
async def test_callers_are_measured(name: str) -> None:
    """Each row about keys, names, HTTP, grants, caps, plans, voids, corrections, bills, amounts and scaling
    has a figure, also with small loads.
    """
    options = Options(seconds=1.0, accounts=3_000, account_events=100_000)
    rows = [row async for row in SCENARIOS[name](options)]
    assert rows
    assert all(any(map(str.isdigit, row.figure)) for row in rows)
    assert not [row.name for row in rows if row.figure.startswith("0.0 K")], "no call was answered"


def test_a_soak_judges_the_tail_of_the_probe() -> None:
    times = ProbeTimes(takes=[0.001] * 995 + [0.06] * 5, totals=[0.001] * 980 + [0.02] * 20, failures=1)
    assert {verdict.what for verdict in soak._probe_verdicts(times) if not verdict.is_met} == {
        "probe: p99.9 of a take, ms",
        "probe: p99 of a running total, ms",
        "probe: failed calls",
    }


@pytest.mark.release
def test_a_few_months_of_the_business_give_right_bills_and_every_figure() -> None:
    """The benchmark of years runs to its end."""
    result = CliRunner().invoke(years.main, ["--accounts", "100", "--months", "4", "--writes", "0.05"])
    assert result.exit_code == 0, result.output
    assert all(
        name in result.output for name in ("memory after a restart", "the next backup", "written a day")
    )


@pytest.mark.release
def test_the_first_takes_of_idle_accounts_are_measured() -> None:
    result = CliRunner().invoke(idle_accounts.main, ["--accounts", "200"])
    assert result.exit_code == 0, result.output
    assert [line.split(":")[0] for line in result.output.splitlines()] == ["active", "idle for a year"]


@pytest.mark.release
def test_the_costs_of_recharges_are_measured() -> None:
    result = CliRunner().invoke(recharge_costs.main, ["--accounts", "100", "--rounds", "1"])
    assert result.exit_code == 0, result.output
    assert [" with rules, ratio " in line for line in result.output.splitlines()] == [True] * 5


def test_a_soak_judges_the_turns_of_its_load_and_says_what_ran(tmp_path: Path) -> None:
    stacks = {"call > bills > line": 9.0, "call > bills": 5.0, "fold > run": 11.0}
    turns = [
        turn_watch.LongTurn(ended_ns, ms, stacks) for ended_ns, ms in ((1, 90), (5, 9), (6, 25), (9, 70))
    ]
    (notes := tmp_path / "notes").write_bytes(msgspec.json.Encoder().encode_lines(turns))
    found = turn_watch.read(notes, 2, 9)
    assert [turn.ms for turn in found] == [25, 9]
    assert found[0].parts() == "14 ms call > bills > line; 11 ms fold > run"
    assert [soak._turn_verdict(some).is_met for some in (found, found[1:], [])] == [False, True, True]


def test_a_soak_compares_takes_with_another_build() -> None:
    quick, slow = (ProbeTimes(takes=[seconds] * 100, echoes=[0.001]) for seconds in (0.003, 0.012))
    assert two_builds.take_verdict(quick, slow).found.startswith("0.25 (3.0 and 12.0 ms;")
    assert [two_builds.take_verdict(*pair).is_met for pair in ((quick, slow), (slow, quick))] == [True, False]
