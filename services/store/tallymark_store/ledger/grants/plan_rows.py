"""Keeps the rows of an account's plan grants in line with its subscriptions.

A change of a grant's allowance only sets the row's "turns_ns" to the time of the change. The first event
after that time renews the row, as it does after the end of a window.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_core.library import core
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.windows import GrantWindows, PlanState, Window, Windows
from tallymark_store.ledger.notes import Notes, Rollover
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.storage.tables import UNUSED_OFFSET, Tables


def differ_only_in_steps(before: Sequence[PlanGrant], after: Sequence[PlanGrant]) -> bool:
    """Return whether two lists of plan grants differ in nothing but their steps."""
    return [one._replace(steps=[]) for one in before] == [one._replace(steps=[]) for one in after]


def keeps_grant_row(before: PlanGrant, after: PlanGrant) -> bool:
    """Return whether a changed plan grant keeps its row. If not, it shows no usage until the recount."""
    return _row_identity(before) == _row_identity(after)


def _row_identity(grant: PlanGrant) -> tuple[object, ...]:
    """Return the fields of a plan grant that can't change unless its row starts over, with no usage."""
    return *grant[:4], tuple(grant.cycles), grant.fixed_term, grant.resumes, grant.is_trial


class PlanRows:
    """Changes the rows of one account and feature for the record at an offset."""

    def __init__(self, tables: Tables, notes: Notes, account: int, feature_index: int, offset: int) -> None:
        self._tables = tables
        self._notes = notes
        self._account, self._feature_index, self._offset = account, feature_index, offset

    def write(self, row: int, windows: GrantWindows, found: Windows) -> None:
        """Write a grant's windows into its row, and for a plan grant also the amount and the `PlanState`."""
        grant, state = self._tables.save_grant(self._offset, row), found.present.plan
        windows.write(grant, found)
        if state is None:
            return
        key = int(grant["offset"])
        grant["amount"] = found.present.amount
        grant["overage_max"] = state.overage_max
        grant["turns_ns"] = state.turns_ns
        if state.carried != self._notes.carried(self._account, self._feature_index, key):
            self._notes.add(Rollover(self._offset, self._account, self._feature_index, key, state.carried))
        first = core.first_grant(self._tables.native, self._account, self._feature_index)
        if state.changed_ns > self._tables.side_row(first)["changed_ns"]:
            self._tables.save_grant(self._offset, first)["changed_ns"] = state.changed_ns

    def replace_plan_grants(
        self, before: Sequence[PlanGrant], after: Sequence[PlanGrant], from_ns: int, windows: GrantWindows
    ) -> None:
        """Replace the plan grants of one group of plans. `before` and `after` agree up to `from_ns`."""
        tables = self._tables
        chain, keys = list(tables.chain(self._account, self._feature_index)), tables.grants["offset"]
        rows = {keys.item(row): row for row in chain}
        kept = {*map(_row_identity, before)} & {*map(_row_identity, after)}
        for grant in before:
            if _row_identity(grant) not in kept:
                row = tables.save_grant(self._offset, rows[grant.key])
                row["offset"], row["starts_ns"], row["expires_ns"] = UNUSED_OFFSET, TIME_END_NS, TIME_END_NS
        for grant in after:
            if _row_identity(grant) not in kept:
                self._add_row(grant, windows)
            elif grant.expires_ns >= from_ns:
                row = tables.save_grant(self._offset, rows[grant.key])
                row["expires_ns"] = grant.expires_ns
                row["turns_ns"] = min(row["turns_ns"] or from_ns, from_ns)

    def _add_row(self, grant: PlanGrant, windows: GrantWindows) -> None:
        tables = self._tables
        unused = (
            row
            for row in tables.chain(self._account, self._feature_index)
            if tables.grants[row]["offset"] == UNUSED_OFFSET
        )
        if (number := next(unused, None)) is None:
            number = core.add_default_allowance(
                tables.with_capacity(), self._account, self._feature_index, self._offset
            )
        row = tables.save_grant(self._offset, number)
        row["offset"], row["every"], row["terms"] = grant.key, grant.every, grant.is_trial
        row["starts_ns"], row["expires_ns"] = grant.starts_ns, grant.expires_ns
        # The row starts with an empty window, so that its first use renews it.
        empty = Window(Period(grant.starts_ns, grant.starts_ns), 0, plan=PlanState((), 0, 0, 0))
        self.write(number, windows, Windows(empty))
