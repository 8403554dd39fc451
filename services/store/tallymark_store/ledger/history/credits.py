"""Reads an account's paid credits and its debt at the starts of calendar months, from a replay (ADR 83).

It counts credits only. A query node turns them into money, because it knows where joins have moved them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.messages import Credit, CreditState
from tallymark_protocol.periods.bill_periods import month_number
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.history.queued_replay import QueuedReplayer
from tallymark_store.ledger.notes import AccountSettled
from tallymark_store.ledger.recount.account_grants import AccountGrants
from tallymark_store.ledger.recount.debt import ONE_TIME, WRITE_OFF
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.recount.replay_state import ReplayGrant, WindowCounter
from tallymark_store.ledger.recount.reserved_usage import ReservedUsage
from tallymark_store.ledger.recount.shedding import ReplayRange, range_after_loss, replay_ranges
from tallymark_store.ledger.recount.unmoved_amounts import Amounts, missed_amounts
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.marks import UNMARKED

_DELETED: Final = "retention has deleted the usage of this month"
_LOST: Final = "a file with the usage of this or a later month is lost"
_UNSPLIT: Final = "an earlier release has counted the usage around this month's start or end as one sum"
_UNDATED: Final = "an earlier release has moved paid credits in a join, and hasn't kept when"


class MonthlyCredits(NamedTuple):
    """The fields of `AccountCredits` that a replay finds."""

    credits: list[Credit] = []  # noqa: RUF012
    debts: dict[int, tuple[int, int]] = {}  # noqa: RUF012
    unknown: dict[int, str] = {}  # noqa: RUF012


def replayed_credits(
    ended: EndedMonths,
    account: int,
    feature_index: int,
    names: Mapping[int, str],
    starts: Mapping[int, int],
    deleted_ns: int,
) -> MonthlyCredits:
    """Return some grants and the debt at the starts of months, by today's facts. Raises FileDamagedError.

    Args:
        ended: the ledger, in which the feature isn't deleted.
        account: the account, which has a chain.
        feature_index: the feature.
        names: by the offset of each wanted grant, its `Credit.name`.
        starts: by month in rising order, its start; for a month that hasn't begun, the instant after now.
        deleted_ns: when the feature was deleted, or TIME_END_NS.
    """
    grants, replay_range, why = AccountGrants(ended.ledger, account, feature_index), None, _DELETED
    first_ns, last_ns = min(starts.values()), max(starts.values())
    if first_ns < grants.shed.point.time_ns:
        # The month after the last one has the settlements that draw on its grants.
        ranges = replay_ranges(ended, grants, Period(first_ns, last_ns + 1))
        try:
            replay_range = next(ranges)._replace(expected_end=None)
        except FileDamagedError as error:
            if not error.is_lost:
                raise
            replay_range, why = range_after_loss(ended, grants), _LOST
    return _CreditReplayer(ended.ledger, grants, names, starts, deleted_ns).run(replay_range, why)


class _Watched(NamedTuple):
    """A one-time grant or a window of a recurring grant, with the states found so far."""

    grant: ReplayGrant
    window: WindowCounter | None
    credit: Credit


def _limited(amount: int) -> int:
    return 0 if amount == UNLIMITED else amount


class _CreditReplayer(QueuedReplayer):
    """A replay that stops at the start of each month. A grant that ends then counts as ended."""

    def __init__(
        self,
        ledger: LedgerState,
        grants: AccountGrants,
        names: Mapping[int, str],
        starts: Mapping[int, int],
        deleted_ns: int,
    ) -> None:
        super().__init__(ledger, grants)
        chain = grants.account, grants.feature_index
        self._names, self._stops = names, sorted(starts.items(), reverse=True)
        self._marks, self._payments = ledger.marks.of(grants.account), ledger.payments.of(grants.account)
        self._returns = ledger.payments.returns(grants.account)
        self._deleted_ns = deleted_ns
        self._settled_ns = min(
            [deleted_ns, *(one.time_ns for one in ledger.notes.of(*chain, AccountSettled))]
        )
        # The amounts without backdated changes, which a moved grant and its successor would both have.
        self._first_amounts = {at: one.amount for at, one in ledger.notes.first_terms(*chain).items()}
        self._moves = ledger.notes.terms_at_moves(*chain)
        wanted = [one for one in grants.all if one.offset in names]
        self._chosen: dict[int, Amounts] = {}  # by grant, the amounts that its terms don't have
        for note in ledger.notes.amounts_after_moves(*chain).values():
            self._chosen.setdefault(note.grant, []).append((note.since_ns, note.amount))
        for grant in (one for one in wanted if one.offset in self._returns):
            self._chosen.setdefault(grant.offset, []).extend(missed_amounts(ledger, *chain, grant))
        self._watched = [self._watch(one, None) for one in wanted if one.every in ONE_TIME]
        # By a recurring grant's position in this list, an instant in its next window.
        self._recurring = [one for one in wanted if one.every not in ONE_TIME]
        self._next_ns = [max(one.starts_ns, self._stops[-1][1] - 1) for one in self._recurring]
        self._debts: dict[int, tuple[int, int]] = {}

    def run(self, replay_range: ReplayRange | None, why_earlier: str) -> MonthlyCredits:
        """Replay up to the last start. `why_earlier` says why the months before the range are unknown."""
        starts, last_ns = dict(self._stops), self._stops[0][1]
        rows = self._rows_before(last_ns, replay_range)
        self._advance_to(last_ns, self._replay_rows(rows))
        opening = self._ledger.versions.recount_starts[self._feature_index]
        known_ns = opening.append_ns if opening.has_opening_balance else 0
        paid_ns = min((one.credit.paid_ns for one in self._watched), default=TIME_END_NS)
        # A move before rules version 13 is noted long after it has set the amount to 0.
        old = [one.grant.offset for one in self._watched if one.grant.starts_ns < self._ledger.terms_ns]
        moves = [self._moves[one] for one in old if one in self._moves]
        noted_ns = max((one.until_ns for one in moves if one.amount == 0), default=0)
        unknown = {}
        for month, time_ns in starts.items():
            if time_ns < self._range.start.time_ns:
                unknown[month] = why_earlier
            elif paid_ns < time_ns and (
                time_ns < known_ns or any(row.cost and row.start_ns < time_ns <= row.last_ns for row in rows)
            ):
                unknown[month] = _UNSPLIT
            elif paid_ns < time_ns <= noted_ns:
                unknown[month] = _UNDATED
        return MonthlyCredits([one.credit for one in self._watched], self._debts, unknown)

    def _advance_to(self, time_ns: int, settled: ReservedUsage) -> None:
        while self._stops and self._stops[-1][1] <= time_ns:
            month, start_ns = self._stops.pop()
            super()._advance_to(start_ns - 1, settled)
            settled.draw_until(start_ns)
            self._note_states(month, start_ns, settled)
        super()._advance_to(time_ns, settled)

    def _note_states(self, month: int, time_ns: int, settled: ReservedUsage) -> None:
        self._watched += self._new_windows(min(time_ns, self._settled_ns))
        for grant, window, credit in self._watched:
            state = self._state(grant, window, credit.first_amount, time_ns)
            if state.rest == "moved":  # a reservation that was open at the move is used when it is settled
                state = state._replace(used=state.used - settled.drawn_ahead(grant, time_ns))
            if not credit.states or credit.states[-1][1] != state:
                credit.states.append((month, state))
        moves = self.grants.debt_moves
        written_off = sum(one.amount for one in moves if one.name == WRITE_OFF and one.time_ns < time_ns)
        owed = min(self._debt.owed, limits.VALUE_MAX - written_off)
        if owed or written_off:
            self._debts[month] = (
                (0, owed + written_off) if self._deleted_ns < time_ns else (owed, written_off)
            )

    def _new_windows(self, until_ns: int) -> Iterator[_Watched]:
        """Yield the windows of recurring grants that are paid for before an instant, each once."""
        for position, grant in enumerate(self._recurring):
            last_ns = max(until_ns - 1, grant.starts_ns if self._paid_ns(grant) < until_ns else 0)
            expires_ns = max(terms.expires_ns for _, terms in grant.terms)
            while (time_ns := self._next_ns[position]) <= min(last_ns, expires_ns - 1):
                window = self.grants.counter(grant, time_ns)
                self._next_ns[position], start_ns = window.end_ns, window.start_ns
                ends = start_ns, window.end_ns - 1
                if any(start_ns < grant.terms_at(min(one, TIME_END_NS - 1)).expires_ns for one in ends):
                    yield self._watch(grant, window)

    def _paid_ns(self, grant: ReplayGrant) -> int:
        paid_ns = self._payments.get(grant.offset, Payment()).paid_ns
        return grant.starts_ns if paid_ns is None else paid_ns

    def _watch(self, grant: ReplayGrant, window: WindowCounter | None) -> _Watched:
        offset, payment = grant.offset, self._payments.get(grant.offset, Payment())
        paid_ns, amount = self._paid_ns(grant), self._first_amounts.get(offset, grant.terms[0][1].amount)
        if window is not None and window.start_ns > grant.starts_ns:
            paid_ns, amount = window.start_ns, grant.terms_at(window.start_ns).amount
        credit = Credit(
            offset,
            _limited(amount),
            is_paid=self._marks.get(offset, UNMARKED).is_paid,
            is_recurring=window is not None,
            is_moved=offset in self._moves,
            paid_month=month_number(paid_ns, self._ledger.features[self._feature_index].zone),
            paid_ns=paid_ns,
            price=payment.price,
            currency=payment.currency,
            states=[],
            name=self._names[offset],
        )
        return _Watched(grant, window, credit)

    def _state(
        self, grant: ReplayGrant, window: WindowCounter | None, first_amount: int, time_ns: int
    ) -> CreditState:
        """Return a credit's state before an instant."""
        offset = grant.offset
        moved_ns = self._moves[offset].until_ns if offset in self._moves else TIME_END_NS
        # Money that goes back within a second applies from the end of that second, which may end the month.
        returns = [one for one in self._returns.get(offset, ()) if one[0] <= time_ns]
        until_ns = time_ns + any(returned_ns == time_ns for returned_ns, _ in returns)
        since_ns, end_ns = (0, TIME_END_NS) if window is None else (window.start_ns, window.end_ns)
        steps = _amounts(grant, since_ns, min(until_ns, end_ns, moved_ns))
        chosen = [one for one in self._chosen.get(offset, ()) if one[0] < until_ns]
        most = max([first_amount, *(amount for _, amount in (*steps, *chosen))])
        amount = self._moves[offset].amount if moved_ns < time_ns else steps[-1][1]
        counters: Sequence[WindowCounter] = grant.counters if window is None else [window]
        changed = [at for at, one in (*steps[1:], *chosen) if one != most]
        return CreditState(
            most if amount == UNLIMITED else amount,
            most,
            min(sum(one.used for one in counters), limits.VALUE_MAX),
            "moved" if moved_ns < time_ns else self._fate(grant, end_ns, time_ns),
            None if not chosen or chosen[-1][1] == UNLIMITED else chosen[-1],
            returns[-1][1] if returns else None,
            min(returns[-1][0], time_ns - 1) if returns else max(changed, default=0),
            steps[-1][0],
            min({most, amount, *(one for _, one in chosen)} - {UNLIMITED}, default=0),
        )

    def _fate(
        self, grant: ReplayGrant, end_ns: int, time_ns: int
    ) -> Literal["left", "expired", "written_off"]:
        until_ns = min(time_ns, self._settled_ns)
        if min(end_ns, grant.terms_at(until_ns - 1).expires_ns) <= until_ns:
            return "expired"
        return "written_off" if until_ns < time_ns else "left"


def _amounts(grant: ReplayGrant, since_ns: int, until_ns: int) -> Amounts:
    """Return each amount that a grant had from an instant until another, after its start. There is one."""
    found, start_ns = Amounts(), 0
    for end_ns, terms in grant.terms:
        if (start_ns < until_ns and since_ns < end_ns) and (not found or found[-1][1] != terms.amount):
            found.append((start_ns, terms.amount))
        start_ns = end_ns
    return found or [(0, grant.terms_at(until_ns - 1).amount)]
