"""Run seeds of one profile of the simulator, as `make sim` does.

A failure prints its trace and the command that repeats it.
"""

from __future__ import annotations

import argparse
import contextlib
import faulthandler
import math
import multiprocessing
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from multiprocessing.connection import Connection, wait

import msgspec

from . import sanitized
from .profile import IS_SANITIZED, NAMES, TRACE_LINES, BaseOptions, Failure, Profile, profile_named

SEED_TIMEOUT_S = 3_600  # a seed takes about a second, but may wait for an idle processor

Outcome = Counter[str] | Failure


def outcomes(
    profile: Profile, options: BaseOptions, seeds: range, workers: int, seconds: float = math.inf
) -> Iterator[Outcome]:
    """Run seeds in child processes, and yield the outcome of each.

    A worker starts no second seed after `seconds`.
    """
    context = multiprocessing.get_context("fork")
    deadline = time.perf_counter() + seconds
    running = {}
    try:
        for number in range(min(workers, len(seeds))):
            portion = seeds[number::workers]
            receiver, sender = context.Pipe(duplex=False)
            worker = context.Process(target=_work, args=(profile, options, portion, deadline, sender))
            worker.start()
            sender.close()
            running[receiver] = worker, iter(portion)
        while running:
            for receiver in wait(list(running)):
                worker, pending = running[receiver]
                seed = next(pending, None)
                try:
                    yield receiver.recv()
                except EOFError:
                    del running[receiver]
                    receiver.close()
                    worker.join()
                    if worker.exitcode:
                        yield Failure(seed, f"the process ended with status {worker.exitcode}", "", "")
    finally:
        for receiver, (worker, _) in running.items():
            worker.kill()
            worker.join()
            receiver.close()


def _work(profile: Profile, options: BaseOptions, seeds: range, deadline: float, sender: Connection) -> None:
    sys.unraisablehook = lambda _: None  # killed processes leave unfinished coroutines
    # A seed that hangs ends the worker, with its stack. The timer thread of faulthandler would deadlock after
    # a fork.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    faulthandler.register(signal.SIGALRM, file=sys.__stderr__, chain=True)
    for seed in seeds:
        signal.alarm(SEED_TIMEOUT_S)
        try:
            sender.send(profile.run_seed(seed, options))
        except Failure as failure:
            sender.send(failure)
        if time.perf_counter() >= deadline:
            return


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--profile", choices=NAMES, default="stores")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1_000, help="how many")
    parser.add_argument("--seconds", type=float, default=math.inf, help="stop after this time")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--options", default="{}", help="fields of the profile's Options, as a JSON object")
    parser.add_argument("--sanitized", action="store_true", help="check the native core's use of memory")
    parser.add_argument("--keep-going", action="store_true", help="list all failing seeds, without traces")
    parser.add_argument("--lines", type=int, default=TRACE_LINES, help="of a failing seed's trace")
    return parser


def main() -> int:
    """Run the seeds, print what has happened in them, and return the exit status."""
    parser = _parser()
    args = parser.parse_args()
    if args.seeds < 1 or args.workers < 1:
        parser.error("--seeds and --workers must be at least 1")
    if args.sanitized and IS_SANITIZED not in os.environ:
        os.execve(
            sys.executable, [sys.executable, "-m", __spec__.name, *sys.argv[1:]], sanitized.environment()
        )
    profile = profile_named(args.profile)
    try:
        options = msgspec.json.decode(args.options, type=profile.options)
    except msgspec.DecodeError as error:
        parser.error(
            f"--options: {error}; the profile has: {', '.join(profile.options.__struct_fields__) or 'none'}"
        )
    seeds = range(args.start, args.start + args.seeds)
    began = time.perf_counter()
    passed = failed = 0
    happened: Counter[str] = Counter()
    with (
        sanitized.small_buffers() if args.sanitized else contextlib.nullcontext(),
        contextlib.closing(outcomes(profile, options, seeds, args.workers, args.seconds)) as found,
    ):
        for outcome in found:
            if not isinstance(outcome, Failure):
                passed += 1
                happened += outcome
                continue
            failed += 1
            if not args.keep_going:
                print(profile.report(outcome, options, args.lines))
                break
            print(f"{str(outcome).splitlines()[0]}\nrepeat: {profile.command(outcome.seed, options)}")
    print(
        f"{profile.name}: {passed} seeds passed, {failed} failed, from {args.start} on, in "
        f"{time.perf_counter() - began:.0f} s"
    )
    if happened:
        print("  in all:", ", ".join(f"{name} {count}" for name, count in sorted(happened.items())))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
