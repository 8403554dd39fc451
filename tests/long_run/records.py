"""The record of a run: each part's duration, result and output, in a folder named after the commit.

    var/test-runs/<commit>/<plan>-<number>/results.json
    var/test-runs/<commit>/<plan>-<number>/<part>.log

A part with a result is never repeated within its run, so a second attempt can't hide a failure.
"""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import msgspec

from .plans import Plan


class Result(msgspec.Struct, frozen=True):
    """The result of a part."""

    seconds: float
    summary: str  # the line of the output that counts the tests or seeds
    failures: list[str]  # the command that repeats each failure


class _Stored(msgspec.Struct):
    seconds: float = 0.0  # of the whole run, without the time for which it was stopped
    results: dict[str, Result] = {}


class Record:
    """The record of the plan's unfinished run below `commit_folder`, or else of a new run."""

    def __init__(self, commit_folder: Path, plan: Plan) -> None:
        self.names = [part.name for part in plan.parts]
        for number in itertools.count(1):
            self.folder = commit_folder / f"{_file_name(plan.name)}-{number}"
            self._file = self.folder / "results.json"
            is_new = not self._file.exists()
            self._stored = _Stored() if is_new else msgspec.json.decode(self._file.read_bytes(), type=_Stored)
            if is_new or not self.is_finished:
                break
        self.folder.mkdir(parents=True, exist_ok=True)

    @property
    def results(self) -> dict[str, Result]:
        """The results so far, by the part's name."""
        return self._stored.results

    @property
    def seconds(self) -> float:
        return self._stored.seconds

    @property
    def is_finished(self) -> bool:
        return all(name in self.results for name in self.names)

    @property
    def failures(self) -> list[str]:
        return list(dict.fromkeys(command for result in self.results.values() for command in result.failures))

    def log_of(self, name: str) -> Path:
        return self.folder / f"{_file_name(name)}.log"

    def save(self, seconds: float) -> None:
        """Store the results, and the run's duration so far."""
        self._stored.seconds = seconds
        new = self._file.with_suffix(".new")
        new.write_bytes(msgspec.json.format(msgspec.json.encode(self._stored)))
        new.replace(self._file)

    def table(self) -> str:
        """Return a line for each part."""
        width = max(map(len, self.names), default=0)
        return "\n".join(f"{name:<{width}}  {shown(self.results.get(name))}" for name in self.names)


def shown(result: Result | None) -> str:
    """Return a part's duration and result as text."""
    if result is None:
        return f"{'':>8}  no result"
    return f"{result.seconds:>6.0f} s  {'FAILED' if result.failures else 'passed'}  {result.summary}".rstrip()


def _file_name(name: str) -> str:
    return re.sub(r"\W+", "-", name)
