"""The plan of `make test-long`, its search with new seeds, and the commands that it prints."""

from __future__ import annotations

import pytest

from .long_run import FIRST_NEW_SEED, SEARCHES, Run, Search, plan_of
from .sim.profile import NAMES, ROOT


def test_the_whole_run_has_every_tier_and_every_profile():
    plan = plan_of(None)
    assert set(plan.tests[0]) >= {"check", "test", "test-ci", "test-slow", "test-posix", "integration"}
    assert plan.idle_tests == ["make", "test-sim", "TIER=long"]
    assert {search.folder.name for search in plan.searches} >= {*NAMES}


@pytest.mark.parametrize(
    ("only", "path", "searches"),
    [
        ("joins", "tests/sim/joins", 1),
        ("stores", "tests/sim/stores", 2),
        ("tests/sim/", "tests/sim", len(SEARCHES) - 1),
        ("integration", "tests/integration", 1),
        ("containers", "tests/containers", 0),
        ("libs/protocol", "libs/protocol", 1),
        ("keys/test_sim_keys.py", "tests/sim/keys/test_sim_keys.py", 1),
    ],
)
def test_a_part_has_its_tests_and_its_seeds(only, path, searches):
    plan = plan_of(only)
    assert [command[-1] for command in plan.tests] == [f"TESTS={path}"]
    assert len(plan.searches) == searches


@pytest.mark.parametrize("only", ["nothing", "docs", "libs/protocol/tallymark_protocol", "/tmp"])
def test_an_unknown_part_is_refused(only):
    with pytest.raises(ValueError, match="no part with tests is named"):
        plan_of(only)


def test_a_part_installs_only_its_tools():
    assert plan_of("libs/protocol").tests == [["make", "test-part", "TESTS=libs/protocol"]]
    assert plan_of("screens").tests == [["make", "browser", "test-part", "TESTS=tests/screens"]]


def test_a_failed_command_is_repeated_by_its_own_advice_or_as_a_whole():
    run = Run()
    assert not run.passes(["sh", "-c", "echo 'repeat: make sim SEED=3'; exit 1"])
    assert run.passes(["true"])
    assert not run.passes(["sh", "-c", "exit 1"])
    assert run.failures == ["make sim SEED=3", "sh -c 'exit 1'"]


def test_a_failure_on_idle_processors_is_reported_with_the_others():
    run = Run()
    run.beside([["false"], ["true"]], ["sh", "-c", "echo 'repeat: make sim SEED=3'; exit 1"])
    assert run.failures == ["false", "make sim SEED=3"]


class Searches:
    """Searches that only advance a clock."""

    def __init__(self):
        self.now = 0.0
        self.slices = []

    def named(self, name, program="true"):
        def command(seed, seconds):
            self.now += seconds
            self.slices.append((name, seed))
            return [program]

        return Search(ROOT, command)


def test_searches_take_turns_with_new_seeds_until_the_time_is_over():
    fake = Searches()
    run = Run(lambda: fake.now)
    run.search([fake.named("a"), fake.named("b", "false"), fake.named("c")], 700)
    names, seeds = zip(*fake.slices, strict=True)
    assert run.failures == ["false"]
    assert "".join(names) == "abcacac"
    assert fake.now == pytest.approx(700)
    assert len(set(seeds)) == len(seeds)
    assert min(seeds) >= FIRST_NEW_SEED


def test_each_search_runs_once_though_the_time_is_over():
    fake = Searches()
    Run(lambda: fake.now).search([fake.named("a"), fake.named("b")], -1)
    assert [name for name, _ in fake.slices] == ["a", "b"]
