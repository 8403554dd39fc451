"""Power cuts at the steps of some work: at a few of them for a quick look, or at every one."""

from __future__ import annotations

from collections.abc import Callable

_NEVER = 1 << 40


def cut_power(work: Callable[[list[int]], None], *, samples: int | None) -> int:
    """Do some work without a cut, and then again with a cut at one step after the other; return how many
    steps there are.

    Args:
        work: gets what a `CountingDisk` takes: a list of the number of disk calls that are left until the
            power goes.
        samples: at so many steps, evenly spread; None: at every step.
    """
    calls = [_NEVER]
    work(calls)
    total = _NEVER - calls[0]
    steps = (
        range(total) if samples is None else [total * (2 * k + 1) // (2 * samples) for k in range(samples)]
    )
    for step in steps:
        work([step])
    return total
