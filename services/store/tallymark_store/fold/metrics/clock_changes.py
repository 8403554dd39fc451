"""Computes cell boundaries after a government changes a time zone's rules.

An event's cell is found by the start of its day or period, and cells are never recounted. A boundary is
therefore fixed as soon as an event may lie after it, and only later boundaries follow the new rules. For
example, America/Vancouver did not put its clocks back in November 2026, and the log learned the new rules on
20 December::

    by the old rules      1 Nov 07:00    1 Dec 08:00    1 Jan 08:00    1 Feb 08:00
    by the new rules      1 Nov 07:00    1 Dec 07:00    1 Jan 07:00    1 Feb 07:00
    of cells              1 Nov 07:00    1 Dec 08:00    1 Jan 07:00    1 Feb 07:00

Every instant maps to the same cell before and after the change, so recounting the whole log with the current
boundaries reproduces the existing cells. In the example, only November and December have no cell that matches
them exactly. For those months, reads merge the cells inside the range and count the hours at the edges from
raw events, as for any other range.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_protocol.periods.zones import TIME_END_NS

Ints = npt.NDArray[np.int64]


def joined(known: Ints, new: Ints, from_ns: int) -> Ints:
    """Join the boundaries of existing cells to those by new clock changes.

    Args:
        known: the boundaries of cells so far: rising starts of days, or of periods, and the end of time.
        new: the same by the new clock changes.
        from_ns: no event that was counted by `known` has this time or a later one; above 0.

    Returns:
        `new` itself if no boundary has moved that an event may lie behind, else boundaries of the same form.
    """
    passed = int(known.searchsorted(from_ns))
    kept = known[:passed]
    if np.array_equal(kept, new[: new.searchsorted(from_ns)]):
        return new
    # A boundary less than half a length after a kept one is the same day or period, whose start has moved.
    gap = (int(known[-2]) - int(known[0])) // max(len(known) - 2, 1) // 2
    following = _next_start(new, kept, gap)
    if new[following] < from_ns:
        # Only the new changes have this start in the past, so earlier events behind it are in the cell
        # before. It keeps its old time.
        kept = known[: passed + 1]
        following = _next_start(new, kept, gap)
    return np.concatenate((kept[kept < TIME_END_NS], new[following:]))


def _next_start(new: Ints, kept: Ints, gap: int) -> int:
    """Return the position of the first boundary that isn't the last kept one, moved; at the latest the last."""
    return int(new.searchsorted(min(int(kept[-1]) + gap, TIME_END_NS - 1), side="right"))
