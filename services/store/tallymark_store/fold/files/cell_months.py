"""The month keys that divide cells among files, and the ages at which cells are spilled.

A cell group belongs to the UTC month in which it starts. Days, periods and accounts' billing months go to
separate files, because they are spilled and deleted at different times. A **month key** identifies one of
these three kinds in one month. Keys ascend in the order in which the core expects files: days before periods,
and each by start. A billing month's start is stored as a negative number (`billing_days.OWN_MONTH`).

All times before 2000 count as one month, and so do all times from 2100 on. That bounds the number of a
partition's files.
"""

from __future__ import annotations

from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, Cutoff
from tallymark_protocol.periods.boundaries import DAY_NS, month_of
from tallymark_protocol.periods.zones import TIME_END_NS, UTC
from tallymark_store.fold.files import cell_groups

Ints = npt.NDArray[np.int64]

_LOWEST: Final = -(2**63)
OWN_MONTHS_END: Final = _LOWEST // 2  # the stored start of every billing month is below this value
_STARTS: Final = (
    np.arange("2000-01", "2100-02", dtype="datetime64[M]").astype("datetime64[ns]").view(np.int64)
)
_EDGES: Final[Ints] = np.concatenate([[_LOWEST], _STARTS + _LOWEST, [OWN_MONTHS_END], _STARTS, [2**63 - 1]])
KEY_COUNT: Final = 2 * len(_EDGES)
UNSORTED: Final = KEY_COUNT  # the key of a file that spans several month keys


def keys_of(are_periods: Ints, starts: Ints) -> Ints:
    """Return the month keys of cell groups. `are_periods` has 1 for a period, and 0 for a day."""
    return are_periods * len(_EDGES) + _EDGES[:-1].searchsorted(starts, side="right") - 1


def key_of(is_period: int, start: int) -> int:
    """Return the month key of one cell group."""
    return is_period * len(_EDGES) + int(_EDGES[:-1].searchsorted(start, side="right")) - 1


def keys_of_records(records: Ints) -> Ints:
    """Return the month key of each record of a file."""
    return keys_of(
        (cell_groups.combos_of(records) >= cell_groups.MEMBERS).astype(np.int64), records[:, Cell.START]
    )


def decode_month_key(key: int) -> tuple[int, int, int]:
    """Decode a month key into `is_period` (0 or 1) and the half-open range of its groups' starts."""
    is_period, number = divmod(key, len(_EDGES))
    return is_period, int(_EDGES[number]), int(_EDGES[number + 1])


def month_start(time_ns: int) -> int:
    """Return the start of the UTC month that contains an instant, or 0 for instants before 1970."""
    return month_of(min(max(time_ns, 0), TIME_END_NS - 1), UTC).start_ns


class Ages(msgspec.Struct, frozen=True):
    """How long after a month's end its data stays in memory.

    A month is spilled as a whole, so its file is written once.
    """

    days_ns: int = 7 * DAY_NS  # for day cells: by then most late events have arrived, and bills are closed
    periods_ns: int = 35 * DAY_NS  # for period cells, sets, thresholds and alert records
    interval_ns: int = DAY_NS  # how often old groups that late events reloaded are spilled again

    def cut(self, now_ns: int) -> Ints:
        """Return the cutoff that selects the cell groups that are old enough to spill at `now_ns`."""
        cut = np.zeros(Cutoff.WORDS, dtype=np.int64)
        cut[Cutoff.DAYS_BEFORE] = month_start(now_ns - self.days_ns)
        cut[Cutoff.PERIODS_UNTIL] = until_ns = month_start(now_ns - self.periods_ns)
        cut[Cutoff.OWN_MONTHS_BEFORE] = month_start(until_ns - 1)
        return cut


def is_old(key: int, cut: Ints) -> bool:
    """Return whether the month with this key is old enough to be spilled under the cutoff `cut`."""
    is_period, _, end = decode_month_key(key)
    if end <= OWN_MONTHS_END:
        return end - _LOWEST <= int(cut[Cutoff.OWN_MONTHS_BEFORE])
    return end <= int(cut[Cutoff.PERIODS_UNTIL if is_period else Cutoff.DAYS_BEFORE])
