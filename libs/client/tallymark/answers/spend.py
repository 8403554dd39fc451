"""The result types for spend: a feature's usage in its unit."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tallymark.answers.results import wide
from tallymark_protocol.amounts import HasAmounts, ScaledInt
from tallymark_protocol.messages import SpendResult
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.totals.spend_rows import ACCOUNT, OTHERS


class SpendRow(HasAmounts, frozen=True, kw_only=True):
    """The spend of one group in one period."""

    # By the keys of `group_by`. "" is a missing property, "(other)" an undeclared value, and "(all)" usage
    # that can't be split.
    group: dict[str, str]
    period: Period | None  # absent unless rows are by day or month, and where the time isn't known
    used: ScaledInt
    compared: ScaledInt | None = None  # the usage in the period `compare`
    is_others: bool = False  # whether the row has the groups beyond `top`; its values are then "(others)"


class Spend(HasAmounts, frozen=True, kw_only=True):
    """A feature's usage in its unit, included usage and overage together."""

    feature: str
    decimals: int  # the number of decimal places in the amounts
    used: ScaledInt  # the sum of all rows, also of those beyond a limit
    rows: list[SpendRow]  # by period, then the largest first; there are no rows of 0
    compared: ScaledInt | None = None  # as in a row
    other_groups: int = 0  # the number of groups beyond `top`


def spend_rows_of(found: SpendResult, keys: Sequence[str]) -> Iterator[SpendRow]:
    """Read the rows of a response."""
    for row in found.rows:
        is_others = bool(keys) and not row.group
        group = dict.fromkeys(keys, OTHERS) if is_others else dict(zip(keys, row.group, strict=True))
        if ACCOUNT in group and not is_others:
            group[ACCOUNT] = row.account or str(row.account_id)
        yield SpendRow(
            group=group,
            period=Period(*row.period) if row.period[1] else None,
            used=wide(row.used),
            compared=wide(row.compared) if row.compared else None,
            is_others=is_others,
        )
