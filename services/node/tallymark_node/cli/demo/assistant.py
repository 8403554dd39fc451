"""The demo's feature in dollars: an assistant with four made-up models, its usage and its top-ups. No I/O."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Final

from tallymark import AggType, DimensionFilter, Draw, Event, Feature, MetricSchema, Period, PeriodType
from tallymark_node.cli.demo.made_up_usage import ACCOUNTS, DAY_NS, MEMBERS
from tallymark_protocol.rules.model_calls import DOLLARS

CODE: Final = "ai"
DOLLAR: Final[int] = 10**DOLLARS.decimals
_INPUT, _OUTPUT = "ai_input_tokens", "ai_output_tokens"
# By model: the rates of input and of output, and the input tokens that come with each call of the API.
_MODELS: Final = {
    "small": (300, 1_200, 1_400),
    "large": (3_600, 18_000, 420),
    "reasoning": (6_000, 30_000, 130),
    "vision": (1_500, 6_000, 150),
}
METRICS: Final = [
    MetricSchema(
        code=code,
        name=name,
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        filters=[DimensionFilter(key="model"), DimensionFilter(key="member")],
    )
    for code, name in ((_INPUT, "Input tokens"), (_OUTPUT, "Output tokens"))
]
FEATURE: Final = Feature(
    CODE,
    [
        Draw(_INPUT, by="model", rates={name: one[0] for name, one in _MODELS.items()}, otherwise=6_000),
        Draw(_OUTPUT, by="model", rates={name: one[1] for name, one in _MODELS.items()}, otherwise=30_000),
    ],
    name="Assistant",
    unit=DOLLARS,
    carry_debt=True,
)
# Who buys credits in each month: the account, the days since the month's start, and the dollars.
_TOP_UPS: Final = (
    (ACCOUNTS[0], 17, 100),
    (ACCOUNTS[2], 11, 25),
    (ACCOUNTS[6], 0, 50),
    (ACCOUNTS[8], 4, 10),
    (ACCOUNTS[8], 14, 25),
)


def events_of_day(calls: Event, at_ns: int) -> Iterator[Event]:
    """Yield an account's usage of one day, which grows with the day's event of API calls."""
    account, day = calls.account_id, at_ns // DAY_NS
    rng = random.Random(f"{account}/{day}")  # noqa: S311 - no secret
    for model, (_, _, tokens_per_call) in _MODELS.items():
        properties = {"model": model, "member": rng.choice(MEMBERS)}
        tokens = int(int(calls.value) * tokens_per_call * rng.uniform(0.5, 1.5))
        for code, value in ((_INPUT, tokens), (_OUTPUT, tokens // 6)):
            yield Event(account, code, value, at_ns, properties, id=f"day-{day}/{model}")


def top_ups(month: Period, now_ns: int) -> Iterator[tuple[str, int, int]]:
    """Yield the account, the time and the amount of each top-up of a month, up to now."""
    for account, days, dollars in _TOP_UPS:
        if (at_ns := month.start_ns + days * DAY_NS) <= now_ns:
            yield account, at_ns, dollars * DOLLAR
