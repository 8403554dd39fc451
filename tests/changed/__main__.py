"""The command behind `make test-changed`."""

from __future__ import annotations

import argparse
import asyncio
import os
import shlex
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from ..long_run.plans import PROCESSORS, parse_minutes
from ..long_run.runner import stop, stop_on_signals
from ..plugins.durations import read_durations
from . import plugin
from .changes import changes_since, files_of, text_of
from .concerns import Sources
from .ranking import scores_of
from .rounds import CHECKED_TIERS, Job, jobs_of, next_round

LEFT_OUT = Path("var/test-changed/left-out.txt")
LISTED = 10  # of the jobs that didn't fit, on the terminal
WORKERS = PROCESSORS + 1  # many tests wait
_OWN = frozenset({"MAKEFLAGS", "MINUTES", "SINCE"})  # tests that call make must not inherit these variables


def main() -> int:
    """Check the checkout in the current folder, and return the exit status."""
    parser = argparse.ArgumentParser(prog="make", usage="make test-changed [SINCE=main] [MINUTES=5]")
    parser.add_argument("--since", default="main")
    parser.add_argument("--minutes", type=parse_minutes, default=5)
    args = parser.parse_args()
    began, root = time.perf_counter(), Path.cwd()
    try:
        changes = changes_since(root, args.since)
    except ValueError as error:
        parser.error(str(error))
    if not changes:
        print(f"Nothing differs from {args.since}. SINCE=HEAD~1 checks the last commit.")
        return 0
    python = {name: text_of(root / name) for name in (*files_of(root), *changes) if name.endswith(".py")}
    jobs = jobs_of(scores_of(changes, Sources(python)), read_durations(root))
    modules = {job.module for job in jobs}
    print(
        f"{len(changes)} files differ from {args.since}, and concern {len(modules)} test modules.", flush=True
    )
    stop_on_signals()
    try:
        status, left = asyncio.run(_check(jobs, began + 60 * args.minutes))
    except KeyboardInterrupt:
        return 130
    if status:
        print(f"\nThe check has FAILED after {time.perf_counter() - began:.0f} s.")
        return 1
    _list(left, root)
    if status is None:
        print("\nThe time ended before the linters did, so nothing is checked. Give more MINUTES.")
        return 1
    whole = modules - {job.module for job in left}
    print(
        f"\nThe check has passed after {time.perf_counter() - began:.0f} s, "
        f"with all tests of {len(whole)} of the {len(modules)} modules."
    )
    return 0


async def _check(jobs: list[Job], deadline: float) -> tuple[int | None, list[Job]]:
    """Run the linters, and then rounds until one fails or the time ends.

    Return the exit status, or None if the linters didn't end in time, and the jobs that haven't ended.
    """
    if (status := await _make(deadline, "check")) != 0:
        return status, jobs
    while chosen := next_round(jobs, deadline - time.perf_counter(), WORKERS):
        status, ended = await _run_round(chosen, deadline)
        if status:
            return status, jobs
        jobs = [job for job in jobs if job not in ended]
    return 0, jobs


async def _run_round(jobs: list[Job], deadline: float) -> tuple[int | None, list[Job]]:
    """Return a round's exit status, or None if the time has ended, and the jobs that have ended."""
    tiers: dict[str, list[str]] = {}
    for job in jobs:
        tiers.setdefault(job.module, []).extend(job.tiers)
    print(f"\nA round of {len(tiers)} modules begins with {jobs[0].module}.", flush=True)
    with tempfile.TemporaryDirectory() as name:
        plugin.write_jobs(name, tiers)
        status = await _make(
            deadline,
            "integration" if jobs[0].needs_containers else "test-part",
            f"TESTS={shlex.join([*plugin.OPTIONS, '-q', '-x', *tiers])}",
            f"TIER={','.join(CHECKED_TIERS)}",
            f"WORKERS={min(WORKERS, len(tiers))}",
            **{plugin.VARIABLE: name},
        )
        ended = plugin.ended_modules(name) if status is None else tiers
        if plugin.has_failed(name):  # also if the time has ended while another worker was busy
            status = 1
    return status, [job for job in jobs if job.module in ended]


async def _make(deadline: float, *arguments: str, **variables: str) -> int | None:
    """Return the exit status of make, or None if it is stopped at the deadline."""
    if time.perf_counter() >= deadline:
        return None
    process = await asyncio.create_subprocess_exec(
        *("make", "--no-print-directory", "--silent", *arguments),
        env={name: value for name, value in os.environ.items() if name not in _OWN} | variables,
        stdin=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        return await asyncio.wait_for(process.wait(), deadline - time.perf_counter())
    except TimeoutError:
        return None
    finally:
        await stop(process)


def _list(left: list[Job], root: Path) -> None:
    """Print the most telling jobs that didn't fit, and write all of them to a file."""
    lines = [
        f".venv/bin/pytest {job.module} --tier {','.join(job.tiers)}  # {job.seconds:.0f} s" for job in left
    ]
    (root / LEFT_OUT).parent.mkdir(parents=True, exist_ok=True)
    (root / LEFT_OUT).write_text("".join(f"{line}\n" for line in lines), "utf-8")
    if left:
        folders = Counter("/".join(Path(module).parent.parts[:2]) for module in {job.module for job in left})
        print("\nThese tests didn't fit, the most telling first:", *lines[:LISTED], sep="\n  ")
        print(f"{LEFT_OUT} lists all of them. Modules by folder:")
        print(" ", ", ".join(f"{folder} {count}" for folder, count in sorted(folders.items())))


if __name__ == "__main__":
    sys.exit(main())
