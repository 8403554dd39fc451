"""Detects subtotal rows of one account: `Total` in place of a region, or `acme Total` as the account.

A region could really have that name. A row is therefore a suspected subtotal only if its value equals the sum
of the account's other rows, for its time or for all times. The user then has to decide.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import pyarrow as pa

from tallymark_files.cells.columns import Bools, Ints, matching
from tallymark_files.rows.texts import Accounts
from tallymark_files.rows.total_rows import ONLY_TOTAL_CELL, TOTAL, TOTAL_CELL


def find_sums(
    accounts: Accounts,
    properties: Iterable[pa.Array],
    parts: Iterable[Any],
    is_counted: Bools,
) -> set[int]:
    """Return the indexes of rows that have the sum of their account's others.

    Args:
        accounts: of the rows.
        properties: the cells of each column of properties.
        parts: what the rows count for metrics whose values add up, as `events` has it.
        is_counted: whether each row has usage so far.
    """
    is_named: Bools = np.zeros(len(is_counted), np.bool_)
    for cells in properties:
        encoded = cells.dictionary_encode()
        is_total = matching(encoded.dictionary, ONLY_TOTAL_CELL)
        if is_total.any():
            numbers = encoded.indices.fill_null(len(is_total)).to_numpy()
            is_named |= np.append(is_total, False)[numbers]
    owners: Any = accounts.numbers
    if owners is None:
        owners = accounts.codes
        names = pa.array([str(entry) for entry in accounts.entries], pa.string())
        is_total = matching(names, TOTAL_CELL)
        if is_total.any():
            codes = {entry: code for code, entry in enumerate(accounts.entries)}
            owner_of = np.arange(len(names))
            for code in np.flatnonzero(is_total).tolist():
                owner_of[code] = codes.get(TOTAL.sub(" ", names[code].as_py()).strip(" -:_"), code)
            is_named |= (owner_of != np.arange(len(names)))[accounts.codes]
            owners = owner_of[accounts.codes]
    is_named &= is_counted
    return (
        set().union(*(_sums_in(part, owners, is_named, is_counted) for part in parts))
        if is_named.any()
        else set()
    )


def _sums_in(part: Any, owners: Any, is_named: Bools, is_counted: Bools) -> set[int]:
    """Return the indexes of named rows that sum their owner's other rows, at the same time or overall."""
    indexes: Ints = part.indexes[is_counted[part.indexes]]
    values = part.values[is_counted[part.indexes]]
    marked = is_named[indexes]
    found: set[int] = set()
    times = part.times[indexes] if isinstance(part.times, np.ndarray) else None
    for when in (times, None):
        keys = [owners[indexes]] if when is None else [owners[indexes], when]
        _, groups = np.unique(np.stack([key.astype(np.int64) for key in keys]), axis=1, return_inverse=True)
        groups = groups.reshape(-1)
        sums = np.zeros(int(groups.max(initial=-1)) + 1, np.int64)
        counts = np.zeros_like(sums)
        np.add.at(sums, groups[~marked], values[~marked])
        np.add.at(counts, groups[~marked], 1)
        is_sum = marked & (counts[groups] > 0) & (sums[groups] == values) & (values != 0)
        found.update(indexes[is_sum].tolist())
    return found
