"""Lists the accounts that have a grant row for a feature, a limited number at a time.

The cursor is a row number in the ledger's grants. Rows never move, and are the same on every replica.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_core.library import core
from tallymark_store.partition.partition import Partition

Accounts = npt.NDArray[np.uint64]

_ACCOUNTS_MAX: Final = 256  # per call, which then takes about a millisecond on the event loop
_ROWS_MAX: Final = 16_384  # grant rows searched per call


def next_accounts(partition: Partition, feature_index: int, cursor: int) -> tuple[Accounts, int]:
    """Return the next accounts that aren't erased, and the next cursor, which is -1 at the end."""
    tables, accounts = partition.judged.ledger.tables, np.empty(_ACCOUNTS_MAX, np.uint64)
    row = np.array([cursor], np.int64)
    accounts = accounts[
        : core.list_accounts(tables.native, feature_index, row, cursor + _ROWS_MAX, accounts, len(accounts))
    ]
    if partition.judged.erased.end:
        accounts = accounts[partition.judged.erased.offsets_of(accounts) < 0]
    return accounts, row.item() if row.item() < len(tables.grants) else -1
