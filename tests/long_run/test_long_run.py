"""The plans of `make test-long` and `make test-release`, their records, and how a stopped run goes on."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from ..sim.profile import NAMES, ROOT
from .checkout import commit_of
from .plans import (
    BUYERS_SECONDS,
    FIRST_NEW_SEED,
    LONGEST,
    RECHARGE_SECONDS,
    RESPONSE_TIMES,
    SPLITS,
    STRIPE_CUSTOMER_SECONDS,
    Part,
    Plan,
    Stage,
    long_plan,
    release_plan,
    search_minutes_after,
)
from .records import Record
from .runner import run

pytestmark = pytest.mark.ci


def modules_of(parts):
    return Counter(word for part in parts for word in part.command if word.endswith(".py"))


def tracked():
    found = subprocess.run(
        [
            "git",
            "ls-files",
            "--cached",
            "--others",
            "--exclude-standard",
            "--",
            "*/test_*.py",
            ":!tests/containers",
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return set(found.stdout.split())


def option(part, name):
    return int(re.search(rf"--{name}=(\d+)", " ".join(part.command))[1])


def test_each_test_module_is_in_one_part_of_the_long_run_which_skips_the_earlier_tiers():
    alone, tests, _ = long_plan().stages
    assert [part.name for part in alone.parts] == [RESPONSE_TIMES]
    modules = modules_of([*alone.parts, *tests.parts])
    assert modules.keys() == tracked()
    assert set(modules.values()) == {1}
    containers, *others = tests.parts
    assert containers.command == ["make", "integration", "TIER=long", "TESTS=tests/containers"]
    assert all("--tier=long" in part.command for part in [*alone.parts, *others])
    assert {part.name for part in tests.parts} >= {*SPLITS, *LONGEST} - {RESPONSE_TIMES}
    assert all(part.is_idle == part.name.startswith("tests/sim") for part in tests.parts)


def test_the_release_run_has_containers_the_soak_and_each_test_module():
    parts = release_plan().parts
    assert modules_of(parts).keys() == tracked()
    assert [part.command[:3] for part in parts[:3]] == [
        ["make", *one.split()] for one in ("integration TIER=release", "soak", "test-posix")
    ]
    assert [part.name for part in release_plan("soak").parts] == ["soak"]
    assert len(release_plan("512 MB").parts) == 2
    with pytest.raises(ValueError, match="names none of the parts: containers; soak"):
        release_plan("nothing")


@pytest.mark.parametrize(
    ("minutes", "seconds", "customers"), [(None, 1_800, 60), (60, 3_600, 60), (15, 900, 30)]
)
def test_every_profile_gets_its_portion_of_the_time_with_new_seeds(minutes, seconds, customers):
    *_, searches = long_plan(None, minutes).stages
    year, recharges, buyers, *others = searches.parts
    assert option(year, "customers") == customers
    assert min(option(one, "seed") for one in (year, recharges, buyers)) >= FIRST_NEW_SEED
    parts = [part for part in searches.parts if "tests.sim.run" in part.command]
    assert {part.name for part in parts} >= {f"new seeds: {name}" for name in NAMES}
    for part in parts:
        total_seconds = option(part, "seconds") * len(others) + customers * STRIPE_CUSTOMER_SECONDS
        total_seconds += RECHARGE_SECONDS + BUYERS_SECONDS
        assert total_seconds / searches.at_once == pytest.approx(seconds, 0.01)
    seeds = {option(part, "start") for part in parts}
    assert len(seeds) == len(parts)
    assert min(seeds) >= FIRST_NEW_SEED


def test_the_new_seeds_get_the_time_that_the_budget_leaves():
    assert [search_minutes_after(60 * minutes) for minutes in (20, 65, 85)] == [30, 20, 10]
    assert [part.name for part in long_plan(None, 10).parts] == [part.name for part in long_plan().parts]


def test_no_minutes_leave_the_new_seeds_out():
    assert long_plan("keys", 0).stages[-1].parts == []
    assert long_plan(None, 0).stages[-1].parts == []
    assert [part.name for part in long_plan("stripe_year", 0).parts] == ["tests/stripe_year"]


@pytest.mark.parametrize(
    ("only", "path", "searches"),
    [
        ("joins", "tests/sim/joins", 1),
        ("stores", "tests/sim/stores", 2),
        ("tests/sim/", "tests/sim", len(NAMES) + 1),
        ("integration", "tests/integration", 1),
        ("screens", "tests/screens", 0),
        ("containers", "tests/containers", 0),
        ("libs/protocol", "libs/protocol", 1),
        ("keys/test_sim_keys.py", "tests/sim/keys/test_sim_keys.py", 1),
    ],
)
def test_only_chooses_tests_and_their_seeds(only, path, searches):
    tests, seeds = long_plan(only).stages
    assert [part.command[-1] for part in tests.parts] == [f"TESTS={path}"]
    assert len(seeds.parts) == searches


@pytest.mark.parametrize("only", ["nothing", "docs", "libs/protocol/tallymark_protocol", "/tmp"])
def test_a_name_without_tests_is_refused(only):
    with pytest.raises(ValueError, match="names no tests"):
        long_plan(only)


def test_only_installs_only_the_tools_of_its_tests():
    assert long_plan("libs/protocol").tools == ["etcd"]
    assert long_plan("screens").tools == ["etcd", "browser"]


def shell(name, script, **options):
    return Part(name, ["sh", "-c", script], **options)


async def test_a_failure_stops_nothing_and_is_repeated_by_its_own_advice_or_as_a_whole(tmp_path):
    (tmp_path / "test_nothing.py").touch()
    parts = [
        shell("advises", "echo 'repeat: make sim SEED=3'; exit 1", is_idle=True),
        shell("fails", "exit 5"),
        shell("passes", "echo 3 passed, 9 deselected in 1s"),
        Part("has no tests", [sys.executable, "-m", "pytest", str(tmp_path / "test_nothing.py")]),
    ]
    plan = Plan("long", [], [Stage(parts, 1)])
    await run(plan, record := Record(tmp_path, plan))
    assert record.is_finished
    assert sorted(record.failures) == ["make sim SEED=3", "sh -c 'exit 5'"]
    assert re.search(r"^fails +\d+ s  FAILED\npasses +\d+ s  passed  3 passed$", record.table(), re.MULTILINE)
    assert "9 deselected" in record.log_of("passes").read_text()


async def test_a_stopped_run_goes_on_and_keeps_its_failures_and_a_finished_one_begins_again(tmp_path):
    calls, began, may_end = (tmp_path / name for name in ("calls", "began", "may_end"))
    os.mkfifo(began)
    parts = [
        shell("passes", f"echo passes >>{calls}"),
        shell("fails", f"echo fails >>{calls}; exit 1"),
        shell("waits", f"echo waits >>{calls}; test -e {may_end} || {{ echo $$ >{began}; exec sleep 600; }}"),
    ]
    plan = Plan("long", [], [Stage(parts[:2], 1), Stage(parts[2:], 1)])
    running = asyncio.create_task(run(plan, Record(tmp_path, plan)))
    pid = int(await asyncio.to_thread(began.read_text))
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)

    may_end.touch()
    record = Record(tmp_path, plan)
    assert record.table().endswith("no result")
    stopped_after = record.seconds
    await run(plan, record)
    assert calls.read_text().split() == ["passes", "fails", "waits", "waits"]
    assert record.is_finished
    assert len(record.failures) == 1
    assert record.seconds > stopped_after > 0

    again = Record(tmp_path, plan)
    assert again.results == {}
    assert again.folder != record.folder


def test_each_state_of_a_checkout_has_its_own_records(tmp_path):
    def git(*arguments):
        identity = ["-c", "user.name=a", "-c", "user.email=a@example.com"]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, capture_output=True, check=True)

    git("init")
    git("commit", "--allow-empty", "-m", "first")
    names = [commit_of(tmp_path)]
    for text in ("untracked", "tracked", "changed"):
        (tmp_path / "file").write_text(text)
        names.append(commit_of(tmp_path))
        git("add", "file")
    git("commit", "-m", "second")
    names.append(commit_of(tmp_path))
    assert len(set(names)) == len(names)
    assert [name.count("changed") for name in names] == [0, 1, 1, 1, 0]
    assert commit_of(tmp_path) == names[-1]
