"""The command behind `make test-long` and `make test-release`."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import subprocess
import sys

from ..sim.profile import ROOT
from .checkout import commit_of
from .plans import long_plan, parse_minutes, release_plan, search_minutes_after
from .records import Record
from .runner import REPEAT, run, stop_on_signals

RECORDS = ROOT / "var" / "test-runs"


def main() -> int:
    """Run the plan, print its table, and return the exit status."""
    parser = argparse.ArgumentParser(
        prog="make", usage="make test-long [MINUTES=…] [ONLY=…], or make test-release [ONLY=…]"
    )
    parser.add_argument("tier", choices=("long", "release"))
    parser.add_argument("--minutes", type=parse_minutes)
    parser.add_argument("--only")
    args = parser.parse_args()
    minutes = args.minutes
    if minutes is not None and args.tier == "release":
        parser.error("test-release takes no MINUTES, because it has no new seeds")
    try:
        plan = long_plan(args.only, minutes) if args.tier == "long" else release_plan(args.only)
    except ValueError as error:
        parser.error(str(error))
    if status := subprocess.call(["make", "--no-print-directory", *plan.tools], cwd=ROOT):
        return status
    commit = commit_of(ROOT)
    record = Record(RECORDS / commit, plan)
    print(
        f"{len(plan.parts) - len(record.results)} of {len(plan.parts)} parts are left for {commit}. "
        f"Their output goes to {record.folder.relative_to(ROOT)}.",
        flush=True,
    )
    stop_on_signals()
    with contextlib.suppress(KeyboardInterrupt):
        if args.tier == "long" and args.only is None and minutes is None:
            # The new seeds get the time that the other stages leave. The next plan skips their parts.
            asyncio.run(run(plan._replace(stages=plan.stages[:-1]), record))
            minutes = search_minutes_after(record.seconds)
            print(f"The new seeds get {minutes:.0f} minutes.", flush=True)
            plan = long_plan(None, minutes)
        asyncio.run(run(plan, record))
    outcome = "has FAILED" if record.failures else "has passed" if record.is_finished else "was stopped"
    print(f"\n{record.table()}\n\nThe run of {commit} {outcome} after {record.seconds / 60:.0f} min.")
    if not record.is_finished:
        print("The same command goes on with the parts that are left.")
    for command in record.failures:
        print(f"{REPEAT}{command}")
    return 0 if outcome == "has passed" else 1


if __name__ == "__main__":
    sys.exit(main())
