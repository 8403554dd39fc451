"""Finds the accounts that hold the most memory, so that a warning can name them.

No table says whose a dimension value is. It counts for the first account in whose cells the search meets it.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell, DimensionValue, Member
from tallymark_store.engine.ports import Offload
from tallymark_store.engine.store import Store
from tallymark_store.fold import Fold
from tallymark_store.fold.files.cell_files import SpilledFile, merged_records
from tallymark_store.fold.files.cell_groups import combos_of, has_combo
from tallymark_store.fold.metrics.dimension_tables import DimensionTables, Ints
from tallymark_store.fold.metrics.dimensions import C_CODES, VALUES
from tallymark_store.fold.tables.cells import FREE
from tallymark_store.fold.tables.uniques import FREE_MEMBER
from tallymark_store.ledger import Ledger
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import DamagedError

Accounts = npt.NDArray[np.uint64]

_ROW_BYTES: Final = 52  # of a combination or a value in memory, with its index entry
_CELLS_AT_ONCE: Final = 1 << 13  # each takes about 500 bytes while it is counted
_CANDIDATES: Final = 64  # of each batch of rows, only this many accounts are counted


async def largest_accounts(store: Store, partition: Partition, offload: Offload) -> Counter[int]:
    """Return about how many bytes a partition's largest accounts hold. Erased accounts are left out.

    Raises UnavailableError if the replica is discarded meanwhile.
    """
    found = _ledger_bytes(partition.judged.ledger)
    async with store.folding.lock_totals(partition) as run:
        fold = partition.fold
        values, size = _ValueOwners(fold.dimensions.arrays.frozen()), fold.dimensions.memory_bytes
        files = list(fold.state.spilled.files)
        found += await run(partial(_read_memory, fold, values))
    if values.are_many:
        await offload(values.add_files, files)
    for account, share in values.shares():
        found[account] += int(share * size)
    return Counter({account: size for account, size in found.items() if fold.erased.offset_of(account) < 0})


def _largest(accounts: npt.NDArray[Any], sizes: npt.NDArray[Any] | float) -> Counter[int]:
    """Add up the sizes of rows by their accounts, and return the largest sums."""
    distinct, numbers = np.unique(accounts, return_inverse=True)
    sums = np.bincount(numbers, np.broadcast_to(sizes, len(accounts)), len(distinct))
    first = sums.argsort()[-_CANDIDATES:]
    return Counter(dict(zip(distinct[first].tolist(), sums[first].astype(np.int64).tolist(), strict=True)))


def _ledger_bytes(ledger: Ledger) -> Counter[int]:
    found = Counter(dict(ledger.subscriptions.largest(_CANDIDATES)))
    found.update(dict(ledger.reservations.largest(_CANDIDATES)))
    if ledger.feature_log:
        for rows in (ledger.tables.grants, ledger.tables.months, ledger.tables.usages):
            found += _largest(rows["account"], rows.itemsize)
    if ledger.caps is not None and len(counts := ledger.caps.counts.rows):
        found += _largest(counts["account"], ledger.caps.counts.memory_bytes / len(counts))
    return found


def _in_pieces(cells: Ints) -> Iterator[Ints]:
    return (cells[first : first + _CELLS_AT_ONCE] for first in range(0, len(cells), _CELLS_AT_ONCE))


def _read_memory(fold: Fold, values: _ValueOwners) -> Counter[int]:
    """Give `values` the cells in memory. Return the bytes of the largest accounts' sets."""
    state = fold.state
    cells, members = state.cells.array[: state.cell_rows], state.members.array[: state.member_rows]
    for some in _in_pieces(cells):
        with contextlib.suppress(DamagedError):
            values.add(some[some[:, Cell.KEY] != FREE])
    owners = members[members[:, Member.OWNER] != FREE_MEMBER, Member.OWNER] & 0xFFFFFFFF
    return _largest(cells[owners, Cell.ACCOUNT].view(np.uint64), state.set_bytes() / max(len(owners), 1))


class _ValueOwners:
    """Adds up the bytes of dimension values and combinations by account."""

    def __init__(self, tables: DimensionTables) -> None:
        self._tables = tables
        self._has_combo = np.zeros(tables.combo_count, np.bool_)
        self._has_code = np.zeros(VALUES + tables.value_count, np.bool_)
        self._has_code[:VALUES] = True
        self._sizes: Counter[int] = Counter()
        self._total = 0

    @property
    def are_many(self) -> bool:
        """Whether so many combinations are in no cell so far that files are worth reading."""
        return 10 * int(np.count_nonzero(self._has_combo)) < 9 * (len(self._has_combo) - 1)

    def add_files(self, files: Sequence[SpilledFile]) -> None:
        """Add the cells of files. A damaged file is left out."""
        for file in files:
            with contextlib.suppress(DamagedError):
                for records in itertools.chain.from_iterable(map(_in_pieces, merged_records([file]))):
                    self.add(records)

    def add(self, cells: Ints) -> None:
        """Count the combinations and values that no earlier cell had."""
        combos, accounts = combos_of(cells), cells[:, Cell.ACCOUNT].view(np.uint64)
        rows = np.flatnonzero(has_combo(combos) & (combos < len(self._has_combo)))
        combos, accounts = _first_of_each(combos[rows], accounts[rows], self._has_combo)
        codes = self._tables.read_combinations(combos)[:, C_CODES:]
        new, owners = _first_of_each(codes.ravel(), accounts.repeat(codes.shape[1]), self._has_code)
        values, _ = self._tables.read_values(new.astype(np.int64) - VALUES)
        texts = values[:, DimensionValue.END] - values[:, DimensionValue.START]
        sizes = _ROW_BYTES + np.concatenate((np.zeros(len(combos), np.int64), texts))
        self._sizes += _largest(np.concatenate((accounts, owners)), sizes)
        self._total += int(sizes.sum())

    def shares(self) -> Iterator[tuple[int, float]]:
        """Yield the largest accounts, each with its fraction of all values."""
        largest = itertools.islice(self._sizes.most_common(), _CANDIDATES)
        return ((account, size / self._total) for account, size in largest)


def _first_of_each(
    numbers: npt.NDArray[Any], accounts: Accounts, is_seen: npt.NDArray[np.bool_]
) -> tuple[npt.NDArray[Any], Accounts]:
    """Return the numbers that weren't seen yet, each with its first account, and note them as seen."""
    is_new = ~is_seen[numbers]
    new, firsts = np.unique(numbers[is_new], return_index=True)
    is_seen[new] = True
    return new, accounts[is_new][firsts]
