"""Finds the new accounts that a leader rejects while memory is nearly full. For values, see `new_values`.

The store decides when a partition is restricted (`capacity.rules`). The verdicts are in the log like all
others, so the replicas agree whatever their own memory is. Where the leader can't tell yet whether something
is new, it accepts the event.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers
from tallymark_protocol.metric_kinds import AUDIT_CODE, MetricKind, kind_of
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import SchemaTable
from tallymark_store.partition.prepared import Bytes, Ints

Accounts = npt.NDArray[np.uint64]
Mask = npt.NDArray[np.bool_]


class Refused(enum.Flag):
    """The kinds of new data that a store refuses while its memory is nearly full."""

    ACCOUNTS_AND_VALUES = enum.auto()  # new accounts, and new values of dimensions
    COMBINATIONS = enum.auto()  # new combinations of known, undeclared values of dimensions
    SET_VALUES = enum.auto()
    PAYERS = enum.auto()  # the reserve is gone, so paying accounts are refused like the others


NOTHING: Final = Refused(0)
_KINDS_ADDING_ACCOUNTS: Final = frozenset({MetricKind.USAGE, MetricKind.PART, MetricKind.GRANTS})


def holds_usage(code: str) -> bool:
    """Return whether a metric's events come from callers, and so can add accounts and values."""
    return kind_of(code) in _KINDS_ADDING_ACCOUNTS and code != AUDIT_CODE


class Restrictions:
    """The accounts to which this store restricts one partition while it leads it.

    Attributes:
        since: the log's end when the restrictions began.
        has_reserve: whether new accounts that pay are accepted.
    """

    def __init__(self, since: int) -> None:
        self.since = since
        self.has_reserve = True
        self._accounts: Accounts | None = None  # the known accounts, ascending; None until `use_accounts`
        self._admitted: list[Accounts] = []  # accounts whose events were accepted before `use_accounts`
        self._changes = -1  # the `SchemaTable.changes` from which `_has_accounts` was computed
        # By slot, whether the metric's events can add accounts. The last entry is for unknown metrics.
        self._has_accounts: Mask = np.zeros(1, np.bool_)

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory that the known accounts take."""
        return 0 if self._accounts is None else self._accounts.nbytes

    @property
    def knows_accounts(self) -> bool:
        """Whether the known accounts are loaded. Until then, events of all accounts are accepted."""
        return self._accounts is not None

    def use_accounts(self, accounts: Accounts) -> None:
        """Set the accounts that the partition had when the restrictions began."""
        self._accounts, self._admitted = sorted_distinct(accounts, *self._admitted), []

    def admit(self, accounts: Accounts) -> None:
        """Add accounts to the known accounts, because events are stored for them."""
        if self._accounts is None:
            self._admitted.append(sorted_distinct(accounts))
        elif (is_new := self._new_account_mask(accounts)).any():
            new = sorted_distinct(accounts[is_new])
            self._accounts = np.insert(self._accounts, self._accounts.searchsorted(new), new)

    def admit_payers(self, accounts: Sequence[int] | Accounts) -> bool:
        """Make accounts that are about to pay known, if the reserve allows it. Return whether it does."""
        if self.has_reserve:
            self.admit(np.array(accounts, np.uint64))
        return self.has_reserve

    def is_new(self, account: int) -> bool:
        """Return whether an account's events would be refused because the account is new."""
        return bool(self._new_account_mask(np.array([account], np.uint64))[0])

    def refuses_account(self, account: int) -> bool:
        """Return whether an account is refused as new. An account that isn't refused becomes known."""
        return bool(self._refused_account_mask(np.array([account], np.uint64))[0])

    def _refused_account_mask(self, accounts: Accounts) -> Mask:
        if self._accounts is None:
            self.admit(accounts)
        return self._new_account_mask(accounts)

    def _new_account_mask(self, accounts: Accounts) -> Mask:
        known = self._accounts
        if known is None or not len(known):
            return np.full(len(accounts), known is not None)
        found: Mask = known.take(known.searchsorted(accounts), mode="clip") != accounts
        return found

    def refused_events(self, schemas: SchemaTable, data: Bytes, columns: Ints, slots: Ints) -> Mask:
        """Return a mask of a validated payload's events that would add an account."""
        if self._changes != schemas.changes:
            self._changes = schemas.changes
            codes = [schemas.record(slot).schema.code for slot in range(schemas.count)]
            self._has_accounts = np.array([*map(holds_usage, codes), False])
        refused = self._has_accounts[slots][metric_numbers(data, columns)]
        refused[refused] = self._refused_account_mask(account_numbers(data, columns)[refused])
        return refused
