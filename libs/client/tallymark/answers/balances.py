"""The history of a balance, and the paid credits of all accounts."""

from __future__ import annotations

import datetime as dt

from msgspec.structs import asdict

from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import (
    BalanceFigures,
    BalanceRow,
    BillState,
    EntryKind,
    PaidCreditsResult,
    SourceKind,
)
from tallymark_protocol.periods.instants import Period, from_ns
from tallymark_protocol.periods.zones import TIME_END_NS


class BalanceEntry(HasAmounts, frozen=True):
    """A change of a balance."""

    kind: EntryKind
    time: dt.datetime  # Of several additions, the first. Of several deductions, an instant after them all.
    amount: ScaledInt  # Negative if the balance falls.
    paid: bool  # Whether it concerns a paid grant.
    label: str | None  # The grant's label, or the plan's display name.
    plan: str | None  # The code of the plan whose allowance it concerns.


class BalanceSource(HasAmounts, frozen=True):
    """An allowance or a grant that has something left."""

    kind: SourceKind
    amount: ScaledInt
    left: ScaledInt
    rolled_over: ScaledInt  # The part of `amount` that earlier windows have left.
    ends: dt.datetime | None  # When it resets or expires, if ever.
    paid: bool
    label: str | None  # The grant's label, or the plan's display name.
    plan: str | None


class BalanceHistory(HasAmounts, frozen=True, kw_only=True):
    """How an account's balance has changed: `opening` and the entries add up to `closing`."""

    account: str
    account_id: int
    feature: str
    decimals: int | None
    period: Period
    state: BillState
    unknown: str | None  # Why the history can't be told. It then has no amounts and no entries.
    opening: ScaledInt | None
    closing: ScaledInt | None  # In a running month: what is left now, including what reservations hold.
    paid_opening: ScaledInt | None  # The part of `opening` that paid grants have.
    paid_closing: ScaledInt | None
    rolled_over: ScaledInt | None  # What stayed in the balance when its window ended.
    over: ScaledInt | None  # The overage, which takes nothing from the balance.
    is_unlimited: bool  # Whether an unlimited grant is active at the end. Balances have only limited amounts.
    entries: list[BalanceEntry]  # The oldest first.
    sources: list[BalanceSource]  # In a running month: what `closing` consists of.


class PaidCredits(HasAmounts, frozen=True):
    """What all accounts have left of paid grants at one instant."""

    feature: str
    decimals: int | None
    time: dt.datetime
    outstanding: ScaledInt
    accounts: int  # How many accounts have paid credits left.
    is_final: bool  # Whether the month is closed, and so is every account's bill with that instant.


def history_of(row: BalanceRow, feature: str, decimals: int | None) -> BalanceHistory:
    """Return the history in a server's response."""
    figures: dict[str, int | None] = dict.fromkeys(BalanceFigures.__struct_fields__)
    if row.figures is not None:
        figures = {name: int128.from_bytes(amount) for name, amount in asdict(row.figures).items()}
    entries = [
        BalanceEntry(
            one.kind,
            from_ns(one.time_ns),
            int128.from_bytes(one.amount),
            one.is_paid,
            one.label or None,
            one.plan or None,
        )
        for one in row.entries
    ]
    sources = [
        BalanceSource(
            one.kind,
            one.amount,
            one.left,
            one.rolled_over,
            from_ns(one.ends_ns) if one.ends_ns < TIME_END_NS else None,
            one.is_paid,
            one.label or None,
            one.plan or None,
        )
        for one in row.sources
    ]
    history = BalanceHistory(
        account=row.account or str(row.account_id),
        account_id=row.account_id,
        feature=feature,
        decimals=decimals,
        period=Period(row.start_ns, row.end_ns),
        state=row.state,
        unknown=row.unknown or None,
        is_unlimited=row.is_unlimited,
        entries=entries,
        sources=sources,
        **figures,
    )
    return with_decimals(history, decimals)


def paid_credits_of(found: PaidCreditsResult, feature: str) -> PaidCredits:
    """Return the paid credits in a server's response."""
    time, outstanding = from_ns(found.time_ns), int128.from_bytes(found.outstanding)
    total = PaidCredits(feature, found.decimals, time, outstanding, found.accounts, found.is_final)
    return with_decimals(total, found.decimals)
