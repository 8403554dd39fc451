"""The JSON document for a replay of a plan's accounts under another plan. Its amounts are in units."""

from __future__ import annotations

import datetime as dt
from collections import Counter
from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import WhatIf, WhatIfAccount, WhatIfFeature, WhatIfOutcome, WhatIfTotals, WhatIfUnknown
from tallymark_documents import values
from tallymark_documents.periods import interval
from tallymark_documents.plans import Decimals
from tallymark_documents.usage import Interval
from tallymark_protocol.messages import GapKind, WhatIfEffect

BeyondLimit = Annotated[
    str, Meta(description="The part of `over` beyond a hard limit or `max_overage`, which a take refuses.")
]


class WhatIfMonthDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's usage of a feature in one of its billing months. `used` is `included` plus `over`."""

    period: Interval
    used: str
    included: str
    over: str
    beyond_limit: BeyondLimit


class WhatIfOutcomeDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's last months under one plan, the current month last."""

    months: list[WhatIfMonthDocument]
    over: str
    beyond_limit: BeyondLimit
    from_grants: str  # The usage that grants cover, such as prepaid credits.
    left: str | None  # What is left now; null: unlimited.
    over_from: dt.date | None  # The first day with overage.
    refused_from: dt.date | None  # The first day with usage beyond the limit.
    are_days_exact: bool  # False: the two days are estimates.


class WhatIfCapDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The usage that a new or changed cap would have refused, and in how many windows."""

    cap: str
    amount: str
    windows: int
    refused_from: dt.date


class WhatIfAccountDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What has happened to an account's usage of a feature, and what would have happened."""

    account: str
    effect: WhatIfEffect
    actual: WhatIfOutcomeDocument
    what_if: WhatIfOutcomeDocument
    caps: list[WhatIfCapDocument]


class WhatIfTotalsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """All accounts' last months of a feature under one plan."""

    accounts_over: int
    accounts_refused: int  # Accounts with usage beyond a limit, or beyond a new cap.
    over: str
    beyond_limit: BeyondLimit
    accounts_over_by_month: list[int]  # Each account's current month comes last.


class WhatIfFeatureDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A feature whose allowance changes."""

    feature: str
    accounts: int  # The number of accounts that were replayed, regardless of `limit`.
    worse: int
    better: int
    actual: WhatIfTotalsDocument
    what_if: WhatIfTotalsDocument
    rows: list[WhatIfAccountDocument]  # The accounts that are hurt most come first.


class WhatIfUnknownDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Something that the replay can't know, and how many accounts it is known to concern."""

    kind: GapKind
    feature: str
    cap: str | None
    accounts: int
    message: str


class WhatIfDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The last months of a plan's accounts, as they were and as they would have been under another plan."""

    plan: str
    instead_of: str
    months: int
    features: list[WhatIfFeatureDocument]
    unknown: list[WhatIfUnknownDocument]


def what_if_document(found: WhatIf, decimals: Decimals, limit: int) -> WhatIfDocument:
    """Return a replay for JSON, with the first accounts of each feature."""
    rows: dict[str, list[WhatIfAccountDocument]] = {one.feature: [] for one in found.features}
    counts = Counter[str]()
    for one in found.accounts:
        counts[one.feature] += 1
        if counts[one.feature] <= limit:
            rows[one.feature].append(_account_document(one, decimals.get(one.feature)))
    return WhatIfDocument(
        plan=found.plan,
        instead_of=found.instead_of,
        months=found.months,
        features=[
            _feature_document(one, rows[one.feature], decimals.get(one.feature)) for one in found.features
        ],
        unknown=list(map(_unknown_document, found.unknown)),
    )


def _unknown_document(unknown: WhatIfUnknown) -> WhatIfUnknownDocument:
    return WhatIfUnknownDocument(**msgspec.structs.asdict(unknown))


def _feature_document(
    found: WhatIfFeature, rows: list[WhatIfAccountDocument], decimals: int | None
) -> WhatIfFeatureDocument:
    def totals(one: WhatIfTotals) -> WhatIfTotalsDocument:
        amounts = {name: values.shown(getattr(one, name), decimals) for name in ("over", "beyond_limit")}
        return WhatIfTotalsDocument(**msgspec.structs.asdict(one) | amounts)

    changed = {"actual": totals(found.actual), "what_if": totals(found.what_if), "rows": rows}
    return WhatIfFeatureDocument(**msgspec.structs.asdict(found) | changed)


def _account_document(found: WhatIfAccount, decimals: int | None) -> WhatIfAccountDocument:
    return WhatIfAccountDocument(
        account=found.account,
        effect=found.effect,
        actual=_outcome_document(found.actual, decimals),
        what_if=_outcome_document(found.what_if, decimals),
        caps=[
            WhatIfCapDocument(**msgspec.structs.asdict(one) | {"amount": values.shown(one.amount, decimals)})
            for one in found.caps
        ],
    )


def _outcome_document(found: WhatIfOutcome, decimals: int | None) -> WhatIfOutcomeDocument:
    months = [
        WhatIfMonthDocument(
            period=interval(one.period),
            used=values.shown(one.used, decimals),
            included=values.shown(one.included, decimals),
            over=values.shown(one.over, decimals),
            beyond_limit=values.shown(one.beyond_limit, decimals),
        )
        for one in found.months
    ]
    return WhatIfOutcomeDocument(
        months=months,
        over=values.shown(found.over, decimals),
        beyond_limit=values.shown(found.beyond_limit, decimals),
        from_grants=values.shown(found.from_grants, decimals),
        left=values.shown_amount(found.left, decimals),
        over_from=found.over_from,
        refused_from=found.refused_from,
        are_days_exact=found.are_days_exact,
    )
