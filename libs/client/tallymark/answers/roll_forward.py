"""The roll-forward: how the paid credits of all accounts have changed in a calendar month."""

from __future__ import annotations

import datetime as dt
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import get_args

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.messages import (
    UNTOLD_MONTH,
    FeatureRollForward,
    MovementKind,
    RollForwardPage,
    RollForwardRow,
)
from tallymark_protocol.periods.bill_periods import month_name
from tallymark_protocol.periods.instants import Period, from_ns
from tallymark_protocol.values.money import from_minor
from tallymark_protocol.values.scale import in_units


class CreditMovement(msgspec.Struct, frozen=True):
    """A change of paid credits."""

    kind: MovementKind
    month: str | None  # In which it happened, such as 2026-11. Null: over a year earlier.
    amount: Decimal  # Negative if less is owed.
    time: dt.datetime | None  # For one grant: when it was paid, or when its money last went back.
    label: str | None  # For one grant: its label.
    stripe_id: str | None  # For one grant: the id of its PaymentIntent.
    is_by_hand: bool  # For one grant's refund: whether somebody has lowered the grant, and not Stripe.


class RollForwardLine(msgspec.Struct, frozen=True, kw_only=True):
    """The paid credits of one feature and currency. The amounts from `opening` on add up to `closing`."""

    account: str | None  # Null: all accounts.
    account_id: int | None
    bought_by: str | None  # The account that has bought the credits, if a join has moved them.
    currency: str | None  # Null: the grants have no price, and the amounts are in the feature's unit.
    opening: Decimal
    bought: Decimal
    used: Decimal  # With the debt that credits have paid. Positive if refunds have taken more use back.
    expired: Decimal
    refunded: Decimal
    lost: Decimal  # In disputes.
    written_off: Decimal  # What erased accounts had left.
    moved: Decimal  # By joins and separations. It is 0 for all accounts.
    corrections: Decimal  # Of earlier months, which were final.
    closing: Decimal
    movements: list[CreditMovement]  # What the amounts consist of. Corrections have an earlier month.


class RollForwardDebt(msgspec.Struct, frozen=True, kw_only=True):
    """Debt, in the feature's unit. It is no part of the paid credits."""

    account: str | None  # Null: all accounts.
    account_id: int | None
    open: Decimal  # At the month's end.
    written_off: Decimal  # In the month, by erasures.


class RollForwardFeature(msgspec.Struct, frozen=True, kw_only=True):
    """A feature's part of a roll-forward."""

    feature: str
    unit: str | None
    period: Period  # The calendar month in the feature's time zone.
    is_final: bool
    unknown: str | None  # Why the month can't be told. It then has no lines and no debts.
    lines: list[RollForwardLine]
    debts: list[RollForwardDebt]


class RollForward(msgspec.Struct, frozen=True, kw_only=True):
    """How the paid credits have changed in a calendar month, in money."""

    month: str  # Such as 2026-11.
    is_final: bool  # Whether a closing has stored the month, which then never changes.
    features: list[RollForwardFeature]  # Those that have paid credits or debt.


def roll_forward_of(pages: Sequence[RollForwardPage]) -> RollForward:
    """Return the roll-forward in a server's responses."""
    by_uid: dict[int, list[FeatureRollForward]] = {}
    for page in pages:
        for one in page.features:
            by_uid.setdefault(one.uid, []).append(one)
    features = [feature_of(parts, pages[0].month) for parts in by_uid.values()]
    return RollForward(
        month=month_name(pages[0].month),
        is_final=all(page.is_final for page in pages),
        features=sorted((one for one in features if one.unknown or one.lines or one.debts), key=_code),
    )


def _code(feature: RollForwardFeature) -> str:
    return feature.feature


def feature_of(parts: Sequence[FeatureRollForward], month: int) -> RollForwardFeature:
    """Add up what a server's responses have of one feature."""
    first, unknown = parts[0], next((one.unknown for one in parts if one.unknown), None)
    rows: dict[tuple[int, int, str], list[RollForwardRow]] = {}
    debts: dict[tuple[int | None, str], list[int]] = {}
    for part in () if unknown else parts:
        for row in part.rows:
            key = row.account_id or 0, -1 if row.buyer_id is None else row.buyer_id, row.currency
            rows.setdefault(key, []).append(row)
        for debt in part.debts:
            sums = debts.setdefault((debt.account_id, debt.account), [0, 0])
            sums[:] = sums[0] + int128.from_bytes(debt.debt), sums[1] + int128.from_bytes(debt.written_off)
    decimals = first.decimals
    return RollForwardFeature(
        feature=first.code,
        unit=first.unit or None,
        period=Period(first.start_ns, first.end_ns),
        is_final=all(one.is_final for one in parts),
        unknown=unknown,
        lines=[_line_of(rows[key], month, decimals) for key in sorted(rows)],
        debts=[
            RollForwardDebt(
                account=_name(*whose),
                account_id=whose[0],
                open=in_units(debt, decimals),
                written_off=in_units(written_off, decimals),
            )
            for whose, (debt, written_off) in debts.items()
        ],
    )


def _name(number: int | None, name: str) -> str | None:
    return None if number is None else name or str(number)


def _line_of(rows: Sequence[RollForwardRow], month: int, decimals: int) -> RollForwardLine:
    first = rows[0]

    def money(amount: int) -> Decimal:
        return from_minor(amount, first.currency) if first.currency else in_units(amount, decimals)

    sums = dict.fromkeys((*get_args(MovementKind), "corrections"), 0)
    sums["opening"], movements = sum(int128.from_bytes(row.opening) for row in rows), []
    for (at, kind, time_ns, label, stripe_id, is_by_hand), amount in _movements(rows):
        sums[kind if at == month else "corrections"] += amount
        name, time = None if at == UNTOLD_MONTH else month_name(at), from_ns(time_ns) if time_ns else None
        texts = label or None, stripe_id or None
        movements.append(CreditMovement(kind, name, money(amount), time, *texts, is_by_hand))
    return RollForwardLine(
        account=_name(first.account_id, first.account),
        account_id=first.account_id,
        bought_by=_name(first.buyer_id, first.buyer),
        currency=first.currency or None,
        closing=money(sum(sums.values())),
        movements=movements,
        **{name: money(amount) for name, amount in sums.items()},
    )


def _movements(
    rows: Iterable[RollForwardRow],
) -> Iterator[tuple[tuple[int, MovementKind, int, str, str, bool], int]]:
    """Yield the movements of one line by month and kind. A line of all accounts has their sums."""
    kinds, sums = get_args(MovementKind), Counter[tuple[int, int, int, int, str, str, bool]]()
    for row in rows:
        for number, one in enumerate(row.movements):
            place = one.month, kinds.index(one.kind), one.time_ns, 0 if row.account_id is None else number
            sums[*place, one.label, one.stripe_id, one.is_by_hand] += int128.from_bytes(one.amount)
    for (month, kind, time_ns, _, label, stripe_id, is_by_hand), amount in sorted(sums.items()):
        if amount:
            yield (month, kinds[kind], time_ns, label, stripe_id, is_by_hand), amount
