"""Holds the boundary rules for the core, which `recount.boundary_rules` computes on demand.

The rules are derived from the rest of the ledger, so no checkpoint has them.
"""

from __future__ import annotations

import numpy as np

from tallymark_core.layouts import BoundaryRule, ChainBoundaries, LedgerCounters
from tallymark_store.ledger.storage.arrays import Ints
from tallymark_store.ledger.storage.tables import Tables

RuleRow = tuple[int, int, int, int, int, int]  # the fields of the core's `tm_boundary_rule`


class BoundaryTables:
    """The boundary rules of one ledger: first those of the features, then those of single chains.

    The chains' rules are valid only while the core draws events, so `deactivate` must follow.

    Attributes:
        is_active: whether the core has the features' rules, and may have those of some chains.
        sources: the objects of the ledger from which the features' rules were computed.
        feature_zones: by feature index, where the feature's time zone starts in the core's `zones`.
        default_rules: by feature index, the boundary rule for each version of the default allowance, after
            that version's `DefaultAllowance.rule`.
        irregular_accounts: the accounts with windows that don't follow the calendar.
        kept_count: how many of `Notes.kept_accounts` have been added to `irregular_accounts`.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.sources: tuple[object, ...] = ()
        self.feature_zones: dict[int, int] = {}
        self.default_rules: dict[int, list[tuple[int, RuleRow]]] = {}
        self.irregular_accounts: set[int] = set()
        self.kept_count = 0
        self._rules: Ints = np.zeros((0, BoundaryRule.WORDS), np.int64)
        self._rule_count = self._feature_rule_count = 0
        self._chains: Ints = np.zeros((0, ChainBoundaries.WORDS), np.int64)  # by first grant's row
        self._filled_chains: list[int] = []  # the rows of `_chains` that are set

    def activate(self, tables: Tables) -> None:
        """Tell the core that the features' rules are up to date."""
        self.is_active, tables.counters[LedgerCounters.HAS_BOUNDARY_RULES] = True, 1

    def deactivate(self, tables: Tables) -> None:
        """Drop the rules of all chains, because their grants may change from now on."""
        self.is_active, tables.counters[LedgerCounters.HAS_BOUNDARY_RULES] = False, 0
        if self._filled_chains:
            self._chains[self._filled_chains] = 0
            self._filled_chains, self._rule_count = [], self._feature_rule_count

    def put_feature_rules(self, tables: Tables, rules: list[RuleRow]) -> None:
        """Replace all rules with those of the features."""
        self._rule_count = 0
        _, self._feature_rule_count = self._append_rules(tables, rules)
        tables.set_fields(
            boundary_rules=self._rules, chain_boundaries=self._chains, chain_boundary_count=len(self._chains)
        )

    def put_chain_rules(self, tables: Tables, first: int, rules: list[RuleRow], *, is_whole: bool) -> None:
        """Store the rules of a chain. With `is_whole`, the core ignores the chain's rows and its feature."""
        if first >= len(self._chains):
            self._chains = _copy_with_capacity(self._chains, first + 1)
            tables.set_fields(chain_boundaries=self._chains, chain_boundary_count=len(self._chains))
        self._chains[first] = *self._append_rules(tables, rules), is_whole
        self._filled_chains.append(first)

    def _append_rules(self, tables: Tables, rules: list[RuleRow]) -> tuple[int, int]:
        """Append rules, and return their range."""
        start, self._rule_count = self._rule_count, self._rule_count + len(rules)
        if self._rule_count > len(self._rules):
            self._rules = _copy_with_capacity(self._rules, self._rule_count)
            tables.set_fields(boundary_rules=self._rules)
        if rules:
            self._rules[start : self._rule_count] = rules
        return start, self._rule_count


def _copy_with_capacity(rows: Ints, count: int) -> Ints:
    longer = np.zeros((2 * count, rows.shape[1]), np.int64)
    longer[: len(rows)] = rows
    return longer
