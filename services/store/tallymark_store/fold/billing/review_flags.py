"""Flags the accounts whose closed bills a change may have affected (ADR 36).

A **review** compares a flagged account's closed bills with the current totals, creates adjustments for the
differences, and clears the flag. A flag is only a hint: an unnecessary flag costs a review that finds
nothing. The log record that sets a flag is its **cause**. Offsets show whether a review has seen a cause.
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
    """The state of one account's review flag, or of the flag that applies to all accounts."""

    mark: Mark = _NO_MARK
    is_due: bool = False
    marked: int = -1  # the offset of the flag's latest cause
    reviewed: int = -1  # the offset of the latest record that a review wrote
    seen: int = 0  # a review has seen all causes below this offset


_UNMARKED = Marked()


class Marks(msgspec.Struct, dict=True):
    """A fold's review flags."""

    until_ns: int = 0  # no closed bill extends beyond this time
    accounts: dict[int, Marked] = {}
    of_all: Marked = _UNMARKED
    loads: dict[int, int] = {}  # by a load's uid: the time of its earliest event
    # From rules version 13 on:
    # By flagged account: lines that start after this time are unchanged. Without an entry, any later line may
    # have changed.
    ends: dict[int, int] = {}
    forgotten: int = 0  # causes and reviews below this offset may be missing from `accounts`

    @cached_property
    def due_accounts(self) -> set[int]:
        """The accounts that are flagged individually."""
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
        """Flag an account for review. An existing flag is widened to cover both changes.

        Args:
            account: None flags all accounts.
            flag: describes the change.
            offset: the offset of the record that causes the flag.
            is_effect: whether the record may be a consequence of the account's previous cause. The flag then
                keeps the name of that cause's correction.
            until_ns: lines that start after this time are unaffected. Only from rules version 13 on.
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
        """Extend an account's flag, if it is set, to the lines that start up to `until_ns`."""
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
        """Flag again the accounts that changed after a closing read their bills at offset `as_of`."""
        for account in accounts:
            known = self.of_all if account is None else self.accounts.get(account, _UNMARKED)
            if known.marked >= as_of:
                again = msgspec.structs.replace(known.mark, since_ns=min(since_ns, known.mark.since_ns))
                self.mark(account, again, offset)
        if as_of < self.forgotten:  # another closing has since dropped the entries that would tell
            self.mark(None, Mark(since_ns, since_ns), offset)

    def forget(self, offset: int) -> None:
        """Drop the entries of unflagged accounts whose last cause and last review are below `offset`."""
        if not self.of_all.is_due and offset > self.forgotten:  # the flag of all accounts needs each `seen`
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
        """Return an account's flag combined with the flag of all accounts, or None if neither applies."""
        own, of_all = self.accounts.get(account, _UNMARKED), self.of_all
        if self._is_among_all(own):
            return joint_mark(own.mark, of_all.mark) if own.is_due else of_all.mark
        return own.mark if own.is_due else None

    def _is_among_all(self, own: Marked) -> bool:
        return self.of_all.is_due and self.of_all.marked >= own.seen

    def ends_of(self, accounts: Iterable[int]) -> dict[int, int]:
        """Return the entries of `ends` for these accounts, unless the flag of all accounts applies to them."""
        return {
            account: self.ends[account]
            for account in accounts
            if account in self.ends and not self._is_among_all(self.accounts[account])
        }

    def is_any_due(self) -> bool:
        """Return whether any account is flagged."""
        return self.of_all.is_due or bool(self.due_accounts)

    def was_reviewed(self, account: int, as_of: int) -> bool:
        """Return whether a review may have written a record about the account at or after offset `as_of`."""
        reviewed = self.accounts.get(account, _UNMARKED).reviewed
        return max(reviewed, self.of_all.reviewed, self.forgotten - 1) >= as_of

    def note_review(self, accounts: Iterable[int], offset: int) -> None:
        """Record that a review of these accounts wrote the record at `offset`."""
        for account in accounts:
            self.accounts[account] = msgspec.structs.replace(
                self.accounts.get(account, _UNMARKED), reviewed=offset
            )

    def note_adjustment(self, account: int, as_of: int, offset: int) -> None:
        """Flag an account again if its adjustment was computed before the flag's latest cause.

        A concurrent review may have seen that cause but not the adjustment, and must not clear the flag. Only
        from rules version 13 on.
        """
        marked = max(self.accounts.get(account, _UNMARKED).marked, self.of_all.marked)
        if marked >= as_of and (mark := self.due(account)) is not None:
            self.mark(account, mark, offset, until_ns=self.ends_of([account]).get(account, TIME_END_NS))

    def clear(self, change: MarksClear, offset: int) -> None:
        """Apply the record with which a review clears flags. A flag with a newer cause stays set."""
        for kept in change.kept:
            self.mark(kept, self.of_all.mark, offset)
        for account in [None] if change.accounts is None else change.accounts:
            known = self.of_all if account is None else self.accounts.get(account, _UNMARKED)
            is_due = known.is_due and known.marked >= change.as_of
            self._put(
                account, Marked(known.mark, is_due, known.marked, offset, max(known.seen, change.as_of))
            )

    def erase(self, accounts: Iterable[int]) -> None:
        """Remove the names of corrections from these accounts' flags."""
        for account in accounts:
            if known := self.accounts.get(account):
                mark = msgspec.structs.replace(known.mark, correction="", is_revert=False)
                self.accounts[account] = msgspec.structs.replace(known, mark=mark)
