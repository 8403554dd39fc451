"""The parts of `make test-long` and `make test-release`, and their order."""

from __future__ import annotations

import argparse
import os
import random
import re
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ..sim.profile import NAMES, ROOT

PROCESSORS = os.cpu_count() or 1
BUDGET_MINUTES = 90.0  # of a whole long run
SEARCH_MINUTES_MIN, SEARCH_MINUTES_MAX = 10.0, 30.0  # for new seeds in a whole run
_SPARE_MINUTES = 5.0  # each search finishes the seed that it has begun
PART_SEARCH_MINUTES = 5.0
SEARCH_SECONDS_MIN = 10  # in less time, the calls at once take no backup
FIRST_NEW_SEED = 1_000_000  # all fixed seeds are lower
STRIPE_CUSTOMERS = 60  # with less than `SEARCH_MINUTES_MAX`, the year has as many fewer
STRIPE_CUSTOMER_SECONDS = 23  # of one processor on a Xeon at 2.0 GHz; they count as time for new seeds
RECHARGE_DAYS = 60  # of the customers who recharge
RECHARGE_SECONDS = 120  # of one processor for these days; they count as time for new seeds too
BUYERS = "--customers=0 --by-hand=3 --months=8 --step=432000"  # who are refunded, joined and erased
BUYERS_SECONDS = 130  # as for the recharges
TESTED = [ROOT / name for name in ("tests", "services", "libs", "benchmarks", "examples")]
SIM, CONTAINERS, POSIX, STRIPE_YEAR = (
    ROOT / "tests" / name for name in ("sim", "containers", "posix", "stripe_year")
)
# By folder, the targets of make that install what its tests need besides etcd.
TOOLS = {
    "benchmarks": ["peers", "seaweedfs"],
    "libs/core": ["compiler", "aarch64"],
    "libs/runtime": ["object-stores"],
    "services/node": ["systemd"],
    "tests/clients": ["node", "go-cache", "otel", "aarch64"],
    "tests/hosts": ["hosts"],
    "tests/integration": ["network", "releases", "seaweedfs", "object-stores"],
    "tests/models": ["node", "monitors", "clients"],
    "tests/scenarios": ["node", "proxies"],
    "tests/screens": ["browser"],
    "tests/sim": ["compiler"],
}
# These tests keep both processors busy, and bound the servers' response times. Beside two other parts, their
# servers get a third of the machine, and miss the bounds. So this part has the machine to itself.
RESPONSE_TIMES = "tests/integration, response times"
# The test modules of a package, of a folder of tests/, or of a profile are one part. These patterns take
# modules out of the folders that would be too long for one part.
SPLITS = {
    RESPONSE_TIMES: ["test_cluster_archive.py", "test_greedy_callers.py"],
    "tests/integration, bucket": ["test_bucket.py", "test_bucket_services.py"],
    "tests/integration, clusters": ["test_cluster_*", "test_moves.py", "test_upgrade.py"],
    "tests/integration, damaged clusters": ["test_damaged_cluster.py"],
    "tests/integration, damaged servers": ["test_damaged_server.py"],
    "tests/integration, kills": ["test_kill*", "*_killed.py", "test_processes.py"],
    "tests/integration, large requests": ["test_body_budgets.py", "test_heavy_*"],
    "tests/integration, stories": ["*_stories.py", "test_clock_*", "test_what_if*"],
    "tests/stripe_year, recharges": ["*_recharges.py"],
    "services/node, bucket": ["bucket/*"],
    "services/node, storage": ["storage/*"],
    "services/node, Stripe": ["test_node_stripe_*", "test_node_invoiced_*"],
}
# These parts start first, so that short parts fill the end of a run.
LONGEST = [
    "tests/integration, kills",
    "services/node, storage",
    "services/node",
    "tests/integration, clusters",
    "tests/integration, bucket",
    "tests/integration",
    "tests/clients",
    "services/store",
    "services/node, bucket",
    "tests/sim/stores",
    "tests/sim/bills",
    "tests/sim/years",
    "tests/sim/operations",
]
PYTEST = [sys.executable, "-m", "pytest", "-q", "--durations=20"]


class Part(NamedTuple):
    """A command whose duration and result are recorded."""

    name: str
    command: list[str]
    is_idle: bool = False  # it only computes, so it runs on the processors that other parts leave idle


class Stage(NamedTuple):
    """Parts that may run beside each other. The next stage waits for all of them."""

    parts: list[Part]
    at_once: int  # parts at a time, and as many idle parts beside them


class Plan(NamedTuple):
    """A run."""

    name: str  # of its records
    tools: list[str]  # the targets of make that install what the parts need
    stages: list[Stage]

    @property
    def parts(self) -> list[Part]:
        return [part for stage in self.stages for part in stage.parts]


class Search(NamedTuple):
    """A way to search for defects with new seeds."""

    name: str
    folder: Path  # of the tests that it belongs to
    command: Callable[[int, int, int], list[str]]  # from the first seed, the seconds, and the processors


def parse_minutes(text: str) -> float:
    """Read the variable `MINUTES` of make, for argparse."""
    if not re.fullmatch(r"\d+(\.\d+)?", text):
        raise argparse.ArgumentTypeError(f"MINUTES={text} is not a number such as 0, 0.5 or 30")
    return float(text)


def search_minutes_after(seconds: float) -> float:
    """Return the time for new seeds in a whole run whose tier `long` has taken `seconds`."""
    return min(max(BUDGET_MINUTES - _SPARE_MINUTES - seconds / 60, SEARCH_MINUTES_MIN), SEARCH_MINUTES_MAX)


def long_plan(only: str | None = None, minutes: float | None = None) -> Plan:
    """Return the plan of `make test-long`, which searches with new seeds for `minutes`.

    Without `only`, the plan has the tier `long`. With `only`, it has the tiers up to `long` of those tests.
    The new seeds are the last stage.

    Raises:
        ValueError: `only` names no tests.
    """
    if only in {None, "seeds"}:
        minutes = SEARCH_MINUTES_MAX if minutes is None else minutes
        seeds = _search_stage(_searches(*TESTED), minutes, has_stripe_year=not only)
        if only:
            return Plan("seeds", ["etcd", "network", "compiler"], [seeds])
        # Many tests wait, so parts outnumber processors.
        parts = [_containers("long"), *_long_tier()]
        alone = Stage([part for part in parts if part.name == RESPONSE_TIMES], 1)
        others = Stage([part for part in parts if part.name != RESPONSE_TIMES], PROCESSORS + 1)
        return Plan("long", ["test-tools", "test-images"], [alone, others, seeds])
    paths = [(base / only).resolve() for base in (SIM, ROOT / "tests", ROOT)]
    path = next((path for path in paths if ROOT in path.parents and path.exists() and _modules(path)), None)
    if path is None:
        raise ValueError(
            f"ONLY={only} names no tests. It takes `seeds`, a profile of the simulator ({', '.join(NAMES)}), "
            "a folder of tests/, a package such as libs/protocol, or a file of tests"
        )
    name = _relative(path)
    if path.is_relative_to(CONTAINERS):
        return Plan(name, ["test-images"], [Stage([_containers("quick,ci,long", name)], 1), Stage([], 1)])
    targets = ["test-sim"] if path.is_relative_to(SIM) else ["test-part"]
    if path == POSIX:
        targets.insert(0, "test-posix")
    parts = [Part(name, ["make", *targets, "TIER=quick,ci,long", f"TESTS={name}"])]
    if _overlap(STRIPE_YEAR, path) and minutes != 0:
        parts += _stripe_years(STRIPE_CUSTOMERS)
    tools = [tool for folder, some in TOOLS.items() if _overlap(ROOT / folder, path) for tool in some]
    seeds = _search_stage(_searches(path), PART_SEARCH_MINUTES if minutes is None else minutes)
    return Plan(name, ["etcd", *tools], [Stage(parts, 1), seeds])


def release_plan(only: str | None = None) -> Plan:
    """Return the plan of `make test-release`, or of its parts whose names contain `only`.

    Each part has the machine to itself, and a budget of an hour.

    Raises:
        ValueError: no part's name contains `only`.
    """
    choices = {
        "tests/sim/stores": {"sanitized": "sanitized", "others": "not sanitized"},
        "tests/stripe_year": {"first half": "seed1 or seed2", "second half": "not (seed1 or seed2)"},
    }
    businesses, containers = (
        "tests/containers/test_containers_many_accounts.py",
        ["make", "integration", "TIER=release"],
    )
    parts = [
        Part("containers", [*containers, f"TESTS=--ignore={businesses} tests/containers"]),
        Part("soak", ["make", "soak"]),
        Part("portable system calls", ["make", "test-posix"]),
        Part("512 MB, subscribers", [*containers, f"TESTS=-s {businesses} -k subscribers"]),
        Part("512 MB, sign-ups", [*containers, f"TESTS=-s {businesses} -k sign_ups"]),
    ]
    for folder, modules in _by_part().items():
        pytest = [*PYTEST, "--tier=release", "--max-worker-restart=0", f"-n{PROCESSORS}", "--maxschedchunk=1"]
        for suffix, words in choices.get(folder, {"": ""}).items():
            parts.append(Part(f"{folder}, {suffix}" if suffix else folder, [*pytest, "-k", words, *modules]))
    chosen = [part for part in parts if (only or "") in part.name]
    if not chosen:
        raise ValueError(f"ONLY={only} names none of the parts: {'; '.join(part.name for part in parts)}")
    return Plan(f"release {only}" if only else "release", ["test-tools", "pythons"], [Stage(chosen, 1)])


def _containers(tiers: str, tests: str = "tests/containers") -> Part:
    return Part(tests, ["make", "integration", f"TIER={tiers}", f"TESTS={tests}"])


def _long_tier() -> list[Part]:
    return [
        Part(name, [*PYTEST, "--tier=long", *modules], is_idle=(ROOT / name).is_relative_to(SIM))
        for name, modules in _by_part().items()
    ]


def _has_property_tests(module: Path) -> bool:
    return "\nfrom hypothesis import" in module.read_text("utf-8")


def _by_part() -> dict[str, list[str]]:
    """Return all test modules outside containers, by the name of their part.

    Only pytest knows the tiers of a module's tests, because a helper in another file may mark them.
    """
    found = defaultdict(list)
    for module in (module for folder in TESTED for module in _modules(folder)):
        if not module.is_relative_to(CONTAINERS):
            found[_part_of(module)].append(_relative(module))
    return dict(sorted(found.items(), key=lambda item: [*LONGEST, item[0]].index(item[0])))


def _part_of(module: Path) -> str:
    folders = module.parent.relative_to(ROOT).parts
    depth = 3 if module.is_relative_to(SIM) else 1 if folders[0] in {"benchmarks", "examples"} else 2
    folder = "/".join(folders[:depth])
    for name, patterns in SPLITS.items():
        if name.startswith(f"{folder},") and any(map(module.match, patterns)):
            return name
    return folder


def _stripe_years(customers: int) -> list[Part]:
    return [
        Part(f"new seed: {name}", [sys.executable, "-m", module, *size.split(), f"--seed={_new_seed()}"])
        for name, module, size in (
            ("a year with Stripe", "tests.stripe_year.run", f"--customers={customers} --by-hand=1"),
            ("recharges with Stripe", "tests.stripe_year.recharges", f"--days={RECHARGE_DAYS}"),
            ("refunds with Stripe", "tests.stripe_year.run", BUYERS),
        )
    ]


def _searches(*paths: Path) -> list[Search]:
    """Return the searches that belong to the tests below the paths."""
    known = [
        Search("calls at once", ROOT / "tests" / "integration" / "calls", _calls_at_once),
        *(_simulator(profile, profile) for profile in NAMES),
        _simulator("stores, sanitized", "stores", "--sanitized"),
    ]
    searches = [search for search in known if any(_overlap(search.folder, path) for path in paths)]
    modules = [module for path in paths for module in _modules(path)]
    if found := [_relative(one) for one in modules if _has_property_tests(one)]:
        # Property tests take the time that their examples need.
        pytest = [*PYTEST, "--tier=long,release", "-m", "hypothesis", *found]
        searches.insert(
            0, Search("properties", ROOT, lambda seed, *_: [*pytest, f"--hypothesis-seed={seed}"])
        )
    return searches


def _simulator(name: str, profile: str, *options: str) -> Search:
    program = [sys.executable, "-m", "tests.sim.run", f"--profile={profile}", *options, "--seeds=1000000"]
    return Search(
        name,
        SIM / profile,
        lambda seed, seconds, workers: [
            *program,
            f"--workers={workers}",
            f"--start={seed}",
            f"--seconds={seconds}",
        ],
    )


def _calls_at_once(seed: int, seconds: int, _: int) -> list[str]:
    program = [sys.executable, "-m", "calls.at_once", f"--seed={seed}", f"--seconds={seconds}"]
    return ["env", "PYTHONPATH=tests/integration", *program]


def _search_stage(searches: list[Search], minutes: float, *, has_stripe_year: bool = False) -> Stage:
    """Divide the time of all processors evenly among the searches, less the time of the year with Stripe."""
    if not searches or not minutes:
        return Stage([], 1)
    at_once = min(PROCESSORS, len(searches))
    customers = round(STRIPE_CUSTOMERS * min(max(minutes, SEARCH_MINUTES_MIN) / SEARCH_MINUTES_MAX, 1))
    stripe_seconds = customers * STRIPE_CUSTOMER_SECONDS + RECHARGE_SECONDS + BUYERS_SECONDS
    total_seconds = 60 * minutes * at_once - (stripe_seconds if has_stripe_year else 0)
    seconds = max(round(total_seconds / len(searches)), SEARCH_SECONDS_MIN)
    parts = [
        Part(f"new seeds: {search.name}", search.command(_new_seed(), seconds, PROCESSORS // at_once))
        for search in searches
    ]
    return Stage([*_stripe_years(customers), *parts] if has_stripe_year else parts, at_once)


def _new_seed() -> int:
    return random.SystemRandom().randrange(FIRST_NEW_SEED, 2**31)


def _modules(path: Path) -> list[Path]:
    return [path] if path.match("test_*.py") else sorted(path.rglob("test_*.py"))


def _overlap(one: Path, other: Path) -> bool:
    return one.is_relative_to(other) or other.is_relative_to(one)


def _relative(path: Path) -> str:
    return str(path.relative_to(ROOT))
