"""Keeps an account's debt during a replay: how it arises, who pays it, and how it moves (ADR 60).

Acme buys 10 and uses 13, so it owes 3. Its next one-time grant pays the 3 at its start, and has 7 left. If a
refund lowers that grant to 1, Acme owes 2 again.

Debt arises only when no credits are left. It can therefore be paid only at a **payment instant**: when a
one-time grant starts or changes, or when a join moves debt.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter as Sums
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.definitions.debt_moves import BACK_SUFFIX
from tallymark_protocol.definitions.features import EVERY_ADDED, UNLIMITED
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.notes import DebtMove, Notes
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.grant_order import DrawableWindow, GrantOrder
from tallymark_store.ledger.recount.replay_state import ReplayGrant, has_trial
from tallymark_store.ledger.storage.starting_points import (
    SavedDebt,
    StartingPoint,
    pack_int128,
    unpack_int128,
)

ONE_TIME: Final = frozenset({0, EVERY_ADDED})  # the values of `every` of the grants that pay debt
WRITE_OFF: Final = "erased"  # the name of the move by which an erasure writes debt off: nobody receives it
_OWN: Final = ""  # the origin of the debt that the account's own usage has caused


class DebtReplay:
    """The debt of one account and feature. Its methods take instants in rising order.

    The **origin** of a debt is the name of the move that has brought it, so that a separation can return it.

    Attributes:
        instants: the sorted payment instants, including those in the future.
        moved: by name, the outgoing moves whose amounts differ from their notes.
    """

    def __init__(self, grants: AccountGrants, order: GrantOrder, notes: Notes) -> None:
        self._grants, self._order, self._notes = grants, order, notes
        moves = [one.time_ns for one in grants.debt_moves]
        since_ns = min([*grants.debt_switches, *moves], default=TIME_END_NS)
        self._changed: dict[int, list[ReplayGrant]] = {time_ns: [] for time_ns in moves}  # by payment instant
        for grant in grants.all if since_ns < TIME_END_NS else ():
            for time_ns in {grant.starts_ns, *(until_ns for until_ns, _ in grant.terms)}:
                if grant.every in ONE_TIME and since_ns <= time_ns < TIME_END_NS:
                    self._changed.setdefault(time_ns, []).append(grant)
        self.instants = sorted(self._changed)
        self.moved: dict[str, int] = {}
        self._done = 0  # how many of the instants the replay has passed
        self._owed: list[tuple[str, int]] = []  # the open debts as origin and amount, the oldest first
        self._payments: Sums[tuple[int, str]] = Sums()  # by the paying grant's offset and the debt's origin
        # By a grant's offset and the start of a window, the part of the window's overage that is open debt.
        self._in_windows: Sums[tuple[int, int]] = Sums()

    @property
    def owed(self) -> int:
        """The open debt."""
        return sum(amount for _, amount in self._owed)

    def incur(
        self, excess: int, time_ns: int, in_force: Sequence[ReplayGrant], window: DrawableWindow | None
    ) -> int:
        """Return how much of some overage that isn't payable becomes debt. `window` has that overage.

        The core's `incur_debt` has the same rule.
        """
        is_carried = bisect_right(self._grants.debt_switches, time_ns) % 2
        if not is_carried or has_trial(in_force):
            return 0
        self._owe(_OWN, excess, window)
        return excess

    def pass_instants(self, until_ns: int) -> Iterator[int]:
        """Yield the next payment instants up to and including `until_ns`. Call `pay_at` for each."""
        while self._done < len(self.instants) and self.instants[self._done] <= until_ns:
            self._done += 1
            yield self.instants[self._done - 1]

    def due_max(self, time_ns: int) -> int:
        """Return an upper bound of what `pay_at` draws: the open debt, and what may reopen or move in."""
        reopened = sum(counter.used for grant in self._changed[time_ns] for counter in grant.counters)
        moved = sum(one.amount for one in self._grants.debt_moves if one.time_ns == time_ns)
        return self.owed + reopened + moved

    def pay_at(self, time_ns: int) -> int:
        """Reopen, move and pay debt at a payment instant. Return what is paid, less what is reopened."""
        paid = -sum(self._reopen(grant, time_ns) for grant in self._changed[time_ns])
        for move in self._grants.debt_moves:
            if move.time_ns == time_ns:
                paid += self._pay(time_ns)
                self._move(move)
        paid += self._pay(time_ns)
        self._lower_overage(time_ns)
        return paid

    def _owe(self, origin: str, amount: int, window: DrawableWindow | None = None) -> None:
        if amount and window is not None:
            self._in_windows[window[0].offset, window[1].start_ns] += amount
        if self._owed and self._owed[-1][0] == origin:
            amount += self._owed.pop()[1]
        if amount:
            self._owed.append((origin, amount))

    def _pay(self, time_ns: int) -> int:
        """Pay the oldest debt from the credits in force, in the order in which usage draws on them."""
        windows = [
            (grant, self._grants.counter(grant, time_ns))
            for grant in (self._grants.in_force(time_ns) if self._owed else ())
            if grant.every in ONE_TIME and grant.terms_at(time_ns).amount != UNLIMITED
        ]
        paid = 0
        while windows and self._owed:
            origin, rest = self._owed.pop(0)
            for grant, portion in self._order.draw(windows, time_ns, rest):
                if portion:
                    self._payments[grant.offset, origin] += portion
                    paid, rest = paid + portion, rest - portion
            if rest:
                self._owed.insert(0, (origin, rest))
                break
        return paid

    def _reopen(self, grant: ReplayGrant, time_ns: int) -> int:
        """Take back a grant's payments as far as its amount is below what it has covered. Return how much."""
        amount = grant.terms_at(time_ns).amount
        origins = sorted(origin for offset, origin in self._payments if offset == grant.offset)
        if not origins or amount == UNLIMITED or self.has_moved(grant, time_ns):
            return 0
        counter, reopened = self._grants.counter(grant, time_ns), 0
        for origin in origins:
            portion = min(self._payments[grant.offset, origin], max(counter.used - amount, 0))
            self._payments[grant.offset, origin] -= portion
            counter.used -= portion
            counter.beyond += portion
            self._owe(origin, portion, (grant, counter))
            reopened += portion
        return reopened

    def has_moved(self, grant: ReplayGrant, time_ns: int) -> bool:
        """Return whether a join has set a grant's amount to 0 by `time_ns`, which is no refund."""
        return self._moved_ns.get(grant.offset, TIME_END_NS + 1) <= time_ns

    @cached_property
    def _moved_ns(self) -> dict[int, int]:
        """By a grant's offset, when a join first moved it."""
        moves = self._notes.terms_at_moves(self._grants.account, self._grants.feature_index)
        return {grant: terms.until_ns for grant, terms in moves.items()}

    def _move(self, move: DebtMove) -> None:
        """Receive debt or hand it over: a join takes all debt, a separation only what its join brought."""
        if not move.is_outgoing:
            self._owe(move.name, move.amount)
            return
        owed, self._owed, moved = self._owed, [], 0
        for origin, amount in owed:
            leaves = not move.name.endswith(BACK_SUFFIX) or move.name == origin + BACK_SUFFIX
            portion = min(amount, limits.VALUE_MAX - moved) if leaves else 0
            self._owe(origin, amount - portion)
            moved += portion
        if moved != move.amount:
            self.moved[move.name] = moved

    def _lower_overage(self, time_ns: int) -> None:
        """Take debt that is no longer open out of the running windows' overage.

        The paying grant counts it as used, so an entitlement's `total_used` would have it twice.
        """
        unpaid, running = self.owed, self._running_windows(time_ns)
        for key, (_, counter) in reversed(running.items()):
            stays = min(self._in_windows[key], unpaid)
            counter.beyond -= min(self._in_windows[key] - stays, counter.beyond)
            self._in_windows[key], unpaid = stays, unpaid - stays
        self._in_windows = +Sums({key: self._in_windows[key] for key in running})

    def _running_windows(self, time_ns: int) -> dict[tuple[int, int], DrawableWindow]:
        """Return the windows of `_in_windows` that haven't ended, in the same order."""
        offsets = {offset for offset, _ in self._in_windows}
        found = {
            (grant.offset, counter.start_ns): (grant, counter)
            for grant in (self._grants.all if offsets else ())
            if grant.offset in offsets
            for counter in grant.counters
            if time_ns < counter.end_ns
        }
        return {key: found[key] for key in self._in_windows if key in found}

    # ------------------------------------------------------------ starting points

    def to_save(self, time_ns: int) -> SavedDebt | None:
        """Return what a starting point at `time_ns` must save."""
        if not self._owed and not self._payments:
            return None
        return SavedDebt(
            [(origin, pack_int128(amount)) for origin, amount in self._owed],
            sorted(self._payments.items()),
            [(key, pack_int128(self._in_windows[key])) for key in self._running_windows(time_ns)],
        )

    def restore(self, point: StartingPoint) -> None:
        """Reset the debt to a starting point."""
        saved = point.debt or SavedDebt()
        self._done = bisect_left(self.instants, point.time_ns)
        self._owed = [(origin, unpack_int128(amount)) for origin, amount in saved.owed]
        self._payments = Sums(dict(saved.payments))
        self._in_windows = Sums({key: unpack_int128(amount) for key, amount in saved.in_windows})
