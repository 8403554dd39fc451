"""The order of the tests, and their division into rounds. Each round is one run of pytest."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..plugins.durations import Group
from ..plugins.tiers import TIERS
from .concerns import CONTAINERS

CHECKED_TIERS = TIERS[: TIERS.index("release")]
UNRECORDED_S = 10.0  # of a module without a recorded duration
START_S = 10.0  # a round's start; a shorter round isn't worth it
SCORE_POWER = 4  # a job that scores twice as much may take 16 times as long, and still comes first


class Job(NamedTuple):
    """The tests of some tiers of one module."""

    module: str
    tiers: tuple[str, ...]
    seconds: float

    @property
    def needs_containers(self) -> bool:
        return self.module.startswith(CONTAINERS)


def jobs_of(scores: Mapping[str, float], durations: Mapping[Group, float]) -> list[Job]:
    """Return a job for each recorded tier of the modules, the most telling for its seconds first.

    A module's first job also has the tiers without a record, so a new test isn't left out.
    """
    jobs = []
    for module in scores:
        recorded = [tier for tier in CHECKED_TIERS if (module, tier) in durations]
        first = tuple(tier for tier in CHECKED_TIERS if tier not in recorded[1:])
        jobs.append(Job(module, first, durations[Group(module, recorded[0])] if recorded else UNRECORDED_S))
        jobs += [Job(module, (tier,), durations[Group(module, tier)]) for tier in recorded[1:]]
    return sorted(
        jobs, key=lambda job: (-(scores[job.module] ** SCORE_POWER) / (job.seconds + 1), job.seconds)
    )


def next_round(jobs: Sequence[Job], seconds_left: float, workers: int) -> list[Job]:
    """Return the first jobs that fill half of the time left, or the time of the first job if that is more.

    The other half lets a machine finish the round even if it is half as fast as the recorded one.
    """
    fitting = [job for job in jobs if job.seconds + START_S <= seconds_left]
    if not fitting:
        return []
    first = fitting[0]
    length = max(seconds_left / 2, first.seconds)
    loads = [0.0] * (1 if first.needs_containers else workers)
    worker_of: dict[str, int] = {}  # pytest gives all tests of a module to one worker
    chosen = []
    for job in fitting:
        worker = worker_of.get(job.module, loads.index(min(loads)))
        if job.needs_containers == first.needs_containers and loads[worker] + job.seconds <= length:
            loads[worker] += job.seconds
            worker_of[job.module] = worker
            chosen.append(job)
    return chosen
