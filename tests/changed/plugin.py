"""The plugin with which pytest runs a round: it keeps the round's tests, and notes each module that ends.

The round, pytest and its workers exchange both lists, and whether a test has failed, through the folder that
`TEST_ROUND` names.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from ..plugins import tiers

VARIABLE = "TEST_ROUND"  # servers warn of unknown variables that begin with TALLYMARK_
OPTIONS = ("-p", tiers.__name__, "-p", __name__)  # pytest warns of a plugin that another has imported first
_JOBS, _ENDED, _FAILED = "jobs.json", "ended.txt", "failed"


def write_jobs(folder: str, tiers_by_module: Mapping[str, Sequence[str]]) -> None:
    Path(folder, _JOBS).write_text(json.dumps(tiers_by_module), "utf-8")
    Path(folder, _ENDED).touch()


def ended_modules(folder: str) -> list[str]:
    return Path(folder, _ENDED).read_text("utf-8").splitlines()


def has_failed(folder: str) -> bool:
    return Path(folder, _FAILED).exists()


def pytest_runtest_logreport(report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.failed:
        Path(os.environ[VARIABLE], _FAILED).touch()


pytest_collectreport = pytest_runtest_logreport


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    chosen = json.loads(Path(os.environ[VARIABLE], _JOBS).read_text("utf-8"))
    items[:] = [item for item in items if tiers.tier_of(item) in chosen[_module_of(item)]]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None):
    result = yield
    if nextitem is None or nextitem.path != item.path:
        with Path(os.environ[VARIABLE], _ENDED).open("a", encoding="utf-8") as file:
            print(_module_of(item), file=file)
    if has_failed(os.environ[VARIABLE]):  # with `-x` alone, the other workers would finish their modules
        item.session.shouldfail = "a test has failed"
    return result


def pytest_sessionfinish(session: pytest.Session) -> None:
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:  # the modules have only tests of a release
        session.exitstatus = pytest.ExitCode.OK


def _module_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]
