"""Finds the events that a leader rejects while memory is nearly full: new accounts and new values.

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

from tallymark_core.library import core
from tallymark_protocol.chunks.payload import C_EVENTS
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers
from tallymark_protocol.definitions.loads import MARK_DIGITS, part_prefix
from tallymark_protocol.metric_kinds import AUDIT_CODE, MetricKind, kind_of
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import Fold, SchemaTable
from tallymark_store.partition.prepared import Bytes, Ints

Accounts = npt.NDArray[np.uint64]
Mask = npt.NDArray[np.bool_]


class Refused(enum.Flag):
    """The kinds of new data that a store refuses while its memory is nearly full."""

    ACCOUNTS_AND_VALUES = enum.auto()  # new accounts, and new values of dimensions
    COMBINATIONS = enum.auto()  # new combinations of known, undeclared values of dimensions
    SET_VALUES = enum.auto()


NOTHING: Final = Refused(0)
_KINDS_ADDING_ACCOUNTS: Final = frozenset({MetricKind.USAGE, MetricKind.PART, MetricKind.GRANTS})


class Restrictions:
    """The memory restrictions that this store applies to one partition while it leads it.

    Args:
        refused: the kinds of new data that are refused.
        since: the log's end when the restrictions began.
    """

    def __init__(self, refused: Refused, since: int) -> None:
        self.refused = refused
        self._since = since
        self._accounts: Accounts | None = None  # the known accounts, ascending; None until `use_accounts`
        self._admitted: list[Accounts] = []  # accounts whose events were accepted before `use_accounts`
        self._changes = -1  # the `SchemaTable.changes` from which the next three arrays were computed
        # These arrays are indexed by slot, and their last entry is for unknown metrics. `_has_accounts` says
        # whether the metric's events can add accounts. `_value_slots` has the slot if the events can add
        # values, else -1. `_parents` has, for a load, the slot of the metric that it belongs to, else -1.
        self._has_accounts: Mask = np.zeros(1, np.bool_)
        self._value_slots: Ints = np.full(1, -1)
        self._parents: Ints = np.full(1, -1)

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory that the known accounts take."""
        return 0 if self._accounts is None else self._accounts.nbytes

    # ------------------------------------------------------------ accounts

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
            self._accounts = sorted_distinct(self._accounts, accounts[is_new])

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

    # ------------------------------------------------------------ events

    def refused_events(
        self,
        fold: Fold,
        schemas: SchemaTable,
        payload: tuple[Bytes, Ints],
        slots: Ints,
        derived: Sequence[tuple[int, str]],
        append_ns: int,
    ) -> Mask:
        """Return a mask of a validated payload's events that would add an account or a refused value.

        Args:
            fold: the partition's fold, which has the known values.
            schemas: the judge's schemas.
            payload: the payload's bytes and columns.
            slots: the slots of its metrics.
            derived: pairs of an index in its metric table and the code of a derived metric.
            append_ns: the record's append time.
        """
        data, columns = payload
        self._refresh_slot_arrays(schemas)
        refused = self._has_accounts[slots][metric_numbers(data, columns)]
        refused[refused] = self._refused_account_mask(account_numbers(data, columns)[refused])
        if fold.applied < self._since:
            return refused  # the fold doesn't have all stored values yet, so none can be called new

        def new_value_mask(checked_slots: Ints) -> Mask:
            is_new = np.zeros(int(columns[C_EVENTS]), np.bool_)
            core.find_new_values(
                data,
                columns,
                checked_slots,
                append_ns,
                fold.schemas.arrays.native,
                fold.dimensions.arrays.native,
                fold.state.arrays.native,
                Refused.COMBINATIONS in self.refused,
                Refused.SET_VALUES in self.refused,
                is_new,
            )
            return is_new

        # A load has its own table of values. A value is new only if neither the load nor its metric has it.
        value_slots, parents = self._value_slots[slots], self._parents[slots]
        parents[value_slots < 0] = -1
        is_new = new_value_mask(np.where(value_slots < fold.schemas.count, value_slots, parents))
        if (parents >= 0).any():
            is_new &= new_value_mask(np.where(parents >= 0, parents, value_slots))
        for metric_index, code in derived:
            is_new |= new_value_mask(
                np.where(np.arange(len(slots)) == metric_index, schemas.slot_of(code), -1)
            )
        return refused | is_new

    def _refresh_slot_arrays(self, schemas: SchemaTable) -> None:
        if self._changes == schemas.changes:
            return
        self._changes = schemas.changes
        codes = [schemas.record(slot).schema.code for slot in range(schemas.count)]
        parents = {part_prefix(code): schemas.slot_of(code) for code in codes}
        voids = schemas.voids_slots
        of_accounts = [kind_of(code) in _KINDS_ADDING_ACCOUNTS and code != AUDIT_CODE for code in codes]
        self._has_accounts = np.array([*of_accounts, False])
        self._value_slots = np.array(
            [*(-1 if slot in voids or not one else slot for slot, one in enumerate(of_accounts)), -1]
        )
        self._parents = np.array([*(parents.get(code[:-MARK_DIGITS], -1) for code in codes), -1])
