"""Measure how many faults `make test-changed` finds: `python -m tests.changed.undone_mends COMMIT…`.

For each commit, the program undoes its change to the product's source alone, runs the check, and restores the
checkout. Where a later commit has changed the same lines, the lines from before the mend win.
"""

from __future__ import annotations

import re
import subprocess
import sys
import time
from pathlib import Path

from ..long_run.checkout import git

ROOT = Path()
LOGS = Path("var/test-changed")
_SOURCE = re.compile(r"(libs|services)/\w+/tallymark\w*/|clients/js/src/|clients/go/.*(?<!_test)\.go$")


def main(commits: list[str]) -> int:
    if not commits or git(ROOT, "status", "--porcelain"):
        sys.exit("name at least one commit, in a checkout without uncommitted changes")
    LOGS.mkdir(parents=True, exist_ok=True)
    found = 0
    for commit in commits:
        try:
            _undo_source(commit)
            began, log = time.perf_counter(), LOGS / f"{commit}.log"
            with log.open("w") as output:
                status = subprocess.call(["make", "test-changed", "SINCE=HEAD"], stdout=output, stderr=output)
        finally:
            git(ROOT, "reset", "--hard")
        failed = re.search(r"^(?:FAILED|ERROR) (\S+)", log.read_text(), re.MULTILINE)
        outcome = "MISSED" if not status else failed[1] if failed else "a linter"
        print(f"{commit} {time.perf_counter() - began:4.0f} s  {outcome}", flush=True)
        found += bool(status)
    print(f"The check has failed for {found} of {len(commits)} commits. Its output is in {LOGS}.")
    return 0


def _undo_source(commit: str) -> None:
    # A file that the commit has added and a later one has changed is a conflict: it stays.
    subprocess.run(["git", "revert", "--no-commit", "-Xtheirs", commit], capture_output=True, check=False)
    git(ROOT, "revert", "--quit")
    git(ROOT, "add", "--update")
    changed = git(ROOT, "diff", "HEAD", "--name-only", "--no-renames").splitlines()
    if others := [name for name in changed if not _SOURCE.match(name)]:
        git(ROOT, "restore", "--source=HEAD", "--staged", "--worktree", *others)
    if others == changed:
        sys.exit(f"{commit} changes no source of the product")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
