"""Converts totals into the JSON documents of usage queries."""

from __future__ import annotations

from typing import Any

import msgspec

import tallymark
from tallymark import MetricSchema, Totals
from tallymark_documents import values
from tallymark_documents.fields.kinds import interval
from tallymark_documents.usage import Usage, UsageRow


def usage_document(
    found: tallymark.Usage,
    metric: str,
    account: str | msgspec.UnsetType,
    whole: MetricSchema | None = None,
    largest: list[UsageRow] | None = None,
) -> Usage:
    """Return the document of one total.

    With `whole`, the metric's schema, the total is a scaled integer. A total of all accounts has `largest`.
    """
    return Usage(
        metric=metric,
        account=account,
        period=interval(found.period),
        total=_total(found.value, whole),
        decimals=msgspec.UNSET if whole is None else whole.total_decimals,
        count=found.count,
        accounts=msgspec.UNSET if found.value.accounts is None else found.value.accounts,
        last_event_at=values.shown_instant(found.value.last_event_at),
        alert_flags=found.value.alert_flags if largest is None else msgspec.UNSET,
        rows=msgspec.UNSET if largest is None else largest,
        **_amounts(found.value),
    )


def usage_row(totals: Totals, whole: MetricSchema | None = None, **fields: Any) -> UsageRow:
    """Return the row of an account, a group or a time bucket, which `fields` name."""
    return UsageRow(total=_total(totals, whole), count=totals.count, **_amounts(totals), **fields)


def _total(totals: Totals, whole: MetricSchema | None) -> str | None:
    return values.text_of(totals.total if whole is None else values.whole_total(totals, whole))


def _amounts(totals: Totals) -> dict[str, Any]:
    """Return the fields that only a metric over time has."""
    if totals.held is None:
        return {}
    return {"amount": values.text_of(totals.amount), "average": values.text_of(totals.average)}
