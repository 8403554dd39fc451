"""Validation rules for derived metrics, which count the events of a source metric (`EventSource.metric`).

Pure. An event counts for the derived metric if the source metric accepts it. Both must therefore accept the
same values, in the same units, and a derived metric that seals its periods needs a source metric that seals
the same periods.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.model import MetricSchema, UniqueType

_SEALING: Final = ("grace_seconds", "period_type", "billing_cycle_day", "time_zone")


def check_counting(schema: MetricSchema, counted: MetricSchema) -> None:
    """Check that a metric can count the events of another one.

    Raises:
        InvalidRequestError: it can't; the message names the fields that differ.
    """
    pair = f"{schema.code!r} can't count the events of {counted.code!r}"
    if counted.source is not None and counted.source.metric:
        raise _invalid(
            f"{pair}, which counts those of {counted.source.metric!r}: name that metric",
            [counted.source.metric],
        )
    if not _takes_values_of(schema, counted):
        raise _invalid(
            f"{pair}: a {schema.agg_type.name} metric accepts different values than {counted.agg_type.name}"
        )
    if share_units(schema) and schema.decimals != counted.decimals:
        raise _invalid(
            f"{pair}: {schema.code!r} has {_decimals(schema)}, and {counted.code!r} has "
            f"{_decimals(counted)}. They share their "
            f"units: give {schema.code!r} the decimals of {counted.code!r}"
        )
    _check_late_changes(schema, counted)
    if schema.grace_seconds is None:
        return  # its periods are never sealed
    for field in _SEALING:
        if getattr(schema, field) != getattr(counted, field):
            raise _invalid(f"{pair}: where periods are sealed, {field} must be the same")


def check_counted(old: MetricSchema, new: MetricSchema | None, counting: Sequence[MetricSchema]) -> None:
    """Check a change of a metric whose events other metrics count, `counting`.

    `new` is None where it is to be deleted.

    Raises:
        InvalidRequestError: their totals would come apart.
    """
    if not counting:
        return
    codes = [one.code for one in counting]
    names = ", ".join(map(repr, codes))
    if new is None:
        those = "that metric" if len(counting) == 1 else "those metrics"
        raise _invalid(f"the events of {old.code!r} count for {names} as well: delete {those} first", codes)
    if new.source is not None and new.source.metric:
        raise _invalid(
            f"the events of {old.code!r} count for {names}: it can't count those of a third metric itself",
            codes,
        )
    for one in counting:
        _check_late_changes(one, new, [one.code])


def _check_late_changes(schema: MetricSchema, counted: MetricSchema, others: Sequence[str] = ()) -> None:
    if schema.carries_over and not counted.carries_over and counted.grace_seconds is not None:
        raise _invalid(
            f"{schema.code!r} can't count the events of {counted.code!r} where that metric refuses the "
            "changes of sealed periods: "
            "a level would stay in effect forever",
            others,
        )


def share_units(schema: MetricSchema) -> bool:
    """Return whether a metric has the units of the metric whose events it counts. A COUNT has none."""
    return schema.aggregation.has_values


def check_count(counted: str, others: int) -> None:
    """Check that one more metric than `others` may count the events of `counted`.

    Raises InvalidRequestError.
    """
    if others >= limits.SOURCE_METRICS_MAX:
        raise _invalid(
            f"{limits.SOURCE_METRICS_MAX} metrics count the events of {counted!r} already: no more are "
            "allowed"
        )


def _takes_values_of(schema: MetricSchema, counted: MetricSchema) -> bool:
    mine, other = schema.aggregation, counted.aggregation
    if mine.counts_distinct or other.counts_distinct:
        # Strings would make records too long.
        return mine is other and schema.unique_type is counted.unique_type is not UniqueType.STRING
    return other.has_units or not mine.has_values


def _decimals(schema: MetricSchema) -> str:
    return "no decimals" if schema.decimals is None else f"{schema.decimals} decimals"


def _invalid(message: str, others: Sequence[str] = ()) -> InvalidRequestError:
    """Return the error for a broken rule. `others` are metrics that only the message names."""
    return InvalidRequestError(
        message, code=ErrorCode.INVALID_SCHEMA, details={"metrics": [*others]} if others else None
    )
