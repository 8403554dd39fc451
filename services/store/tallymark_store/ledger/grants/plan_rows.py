"""Keeps the rows of an account's plan grants in line with its subscriptions.

A change of terms only sets the row's `turns_ns`. The next event renews the row, as at the end of a window.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_core.library import core
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.windows import GrantWindows, PlanState, Window, Windows
from tallymark_store.ledger.notes import Notes, Rollover
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.storage.tables import UNUSED, Tables


def same_rows(before: Sequence[PlanGrant], after: Sequence[PlanGrant]) -> bool:
    """Return whether two lists of grants differ at most in their steps."""
    return [one._replace(steps=[]) for one in before] == [one._replace(steps=[]) for one in after]


def keeps_row(before: PlanGrant, after: PlanGrant) -> bool:
    """Return whether a changed grant keeps its row, and so its usage, until the recount."""
    return _row_of(before) == _row_of(after)


def _row_of(grant: PlanGrant) -> tuple[object, ...]:
    """Return what a grant's row can't change without a new first window."""
    return *grant[:4], tuple(grant.cycles), grant.fixed_term, grant.resumes, grant.is_trial


class PlanRows:
    """Changes the rows of one account and feature for the record at an offset."""

    def __init__(self, tables: Tables, notes: Notes, account: int, place: int, offset: int) -> None:
        self._tables = tables
        self._notes = notes
        self._account, self._place, self._offset = account, place, offset

    def write(self, row: int, windows: GrantWindows, found: Windows) -> None:
        """Write the windows of any grant into its row, and what a plan grant has besides."""
        grant, state = self._tables.save_grant(self._offset, row), found.present.plan
        windows.write(grant, found)
        if state is None:
            return
        key = int(grant["offset"])
        grant["amount"], grant["overage_max"], grant["turns_ns"] = (
            found.present.amount,
            state.overage_max,
            state.turns_ns,
        )
        if state.carried != self._notes.carried(self._account, self._place, key):
            self._notes.add(Rollover(self._offset, self._account, self._place, key, state.carried))
        first = core.first_grant(self._tables.native, self._account, self._place)
        if state.changed_ns > self._tables.side_row(first)["changed_ns"]:
            self._tables.save_grant(self._offset, first)["changed_ns"] = state.changed_ns

    def follow(
        self, before: Sequence[PlanGrant], after: Sequence[PlanGrant], from_ns: int, windows: GrantWindows
    ) -> None:
        """Replace the grants of one group, which are the same before an instant."""
        tables = self._tables
        chain, keys = list(tables.chain(self._account, self._place)), tables.grants["offset"]
        rows = {keys.item(row): row for row in chain}
        kept = {*map(_row_of, before)} & {*map(_row_of, after)}
        for grant in before:
            if _row_of(grant) not in kept:
                row = tables.save_grant(self._offset, rows[grant.key])
                row["offset"], row["starts_ns"], row["expires_ns"] = UNUSED, TIME_END_NS, TIME_END_NS
        for grant in after:
            if _row_of(grant) not in kept:
                self._add(grant, windows)
            elif grant.expires_ns >= from_ns:
                row = tables.save_grant(self._offset, rows[grant.key])
                row["expires_ns"], row["turns_ns"] = (
                    grant.expires_ns,
                    min(row["turns_ns"] or from_ns, from_ns),
                )

    def _add(self, grant: PlanGrant, windows: GrantWindows) -> None:
        tables = self._tables
        unused = (
            row for row in tables.chain(self._account, self._place) if tables.grants[row]["offset"] == UNUSED
        )
        if (number := next(unused, None)) is None:
            number = core.add_default(tables.ready(), self._account, self._place, self._offset)
        row = tables.save_grant(self._offset, number)
        row["offset"], row["every"], row["terms"] = grant.key, grant.every, grant.is_trial
        row["starts_ns"], row["expires_ns"] = grant.starts_ns, grant.expires_ns
        # An empty window: the first use begins the first one.
        empty = Window(Period(grant.starts_ns, grant.starts_ns), 0, plan=PlanState((), 0, 0, 0))
        self.write(number, windows, Windows(empty))
