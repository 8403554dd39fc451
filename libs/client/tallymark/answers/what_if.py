"""The result types of `plans.what_if`, and their conversion from wire messages.

Amounts are scaled integers, as in `grant`.
"""

from __future__ import annotations

import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol import messages
from tallymark_protocol.amounts import HasAmounts, ScaledInt, known_decimals, with_decimals
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import GapKind, WhatIfEffect
from tallymark_protocol.periods.boundaries import Period

_FIRST_DAY: Final = dt.date(1970, 1, 1).toordinal()
_EFFECTS: Final = ("worse", "better", "same")  # in the order of the rows


class WhatIfMonth(HasAmounts, frozen=True, kw_only=True):
    """An account's usage of a feature in one of its billing months."""

    period: Period
    used: ScaledInt  # `included` plus `over`
    included: ScaledInt  # the usage that grants and allowances cover
    over: ScaledInt  # the overage, and the usage that a cap refuses
    beyond_limit: (
        ScaledInt  # the part of `over` that `take` refuses: beyond a hard limit, `max_overage` or a cap
    )


class WhatIfOutcome(HasAmounts, frozen=True, kw_only=True):
    """An account's last months under one plan."""

    months: list[WhatIfMonth]  # the current month last
    over: ScaledInt  # the sum over the months, as the next field
    beyond_limit: ScaledInt
    from_grants: ScaledInt  # the usage that grants cover which no plan gives, such as prepaid credits
    left: ScaledInt | None  # what is left now, without regard to reservations; None if unlimited
    over_from: dt.date | None  # the first day with overage, in the metric's time zone
    refused_from: dt.date | None  # the first day with usage beyond the limit
    are_days_exact: bool  # False if the two days are estimates, as after a change of a rate within a day


class WhatIfCap(HasAmounts, frozen=True, kw_only=True):
    """The usage that a new or changed cap would have refused. It is a part of `beyond_limit`."""

    cap: str  # the cap's code
    amount: ScaledInt
    windows: int  # the number of windows in which the usage exceeded the cap
    refused_from: dt.date


class WhatIfAccount(HasAmounts, frozen=True, kw_only=True):
    """What has happened to an account's usage of a feature, and what would have happened."""

    account_id: int
    account: str  # the account's name, or its number as text
    feature: str
    effect: WhatIfEffect  # "worse": more is refused, is overage or uses credits, or nothing is left now
    actual: WhatIfOutcome
    what_if: WhatIfOutcome
    caps: list[WhatIfCap]  # the caps that would have refused


class WhatIfTotals(HasAmounts, frozen=True, kw_only=True):
    """All accounts' last months of a feature under one plan."""

    accounts_over: int  # the number of accounts with overage
    accounts_refused: int  # the number of accounts with usage beyond a limit, or beyond a new cap
    over: ScaledInt
    beyond_limit: ScaledInt
    accounts_over_by_month: list[int]  # each account's current month last


class WhatIfFeature(HasAmounts, frozen=True, kw_only=True):
    """The summary for a feature whose allowance changes."""

    feature: str
    accounts: int  # the number of accounts that were replayed
    worse: int  # the number of accounts with that effect, as the next field
    better: int
    actual: WhatIfTotals
    what_if: WhatIfTotals


class WhatIfUnknown(msgspec.Struct, frozen=True, kw_only=True):
    """Something that the replay can't know."""

    kind: GapKind
    feature: str
    cap: str | None  # the cap's code, for the kind "cap"
    accounts: int  # the number of accounts that it is known to concern
    message: str  # the same as readable text


class WhatIf(HasAmounts, frozen=True, kw_only=True):
    """The last months of a plan's accounts, as they were and as they would have been under another plan."""

    plan: str  # the code of the plan that was tried
    instead_of: str  # the code of the plan whose accounts were replayed
    months: int  # the number of whole months before each account's current month
    features: list[WhatIfFeature]
    accounts: list[WhatIfAccount]  # by feature; the accounts that are hurt most come first
    unknown: list[WhatIfUnknown]


async def what_if_of(step: messages.WhatIfStep, pages: Sequence[messages.WhatIfPage]) -> WhatIf:
    """Join the pages of all partitions. Other tasks run in between."""
    by_feature: defaultdict[str, list[WhatIfAccount]] = defaultdict(list)
    gaps = Counter[tuple[str, GapKind, str]]()
    turns = Turns()
    for page in pages:
        for row in page.rows:
            by_feature[row.feature].append(_account_of(row))
            await turns.step()
        for gap in page.gaps:
            gaps[gap.feature, gap.kind, gap.cap] += gap.accounts
    for feature in by_feature:  # the server forgets refusals, so the lack of one proves nothing
        gaps[feature, "refused", ""] += 0
    features, accounts = [], []
    for code, own in sorted(by_feature.items()):
        features.append(_summary_of(code, own, step.months))
        accounts += sorted(own, key=_order_of)
        await turns.step()
    return WhatIf(
        plan=step.plan.code,
        instead_of=step.instead_of,
        months=step.months,
        features=features,
        accounts=accounts,
        unknown=[_unknown_of(*key, count) for key, count in sorted(gaps.items())],
    )


def _account_of(row: messages.WhatIfRow) -> WhatIfAccount:
    caps = [
        WhatIfCap(
            cap=one.cap,
            amount=int128.from_bytes(one.amount),
            windows=one.windows,
            refused_from=_date(one.first_day),
        )
        for one in row.caps
    ]
    result = WhatIfAccount(
        account_id=row.account_id,
        account=row.account or str(row.account_id),
        feature=row.feature,
        effect=row.effect,
        actual=_outcome_of(row.actual),
        what_if=_outcome_of(row.what_if),
        caps=caps,
    )
    return with_decimals(result, row.decimals)


def _outcome_of(replayed: messages.Replayed) -> WhatIfOutcome:
    months = []
    for one in replayed.months:
        included, over = int128.from_bytes(one.included), int128.from_bytes(one.over)
        months.append(
            WhatIfMonth(
                period=Period(one.start_ns, one.end_ns),
                used=included + over,
                included=included,
                over=over,
                beyond_limit=int128.from_bytes(one.beyond_limit),
            )
        )
    return WhatIfOutcome(
        months=months,
        over=sum(one.over for one in months),
        beyond_limit=sum(one.beyond_limit for one in months),
        from_grants=int128.from_bytes(replayed.from_grants),
        left=replayed.left,
        over_from=None if replayed.over_from is None else _date(replayed.over_from),
        refused_from=None if replayed.refused_from is None else _date(replayed.refused_from),
        are_days_exact=replayed.are_days_exact,
    )


def _date(day: int) -> dt.date:
    return dt.date.fromordinal(_FIRST_DAY + day)


def _order_of(one: WhatIfAccount) -> tuple[int, int, int, str]:
    refused = one.what_if.beyond_limit - one.actual.beyond_limit
    return _EFFECTS.index(one.effect), -abs(refused), -abs(one.what_if.over - one.actual.over), one.account


def _summary_of(feature: str, accounts: list[WhatIfAccount], months: int) -> WhatIfFeature:
    effects = Counter(one.effect for one in accounts)
    result = WhatIfFeature(
        feature=feature,
        accounts=len(accounts),
        worse=effects["worse"],
        better=effects["better"],
        actual=_totals_of(((one.actual, False) for one in accounts), months),
        what_if=_totals_of(((one.what_if, bool(one.caps)) for one in accounts), months),
    )
    return with_decimals(result, known_decimals(accounts[0]))


def _totals_of(outcomes: Iterable[tuple[WhatIfOutcome, bool]], months: int) -> WhatIfTotals:
    """Add outcomes up. Each comes with whether a cap has refused."""
    accounts_over = accounts_refused = over = beyond_limit = 0
    by_month = [0] * (months + 1)
    for outcome, is_capped in outcomes:
        accounts_over += outcome.over > 0
        accounts_refused += is_capped or outcome.beyond_limit > 0
        over, beyond_limit = over + outcome.over, beyond_limit + outcome.beyond_limit
        for position, month in enumerate(outcome.months, -len(outcome.months)):
            by_month[position] += month.over > 0
    return WhatIfTotals(
        accounts_over=accounts_over,
        accounts_refused=accounts_refused,
        over=over,
        beyond_limit=beyond_limit,
        accounts_over_by_month=by_month,
    )


def _unknown_of(feature: str, kind: GapKind, cap: str, count: int) -> WhatIfUnknown:
    accounts = f"{count:,} account{'' if count == 1 else 's'}"
    known = f" Refusals are on record for {accounts}." if count else ""
    message = {
        "refused": f"Usage that was refused isn't stored, so the demand may have been higher.{known}",
        "cap": f"The cap {cap} isn't replayed for {accounts}: the kept totals are by day and dimension, and "
        "the cap is finer.",
        "months": f"Earlier months of {accounts} aren't replayed: they are deleted, or older than the "
        "server's upgrade.",
        "events": f"The replay leaves out {accounts}: the new windows need raw events that were dropped.",
        "window": f"For {accounts}, the new allowance lasts longer than the replayed months, so it may run "
        "out later.",
    }[kind]
    return WhatIfUnknown(kind=kind, feature=feature, cap=cap or None, accounts=count, message=message)
