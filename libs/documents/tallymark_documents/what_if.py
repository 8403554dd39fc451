"""The JSON document for a replay of a plan's accounts under another plan. Its amounts are in units."""

from __future__ import annotations

import datetime as dt
from collections import Counter
from collections.abc import Generator
from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import WhatIf
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import Interval, Units
from tallymark_documents.plans import Decimals
from tallymark_framing.turns import at_once
from tallymark_protocol.messages import GapKind, WhatIfEffect

BeyondLimit = Annotated[
    Units,
    Meta(description="The part of `over` beyond a hard limit, `max_overage` or a cap, which a take refuses."),
]


class WhatIfMonthDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's usage of a feature in one of its billing months. `used` is `included` plus `over`."""

    period: Interval
    used: Units
    included: Units
    over: Units
    beyond_limit: BeyondLimit


class WhatIfOutcomeDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An account's last months under one plan, the current month last."""

    months: list[WhatIfMonthDocument]
    over: Units
    beyond_limit: BeyondLimit
    from_grants: Units  # The usage that grants cover, such as prepaid credits.
    left: Units | None  # What is left now; null: unlimited.
    over_from: dt.date | None  # The first day with overage, such as 2026-11-20.
    refused_from: dt.date | None  # The first day with usage beyond the limit.
    are_days_exact: bool  # False: the two days are estimates.


class WhatIfCapDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The usage that a new or changed cap would have refused, and in how many windows."""

    cap: str
    amount: Units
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
    over: Units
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
    features: list[WhatIfFeatureDocument]  # The features whose allowances change.
    unknown: list[WhatIfUnknownDocument]


def what_if_document(found: WhatIf, decimals: Decimals, limit: int) -> WhatIfDocument:
    """Return a replay for JSON, with the first accounts of each feature."""
    return at_once(what_if_document_steps(found, decimals, limit))


def what_if_document_steps(
    found: WhatIf, decimals: Decimals, limit: int
) -> Generator[None, None, WhatIfDocument]:
    """Do as `what_if_document`, with a step for each account."""
    rows: dict[str, list[WhatIfAccountDocument]] = {one.feature: [] for one in found.features}
    counts = Counter[str]()
    for one in found.accounts:
        counts[one.feature] += 1
        if counts[one.feature] <= limit:
            rows[one.feature].append(convert(WhatIfAccountDocument, one, decimals.get(one.feature)))
        yield
    features = [
        convert(WhatIfFeatureDocument, one, decimals.get(one.feature), rows=rows[one.feature])
        for one in found.features
    ]
    return convert(WhatIfDocument, found, features=features)
