"""Corrections and adjustments, as calls return them. Totals are whole numbers with the metric's `total_decimals`."""

from __future__ import annotations

import datetime as dt
from collections.abc import Sequence
from typing import Literal

import msgspec

from tallymark.answers.results import StoredEvent, stored_event_of, wide
from tallymark_protocol import messages
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import from_ns


class TotalChange(msgspec.Struct, frozen=True, kw_only=True):
    """An account's total in a billing period of the metric, without and with a correction."""

    account_id: int
    account: str  # the name, or the number as text
    metric_code: str
    period: Period
    before: int | None  # None: there is no total, such as the largest value of no events
    after: int | None
    events: int  # by how many events the total grows
    is_sealed: bool  # the line is closed, so the change is an adjustment

    @property
    def difference(self) -> int:
        """By how much the total grows; below 0 for a credit."""
        return (self.after or 0) - (self.before or 0)


class CorrectionEffect(msgspec.Struct, frozen=True, kw_only=True):
    """What a correction would change, or has changed."""

    terms: messages.CorrectionTerms  # with the offsets up to which events are covered
    events: int  # that it covers
    out_already: int  # of these, the events that another correction has taken out
    changes: list[TotalChange]  # at most 1,000 of each partition
    change_count: int
    examples: list[StoredEvent]
    firsts: list[StoredEvent]  # for repeats: by example, the event that it repeats
    uncorrected: list[
        str
    ]  # after a revert: metrics whose `backfill` has come since the correction, and runs again
    is_new: bool  # False: an earlier call had done all the work
    joined: list[str] = []  # of a preview: accounts whose events count for the chosen one, and aren't covered


class Correction(msgspec.Struct, frozen=True, kw_only=True):
    """A correction of a metric."""

    name: str
    reason: str
    author: str
    # "incomplete": its operation is running, or an older SDK was cut off: then call again.
    state: Literal["in_force", "reverted", "incomplete"]
    events: int  # that it has covered; of the account, if the list is of one
    created_at: dt.datetime
    reverted_at: dt.datetime | None
    erased_accounts: (
        int  # of the accounts whose events it has covered; a revert leaves their totals as they are
    )
    # In the list of one account, a correction of all accounts has no conditions.
    terms: messages.CorrectionTerms

    @property
    def period(self) -> Period:
        """The range in which its events are timed."""
        return Period(self.terms.choice.start_ns, self.terms.choice.end_ns)


class Adjustment(msgspec.Struct, frozen=True, kw_only=True):
    """A change of a closed line: a line of its own on a later bill, or on a credit note."""

    id: str
    change: TotalChange  # `before` has the earlier adjustments of the total
    correction: str  # the name of its cause; "": late usage, a load, or several changes
    is_revert: bool  # whether the end of that correction is the cause
    created_at: dt.datetime
    settled_by: str | None  # "bill", "sender", "credit_note" or "invoice"; None: the adjustment is open
    reference: str  # the bill's month, the sender's id, or the number of the credit note or the invoice
    settled_at: dt.datetime | None


def change_of(change: messages.TotalChange) -> TotalChange:
    """Read the change of a total from a message."""
    return TotalChange(
        account_id=change.account_id,
        account=change.account or str(change.account_id),
        metric_code=change.metric_code,
        period=Period(change.start_ns, change.end_ns),
        before=None if change.before is None else wide(change.before),
        after=None if change.after is None else wide(change.after),
        events=change.events,
        is_sealed=change.is_sealed,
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
    """Return a correction, given what partitions have of it, and how many of those that were asked should have it."""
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


def adjustment_of(info: messages.AdjustmentInfo) -> Adjustment:
    """Read an adjustment from a message."""
    settlement = info.settlement
    return Adjustment(
        id=info.id,
        change=change_of(info.change),
        correction=info.correction,
        is_revert=info.is_revert,
        created_at=from_ns(info.created_ns),
        settled_by=None if settlement is None else settlement.way,
        reference="" if settlement is None else settlement.reference,
        settled_at=None if settlement is None else from_ns(info.settled_ns),
    )
