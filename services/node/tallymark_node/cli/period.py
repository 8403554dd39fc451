"""Turns --period, --from and --to into the period of a query: a named period, or a time range.

Dates without a zone are in the metric's time zone. If that zone isn't UTC, the server converts the dates with
the same zone transitions that it uses for the metric's totals, because this machine's time zone data may
differ.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import click

from tallymark_node.cli import parse
from tallymark_node.cli.common import LOCAL_INSTANT, stacked
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.boundaries import resolve
from tallymark_protocol.periods.names import PeriodKind, PeriodSpec
from tallymark_protocol.periods.zones import TIME_END_NS

if TYPE_CHECKING:
    from tallymark import AsyncClient, Period

PERIODS = ("current", "last", "month", "last-month", "all")
_PERIODS_SHOWN: Final = f"[{'|'.join(PERIODS)}|2026-11]"
_MONTH: Final = re.compile(r"[0-9]{4}-[0-9]{2}")
_YEAR_NS = 366 * 86_400 * 10**9


class PeriodName(click.Choice[str]):
    """One of `PERIODS`, or a month such as 2026-11."""

    def __init__(self) -> None:
        super().__init__(PERIODS)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Take a month as it is."""
        if isinstance(value, str) and _MONTH.fullmatch(value):
            return value
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            self.fail(
                f"{value!r:.60} is neither one of {', '.join(PERIODS)} nor a month such as 2026-11.",
                param,
                ctx,
            )


def period_options(
    default: str = "current", periods: str = "Billing period, calendar month, or all time"
) -> Callable[[Any], Any]:
    """Return the options --period, --from and --to. `periods` is the help of --period."""
    return stacked(
        click.option(
            "--period", type=PeriodName(), metavar=_PERIODS_SHOWN, help=f"{periods}. [default: {default}]"
        ),
        click.option(
            "--from",
            "start_ns",
            type=LOCAL_INSTANT,
            metavar="WHEN",
            help=f"Start of the time range: {parse.LOCAL_HELP}.",
        ),
        click.option(
            "--to", "end_ns", type=LOCAL_INSTANT, metavar="WHEN", help="End of the time range (exclusive)."
        ),
    )


def choose_period(
    period: str | None,
    start_ns: int | None,
    end_ns: int | None,
    *,
    with_units: bool = False,
    zone: str | None = None,
) -> Period | PeriodSpec:
    """Turn the period options into a period.

    Args:
        period: one of `PERIODS`, a month such as 2026-11, or None.
        start_ns: inclusive; None if only an end is given: from the beginning.
        end_ns: exclusive; None if only a start is given: without an end.
        with_units: whether the period will be cut into hours, days or months. Then "without an end" means a
            year from now, later than any event can be, because every bucket makes a row.
        zone: the name of the metric's time zone; None if it isn't known yet.

    Raises:
        InvalidRequestError: both a period and a range are given, or the range ends before it starts.
    """
    from tallymark import Period, current_month, current_period, last_billing_period, last_month

    if start_ns is None and end_ns is None and period != "all":
        if period is not None and _MONTH.fullmatch(period):
            from tallymark_documents.periods import RangeParams, period_of

            found = period_of(RangeParams(period=period))
            assert not isinstance(found, tuple)  # as only a caller gives them
            return found
        if period == "last":
            return last_billing_period()
        if period == "month":
            return current_month()
        return last_month() if period == "last-month" else current_period()
    if period is not None and period != "all":
        raise InvalidRequestError("--period and --from/--to don't go together: give one or the other")
    is_local = zone != "UTC" and any(isinstance(bound, parse.Zoneless) for bound in (start_ns, end_ns))
    # A bound with a zone and one without can be compared only with the metric's clock changes.
    is_comparable = not is_local or isinstance(start_ns, parse.Zoneless) == isinstance(end_ns, parse.Zoneless)
    if start_ns is not None and end_ns is not None and is_comparable:
        parse.check_range(start_ns, end_ns, "both in the metric's zone" if is_local else "both UTC")
    if start_ns is None:
        start_ns = 0
    if end_ns is None:
        end_ns = TIME_END_NS
        if with_units:
            from tallymark_runtime.system.clock import RealClock

            end_ns = min(max(RealClock().now_ns(), start_ns) + _YEAR_NS, TIME_END_NS)
    return _local_period(start_ns, end_ns) if is_local else Period(int(start_ns), int(end_ns))


async def instant_by_clocks(client: AsyncClient, code: str, time_ns: int | None) -> int | None:
    """Return an instant that may have been given as a reading of a metric's clocks (`Zoneless`)."""
    if not isinstance(time_ns, parse.Zoneless):
        return time_ns
    zones = await client.metrics.zones([code])
    spec = _local_period(time_ns, TIME_END_NS)
    return resolve(spec, 0, PeriodType.LIFETIME, 1, zones[code]).start_ns


def _local_period(start_ns: int, end_ns: int) -> PeriodSpec:
    """Return the range between two bounds: instants, or (`Zoneless`) times in the metric's zone."""
    starts_by_clock, ends_by_clock = isinstance(start_ns, parse.Zoneless), isinstance(end_ns, parse.Zoneless)
    return PeriodSpec(
        PeriodKind.LOCAL_RANGE,
        start_ns=None if starts_by_clock else start_ns,
        end_ns=None if ends_by_clock else end_ns,
        start_clock_ns=int(start_ns) if starts_by_clock else None,
        end_clock_ns=int(end_ns) if ends_by_clock else None,
    )


def bucket_text(text: str, unit: str) -> str:
    """Shorten the start of an hour, a day or a month, as `output.moment` shows it."""
    if unit == "hour" or not text.endswith(" 00:00"):
        return text  # a cut bucket, or a day that doesn't start at midnight
    date = text.removesuffix(" 00:00")
    return date[:7] if unit == "month" and date.endswith("-01") else date
