"""Compares many byte strings with one value, without a Python loop."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt


def are_equal_to(
    wanted: bytes, data: npt.NDArray[np.uint8], starts: npt.NDArray[Any], ends: npt.NDArray[Any]
) -> npt.NDArray[np.bool_]:
    """Return for each string `data[start:end]` whether it is the wanted one."""
    rows = np.flatnonzero(ends - starts == len(wanted))
    for at in reversed(
        range(len(wanted))
    ):  # backwards, because one client's ids tend to differ at their ends
        if not len(rows):
            break
        rows = rows[data[starts[rows] + at] == wanted[at]]
    found = np.zeros(len(starts), np.bool_)
    found[rows] = True
    return found
