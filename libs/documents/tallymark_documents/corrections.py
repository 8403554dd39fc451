"""The JSON documents for corrections, voided events, and the explanation of a total."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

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
from tallymark_documents.adjustments import ChangeOut
from tallymark_documents.entitlements import RefusalDocuments
from tallymark_documents.events import event_out
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import (
    Count,
    Interval,
    MetricCode,
    Timestamp,
    Total,
    interval,
    read_from,
)
from tallymark_documents.usage import EventOut
from tallymark_protocol.messages import CorrectionTerms


class EffectOut(msgspec.Struct, frozen=True, kw_only=True):
    """What a correction would change, or has changed."""

    period: Interval  # The time range of the selected events.
    events: int
    out_already: int  # How many of the selected events another correction already removed.
    changes: list[ChangeOut]  # At most 1,000 per partition; `change_count` counts all changes.
    change_count: int
    examples: list[EventOut]
    firsts: list[EventOut]  # With `repeats`: for each example, the earlier event that it duplicates.
    # For each partition, the offset below which events are covered.
    until: Annotated[dict[int, int], read_from("terms.until")]
    is_new: bool  # False if an earlier request already did all the work.
    # Accounts that are joined into the selected account. Their events aren't covered.
    joined: list[str] | msgspec.UnsetType = msgspec.UNSET


class CorrectionOut(msgspec.Struct, frozen=True, kw_only=True):
    """A correction."""

    name: str
    kind: Literal["void", "amend"]  # What the correction does to its events.
    # Whether the correction counts. An `incomplete` correction was interrupted, and the same request finishes
    # it.
    state: Literal["in_force", "reverted", "incomplete"]
    of_all_accounts: bool
    events: int
    period: Interval  # The range of event times that the correction covers.
    reason: str
    author: str
    created_at: Timestamp | None
    reverted_at: Timestamp | None  # Null unless the correction is reverted.


def selected_range(terms: CorrectionTerms) -> Interval:
    """Return the time range of the events that a correction selects."""
    return interval(Period(terms.choice.start_ns, terms.choice.end_ns))


def correction_out(one: Correction) -> CorrectionOut:
    """Return the document of a correction."""
    kind = "void" if one.terms.amendment is None else "amend"
    return convert(CorrectionOut, one, kind=kind, of_all_accounts=one.terms.choice.account_id is None)


def effect_out(
    effect: CorrectionEffect, decimals: Mapping[str, int | None], total_decimals: Mapping[str, int | None]
) -> EffectOut:
    """Return the document of a correction's effect, given the decimals of each metric's values and totals."""
    return convert(
        EffectOut,
        effect,
        period=selected_range(effect.terms),
        changes=[convert(ChangeOut, one, total_decimals.get(one.metric_code)) for one in effect.changes],
        examples=[event_out(event, decimals) for event in effect.examples],
        firsts=[event_out(event, decimals) for event in effect.firsts],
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
    total: Total
    count: Count
    account: str | msgspec.UnsetType = msgspec.UNSET  # a joined account, to which the events were sent


class ExplanationOut(msgspec.Struct, frozen=True, kw_only=True):
    """What a total is made of."""

    account: str
    metric: MetricCode
    period: Interval
    total: Total
    count: Count
    lines: list[LineOut]
    duplicates: Annotated[int, read_from("refused.duplicates")]  # Duplicate events, which count once.
    rejected: dict[str, int]  # Events that were refused, by reason.
    # Refused events up to this time aren't known; null: all are known.
    refused_since: Annotated[Timestamp | None, read_from("refused.since")]
    # The account's refusals for the feature that the metric draws on.
    refusals: RefusalDocuments | msgspec.UnsetType = msgspec.UNSET
    # The total on the closed bill. Later changes are adjustments.
    closed: str | msgspec.UnsetType | None = msgspec.UNSET


def voided_out(found: Voided, schema: MetricSchema) -> VoidedOut:
    """Return the document of a voided event."""
    return convert(VoidedOut, found, event=event_out(found.event, {schema.code: schema.places}))


def explanation_out(found: Explanation, account: str) -> ExplanationOut:
    """Return the document of an explanation, without the refusals of the metric's feature."""
    return convert(
        ExplanationOut,
        found,
        account=account,
        rejected={reason.name.lower(): count for reason, count in found.refused.rejected.items()},
        refusals=msgspec.UNSET,
        closed=msgspec.UNSET if found.closed is None else values.text_of(found.closed.total),
    )
