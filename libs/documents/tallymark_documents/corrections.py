"""The JSON documents for corrections, voided events, and the explanation of a total."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from tallymark import (
    Correction,
    CorrectionEffect,
    Explanation,
    MetricSchema,
    Period,
    Voided,
)
from tallymark_documents import values
from tallymark_documents.adjustments import ChangeOut, change_fields
from tallymark_documents.entitlements import RefusalDocuments
from tallymark_documents.events import event_out
from tallymark_documents.periods import interval
from tallymark_documents.usage import EventOut, Interval
from tallymark_protocol.messages import CorrectionTerms
from tallymark_protocol.periods.instants import rfc3339, to_ns


class EffectOut(msgspec.Struct, frozen=True, kw_only=True):
    """What a correction would change, or has changed."""

    period: Interval  # The time range of the selected events.
    events: int
    out_already: int  # How many of the selected events another correction already removed.
    changes: list[ChangeOut]  # At most 1,000 per partition.
    change_count: int
    examples: list[EventOut]
    firsts: list[EventOut]  # With `repeats`: for each example, the earlier event that it duplicates.
    until: dict[int, int]  # For each partition, the offset below which events are covered.
    is_new: bool  # False if an earlier request already did all the work.
    # Accounts that are joined into the selected account. Their events aren't covered.
    joined: list[str] | msgspec.UnsetType = msgspec.UNSET


class CorrectionOut(msgspec.Struct, frozen=True, kw_only=True):
    """A correction."""

    name: str
    kind: Literal["void", "amend"]
    state: Literal["in_force", "reverted", "incomplete"]
    of_all_accounts: bool
    events: int
    period: Interval
    reason: str
    author: str
    created_at: str | None
    reverted_at: str | None


def selected_range(terms: CorrectionTerms) -> Interval:
    """Return the time range of the events that a correction selects."""
    return interval(Period(terms.choice.start_ns, terms.choice.end_ns))


def correction_out(one: Correction) -> CorrectionOut:
    """Return the document of a correction."""
    return CorrectionOut(
        name=one.name,
        kind="void" if one.terms.amendment is None else "amend",
        state=one.state,
        of_all_accounts=one.terms.choice.account_id is None,
        events=one.events,
        period=interval(one.period),
        reason=one.reason,
        author=one.author,
        created_at=values.shown_instant(one.created_at),
        reverted_at=values.shown_instant(one.reverted_at),
    )


def effect_out(
    effect: CorrectionEffect, decimals: Mapping[str, int | None], total_decimals: Mapping[str, int | None]
) -> EffectOut:
    """Return the document of a correction's effect, given the decimals of each metric's values and totals."""
    return EffectOut(
        period=selected_range(effect.terms),
        events=effect.events,
        out_already=effect.out_already,
        changes=[
            ChangeOut(**change_fields(one, total_decimals.get(one.metric_code))) for one in effect.changes
        ],
        change_count=effect.change_count,
        examples=[event_out(event, decimals) for event in effect.examples],
        firsts=[event_out(event, decimals) for event in effect.firsts],
        until=effect.terms.until,
        is_new=effect.is_new,
        joined=effect.joined or msgspec.UNSET,
    )


class VoidedOut(msgspec.Struct, frozen=True, kw_only=True):
    """A voided event."""

    event: EventOut
    reason: str
    is_new: bool  # False if an earlier request already voided the event.
    # Other metrics that still count their copy of the event.
    kept_by: list[str] | msgspec.UnsetType = msgspec.UNSET


class LineOut(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a total. Voided events are subtracted."""

    kind: Literal["events", "load", "voided"]
    load: str | msgspec.UnsetType = msgspec.UNSET
    total: str | None
    count: int
    account: str | msgspec.UnsetType = msgspec.UNSET  # a joined account, to which the events were sent


class ExplanationOut(msgspec.Struct, frozen=True, kw_only=True):
    """What a total is made of."""

    account: str
    metric: str
    period: Interval
    total: str | None
    count: int
    lines: list[LineOut]
    duplicates: int  # Duplicate events, which count once.
    rejected: dict[str, int]  # Events that were refused, by reason.
    refused_since: str | None  # Refused events up to this time aren't known; null: all are known.
    # The account's refusals for the feature that the metric draws on.
    refusals: RefusalDocuments | msgspec.UnsetType = msgspec.UNSET
    # The total on the closed bill. Later changes are adjustments.
    closed: str | msgspec.UnsetType | None = msgspec.UNSET


def voided_out(found: Voided, schema: MetricSchema) -> VoidedOut:
    """Return the document of a voided event."""
    return VoidedOut(
        event=event_out(found.event, {schema.code: schema.places}),
        reason=found.reason,
        is_new=found.is_new,
        kept_by=list(found.kept_by) or msgspec.UNSET,
    )


def explanation_out(found: Explanation, account: str) -> ExplanationOut:
    """Return the document of an explanation, without the refusals of the metric's feature."""
    refused = found.refused
    return ExplanationOut(
        account=account,
        metric=found.metric_code,
        period=interval(found.period),
        total=values.text_of(found.value.total),
        count=found.value.count,
        lines=[
            LineOut(
                kind=line.kind,  # type: ignore[arg-type]
                load=line.load or msgspec.UNSET,
                total=values.text_of(line.value.total),
                count=line.value.count,
                account=line.account or msgspec.UNSET,
            )
            for line in found.lines
        ],
        duplicates=refused.duplicates,
        rejected={reason.name.lower(): count for reason, count in refused.rejected.items()},
        refused_since=None if refused.since is None else rfc3339(to_ns(refused.since)),
        closed=msgspec.UNSET if found.closed is None else values.text_of(found.closed.total),
    )
