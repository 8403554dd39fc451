"""Marks the accounts whose closed bills a change may affect, so that a review compares those bills with current totals (ADR 36).

A mark is a hint: an unnecessary mark only costs a review that finds nothing. Offsets show whether a review has seen a mark's cause.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from tallymark_protocol.messages import Mark, MarksClear
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.totals.bill_lines import joint_mark

_NO_MARK = Mark(TIME_END_NS, TIME_END_NS)


class Marked(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last mark of an account, or of all accounts."""

    mark: Mark = _NO_MARK
    is_due: bool = False
    marked: int = -1  # the offset of the last cause
    reviewed: int = -1  # that of the last record of a review
    seen: int = 0  # a review has seen all causes below this offset


_UNMARKED = Marked()


class Marks(msgspec.Struct):
    """The marks of a fold."""

    until_ns: int = 0  # no closed bill has a later instant
    accounts: dict[int, Marked] = {}
    of_all: Marked = _UNMARKED
    loads: dict[int, int] = {}  # by uid, the time of a load's earliest event

    def mark(self, account: int | None, mark: Mark, offset: int, *, is_effect: bool = False) -> None:
        """Mark an account, or all. `is_effect`: the record may follow from the account's last cause."""
        known = self.of_all if account is None else self.accounts.get(account, _UNMARKED)
        if known.is_due and is_effect:
            mark = msgspec.structs.replace(
                mark, correction=known.mark.correction, is_revert=known.mark.is_revert
            )
        mark = joint_mark(known.mark, mark) if known.is_due else mark
        self._put(account, Marked(mark, True, offset, known.reviewed, known.seen))

    def _put(self, account: int | None, marked: Marked) -> None:
        if account is None:
            self.of_all = marked
        else:
            self.accounts[account] = marked

    def mark_again(self, accounts: Iterable[int | None], as_of: int, since_ns: int, offset: int) -> None:
        """Mark those of some accounts that had a cause at or above an offset: a closing has read them below it."""
        for account in accounts:
            known = self.of_all if account is None else self.accounts.get(account, _UNMARKED)
            if known.marked >= as_of:
                again = msgspec.structs.replace(known.mark, since_ns=min(since_ns, known.mark.since_ns))
                self.mark(account, again, offset)

    def due(self, account: int) -> Mark | None:
        """Return the mark of an account, with that of all accounts."""
        own, of_all = self.accounts.get(account, _UNMARKED), self.of_all
        if of_all.is_due and of_all.marked >= own.seen:
            return joint_mark(own.mark, of_all.mark) if own.is_due else of_all.mark
        return own.mark if own.is_due else None

    def is_any_due(self) -> bool:
        """Return whether any account has a mark."""
        return self.of_all.is_due or any(one.is_due for one in self.accounts.values())

    def was_reviewed(self, account: int, as_of: int) -> bool:
        """Return whether a review has written about an account at or above an offset."""
        return max(self.accounts.get(account, _UNMARKED).reviewed, self.of_all.reviewed) >= as_of

    def note_review(self, accounts: Iterable[int], offset: int) -> None:
        """Note that the record at an offset is about a review of some accounts."""
        for account in accounts:
            self.accounts[account] = msgspec.structs.replace(
                self.accounts.get(account, _UNMARKED), reviewed=offset
            )

    def clear(self, change: MarksClear, offset: int) -> None:
        """Take in the record that forgets marks."""
        for kept in change.kept:
            self.mark(kept, self.of_all.mark, offset)
        for account in [None] if change.accounts is None else change.accounts:
            known = self.of_all if account is None else self.accounts.get(account, _UNMARKED)
            is_due = known.is_due and known.marked >= change.as_of
            self._put(
                account, Marked(known.mark, is_due, known.marked, offset, max(known.seen, change.as_of))
            )

    def erase(self, accounts: Iterable[int]) -> None:
        """Forget the names of the corrections of some accounts."""
        for account in accounts:
            if known := self.accounts.get(account):
                mark = msgspec.structs.replace(known.mark, correction="", is_revert=False)
                self.accounts[account] = msgspec.structs.replace(known, mark=mark)
