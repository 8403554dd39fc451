"""`make test-changed`: its choice of tests in this repository, and whole runs in a small one."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ..plugins.durations import Group, read_durations
from . import plugin
from .changes import changes_since, files_of, text_of
from .concerns import FOLDERS, Sources
from .ranking import scores_of
from .rounds import UNRECORDED_S, Job, jobs_of, next_round

pytestmark = pytest.mark.ci

ROOT = Path(__file__).resolve().parents[2]
WAITS = """\
import os, signal, time
from pathlib import Path
def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)
"""


@pytest.fixture(scope="module")
def sources():
    return Sources({name: text_of(ROOT / name) for name in files_of(ROOT) if name.endswith(".py")})


@pytest.mark.parametrize(
    ("file", "concerned", "other"),
    [
        ("services/store/tallymark_store/wal/writer.py", "tests/integration/test_kill.py", "libs/files/"),
        ("libs/files/tallymark_files/mapping.py", "libs/files/tests/test_files_events.py", "libs/framing/"),
        ("libs/core/tallymark_core/native/api/new.h", "libs/core/tests/test_core_sanitized.py", "tests/cont"),
        ("libs/core/tallymark_core/native/api/new.h", "services/store/tests/fold/test_fold.py", "tests/cont"),
        ("clients/js/src/new.js", "tests/clients/test_javascript.py", "services/"),
        ("clients/go/billing/types.go", "tests/clients/test_go.py", "services/store/"),
        ("services/api/tallymark_api/screens/new.js", "tests/screens/test_screens.py", "services/store/"),
        ("docs/reference/plans.md", "tests/manual/test_plans_examples.py", "tests/sim/"),
        ("docs/guides/new.md", "tests/scenarios/test_manual.py", "services/"),
        ("deploy/compose/Dockerfile", "tests/containers/test_containers_image.py", "libs/"),
        ("tests/scenarios/snippets.py", "tests/scenarios/test_contributing.py", "libs/"),
        ("tests/integration/released/format-14.json", "tests/integration/test_released.py", "libs/"),
        ("services/conftest.py", "services/api/tests/test_api_routes.py", "libs/"),
        ("tests/plugins/tiers.py", "libs/files/tests/test_files_events.py", "tests/cont"),
    ],
)
def test_a_file_concerns_its_tests(sources, file, concerned, other):
    tests = sources.tests_of(file)
    assert concerned in tests
    assert [test for test in tests if test.startswith(other)] == []


def test_the_table_of_folders_names_what_exists(sources):
    for beginnings in FOLDERS.values():
        for beginning in beginnings:
            assert any(test.startswith(beginning) for test in sources.tests), beginning


def test_most_modules_have_a_recorded_duration(sources):
    recorded = {group.module for group in read_durations(ROOT)}
    assert len(recorded) > 0.8 * len(sources.tests), "record the durations, as CONTRIBUTING.md says"


def test_changed_tests_come_first_and_then_those_that_share_rare_words_with_each_change():
    texts = {
        "libs/a/tallymark_a/ledger.py": "",
        "libs/a/tallymark_a/zones.py": "",
        "libs/a/tests/test_debts.py": "import tallymark_a.ledger  # a debt is paid",
        "libs/a/tests/test_months.py": "import tallymark_a.ledger  # rollover, rollover",
        "libs/a/tests/test_new.py": "pass",
        "libs/a/tests/test_other.py": "pass",
        "libs/a/tests/test_times.py": "from tallymark_a import zones",
    }
    changes = {
        "libs/a/tallymark_a/ledger.py": "+def _rollover():",
        "libs/a/tallymark_a/zones.py": "+x",
        "libs/a/tests/test_new.py": "+pass",
    }
    scores = {Path(test).stem: score for test, score in scores_of(changes, Sources(texts)).items()}
    assert scores.keys() == {"test_new", "test_months", "test_times", "test_debts"}
    assert scores["test_new"] > scores["test_months"] == scores["test_times"] > scores["test_debts"]


def test_a_tier_without_a_record_runs_with_the_modules_first_job():
    durations = {Group("a", "ci"): 1.0, Group("a", "long"): 50.0, Group("a", "release"): 0.1}
    assert jobs_of({"a": 1.0, "new": 1.0}, durations) == [
        Job("a", ("quick", "ci"), 1.0),
        Job("new", ("quick", "ci", "long"), UNRECORDED_S),
        Job("a", ("long",), 50.0),
    ]


def test_a_round_fills_half_of_the_time_unless_its_first_job_is_longer():
    seconds = {"too long": 95, "a": 30, "b": 40, "c": 60, "d": 20, "tests/containers/e": 5, "f": 15, "g": 10}
    jobs = [Job(name, ("ci",), one) for name, one in seconds.items()]
    assert [job.module for job in next_round(jobs, 100, 2)] == ["a", "b", "d", "g"]
    assert [job.module for job in next_round(jobs[3:], 100, 2)] == ["c", "d", "f", "g"]
    assert [job.module for job in next_round(jobs[5:], 100, 2)] == ["tests/containers/e"]
    assert next_round(jobs, 14, 2) == []


MAKEFILE = f"""
check:
\t! grep -n LINT prices.py
test-part:
\t{sys.executable} -m pytest --dist loadfile -n $(WORKERS) $(TESTS) --tier $(TIER)
"""
TEST = """
import pytest
import prices
def test_price(): assert prices.PRICE > 0
@pytest.mark.long
def test_low_price(): assert prices.PRICE < 10
@pytest.mark.release
def test_release(): assert False
"""


@pytest.fixture
def project(tmp_path):
    """Return a repository with a module, its tests, and a test that doesn't concern it and fails."""
    files = {
        ".gitignore": "/var/\n__pycache__/\n",
        "Makefile": MAKEFILE,
        "pytest.ini": "[pytest]\nfilterwarnings = error\naddopts = -p no:schemathesis -p no:asyncio\n",
        "conftest.py": "pytest_plugins = [f'tests.plugins.{n}' for n in ('tiers', 'durations', 'repeating')]",
        "prices.py": "PRICE = 1\n",
        "test_prices.py": TEST,
        "test_slow.py": "import prices\ndef test_slow(): assert False",
        "test_other.py": "def test_other(): assert False",
        "tests/durations.txt": "test_prices.py long 1.0\ntest_prices.py quick 0.1\ntest_slow.py ci 900.0\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    git(tmp_path, "init", "--initial-branch=main")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "first")
    return tmp_path


def git(folder, *arguments):
    identity = ["-c", "user.name=a", "-c", "user.email=a@example.com"]
    subprocess.run(["git", *identity, *arguments], cwd=folder, capture_output=True, check=True)


def python(folder, *arguments, **variables):
    env = {"PYTHONPATH": str(ROOT), "PATH": os.environ["PATH"], **variables}
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def test_the_changes_are_those_of_this_branch_and_its_checkout(project):
    git(project, "switch", "-c", "mine")
    git(project, "mv", "test_slow.py", "test_slower.py")
    git(project, "commit", "-m", "mine")
    git(project, "switch", "main")
    git(project, "rm", "test_other.py")
    git(project, "commit", "-m", "theirs")
    git(project, "switch", "mine")
    (project / "prices.py").write_text("PRICE = 2\n")
    (project / "näw [1].md").write_text("words")
    changes = changes_since(project, "main")
    assert changes.keys() == {"test_slow.py", "test_slower.py", "prices.py", "näw [1].md"}
    assert "+PRICE = 2" in changes["prices.py"]
    assert changes_since(project, "HEAD").keys() == {"prices.py", "näw [1].md"}
    with pytest.raises(ValueError, match="nothing names no commit"):
        changes_since(project, "nothing")


def test_a_run_passes_and_lists_what_did_not_fit(project):
    assert python(project, "tests.changed") == (
        0,
        "Nothing differs from main. SINCE=HEAD~1 checks the last commit.\n",
    )
    (project / "prices.py").write_text("PRICE = 2\n")
    status, output = python(project, "tests.changed")
    assert status == 0, output
    assert "2 passed" in output
    assert "with all tests of 1 of the 2 modules" in output
    left_out = ".venv/bin/pytest test_slow.py --tier quick,ci,long  # 900 s\n"
    assert left_out in output
    assert (project / "var/test-changed/left-out.txt").read_text() == left_out


@pytest.mark.parametrize(
    ("text", "minutes", "expected"),
    [
        ("PRICE = 20", "5", "test_low_price"),
        ("PRICE = 2  # LINT", "5", "1:PRICE = 2  # LINT"),
        ("PRICE = 2", "0", "The time ended before the linters did"),
    ],
)
def test_a_run_fails_for_a_long_test_a_linter_or_no_check_at_all(project, text, minutes, expected):
    (project / "prices.py").write_text(text)
    status, output = python(project, "tests.changed", f"--minutes={minutes}")
    assert status == 1
    assert expected in output


def test_a_module_with_only_tests_of_a_release_fails_no_run(project):
    (project / "test_other.py").write_text("import pytest\n@pytest.mark.release\ndef test_a(): assert False")
    status, output = python(project, "tests.changed")
    assert status == 0, output
    assert "no tests ran" in output


@pytest.mark.long
def test_the_deadline_stops_a_test_and_lists_it(project):
    (project / "test_other.py").write_text("import signal\ndef test_waits(): signal.pause()")
    (project / "tests/durations.txt").write_text("test_other.py quick 0.1\n")
    status, output = python(project, "tests.changed", "--minutes=0.3")
    assert status == 0, output
    assert "A round of 1 modules begins" in output
    assert "didn't fit, the most telling first:\n  .venv/bin/pytest test_other.py" in output


@pytest.mark.long
def test_a_failure_counts_though_another_test_lasts_until_the_deadline(project):
    (project / "test_other.py").write_text(WAITS + "def test_waits(): Path('begun').touch(); signal.pause()")
    (project / "test_prices.py").write_text(WAITS + "def test_fails(): wait_for('begun'); assert False")
    (project / "tests/durations.txt").write_text("test_other.py quick 0.1\ntest_prices.py quick 0.1\n")
    status, output = python(project, "tests.changed", "--minutes=0.3")
    assert status == 1, output
    assert "failed: test_prices.py::test_fails" in output  # pytest may be killed before its summary


def test_a_failure_stops_the_other_workers_after_their_running_test(project):
    (project / "test_other.py").write_text(
        WAITS + "def test_a(): Path('begun').touch(); wait_for(os.environ['TEST_ROUND'] + '/failed')\n"
        "def test_b(): pass"
    )
    (project / "test_prices.py").write_text(WAITS + "def test_fails(): wait_for('begun'); assert False")
    status, output = python(project, "tests.changed")
    assert status == 1
    assert "1 failed, 1 passed" in output


def test_a_round_that_is_stopped_knows_the_modules_that_have_ended(project):
    (project / "test_other.py").write_text("def test_a(): pass\ndef test_b(): raise KeyboardInterrupt")
    tiers = {"test_prices.py": ["quick", "long"], "test_other.py": ["quick"]}
    plugin.write_jobs(str(project), tiers)
    _, output = python(project, "pytest", *plugin.OPTIONS, *tiers, **{plugin.VARIABLE: str(project)})
    assert "3 passed" in output
    assert plugin.ended_modules(str(project)) == ["test_prices.py"]


def test_a_recording_replaces_the_durations_of_the_tests_that_passed(project):
    _, output = python(project, "pytest", "-n1", "--tier=long,release", RECORD_DURATIONS="1")
    assert "1 failed, 1 passed" in output
    durations = read_durations(project)
    assert durations.pop(Group("test_prices.py", "long")) != 1.0
    assert durations == {Group("test_prices.py", "quick"): 0.1, Group("test_slow.py", "ci"): 900.0}
