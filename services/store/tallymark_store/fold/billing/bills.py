"""The fold's state for bills, and how log records change it (ADR 36)."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.limits import ACCOUNT_ID_MAX, MONTH_NS_MAX
from tallymark_protocol.messages import (
    AdjustmentDetails,
    BillsAdjust,
    BillsChange,
    BillsWatch,
    ClosingEnd,
    PlanLine,
    ReviewFlag,
    RollForwardsEnd,
    RollForwardsStore,
    Settlement,
    UnadjustedChanges,
)
from tallymark_protocol.messages.line_fields import stored_form
from tallymark_protocol.periods.bill_periods import month_bounds, month_name
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.billing.adjustments import Adjustments
from tallymark_store.fold.billing.bill_pages import encoded_bills
from tallymark_store.fold.billing.closed_bills import ClosedBills
from tallymark_store.fold.billing.correction_steps import ClosedPage, LinesFinal, Restated, ShedBills, Step
from tallymark_store.fold.billing.legacy_pages import ENTRY
from tallymark_store.fold.billing.review_flags import ReviewFlags
from tallymark_store.fold.billing.roll_forwards import add_records, with_closing
from tallymark_store.fold.billing.stale_levels import StaleLevels
from tallymark_store.fold.month_records import MonthRecords
from tallymark_store.fold.tables.account_maps import AccountMap


class PostponedAdjustment(msgspec.Struct, frozen=True, array_like=True):
    """A correction of sealed events whose adjustment is postponed until their line is closed or sealed.

    Until then, later events can still change the correction's effect on the line.
    """

    uid: int  # the metric's uid
    last_ns: int  # the time of the last corrected event
    flag: ReviewFlag  # the flag to set later; it starts at the first corrected event in an open line


class Bills(msgspec.Struct):
    """The fold's in-memory state for bills.

    The adjustment ids in these fields are keys of `Corrections.adjustments`.
    """

    closed: ClosedBills = msgspec.field(default_factory=ClosedBills)
    flags: ReviewFlags = msgspec.field(default_factory=ReviewFlags, name="marks")
    details: dict[str, AdjustmentDetails] = {}  # by adjustment id; only for adjustments made by reviews
    settled: dict[str, tuple[int, int]] = {}  # by adjustment id: the account and end of the settling bill
    levels: StaleLevels = msgspec.field(default_factory=StaleLevels)
    # The following fields are used from rules version 13 on.
    differences: dict[str, list[PlanLine]] = {}  # by adjustment id: the adjustment's plan lines
    awaited: dict[int, list[PostponedAdjustment]] = {}  # the postponed adjustments, by account
    # From rules version 15 on: by month, `ended_ns` of each `RollForwardsEnd` that no other one includes.
    roll_forwards: dict[int, int] = {}
    changed: dict[str, tuple[int, int]] = {}  # by adjustment id: `AdjustmentLine.changed`
    unadjusted: dict[int, list[int]] = {}  # by account: the lost months that its stored changes have needed

    def apply(
        self,
        change: BillsChange | ClosedPage | LinesFinal | Restated | ShedBills,
        adjustments: Adjustments,
        records: MonthRecords,
        place: tuple[int, int],
        append_ns: int,
    ) -> None:
        """Apply a log record about bills. `place` is the record's partition and offset."""
        flags, offset = self.flags, place[1]
        if isinstance(change, BillsWatch):
            flags.until_ns = max(flags.until_ns, change.until_ns)
        elif isinstance(change, ClosedPage):
            self._apply_closed_page(change, adjustments, records, append_ns)
            self._flag_changed_since_read(
                change, [account for account, _ in change.bills], change.as_of, offset
            )
        elif isinstance(change, ClosingEnd):
            self._flag_changed_since_read(change, list(flags.accounts), change.began, offset)
            if adjustments.has_records:
                flags.forget(change.began)
                change = msgspec.structs.replace(change, joined=[])
            self.closed.add_closing(change, append_ns)
        elif isinstance(change, BillsAdjust):
            flags.note_review(change.accounts, offset)
            for made in change.adjustments if adjustments.has_records else ():
                flags.note_adjustment(made.change.account_id, change.as_of, offset)
            adjustments.add(change.adjustments, place, append_ns)
        elif isinstance(change, Restated):
            flags.note_review([change.account_id], offset)
            adjustments.add(change.adjustments, place, append_ns)
        elif isinstance(change, LinesFinal):
            for line in change.lines:
                self._apply_final_line(*line, offset)
        elif isinstance(change, ShedBills):
            self.closed.shed(change.pages, records)
            adjustments.shed(change.adjustments)
        elif isinstance(change, RollForwardsStore):
            add_records(change, records)
        elif isinstance(change, RollForwardsEnd):
            self.roll_forwards = with_closing(self.roll_forwards, change)
        elif isinstance(change, UnadjustedChanges):
            for account in change.accounts:
                self.unadjusted[account] = sorted({*self.unadjusted.get(account, ()), change.month})
        else:
            flags.clear(change, offset)

    def _apply_final_line(self, account: int, uid: int, end_ns: int, offset: int) -> None:
        left = []
        for one in self.awaited.pop(account, ()):
            if one.uid != uid or one.flag.since_ns >= end_ns:
                left.append(one)
                continue
            self.flags.flag(account, one.flag, offset)
            if one.last_ns >= end_ns:
                left.append(
                    PostponedAdjustment(uid, one.last_ns, msgspec.structs.replace(one.flag, since_ns=end_ns))
                )
        if left:
            self.awaited[account] = left

    def _apply_closed_page(
        self, change: ClosedPage, adjustments: Adjustments, records: MonthRecords, append_ns: int
    ) -> None:
        page = msgspec.structs.replace(change.page, closed_ns=append_ns)
        if change.bills and adjustments.has_records:
            self.closed.add(change.month, encoded_bills(page), records)
        elif change.bills:
            self.closed.add_page(change.month, change.bills, page)
        bills: dict[str, tuple[int, int]] = {}
        for name, account, end_ns in change.settled:
            bills.setdefault(name, (account, end_ns))
        adjustments.settle(bills, Settlement("bill", month_name(change.month)), append_ns)

    def _flag_changed_since_read(
        self, change: ClosedPage | ClosingEnd, accounts: list[int], as_of: int, offset: int
    ) -> None:
        """Flag the accounts whose usage may have changed after their bills were read for closing.

        Joined accounts are always flagged, because this partition can't see whether their usage changed.
        """
        since_ns = max(month_bounds(change.month).start_ns - MONTH_NS_MAX, 0)
        self.flags.flag_again([None, *accounts], as_of, since_ns, offset)
        for account in change.joined:
            self.flags.flag(account, ReviewFlag(since_ns, TIME_END_NS), offset, is_effect=True)

    def apply_step(self, step: Step, offset: int, until_ns: int) -> None:
        """Flag the accounts of a correction's step for review, if the step affects closed lines.

        For `until_ns`, see `ReviewFlags.flag`.
        """
        for account, uid, first_ns, last_ns in step.awaited:
            flag = ReviewFlag(first_ns, first_ns, True, step.terms.name, step.is_revert)
            self.awaited.setdefault(account, []).append(PostponedAdjustment(uid, last_ns, flag))
        if step.times is None:
            return
        since_ns, deferred = step.times[0], set(step.deferred)
        for account in sorted(deferred.union(step.accounts) if since_ns < self.flags.until_ns else deferred):
            flag = ReviewFlag(since_ns, since_ns, account in deferred, step.terms.name, step.is_revert)
            self.flags.flag(account, flag, offset, until_ns=until_ns)

    def erase(self, accounts: Collection[int]) -> None:
        """Remove the texts that could identify these erased accounts."""
        self.closed.erase(accounts)
        self.flags.erase(accounts)
        for account in self.awaited.keys() & accounts:
            self.awaited[account] = [
                PostponedAdjustment(
                    one.uid, one.last_ns, ReviewFlag(one.flag.since_ns, one.flag.changed_ns, is_sealed=True)
                )
                for one in self.awaited[account]
            ]

    def subset(
        self, is_own: Callable[[npt.NDArray[np.uint64]], npt.NDArray[np.bool_]], ids: Collection[str]
    ) -> Bills:
        """Return the state of a subset of the accounts, for a move to more partitions.

        `is_own` selects the accounts, and `ids` are the ids of their adjustments.
        """

        def own[T](by_account: dict[int, T]) -> dict[int, T]:
            accounts = np.fromiter(by_account, np.uint64, len(by_account))
            return {account: by_account[account] for account in accounts[is_own(accounts)].tolist()}

        def named[T](by_id: dict[str, T]) -> dict[str, T]:
            return {name: one for name, one in by_id.items() if name in ids}

        levels = self.levels
        return Bills(
            self.closed.subset(is_own),
            msgspec.structs.replace(self.flags, accounts=own(self.flags.accounts), ends=own(self.flags.ends)),
            named(self.details),
            named(self.settled),
            StaleLevels(levels.metrics, own(levels.accounts), levels.loads, levels.latest_ns),
            named(self.differences),
            own(self.awaited),
            self.roll_forwards,
            named(self.changed),
            own(self.unadjusted),
        )

    def encoded(self) -> bytes:
        """Encode the state for checkpoints and digests. An empty state encodes as no bytes."""
        others = self.details, self.levels.metrics, self.awaited, self.closed.ends, self.roll_forwards
        if self.flags == ReviewFlags() and not any(others) and not self.unadjusted:
            return b""
        fields = _fields_to_encode(self, ("differences", "awaited", "roll_forwards", "changed", "unadjusted"))
        fields["details"] = {name: stored_form(one) for name, one in self.details.items()}
        if self.differences:
            fields["differences"] = {name: stored_form(lines) for name, lines in self.differences.items()}
        fields["closed"] = _fields_to_encode(self.closed, ("spans", "ends"))
        fields["marks"] = _fields_to_encode(self.flags, ("ends", "forgotten"))
        return msgspec.msgpack.encode(fields, enc_hook=_encode_table)

    @classmethod
    def decoded(cls, data: bytes) -> Bills:
        """Decode the result of `encoded`. Raises ValueError."""
        return msgspec.msgpack.decode(data, type=cls, dec_hook=_decode_table) if data else cls()


def _fields_to_encode(state: msgspec.Struct, later: Collection[str]) -> dict[str, Any]:
    """Return a struct's fields by name. Empty fields named in `later` (of newer rules) are omitted.

    A replica of an older release, which lacks these fields, then computes the same digest.
    """
    fields = zip(state.__struct_encode_fields__, msgspec.structs.astuple(state), strict=True)
    return {name: value for name, value in fields if value or name not in later}


def _encode_table(table: AccountMap | npt.NDArray[Any]) -> msgspec.Raw | bytes:
    return msgspec.Raw(table.encode({})) if isinstance(table, AccountMap) else table.tobytes()


def _decode_table(kind: Any, data: Any) -> AccountMap | npt.NDArray[Any]:
    if kind is not AccountMap:
        return np.frombuffer(data, ENTRY)
    ends = AccountMap(compresses=True)
    for account, end_ns in msgspec.convert(data, dict[int, int]).items():
        if not 0 <= account <= ACCOUNT_ID_MAX:
            raise ValueError(f"{account} is no account")
        ends.put(account, msgspec.msgpack.encode(end_ns))
    return ends
