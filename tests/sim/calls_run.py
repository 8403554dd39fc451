"""Run seeds of the calls' profile by hand: `python -m tests.sim.calls_run --start 0 --seeds 1000`.

A failing seed prints the calls that no order explains, and its trace.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter

from .call_simulation import Options, run_seed
from .loop import SECOND
from .scripts import KINDS
from .simulation import Failure


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=1_000)
    parser.add_argument("--scripts", default=",".join(KINDS), help="kinds of scripts")
    parser.add_argument("--count", type=int, default=Options().count, help="of scripts in a seed")
    parser.add_argument("--seconds", type=float, default=3.0, help="in which they happen")
    parser.add_argument("--stores", type=int, default=0, help="drawn by default")
    parser.add_argument(
        "--kinds", default=None, help="kinds of stores' faults, comma-separated; drawn by default"
    )
    parser.add_argument("--quiet", action="store_true", help="no faults")
    parser.add_argument(
        "--early",
        choices=("on", "off"),
        default=None,
        help="faults from the first moment on; drawn by default",
    )
    parser.add_argument("--backup", choices=("on", "off"), default=None, help="drawn by default")
    parser.add_argument("--one-moment", action="store_true", help="for all partitions of a backup")
    parser.add_argument("--copies", choices=("on", "off"), default=None, help="drawn by default")
    parser.add_argument(
        "--names", choices=("on", "off"), default=None, help="of accounts; odd seeds have them by default"
    )
    parser.add_argument(
        "--plans", choices=("on", "off"), default=None, help="some seeds sell them by default"
    )
    parser.add_argument("--keep-going", action="store_true")
    parser.add_argument("--lines", type=int, default=300, help="lines of a failing seed's trace")
    args = parser.parse_args()
    drawn = {None: None, "on": True, "off": False}
    options = Options(
        scripts=tuple(args.scripts.split(",")),
        count=args.count,
        disturbed_ns=round(args.seconds * SECOND),
        stores=args.stores,
        kinds=None if args.kinds is None else tuple(args.kinds.split(",")),
        faults=not args.quiet,
        early=drawn[args.early],
        backup=drawn[args.backup],
        has_one_moment=args.one_moment,
        copies=drawn[args.copies],
        names=drawn[args.names],
        plans=drawn[args.plans],
    )
    sys.unraisablehook = lambda _: None  # killed processes leave unfinished coroutines
    began = time.process_time()
    failed = 0
    sums: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    for seed in range(args.start, args.start + args.seeds):
        try:
            result = run_seed(seed, options)
        except Failure as failure:
            failed += 1
            if args.keep_going:
                print(failure)
                continue
            print("\n".join(failure.trace.splitlines()[-args.lines :]))
            print(f"{failure.where}\n{failure}")
            print(f"again with --start {seed} --seeds 1")
            break
        sums.update(
            seeds=1,
            events=result.events,
            calls=result.calls,
            answered=result.answered,
            refused=result.refused,
            restored=result.restored,
        )
        faults.update(result.faults)
    took = time.process_time() - began
    print(
        f"{sums['seeds']} seeds, {failed} failed, {1e3 * took / max(sums['seeds'], 1):.0f} ms each; {dict(sums)}"
    )
    print("faults:", ", ".join(f"{kind} {times}" for kind, times in sorted(faults.items())))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
