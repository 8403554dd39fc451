"""Resolves the period parameters of a request for one account and metric."""

from __future__ import annotations

import datetime as dt
import re

from tallymark import AsyncClient, InvalidRequestError, Period, current_billing_period, last_billing_period
from tallymark.answers.results import PeriodLike, period_of_argument
from tallymark.history.period_bounds import bounds_of
from tallymark.reading.bill_pages import billed_range, line_page
from tallymark_api import limits
from tallymark_documents.periods import OWN, PeriodParams, month_ending_in, period_of
from tallymark_protocol.periods.names import MONTH, check_billing_day
from tallymark_runtime.auth.delegation import with_right_to_read


async def billed_period(
    client: AsyncClient,
    params: PeriodParams,
    metric: str,
    account: int | str | None,
    latest: dt.date | None = None,
) -> PeriodLike:
    """Return the period as `period_of` does, with months from the billing day on.

    Raises InvalidRequestError.
    """
    period, day = period_of(params, latest), params.billing_day
    if day is None:
        return period
    name = params.period if params.has_period else "current"
    month = MONTH.fullmatch(name or "")
    if month is None and name not in {"current", "last"}:
        raise InvalidRequestError("billing_day needs the period current or last, or a month such as 2026-11")
    if day == OWN:
        if account is None:
            raise InvalidRequestError(
                f"billing_day={OWN} is the billing day of one account: name the account"
            )
        if month is None:
            return period
        with with_right_to_read():  # the account's billing day
            number = await client.account_number(account)
            return billed_range(
                await line_page(client, number, metric, period_of_argument(period), limits.CALL_SECONDS)
            )
    if re.fullmatch("[0-9]{1,2}", day) is None:
        raise InvalidRequestError(f"billing_day must be 1 to 31, or {OWN}, not {day!r:.40}")
    if month is not None:
        return month_ending_in(int(month[1]), int(month[2]), check_billing_day(int(day)))
    return last_billing_period(int(day)) if name == "last" else current_billing_period(int(day))


async def listed_range(
    client: AsyncClient, params: PeriodParams, metric: str | None, account: int | str | None
) -> Period | None:
    """Return the time range of a list of events or alerts; None if no parameter limits the list.

    Raises:
        InvalidRequestError: as `billed_period`, or only a metric could tell the instants.
    """
    if not params.has_period and params.billing_day is None:
        return None
    if isinstance(period := period_of(params), Period) and params.billing_day is None:
        return period
    if metric is None:
        raise InvalidRequestError(
            "dates and periods depend on a metric's time zone: name the metric, or give instants such as "
            "2026-11-01T00:00:00Z"
        )
    period = await billed_period(client, params, metric, account)
    with with_right_to_read():
        return await bounds_of(client, metric, period, account, limits.CALL_SECONDS)
