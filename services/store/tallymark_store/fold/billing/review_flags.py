"""Marks the accounts whose closed bills a change may affect, so that a review compares those bills with current totals (ADR 36).

A mark is a hint: an unnecessary mark only costs a review that finds nothing. Offsets show whether a review
has seen a mark's cause.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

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


class Marks(msgspec.Struct, dict=True):
    """The marks of a fold."""

    until_ns: int = 0  # no closed bill has a later instant
    accounts: dict[int, Marked] = {}
    of_all: Marked = _UNMARKED
    loads: dict[int, int] = {}  # by uid, the time of a load's earliest event
    # From rules 13 on:
    ends: dict[int, int] = {}  # by due account: lines that start later haven't changed. Absent: all may have
    forgotten: int = 0  # causes and reviews below this offset may be missing from `accounts`

    @cached_property
    def due_accounts(self) -> set[int]:
        """The accounts whose own marks are due."""
        return {account for account, one in self.accounts.items() if one.is_due}

    def mark(
        self,
        account: int | None,
        mark: Mark,
        offset: int,
        *,
        is_effect: bool = False,
        until_ns: int = TIME_END_NS,
    ) -> None:
        """Mark an account, or all.

        Args:
            account: None: all.
            mark: what has changed.
            offset: of the cause.
            is_effect: whether the record may follow from the account's last cause.
            until_ns: the cause changes no line that starts later. Only from rules 13 on.
        """
        known = self.of_all if account is None else self.accounts.get(account, _UNMARKED)
        if known.is_due and is_effect:
            mark = msgspec.structs.replace(
                mark, correction=known.mark.correction, is_revert=known.mark.is_revert
            )
        mark = joint_mark(known.mark, mark) if known.is_due else mark
        if account is not None:
            until_ns = max(until_ns, self.ends.pop(account, TIME_END_NS) if known.is_due else 0)
            if until_ns < TIME_END_NS:
                self.ends[account] = until_ns
        self._put(account, Marked(mark, True, offset, known.reviewed, known.seen))

    def extend(self, account: int, until_ns: int, offset: int) -> None:
        """Let an account's due mark, if it has one, reach as far as an effect of its cause does."""
        if self.ends.get(account, TIME_END_NS) < until_ns:
            self.mark(account, self.accounts[account].mark, offset, until_ns=until_ns)

    def _put(self, account: int | None, marked: Marked) -> None:
        if account is None:
            self.of_all = marked
            return
        self.accounts[account] = marked
        if marked.is_due:
            self.due_accounts.add(account)
        else:
            self.due_accounts.discard(account)
            self.ends.pop(account, None)

    def mark_again(self, accounts: Iterable[int | None], as_of: int, since_ns: int, offset: int) -> None:
        """Mark those of some accounts that had a cause at or above an offset: a closing has read them below it."""
        for account in accounts:
            known = self.of_all if account is None else self.accounts.get(account, _UNMARKED)
            if known.marked >= as_of:
                again = msgspec.structs.replace(known.mark, since_ns=min(since_ns, known.mark.since_ns))
                self.mark(account, again, offset)
        if as_of < self.forgotten:  # another closing has ended since the read
            self.mark(None, Mark(since_ns, since_ns), offset)

    def forget(self, offset: int) -> None:
        """Forget the accounts that aren't due, and have had neither a cause nor a review from an offset on."""
        if not self.of_all.is_due and offset > self.forgotten:  # else `Marked.seen` says who is done
            self.forgotten = offset
            self.accounts = {
                account: one
                for account, one in self.accounts.items()
                if one.is_due or max(one.marked, one.reviewed) >= offset
            }

    def seen_of(self, account: int) -> int:
        """Return an offset below which a review or a closing has seen all causes of an account."""
        return max(self.accounts.get(account, _UNMARKED).seen, self.forgotten)

    def due(self, account: int) -> Mark | None:
        """Return the mark of an account, with that of all accounts."""
        own, of_all = self.accounts.get(account, _UNMARKED), self.of_all
        if self._is_among_all(own):
            return joint_mark(own.mark, of_all.mark) if own.is_due else of_all.mark
        return own.mark if own.is_due else None

    def _is_among_all(self, own: Marked) -> bool:
        return self.of_all.is_due and self.of_all.marked >= own.seen

    def ends_of(self, accounts: Iterable[int]) -> dict[int, int]:
        """Return `ends` for what `due` returns of some accounts."""
        return {
            account: self.ends[account]
            for account in accounts
            if account in self.ends and not self._is_among_all(self.accounts[account])
        }

    def is_any_due(self) -> bool:
        """Return whether any account has a mark."""
        return self.of_all.is_due or bool(self.due_accounts)

    def was_reviewed(self, account: int, as_of: int) -> bool:
        """Return whether a review may have written about an account at or above an offset."""
        reviewed = self.accounts.get(account, _UNMARKED).reviewed
        return max(reviewed, self.of_all.reviewed, self.forgotten - 1) >= as_of

    def note_review(self, accounts: Iterable[int], offset: int) -> None:
        """Note that the record at an offset is about a review of some accounts."""
        for account in accounts:
            self.accounts[account] = msgspec.structs.replace(
                self.accounts.get(account, _UNMARKED), reviewed=offset
            )

    def note_adjustment(self, account: int, as_of: int, offset: int) -> None:
        """Mark an account again if its adjustment was computed before its last cause. Only from rules 13 on.

        Another review may have seen that cause without the adjustment. It must not clear the mark.
        """
        marked = max(self.accounts.get(account, _UNMARKED).marked, self.of_all.marked)
        if marked >= as_of and (mark := self.due(account)) is not None:
            self.mark(account, mark, offset, until_ns=self.ends_of([account]).get(account, TIME_END_NS))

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
