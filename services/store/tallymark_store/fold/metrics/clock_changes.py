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


def combined_boundaries(known: Ints, new: Ints, from_ns: int) -> Ints:
    """Combine the boundaries of existing cells with the boundaries under a zone's new rules.

    Args:
        known: the current cell boundaries: ascending starts of days or periods, then the end of time.
        new: the boundaries under the new rules, in the same form.
        from_ns: all events counted so far have an earlier time. It is above 0.

    Returns:
        `new` itself if no boundary before `from_ns` has moved; otherwise the combined boundaries.
    """
    passed = int(known.searchsorted(from_ns))
    kept = known[:passed]
    if np.array_equal(kept, new[: new.searchsorted(from_ns)]):
        return new
    # A new boundary less than half a day or period after a kept boundary is that same boundary, shifted.
    gap = (int(known[-2]) - int(known[0])) // max(len(known) - 2, 1) // 2
    following = _next_boundary_index(new, kept, gap)
    if new[following] < from_ns:
        # This boundary is in the past only under the new rules. Events after it were already counted in the
        # previous cell, so the boundary keeps its old time.
        kept = known[: passed + 1]
        following = _next_boundary_index(new, kept, gap)
    return np.concatenate((kept[kept < TIME_END_NS], new[following:]))


def _next_boundary_index(new: Ints, kept: Ints, gap: int) -> int:
    """Return the index of the first new boundary more than `gap` after the last kept boundary.

    If there is none, return the index of the end of time.
    """
    return int(new.searchsorted(min(int(kept[-1]) + gap, TIME_END_NS - 1), side="right"))
