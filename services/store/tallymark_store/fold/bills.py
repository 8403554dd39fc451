"""The fold's state for bills, and how log records change it (ADR 36)."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.messages import (
    AdjustmentDetails,
    AdjustmentInfo,
    BillsAdjust,
    BillsChange,
    BillsWatch,
    ClosingEnd,
    Mark,
    PlanLine,
    Settlement,
)
from tallymark_protocol.periods.bill_periods import month_bounds, month_name
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.bill_marks import Marks
from tallymark_store.fold.closed_bills import ENTRY, ClosedBills, Closing, with_values
from tallymark_store.fold.correction_steps import ClosedPage, LinesFinal, Settle, Step
from tallymark_store.fold.corrections import Corrections
from tallymark_store.fold.erased import ERASED_TEXT
from tallymark_store.fold.level_marks import LevelMarks

T = TypeVar("T")

_LONGEST_NS: Final = 35 * DAY_NS  # of a line


class ClosedPlans(msgspec.Struct):
    """The plan lines that no page of closed bills has."""

    # By account and end, of closed bills that store none: the lines as they were before a fact reached them.
    frozen: dict[int, dict[int, list[PlanLine]]] = {}
    differences: dict[str, list[PlanLine]] = {}  # by the id of an adjustment


class Awaited(msgspec.Struct, frozen=True, array_like=True):
    """Corrected events of sealed periods, whose adjustment waits until their line is closed or sealed: later events may outdo them."""

    uid: int  # of the metric
    last_ns: int  # the time of the last event
    mark: Mark  # since the first event whose line is open


class Bills(msgspec.Struct):
    """The bills of a fold. `Corrections.adjustments` has their adjustments, too."""

    closed: ClosedBills = msgspec.field(default_factory=ClosedBills)
    marks: Marks = msgspec.field(default_factory=Marks)
    details: dict[str, AdjustmentDetails] = {}  # by id, of the adjustments that reviews have made
    settled: dict[str, tuple[int, int]] = {}  # by id: the account and the end of the bill that has settled it
    levels: LevelMarks = msgspec.field(default_factory=LevelMarks)
    plans: ClosedPlans = msgspec.field(default_factory=ClosedPlans)
    awaited: dict[int, list[Awaited]] = {}  # by account

    def take(
        self,
        change: BillsChange | ClosedPage | LinesFinal,
        corrections: Corrections,
        place: tuple[int, int],
        append_ns: int,
    ) -> None:
        """Take in a record. `place` is its partition and its offset."""
        marks, offset = self.marks, place[1]
        if isinstance(change, BillsWatch):
            marks.until_ns = max(marks.until_ns, change.until_ns)
        elif isinstance(change, ClosedPage):
            self._take_page(change, corrections, append_ns)
            self._mark_again(change, [account for account, _ in change.bills], change.as_of, offset)
        elif isinstance(change, ClosingEnd):
            self.closed.closings[change.month] = [
                *self.closed.closings.get(change.month, ()),
                Closing(change, append_ns),
            ]
            self._mark_again(change, list(marks.accounts), change.began, offset)
        elif isinstance(change, BillsAdjust):
            self._take_adjustments(change, corrections, place, append_ns)
        elif isinstance(change, LinesFinal):
            for line in change.lines:
                self._take_final_line(*line, offset)
        else:
            marks.clear(change, offset)

    def _take_final_line(self, account: int, uid: int, end_ns: int, offset: int) -> None:
        left = []
        for one in self.awaited.pop(account, ()):
            if one.uid != uid or one.mark.since_ns >= end_ns:
                left.append(one)
                continue
            self.marks.mark(account, one.mark, offset)
            if one.last_ns >= end_ns:
                left.append(Awaited(uid, one.last_ns, msgspec.structs.replace(one.mark, since_ns=end_ns)))
        if left:
            self.awaited[account] = left

    def _take_page(self, change: ClosedPage, corrections: Corrections, append_ns: int) -> None:
        if change.bills:
            self.closed.add(
                change.month, change.bills, msgspec.structs.replace(change.page, closed_ns=append_ns)
            )
        ids = []
        for name, account, end_ns in change.settled:
            _, known = corrections.adjustments.get(name, (0, None))
            if known is not None and known.settlement is None:
                self.settled[name] = account, end_ns
                ids.append(name)
        corrections.take_settlement(Settle(ids, Settlement("bill", month_name(change.month))), append_ns)

    def _mark_again(
        self, change: ClosedPage | ClosingEnd, accounts: list[int], as_of: int, offset: int
    ) -> None:
        """Mark what may have changed between the read of bills and their closing. Of joined accounts, that isn't known here."""
        since_ns = max(month_bounds(change.month).start_ns - _LONGEST_NS, 0)
        self.marks.mark_again([None, *accounts], as_of, since_ns, offset)
        for account in change.joined:
            self.marks.mark(account, Mark(since_ns, TIME_END_NS), offset, is_effect=True)

    def _take_adjustments(
        self, change: BillsAdjust, corrections: Corrections, place: tuple[int, int], append_ns: int
    ) -> None:
        self.marks.note_review(change.accounts, place[1])
        for number, line in enumerate(change.adjustments):
            name, settled_ns = f"{place[0]}-{place[1]}-{number}", append_ns if line.settlement else 0
            made = AdjustmentInfo(
                name, line.change, line.correction, line.is_revert, append_ns, line.settlement, settled_ns
            )
            corrections.adjustments[name] = line.uid, made
            if line.details is not None:
                self.details[name] = line.details
            if line.plans:
                self.plans.differences[name] = line.plans

    def take_step(self, step: Step, offset: int) -> None:
        """Mark the accounts of a correction's step, if it reaches into closed lines."""
        for account, uid, first_ns, last_ns in step.awaited:
            mark = Mark(first_ns, first_ns, True, step.terms.name, step.is_revert)
            self.awaited.setdefault(account, []).append(Awaited(uid, last_ns, mark))
        if step.times is None:
            return
        since_ns, deferred = step.times[0], set(step.deferred)
        for account in sorted(deferred.union(step.accounts) if since_ns < self.marks.until_ns else deferred):
            mark = Mark(since_ns, since_ns, account in deferred, step.terms.name, step.is_revert)
            self.marks.mark(account, mark, offset)

    def erase(self, accounts: Collection[int], corrections: Corrections) -> None:
        """Replace what may name some erased customers."""
        self.closed.erase(accounts)
        self.marks.erase(accounts)
        for account in self.awaited.keys() & accounts:
            self.awaited[account] = [
                Awaited(one.uid, one.last_ns, Mark(one.mark.since_ns, one.mark.changed_ns, is_sealed=True))
                for one in self.awaited[account]
            ]
        for name, details in self.details.items():
            if details.groups and corrections.adjustments[name][1].change.account_id in accounts:
                self.details[name] = without_free_values(details)

    def share(
        self, is_own: Callable[[npt.NDArray[np.uint64]], npt.NDArray[np.bool_]], ids: Collection[str]
    ) -> Bills:
        """Return the bills of some accounts, whose adjustments have some ids. `is_own` says of each account whether it is one of them."""

        def own(by_account: dict[int, T]) -> dict[int, T]:
            accounts = np.fromiter(by_account, np.uint64, len(by_account))
            return {account: by_account[account] for account in accounts[is_own(accounts)].tolist()}

        def named(by_id: dict[str, T]) -> dict[str, T]:
            return {name: one for name, one in by_id.items() if name in ids}

        levels = self.levels
        return Bills(
            self.closed.share(is_own),
            msgspec.structs.replace(self.marks, accounts=own(self.marks.accounts)),
            named(self.details),
            named(self.settled),
            LevelMarks(levels.metrics, own(levels.accounts), levels.loads, levels.latest_ns),
            ClosedPlans(own(self.plans.frozen), named(self.plans.differences)),
            own(self.awaited),
        )

    def encoded(self) -> bytes:
        """Return the state for a checkpoint and a digest; nothing where there is none."""
        if self.marks == Marks() and not (self.details or self.levels.metrics or self.awaited):
            return b""
        fields = msgspec.structs.asdict(self)
        if (
            self.plans == ClosedPlans() and not self.awaited
        ):  # as a replica of rules 12 has it, for the digest
            del fields["plans"], fields["awaited"]
        return msgspec.msgpack.encode(fields, enc_hook=np.ndarray.tobytes)

    @classmethod
    def decoded(cls, data: bytes) -> Bills:
        """Return the state that `encoded` has written. Raises ValueError."""
        return msgspec.msgpack.decode(data, type=cls, dec_hook=_entries_of) if data else cls()


def without_free_values(details: AdjustmentDetails) -> AdjustmentDetails:
    """Return the details of an erased account's adjustment."""
    texts: dict[str, str] = {}
    groups = with_values(
        details.groups or (),
        details.source.free,
        lambda text: texts.setdefault(text, f"{ERASED_TEXT}.{len(texts)}"),
    )
    return msgspec.structs.replace(details, groups=groups) if details.groups else details


def _entries_of(_kind: Any, data: bytes) -> npt.NDArray[Any]:
    return np.frombuffer(data, ENTRY)
