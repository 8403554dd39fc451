"""Frees the entries of erased accounts' sets.

An erased account gets no more events, and a set's cell has its size. Nothing reads the entries again, so each
replica drops those in memory when it likes, and digests leave them out. Entries in files stay there.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tallymark_core.library import core
from tallymark_store.fold.erased_accounts import NOBODY, Erased
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.rules import V15_ERASED_SETS
from tallymark_store.fold.state import HELD

_ENTRIES_AT_ONCE: Final = 1 << 15


def without_entries(fold: Fold) -> Erased:
    """Return the erased accounts whose sets may lack their entries."""
    return fold.erased if fold.rules.version >= V15_ERASED_SETS else NOBODY


def drop_entries(fold: Fold) -> Iterator[None]:
    """Drop the entries, yielding before each step. No spill may be under way."""
    accounts = without_entries(fold).accounts
    for first in range(0, fold.state.member_rows if len(accounts) else 0, _ENTRIES_AT_ONCE):
        yield
        assert not fold.state.held, HELD
        end = first + _ENTRIES_AT_ONCE
        core.drop_set_entries_of(fold.state.arrays.native, first, end, accounts, len(accounts))
        fold.state.member_index.check()
