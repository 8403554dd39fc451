"""Lets the usage that settles a reservation draw on reserved windows that have ended since (ADR 35).

Each window that was in force when the reservation was made, and has ended since, covers as much of the
settled usage as it had left at its end. The rest draws on the grants at the usage's event time. All of the
usage counts in the month of its event time, so no earlier bill changes.

Such a settlement adds a `LateSettlement` note, and the instant of its usage becomes an interval of its own. A
void or a correction of the usage changes the cost of that interval, which limits how much the note draws.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import Counter as Sums
from collections import defaultdict
from collections.abc import Iterable, Sequence

from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_store.ledger.features.versions import OWN_EVENTS
from tallymark_store.ledger.notes import LateSettlement
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.grant_order import DrawableWindow, GrantOrder
from tallymark_store.ledger.recount.replay_state import ReplayGrant
from tallymark_store.ledger.storage.usage_rows import UsageRow


def ended_windows(grants: AccountGrants, made_ns: int, used_ns: int) -> dict[int, list[DrawableWindow]]:
    """Return the windows that were in force at `made_ns` and had ended by `used_ns`, grouped by their end.

    Lowering a window's amount also counts as ending it.
    """
    changes = grants.instants[bisect_right(grants.instants, made_ns) : bisect_right(grants.instants, used_ns)]
    found: defaultdict[int, list[DrawableWindow]] = defaultdict(list)
    for grant in grants.in_force(made_ns):
        counter = grants.counter(grant, made_ns)
        ends = (
            one for one in changes if one < counter.end_ns and _window_ends_at(grants, (grant, counter), one)
        )
        if (end_ns := next(ends, counter.end_ns)) <= used_ns:
            found[end_ns].append((grant, counter))
    return found


def _window_ends_at(grants: AccountGrants, window: DrawableWindow, time_ns: int) -> bool:
    grant, counter = window
    if all(one is not grant for one in grants.in_force(time_ns)) or not grants.has_reset_rule_at(
        grant, time_ns
    ):
        return True
    before, after = grant.amount_in(counter, time_ns - 1), grant.amount_in(counter, time_ns)
    return after != UNLIMITED and (before == UNLIMITED or after < before)


class ReservedUsage:
    """Draws the settlements of one account and feature from ended windows, during a replay.

    The `pending` settlements are hypothetical, and have no usage rows.
    """

    def __init__(
        self,
        notes: Sequence[LateSettlement],
        pending: Sequence[LateSettlement],
        rows: Iterable[UsageRow],
        grants: AccountGrants,
        order: GrantOrder,
    ) -> None:
        self._grants, self._order = grants, order
        notes = [*notes, *pending]
        self._instants = [note.used_ns for note in notes]
        self._amounts = [note.amount for note in notes]  # by note, the amount that no window has covered yet
        # By the event time of the usage, the cost that no window has covered yet.
        self._costs: Sums[int] = Sums()
        for note in pending:
            self._costs[note.used_ns] += note.amount
        instants = {note.used_ns for note in notes}
        for row in rows if notes else ():
            if row.source == OWN_EVENTS and row.start_ns in instants:
                self._costs[row.start_ns] += row.cost
        # By the event time of the usage, how much each grant has covered.
        self._covered: defaultdict[int, list[tuple[ReplayGrant, int]]] = defaultdict(list)
        # A heap of upcoming instants at which a reservation begins (True) or its windows end (False). Each
        # entry has the instant, that flag, the event time of the usage, and the index of the note.
        self._due = sorted((note.made_ns, True, note.used_ns, number) for number, note in enumerate(notes))
        self._ended: dict[int, dict[int, list[DrawableWindow]]] = {}  # `ended_windows` by note index

    def draw_until(self, time_ns: int) -> None:
        """Draw the settlements from the windows that end by `time_ns`.

        The replay must have drawn all earlier usage, and no later usage.
        """
        while self._due and self._due[0][0] <= time_ns:
            due_ns, begins, used_ns, number = heapq.heappop(self._due)
            if begins:
                self._ended[number] = ended_windows(self._grants, due_ns, used_ns)
                for end_ns in self._ended[number]:
                    heapq.heappush(self._due, (end_ns, False, used_ns, number))
            elif (cost := min(self._amounts[number], self._costs[used_ns])) > 0:
                for grant, portion in self._order.draw(self._ended[number][due_ns], due_ns - 1, cost):
                    self._amounts[number] -= portion
                    self._costs[used_ns] -= portion
                    self._covered[used_ns].append((grant, portion))

    def has_drawn_across(self, time_ns: int) -> bool:
        """Return whether usage from `time_ns` on may have drawn on a window that ended before `time_ns`."""
        return any(
            used_ns >= time_ns and min(self._ended.get(number, ()), default=time_ns) < time_ns
            for number, used_ns in enumerate(self._instants)
        )

    def drawn_ahead(self, grant: ReplayGrant, time_ns: int) -> int:
        """Return how much a grant has covered of usage from `time_ns` on, which the replay hasn't reached."""
        ahead = (own for used_ns, own in self._covered.items() if used_ns >= time_ns)
        return sum(portion for own in ahead for one, portion in own if one is grant)

    def pop_covered_usage(self, time_ns: int) -> list[tuple[ReplayGrant, int]]:
        """Remove and return how much each ended window has covered of the usage at `time_ns`."""
        return self._covered.pop(time_ns, [])
