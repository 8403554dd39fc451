"""The `account_name` column of archive files: the names known to the partition when it writes a file.

A merge looks the names up again, so a forgotten name disappears when the files that contain it are replaced.
Only partitions that have names write the column; every store in such a cluster can read it.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from tallymark_store.archive.lazy_arrow import pa, pc
from tallymark_store.partition.account_names import Table

NAME_COLUMN: Final = "account_name"


def name_field() -> pa.Field:
    """Return the Arrow field of the `account_name` column."""
    return pa.field(NAME_COLUMN, pa.dictionary(pa.int32(), pa.string()))


class AccountNameLookup:
    """A partition's account names, for vectorized lookups. Any thread may use the object.

    Args:
        table: the names. It must not be empty.
    """

    def __init__(self, table: Table) -> None:
        self._numbers = table.numbers
        self._starts: npt.NDArray[np.int64] = np.concatenate((np.zeros(1, np.int64), table.ends))
        self._texts = table.texts

    def names_column(self, accounts: npt.NDArray[np.uint64]) -> pa.DictionaryArray:
        """Return the name of each row's account, or NULL if the account has none.

        An account's rows must be adjacent.
        """
        changes = np.flatnonzero(accounts[1:] != accounts[:-1]) + 1
        heads = np.concatenate((np.zeros(min(len(accounts), 1), np.int64), changes))
        own = accounts[heads]
        indexes = np.minimum(self._numbers.searchsorted(own), len(self._numbers) - 1)
        # A forgotten name leaves a tombstone, which begins with a zero byte.
        first_bytes = np.frombuffer(self._texts, np.uint8)[self._starts[indexes]]
        is_named = (self._numbers[indexes] == own) & (first_bytes != 0)
        words, word_of = np.unique(indexes[is_named], return_inverse=True)
        word: npt.NDArray[np.int32] = np.full(len(heads), -1, np.int32)
        word[is_named] = word_of
        rows = np.repeat(word, np.diff(heads, append=len(accounts)))
        return pa.DictionaryArray.from_arrays(pa.array(rows, mask=rows < 0), self._names_at(words))

    def _names_at(self, indexes: npt.NDArray[Any]) -> pa.Array:
        buffers = [None, pa.py_buffer(self._starts), pa.py_buffer(self._texts)]
        every = pa.Array.from_buffers(pa.large_binary(), len(self._numbers), buffers)
        return pc.take(every, pa.array(indexes)).cast(pa.large_string()).cast(pa.string())
