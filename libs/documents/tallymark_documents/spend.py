"""The JSON document for spend."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from tallymark import Spend
from tallymark_documents import values
from tallymark_documents.fields.kinds import Interval, Units, interval


class SpendRowDocument(msgspec.Struct, frozen=True):
    """The spend of one group in one period."""

    # By the keys of `group_by`. "" is a missing property, "(other)" an undeclared value, and "(all)" usage
    # that can't be split.
    group: dict[str, str]
    period: Interval | None  # Null unless rows are by day or month, and where the time isn't known.
    used: Units
    compared: Units | msgspec.UnsetType = msgspec.UNSET  # The usage from `compare_from` to `compare_to`.
    # True or absent: the row has the groups beyond `top`. Its values are then "(others)".
    is_others: bool | msgspec.UnsetType = msgspec.UNSET


class SpendDocument(msgspec.Struct, frozen=True):
    """A feature's usage in its unit, included usage and overage together."""

    feature: str
    used: Units  # The sum of all rows, also of those beyond the limit.
    rows: list[SpendRowDocument]  # By period, then the largest first. There are no rows of 0.
    compared: Units | msgspec.UnsetType = msgspec.UNSET  # As in a row.
    other_groups: int | msgspec.UnsetType = (
        msgspec.UNSET
    )  # The number of groups beyond `top`, if there are any.


def _compared(amount: int | None, found: Spend) -> str | msgspec.UnsetType:
    return msgspec.UNSET if amount is None else values.shown(amount, found.decimals)


def spend_document(found: Spend, rows: list[SpendRowDocument]) -> SpendDocument:
    """Return spend as documents have it, with some of its `spend_rows`."""
    return SpendDocument(
        found.feature,
        values.shown(found.used, found.decimals),
        rows,
        _compared(found.compared, found),
        found.other_groups or msgspec.UNSET,
    )


def spend_rows(found: Spend) -> Iterator[SpendRowDocument]:
    """Yield the rows of spend as documents have them."""
    for row in found.rows:
        period = None if row.period is None else interval(row.period)
        yield SpendRowDocument(
            row.group,
            period,
            values.shown(row.used, found.decimals),
            _compared(row.compared, found),
            row.is_others or msgspec.UNSET,
        )
