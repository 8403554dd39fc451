"""Notes: history about an account's feature that a recount needs, and that the rows of grants don't keep.

Each note has the offset of the log record that added it, so the notes of uncommitted records come last. A
note about a month leaves memory when the month is shed (ADR 50).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_store.ledger.rules.rollover import Carried


class _Note(msgspec.Struct, frozen=True, array_like=True, gc=False):
    offset: int  # the offset of the log record that added the note
    account: int
    feature_index: int


class FormerTerms(_Note, frozen=True, tag="terms"):
    """The amount, overage limit and expiry that a grant had until it was changed at `until_ns`."""

    grant: int  # the offset of the event that created the grant
    until_ns: int
    amount: int
    overage_max: int
    expires_ns: int


class GrantAmountRevised(_Note, frozen=True, tag="revised"):
    """A retroactive change of the amount in a grant's `FormerTerms`."""

    grant: int
    until_ns: int  # the `until_ns` of the last `FormerTerms` that the revision changes
    difference: int
    skipped: int = 0  # the number of the grant's first `FormerTerms` that the revision doesn't change


class AmountBackdated(_Note, frozen=True, tag="backdated"):
    """A change has given a grant an amount for `[since_ns, until_ns)`, whatever its `FormerTerms` say.

    A revision of that amount adds another note with the same `event`, which takes the first one's place.
    """

    grant: int
    event: int  # the offset of the change
    since_ns: int
    until_ns: int  # when the change was stored, or when a join had moved the grant's credits before
    amount: int


class KeptWindow(_Note, frozen=True, tag="window"):
    """A grant's window that the account's first billing day didn't cut short, because it had usage."""

    grant: int  # the offset of the event that created the grant; -1: the default allowance
    start_ns: int
    end_ns: int


class SealedMonth(_Note, frozen=True, tag="sealed"):
    """The usage of a billing month at the time when it was sealed.

    Only a month that a recount has changed after the seal has this note.
    """

    start_ns: int
    included: bytes  # a 128-bit number, as is `over`
    over: bytes
    hard: int


class SealedMonthWithDebt(SealedMonth, frozen=True, tag="sealed_debt"):
    """A `SealedMonth` that had debt or payments. The notes of other months keep the bytes of format 13."""

    debt_incurred: int
    debt_paid: int


class DebtMove(_Note, frozen=True, tag="debt"):
    """A join or a separation has moved debt to or from the account. A new amount replaces the note."""

    time_ns: int
    event: int  # the offset of the move's first event, which orders the moves of one instant
    name: str  # as in `DebtStep`
    is_outgoing: bool
    amount: int = 0  # of an outgoing move, as the last recount has found it
    revision: int = 0  # of an incoming move, that of its last event


class Rollover(_Note, frozen=True, tag="rollover"):
    """The amounts that earlier months have carried into the current window of a plan grant."""

    grant: int  # `PlanGrant.key`
    carried: Carried


class LateSettlement(_Note, frozen=True, tag="settled"):
    """Notes that a reservation was settled after the window that it was reserved from had ended."""

    made_ns: int  # when the reservation was made
    used_ns: int  # the event time of the usage that settled it
    amount: int  # the smaller of the reserved amount and the cost of the usage


class GrantMoved(_Note, frozen=True, tag="moved"):
    """A join has moved what was left of a grant to another account.

    The grant's amount stays 0. A later change gets a `ChangeToForward` note.
    """

    grant: int  # the offset of the event that created the grant


class ChangeToForward(_Note, frozen=True, tag="to_forward"):
    """A change of a moved grant, which a gateway repeats for the grant that has received the credits."""

    grant: int  # the offset of the event that created the grant
    event: int  # the offset of the change


class AmountAfterMove(_Note, frozen=True, tag="after_move"):
    """The amount in a `ChangeToForward`. No draw depends on it, but it tells what a refund has paid back.

    A revision of that amount adds another note with the same `event`, which takes the first one's place.
    """

    grant: int  # the offset of the event that created the grant
    event: int  # the offset of the change
    since_ns: int
    amount: int


class AmountForwarded(_Note, frozen=True, tag="forwarded"):
    """A grant has got a new amount from the grant whose credits it has received.

    A revision changes either the time before this change or the time after it, even if the amount stayed.
    """

    grant: int  # the offset of the event that created the grant
    event: int  # the offset of the change
    former_count: int  # the number of the grant's `FormerTerms`, including those that this change has ended


class AccountSettled(_Note, frozen=True, tag="account_settled"):
    """An erasure has ended the account's grants, and has written its debt off."""

    time_ns: int


class SuspendedAlertState(_Note, frozen=True, tag="suspended"):
    """An account's alert state at the time when a pause or a trial suspended a plan grant."""

    grant: int  # `PlanGrant.key`
    # `percent`, `percent_high`, `left` and `left_low` of the core's `tm_alert_state`.
    alert_state: tuple[int, int, int, int]


class UncheckedMonth(NamedTuple):
    """The takes of one billing month that were served unchecked."""

    first_ns: int  # the event time of the earliest take
    takes: int
    cost: int


class UncheckedTakes(_Note, frozen=True, tag="unchecked"):
    """All of an account's takes that were served unchecked (`unchecked_takes`)."""

    months: list[UncheckedMonth]


class PaceAlerted(_Note, frozen=True, tag="pace"):
    """The last alert that warned an account that it would run out at its pace (`pace_alerts`)."""

    time_ns: int
    granted: int  # the total of the account's one-time grants at that time; a top-up raises it


Note = (
    PaceAlerted
    | SuspendedAlertState
    | GrantMoved
    | UncheckedTakes
    | ChangeToForward
    | AmountForwarded
    | AmountAfterMove
    | AccountSettled
    | LateSettlement
    | FormerTerms
    | GrantAmountRevised
    | AmountBackdated
    | KeptWindow
    | SealedMonth
    | SealedMonthWithDebt
    | DebtMove
    | Rollover
)
MonthNote = SealedMonth | SealedMonthWithDebt | LateSettlement  # is shed with its month


def note_time_ns(note: SealedMonth | LateSettlement) -> int:
    """Return an instant within the billing month to which a note belongs."""
    return note.start_ns if isinstance(note, SealedMonth) else note.used_ns


def revised_amount(amount: int, difference: int) -> int:
    """Return a grant's amount after a revision."""
    return amount if amount == UNLIMITED else min(max(amount + difference, 0), limits.VALUE_MAX)


class Notes:
    """The notes of one ledger.

    Attributes:
        kept_accounts: the account of each `KeptWindow` ever added, even if the note was rolled back.
        debt_move_accounts: likewise the accounts of `DebtMove` notes, by feature index.
        unchecked_accounts: likewise, the accounts of `UncheckedTakes`.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Start empty, or from the output of `encode`. Raises msgspec.DecodeError for other bytes."""
        self._all: list[Note] = []  # in log order; dropped notes stay until `commit` removes them
        # By the `id()` of a dropped note, the offset of the record that dropped it.
        self._dropped: dict[int, int] = {}
        # The undo log of drops: offset, chain, the chain's notes before the drop, and the dropped notes.
        self._drops: deque[tuple[int, tuple[int, int], list[Note], list[Note]]] = deque()
        self.kept_accounts: list[int] = []
        self.debt_move_accounts: dict[int, set[int]] = {}
        self.unchecked_accounts: set[int] = set()
        self._by_chain: dict[tuple[int, int], list[Note]] = {}
        for note in msgspec.msgpack.decode(encoded, type=list[Note]) if encoded else ():
            self.add(note)

    def __len__(self) -> int:
        return len(self._all)

    @property
    def all(self) -> list[Note]:
        """The notes in the order of the log."""
        return [note for note in self._all if id(note) not in self._dropped]

    def add(self, note: Note) -> None:
        """Add a note for the record that is being applied."""
        self._all.append(note)
        if isinstance(note, KeptWindow):
            self.kept_accounts.append(note.account)
        elif isinstance(note, DebtMove):
            self.debt_move_accounts.setdefault(note.feature_index, set()).add(note.account)
        elif isinstance(note, UncheckedTakes):
            self.unchecked_accounts.add(note.account)
        self._by_chain.setdefault((note.account, note.feature_index), []).append(note)

    def of[
        N: (
            FormerTerms,
            GrantAmountRevised,
            AmountBackdated,
            KeptWindow,
            SealedMonth,
            LateSettlement,
            GrantMoved,
            UncheckedTakes,
            ChangeToForward,
            AmountForwarded,
            AmountAfterMove,
            AccountSettled,
            SuspendedAlertState,
            PaceAlerted,
            DebtMove,
        )
    ](self, account: int, feature_index: int, kind: type[N]) -> list[N]:
        """Return an account's notes of one kind about a feature, the oldest first."""
        return [note for note in self._by_chain.get((account, feature_index), ()) if isinstance(note, kind)]

    def drop_before(self, offset: int, account: int, feature_index: int, time_ns: int) -> None:
        """Drop a chain's notes about months before `time_ns`, and each grant's outdated `Rollover` notes."""
        notes = self._by_chain.get((account, feature_index), [])
        latest = {note.grant: note for note in notes if isinstance(note, Rollover)}
        dropped: list[Note] = [
            note
            for note in notes
            if (isinstance(note, Rollover) and note is not latest[note.grant])
            or (isinstance(note, SealedMonth | LateSettlement) and note_time_ns(note) < time_ns)
        ]
        self._drop_notes(offset, account, feature_index, dropped)

    def replace_kept_windows(
        self, offset: int, account: int, feature_index: int, kept: Iterable[tuple[int, int, int]]
    ) -> None:
        """Replace a chain's `KeptWindow` notes. Each item of `kept` has a grant, a start and an end."""
        self._drop_notes(offset, account, feature_index, [*self.of(account, feature_index, KeptWindow)])
        for window in kept:
            self.add(KeptWindow(offset, account, feature_index, *window))

    def replace_last(self, note: Note) -> None:
        """Add a note, and drop the chain's previous note of that kind."""
        notes = self._by_chain.get((note.account, note.feature_index), ())
        previous = [one for one in notes if type(one) is type(note)]
        self._drop_notes(note.offset, note.account, note.feature_index, previous)
        self.add(note)

    def debt_moves(self, account: int, feature_index: int) -> dict[str, DebtMove]:
        """Return a chain's moves of debt by name, in the order in which they happened."""
        if account not in self.debt_move_accounts.get(feature_index, ()):
            return {}
        moves = sorted(self.of(account, feature_index, DebtMove), key=lambda one: (one.time_ns, one.event))
        return {one.name: one for one in moves}

    def put_debt_move(self, note: DebtMove) -> None:
        """Add a `DebtMove` note, and drop the chain's note with the same name."""
        if (former := self.debt_moves(note.account, note.feature_index).get(note.name)) is not None:
            self._drop_notes(note.offset, note.account, note.feature_index, [former])
        self.add(note)

    def _drop_notes(self, offset: int, account: int, feature_index: int, dropped: list[Note]) -> None:
        if dropped:
            notes = self._by_chain[account, feature_index]
            self._drops.append((offset, (account, feature_index), notes, dropped))
            self._dropped |= dict.fromkeys(map(id, dropped), offset)
            self._by_chain[account, feature_index] = [note for note in notes if id(note) not in self._dropped]

    def carried(self, account: int, feature_index: int, grant: int) -> Carried:
        """Return the rollover that was carried into the current window of a plan grant."""
        notes = reversed(self._by_chain.get((account, feature_index), ()))
        return next((one.carried for one in notes if isinstance(one, Rollover) and one.grant == grant), ())

    def former_terms(self, account: int, feature_index: int) -> list[FormerTerms]:
        """Return the `FormerTerms` of an account's grants with all revisions applied, the oldest first."""
        found = self.of(account, feature_index, FormerTerms)
        for note in self.of(account, feature_index, GrantAmountRevised):
            own = [index for index, one in enumerate(found) if one.grant == note.grant]
            for index in own[note.skipped :]:
                one = found[index]
                if one.until_ns <= note.until_ns and one.offset <= note.offset:
                    amount = revised_amount(one.amount, note.difference)
                    found[index] = msgspec.structs.replace(one, amount=amount)
        return found

    def first_terms(self, account: int, feature_index: int) -> dict[int, FormerTerms]:
        """Return the first terms of each grant that has changed, by the grant's offset."""
        return {one.grant: one for one in reversed(self.former_terms(account, feature_index))}

    def terms_at_moves(self, account: int, feature_index: int) -> dict[int, FormerTerms]:
        """Return the terms that each grant had when a join first moved it, by the grant's offset."""
        moves = {(one.grant, one.offset) for one in self.of(account, feature_index, GrantMoved)}
        former = self.former_terms(account, feature_index) if moves else []
        return {one.grant: one for one in reversed(former) if (one.grant, one.offset) in moves}

    def backdated_amounts(self, account: int, feature_index: int) -> dict[int, AmountBackdated]:
        """Return a chain's backdated amounts as last revised, by the offsets of their changes, in order."""
        return {one.event: one for one in self.of(account, feature_index, AmountBackdated)}

    def amounts_after_moves(self, account: int, feature_index: int) -> dict[int, AmountAfterMove]:
        """Return the same for the amounts that moved grants were given."""
        return {one.event: one for one in self.of(account, feature_index, AmountAfterMove)}

    def commit(self, end_offset: int) -> None:
        """Trim the undo log below `end_offset`, and free the dropped notes once there are many."""
        if not self._drops:
            return
        while self._drops and self._drops[0][0] < end_offset:
            self._drops.popleft()
        if not self._drops and 4 * len(self._dropped) > len(self._all):
            self._all, self._dropped = self.all, {}

    def roll_back(self, folded_offset: int) -> None:
        """Undo the additions and drops of the records from an offset on."""
        while self._drops and self._drops[-1][0] >= folded_offset:
            _, chain, self._by_chain[chain], dropped = self._drops.pop()
            for note in dropped:
                del self._dropped[id(note)]
        while self._all and self._all[-1].offset >= folded_offset:
            note = self._all.pop()
            of_chain = self._by_chain[note.account, note.feature_index]
            while of_chain and of_chain[-1].offset >= folded_offset:
                of_chain.pop()

    def encode(self, folded_offset: int) -> bytes:
        """Serialise the notes as of the folded offset."""
        end = len(self._all)
        while end and self._all[end - 1].offset >= folded_offset:
            end -= 1
        notes, dropped = self._all[:end], self._dropped
        if dropped:
            notes = [note for note in notes if dropped.get(id(note), folded_offset) >= folded_offset]
        return msgspec.msgpack.encode(notes)
