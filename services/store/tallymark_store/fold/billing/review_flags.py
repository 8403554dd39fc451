"""Flags the accounts whose closed bills a change may have affected (ADR 36).

A **review** compares a flagged account's closed bills with the current totals, creates adjustments for the
differences, and clears the flag. A flag is only a hint: an unnecessary flag costs a review that finds
nothing. The log record that sets a flag is its **cause**. Offsets show whether a review has seen a cause.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

import msgspec

from tallymark_protocol.messages import ReviewFlag, ReviewFlagsClear
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.totals.bill_lines import joint_flag

_NO_FLAG = ReviewFlag(TIME_END_NS, TIME_END_NS)


class FlagState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of one account's review flag, or of the flag that applies to all accounts."""

    flag: ReviewFlag = _NO_FLAG
    is_due: bool = False
    cause_offset: int = -1  # the offset of the latest record that set the flag (its cause)
    review_offset: int = -1  # the offset of the latest record that a review wrote
    seen_below: int = 0  # a review has seen the changes of all records below this offset


_UNFLAGGED = FlagState()


class ReviewFlags(msgspec.Struct, dict=True):
    """A fold's review flags."""

    until_ns: int = 0  # no closed bill extends beyond this time
    accounts: dict[int, FlagState] = {}
    of_all: FlagState = _UNFLAGGED
    loads: dict[int, int] = {}  # by a load's uid: the time of its earliest event
    # From rules version 13 on:
    # By flagged account: lines that start after this time are unchanged. Without an entry, any later line may
    # have changed.
    ends: dict[int, int] = {}
    forgotten: int = 0  # `accounts` may lack accounts last flagged and reviewed below this offset

    @cached_property
    def due_accounts(self) -> set[int]:
        """The accounts that are flagged individually."""
        return {account for account, one in self.accounts.items() if one.is_due}

    def flag(
        self,
        account: int | None,
        flag: ReviewFlag,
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
            is_effect: whether the record may result from the change that last flagged the account. The flag
                then keeps the name of that change's correction.
            until_ns: lines that start after this time are unaffected. Only from rules version 13 on.
        """
        known = self.of_all if account is None else self.accounts.get(account, _UNFLAGGED)
        if known.is_due and is_effect:
            flag = msgspec.structs.replace(
                flag, correction=known.flag.correction, is_revert=known.flag.is_revert
            )
        flag = joint_flag(known.flag, flag) if known.is_due else flag
        if account is not None:
            until_ns = max(until_ns, self.ends.pop(account, TIME_END_NS) if known.is_due else 0)
            if until_ns < TIME_END_NS:
                self.ends[account] = until_ns
        self._set_flag_state(account, FlagState(flag, True, offset, known.review_offset, known.seen_below))

    def extend(self, account: int, until_ns: int, offset: int) -> None:
        """Extend an account's flag, if it is set, to the lines that start up to `until_ns`."""
        if self.ends.get(account, TIME_END_NS) < until_ns:
            self.flag(account, self.accounts[account].flag, offset, until_ns=until_ns)

    def _set_flag_state(self, account: int | None, state: FlagState) -> None:
        if account is None:
            self.of_all = state
            return
        self.accounts[account] = state
        if state.is_due:
            self.due_accounts.add(account)
        else:
            self.due_accounts.discard(account)
            self.ends.pop(account, None)

    def flag_again(self, accounts: Iterable[int | None], as_of: int, since_ns: int, offset: int) -> None:
        """Flag again the accounts that changed after a closing read their bills at offset `as_of`."""
        for account in accounts:
            known = self.of_all if account is None else self.accounts.get(account, _UNFLAGGED)
            if known.cause_offset >= as_of:
                again = msgspec.structs.replace(known.flag, since_ns=min(since_ns, known.flag.since_ns))
                self.flag(account, again, offset)
        if as_of < self.forgotten:  # a later closing dropped the entries that show which accounts changed
            self.flag(None, ReviewFlag(since_ns, since_ns), offset)

    def forget(self, offset: int) -> None:
        """Drop the entries of unflagged accounts that were last flagged and reviewed below `offset`."""
        if (
            not self.of_all.is_due and offset > self.forgotten
        ):  # while all accounts are flagged, each account's `seen_below` is needed
            self.forgotten = offset
            self.accounts = {
                account: one
                for account, one in self.accounts.items()
                if one.is_due or max(one.cause_offset, one.review_offset) >= offset
            }

    def reviewed_below_offset(self, account: int) -> int:
        """Return an offset below which a review or closing has seen every change that flagged an account."""
        return max(self.accounts.get(account, _UNFLAGGED).seen_below, self.forgotten)

    def due(self, account: int) -> ReviewFlag | None:
        """Return an account's flag combined with the flag of all accounts, or None if neither applies."""
        own, of_all = self.accounts.get(account, _UNFLAGGED), self.of_all
        if self._global_flag_applies(own):
            return joint_flag(own.flag, of_all.flag) if own.is_due else of_all.flag
        return own.flag if own.is_due else None

    def _global_flag_applies(self, own: FlagState) -> bool:
        return self.of_all.is_due and self.of_all.cause_offset >= own.seen_below

    def flag_end_times(self, accounts: Iterable[int]) -> dict[int, int]:
        """Return the end times of these accounts' flags, except where the flag for all accounts applies."""
        return {
            account: self.ends[account]
            for account in accounts
            if account in self.ends and not self._global_flag_applies(self.accounts[account])
        }

    def is_any_due(self) -> bool:
        """Return whether any account is flagged."""
        return self.of_all.is_due or bool(self.due_accounts)

    def was_reviewed(self, account: int, as_of: int) -> bool:
        """Return whether a review may have written a record about the account at or after offset `as_of`."""
        review_offset = self.accounts.get(account, _UNFLAGGED).review_offset
        return max(review_offset, self.of_all.review_offset, self.forgotten - 1) >= as_of

    def note_review(self, accounts: Iterable[int], offset: int) -> None:
        """Record that a review of these accounts wrote the record at `offset`."""
        for account in accounts:
            self.accounts[account] = msgspec.structs.replace(
                self.accounts.get(account, _UNFLAGGED), review_offset=offset
            )

    def note_adjustment(self, account: int, as_of: int, offset: int) -> None:
        """Flag an account again if a record flagged it after its new adjustment was computed (`as_of`).

        A concurrent review may have seen that record but not the adjustment, and must not clear the flag.
        This applies from rules version 13 on.
        """
        cause_offset = max(self.accounts.get(account, _UNFLAGGED).cause_offset, self.of_all.cause_offset)
        if cause_offset >= as_of and (flag := self.due(account)) is not None:
            self.flag(
                account, flag, offset, until_ns=self.flag_end_times([account]).get(account, TIME_END_NS)
            )

    def clear(self, change: ReviewFlagsClear, offset: int) -> None:
        """Apply a review's record that clears flags. A flag that was set again since the review stays set."""
        for kept in change.kept:
            self.flag(kept, self.of_all.flag, offset)
        for account in [None] if change.accounts is None else change.accounts:
            known = self.of_all if account is None else self.accounts.get(account, _UNFLAGGED)
            is_due = known.is_due and known.cause_offset >= change.as_of
            self._set_flag_state(
                account,
                FlagState(
                    known.flag, is_due, known.cause_offset, offset, max(known.seen_below, change.as_of)
                ),
            )

    def erase(self, accounts: Iterable[int]) -> None:
        """Remove the names of corrections from these accounts' flags."""
        for account in accounts:
            if known := self.accounts.get(account):
                flag = msgspec.structs.replace(known.flag, correction="", is_revert=False)
                self.accounts[account] = msgspec.structs.replace(known, flag=flag)
