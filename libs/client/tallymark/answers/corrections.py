"""The result types for corrections and adjustments.

Totals are integers scaled by the metric's `total_decimals`.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Sequence
from typing import Literal

import msgspec

from tallymark.answers.feature_lines import PlanLine, plan_line_of
from tallymark.answers.results import StoredEvent, from_message, stored_event_of, wide
from tallymark_protocol import messages
from tallymark_protocol.amounts import HasAmounts, ScaledInt
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import from_ns


class TotalChange(HasAmounts, frozen=True, kw_only=True):
    """An account's total for one billing period, before and after a correction.

    `before` and `after` are integers: the total in units times 10^`total_decimals` of the metric.
    """

    account_id: int
    account: str  # the account's name, or its number as text
    metric_code: str
    period: Period
    before: ScaledInt | None  # None if the total is undefined, such as the maximum of no events
    after: ScaledInt | None  # None if the total is undefined
    events: int  # the change in the number of events; negative if events were removed
    is_sealed: bool  # True if the line is closed or sealed, so that the change becomes an adjustment

    @property
    def difference(self) -> int:
        """`after` minus `before`, with None counted as 0. A negative difference is a credit."""
        return (self.after or 0) - (self.before or 0)


class CorrectionEffect(HasAmounts, frozen=True, kw_only=True):
    """What a correction would change (from `preview`), or did change (from `apply` and `revert`)."""

    # The correction's definition, including the offsets up to which it covers events.
    terms: messages.CorrectionTerms
    events: int  # the number of events that the correction covers
    out_already: int  # how many of those events another correction already removed from the totals
    changes: list[TotalChange]  # the totals that change; at most 1,000 per partition
    change_count: int  # the number of totals that change, including those not listed
    examples: list[StoredEvent]  # a sample of the covered events
    firsts: list[StoredEvent]  # with `repeats=True`: for each example, the earlier event that it duplicates
    # After a revert: the metrics that were backfilled without the corrected events. The server backfills them
    # again.
    uncorrected: list[str]
    is_new: bool  # False if an earlier call already did all the work
    # In a preview: the accounts that are joined into the chosen account. The correction doesn't cover their
    # events.
    joined: list[str] = []


class Correction(msgspec.Struct, frozen=True, kw_only=True):
    """A named correction that voids or amends events of one metric."""

    name: str
    reason: str
    author: str
    # "incomplete" means that the operation is still running, or that an older SDK was interrupted: repeat the
    # call.
    state: Literal["in_force", "reverted", "incomplete"]
    events: int  # the number of events covered; only the account's events when listed for one account
    created_at: dt.datetime
    reverted_at: dt.datetime | None  # None unless the correction was reverted
    # How many of the affected accounts were erased; a revert leaves their totals unchanged.
    erased_accounts: int
    # The correction's definition. When listed for one account, a correction of all accounts omits its
    # conditions.
    terms: messages.CorrectionTerms

    @property
    def period(self) -> Period:
        """The range of event times that the correction covers."""
        return Period(self.terms.choice.start_ns, self.terms.choice.end_ns)


class Adjustment(HasAmounts, frozen=True, kw_only=True):
    """A change to a line of a closed bill.

    It is settled on a later bill, by a sender, or by a credit note or an invoice.
    """

    id: str
    change: TotalChange  # `before` includes earlier adjustments of the same total
    correction: str  # the name of the correction that caused it; "" for late usage, a load, or several causes
    is_revert: bool  # True if reverting that correction caused the adjustment
    created_at: dt.datetime
    settled_by: str | None  # "bill", "sender", "credit_note" or "invoice"; None while the adjustment is open
    reference: str  # the bill's month, the sender's id, or the number of the credit note or the invoice
    settled_at: dt.datetime | None  # None while the adjustment is open
    # The differences of the bill's plan lines: of their `features`, or for the metric "tallymark.plans" of
    # their quantities.
    plans: list[PlanLine] = []


def change_of(change: messages.TotalChange) -> TotalChange:
    """Read the change of a total from a message."""
    return from_message(
        TotalChange,
        change,
        account=change.account or str(change.account_id),
        period=Period(change.start_ns, change.end_ns),
        before=None if change.before is None else wide(change.before),
        after=None if change.after is None else wide(change.after),
    )


def effect_of(
    terms: messages.CorrectionTerms, answers: Sequence[messages.CorrectionEffect]
) -> CorrectionEffect:
    """Return the sum of a correction's effects in partitions."""
    changes = [change_of(change) for answer in answers for change in answer.changes]
    return CorrectionEffect(
        terms=terms,
        events=sum(answer.events for answer in answers),
        out_already=sum(answer.out_already for answer in answers),
        changes=sorted(
            changes,
            key=lambda one: (
                one.metric_code != terms.metric_code,
                one.metric_code,
                one.account,
                one.period.start_ns,
            ),
        ),
        change_count=sum(answer.change_count for answer in answers),
        examples=[stored_event_of(event) for answer in answers for event in answer.examples],
        firsts=[stored_event_of(event) for answer in answers for event in answer.firsts],
        uncorrected=sorted({code for answer in answers for code in answer.uncorrected}),
        is_new=any(answer.is_new for answer in answers),
        joined=[name for answer in answers for name in answer.joined],
    )


def correction_of(infos: Sequence[messages.CorrectionInfo], partitions: int) -> Correction:
    """Join the partitions' records of a correction. `partitions` is how many should have a record."""
    terms, reverted = infos[0].terms, [info.reverted_ns for info in infos if info.reverted_ns]
    is_complete = (
        len(infos) >= partitions
        and len(reverted) in {0, len(infos)}
        and all(info.is_complete for info in infos)
    )
    return Correction(
        name=terms.name,
        reason=terms.reason,
        author=terms.author,
        state="incomplete" if not is_complete else "reverted" if reverted else "in_force",
        events=sum(info.events for info in infos),
        created_at=from_ns(min(info.created_ns for info in infos)),
        reverted_at=from_ns(min(reverted)) if reverted else None,
        erased_accounts=sum(info.erased_accounts for info in infos),
        terms=terms,
    )


def adjustment_of(info: messages.AdjustmentLine) -> Adjustment:
    """Read an adjustment from a message."""
    settlement, sources = info.settlement, {info.uid: info.details.source} if info.details else {}
    return Adjustment(
        id=info.id,
        change=change_of(info.change),
        correction=info.correction,
        is_revert=info.is_revert,
        created_at=from_ns(info.created_ns),
        settled_by=None if settlement is None else settlement.way,
        reference="" if settlement is None else settlement.reference,
        settled_at=None if settlement is None else from_ns(info.settled_ns),
        plans=[plan_line_of(line, info.change, sources) for line in info.plans],
    )
