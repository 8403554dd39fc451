"""Generates usage of a fictional service that sells a language model by the token.

The demo uses this data, as do the web UI's tests and screenshots. The module does no I/O.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Final

from tallymark import AggType, AlertThreshold, DimensionFilter, Event, MetricSchema, PeriodType
from tallymark_protocol.periods.instants import DAY_S, SECOND_NS

DAY_NS: Final = DAY_S * SECOND_NS
# The largest customers come first.
ACCOUNTS: Final = [
    f"{first}-{second}"
    for second in ("labs", "health", "logistics", "studio")
    for first in ("harbor", "juniper", "quartz", "meadow", "lantern", "orbit")
]
MEMBERS: Final = ("ada", "ben", "chloe", "dev", "ci-bot")
CALLS, SEATS, STORAGE, TOKENS = "api_calls", "seats", "storage_gb", "tokens"
METRICS: Final = [
    MetricSchema(code=CALLS, name="API calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR),
    MetricSchema(code=SEATS, name="Seats", agg_type=AggType.MAX, period_type=PeriodType.CALENDAR),
    MetricSchema(
        code=STORAGE,
        name="Storage (GB)",
        agg_type=AggType.LATEST,
        period_type=PeriodType.CALENDAR,
        decimals=1,
    ),
    MetricSchema(
        code=TOKENS,
        name="Tokens",
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        filters=[DimensionFilter(key="model")],
        thresholds=[AlertThreshold(code="budget", value=1_500_000)],
    ),
]
_WEEKEND: Final = (2, 3)  # days of the week, counted from Thursday, 1 January 1970


def daily_events(*, days: int, now_ns: int) -> Iterator[tuple[int, Event]]:
    """Yield an event of each account and metric for each of the last days, with its time.

    The last day's time is `now_ns`.
    """
    rng = random.Random(4)  # noqa: S311 - no secret
    for rank, account in enumerate(ACCOUNTS, 1):
        growth = rng.uniform(-0.6, 1.4)
        for day in range(days):
            at = now_ns - (days - 1 - day) * DAY_NS
            size = (
                (1 + growth * day / days)
                * rng.uniform(0.8, 1.2)
                * (0.45 if at // DAY_NS % 7 in _WEEKEND else 1)
                / rank**0.8
            )
            model = {"model": rng.choice(("small", "large"))}
            yield at, Event(account, CALLS, int(900 * size), at)
            yield at, Event(account, SEATS, 3 + (40 + day // 4) // rank, at)
            yield at, Event(account, STORAGE, (4_000 + 35 * day) // rank, at)
            yield at, Event(account, TOKENS, int(90_000 * size), at, model)
