"""`tallymark demo`: four months of usage of a fictional service, with plans, limits, caps and alerts.

The service has sold plans since the start of last month. From that date it records tokens with `take`, so
hard limits refuse some requests, and usage beyond a paid plan is overage. Earlier usage is stored before the
feature is created, because it would otherwise count as overage. The plans also include an assistant,
which is sold in dollars.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

import msgspec

from tallymark import (
    Allowance,
    AlreadyExistsError,
    AsyncClient,
    Cap,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    Period,
    Plan,
    Rollover,
)
from tallymark_node import output
from tallymark_node.cli.demo import assistant, git_history, made_up_usage
from tallymark_node.cli.demo.made_up_usage import ACCOUNTS, CALLS, DAY_NS, MEMBERS, SEATS, TOKENS
from tallymark_node.cli.demo.server import Outcome, ServerOptions, bar, serve, show_alerts
from tallymark_protocol.periods.boundaries import month_of
from tallymark_protocol.periods.zones import UTC
from tallymark_runtime.system.clock import RealClock

MONTHS: Final = 4  # with the running one
FEATURE: Final = "included_tokens"
ACCOUNTS_SHOWN: Final = 10
_DESCRIPTION: Final = "made up by tallymark demo"
METRICS: Final = [
    msgspec.structs.replace(one, description=_DESCRIPTION)
    for one in (*made_up_usage.METRICS, *assistant.METRICS)
]


class DemoPlan(msgspec.Struct, frozen=True):
    """A plan of the made-up service."""

    name: str
    tokens: int  # included in each month


SCALE, PRO, FREE = DemoPlan("scale", 2_000_000), DemoPlan("pro", 1_000_000), DemoPlan("free", 400_000)
# The paying accounts. Their limits are soft; the other accounts have the free plan, whose limit is hard.
PAID: Final = dict.fromkeys(ACCOUNTS[:2], SCALE) | dict.fromkeys(ACCOUNTS[2:6], PRO)
_PLANS: Final = [
    Plan(
        FREE.name,
        {FEATURE: Allowance(FREE.tokens), assistant.CODE: Allowance(10 * assistant.DOLLAR)},
        name="Free",
        default=True,
    ),
    Plan(
        PRO.name,
        {
            FEATURE: Allowance(PRO.tokens, limit="soft"),
            assistant.CODE: Allowance(40 * assistant.DOLLAR, limit="soft"),
        },
        name="Pro",
    ),
    Plan(
        SCALE.name,
        {
            FEATURE: Allowance(SCALE.tokens, limit="soft", rollover=Rollover(max=SCALE.tokens, months=2)),
            assistant.CODE: Allowance(100 * assistant.DOLLAR, limit="soft"),
        },
        name="Scale",
    ),
    Plan("extra_tokens", {FEATURE: Allowance(250_000, per_seat=True)}, name="Extra tokens", kind="add_on"),
    Plan("token_pack", {FEATURE: Allowance(500_000, every=None)}, name="Token pack", kind="pack"),
]
CAPPED: Final = ACCOUNTS[0]  # the account with a team, and with caps
# Each with whether the customer has set it. They are monthly, because a cap refuses a take from before its
# running window.
_CAPS: Final = [
    (
        Cap(
            "member",
            900_000,
            "month",
            per="member",
            amounts={"ci-bot": 1_200_000},
            alert_at_percent=[80],
            name="Member limit",
        ),
        False,
    ),
    (Cap("large_model", 3_000_000, "month", where={"model": "large"}, name="Large model"), False),
    (Cap("overage_budget", 3_000_000, "month", counts="overage", name="Overage budget"), True),
]


async def run(options: ServerOptions, stop: asyncio.Event, report: Callable[[str], None]) -> int:
    """Store the usage, show the queries, and with `stay` wait. Return the exit status.

    Raises:
        InvalidRequestError: the data folder is not a demo's.
    """

    async def fill_and_show(client: AsyncClient) -> Outcome:
        now_ns = RealClock().now_ns()
        await fill(client, now_ns)
        return await show(client, now_ns)

    subject = "a made-up service that sells a language model by the token"
    return await serve(options, subject, fill_and_show, stop, report)


def _months(now_ns: int) -> list[Period]:
    """Return the demo's months, the running one last."""
    months = [month_of(now_ns, UTC)]
    while len(months) < MONTHS:
        months.insert(0, month_of(months[0].start_ns - 1, UTC))
    return months


# --- storing ------------------------------------------------------------------------------------------------


async def fill(client: AsyncClient, now_ns: int) -> None:
    """Create the metrics and plans, and store the usage of each day that an earlier run hasn't stored.

    Raises:
        InvalidRequestError: the server's data is not a demo's.
    """
    await _check_data(client)
    for schema in METRICS:
        with contextlib.suppress(AlreadyExistsError):
            await client.metrics.create(schema)
    months = _months(now_ns)
    plans_ns = months[-2].start_ns
    events = await _missing_events(client, Period(months[0].start_ns, months[-1].end_ns), now_ns)
    await _ingest(client, [event for at, event in events if event.metric_code == TOKENS and at < plans_ns])
    await _create_plans(client, plans_ns)
    takes = [
        (at, _with_member(event, at))
        for at, event in events
        if event.metric_code == TOKENS and at >= plans_ns
    ]
    in_dollars = [
        (at, one)
        for at, event in events
        if event.metric_code == CALLS and at >= plans_ns
        for one in assistant.events_of_day(event, at)
    ]
    for month in months[-2:]:
        for account, at, amount in assistant.top_ups(month, now_ns):
            await client.grant(
                account,
                assistant.CODE,
                amount,
                id=f"payment-{at // DAY_NS}",
                starts_at=at,
                paid=True,
                label="Top-up",
            )
    refused = await _take(client, takes + in_dollars, months[-1].start_ns)
    await _ingest(client, [event for _, event in events if event.metric_code != TOKENS])
    output.line(
        f"{len(events) + len(in_dollars) - refused:,} events of {len(ACCOUNTS)} customers are stored, and "
        f"limits refused {refused:,}. All names and numbers are made up."
    )


def _with_member(event: Event, at_ns: int) -> Event:
    if event.account_id != CAPPED:
        return event
    member = MEMBERS[at_ns // DAY_NS % len(MEMBERS)]
    return msgspec.structs.replace(event, properties={**(event.properties or {}), "member": member})


async def _take(client: AsyncClient, takes: list[tuple[int, Event]], month_ns: int) -> int:
    """Take the tokens, with caps from the start of the running month. Return how many takes were refused."""
    taken = []
    if earlier := [event for at, event in takes if at < month_ns]:
        for cap, by_customer in _CAPS:  # an earlier run's
            await client.caps.remove(CAPPED, FEATURE, cap.code, by_customer=by_customer)
        taken += await client.take_all(earlier)
    for cap, by_customer in _CAPS:
        await client.caps.set(CAPPED, FEATURE, cap, by_customer=by_customer)
    taken += await client.take_all(event for at, event in takes if at >= month_ns)
    return sum(not answer for answer in taken)


async def _check_data(client: AsyncClient) -> None:
    """Refuse a data folder with real usage, whose invoices and limits the made-up usage would change."""
    schemas = await client.metrics.list()
    if any(schema.description == _DESCRIPTION for schema in schemas):
        return
    if others := [schema.code for schema in schemas if schema.code not in git_history.CODES]:
        raise InvalidRequestError(
            f"the data folder already has other metrics, such as {others[0]}: give --data-dir a new folder "
            "for the demo"
        )


async def _missing_events(client: AsyncClient, span: Period, now_ns: int) -> list[tuple[int, Event]]:
    """Return the events of the days without calls, with their times, the oldest first.

    Calls are stored last. The ids keep a run from storing the tokens of an interrupted run again.
    """
    stored = {
        day.start_ns // DAY_NS for day, totals in await client.series(None, CALLS, span) if totals.count
    }
    days = (now_ns - span.start_ns) // DAY_NS + 1
    events = [
        (at, msgspec.structs.replace(event, id=f"day-{at // DAY_NS}"))
        for at, event in made_up_usage.daily_events(days=days, now_ns=now_ns)
        if at // DAY_NS not in stored
    ]
    return sorted(events, key=lambda pair: pair[0])


async def _ingest(client: AsyncClient, events: list[Event]) -> None:
    if events and (receipt := await client.ingest(events)).n_rejected:
        raise InvalidRequestError(f"the server rejected {receipt.n_rejected:,} of the demo's events")


async def _create_plans(client: AsyncClient, start_ns: int) -> None:
    feature = Feature(
        FEATURE,
        [Draw(TOKENS)],
        name="AI tokens",
        alert_at_percent=[80, 100],
        alert_on_pace=True,
    )
    for one in (feature, assistant.FEATURE):
        with contextlib.suppress(AlreadyExistsError):
            await client.features.create(msgspec.structs.replace(one, description=_DESCRIPTION))
    for plan in _PLANS:
        with contextlib.suppress(AlreadyExistsError):
            await client.plans.create(plan)
    for account in ACCOUNTS:  # the free accounts too, because the default plan holds only from today on
        if await client.accounts.billing(account) is None:  # otherwise an earlier run has subscribed it
            await client.subscribe(account, PAID.get(account, FREE).name, when=start_ns)


# --- queries ------------------------------------------------------------------------------------------------


async def show(client: AsyncClient, now_ns: int) -> Outcome:
    """Print the tables.

    Those of one month have the last month, because the running month may have just begun.
    """
    months = _months(now_ns)
    last = _name(months[-2])
    output.line()
    await _show_months(client, months)
    output.line()
    await _show_invoices(client, months[-2])
    output.line()
    await _show_limits(client)
    output.line()
    await show_alerts(client, METRICS)
    output.line()
    output.line("To meter a git repository's history instead, run `tallymark demo --git PATH`.")
    return Outcome(
        status=0,
        commands=(
            "metrics list",
            f"metrics top {TOKENS} --period {last}",
            f"usage {ACCOUNTS[0]} {TOKENS} --period {last} --by model",
            f"entitlement {ACCOUNTS[0]} {FEATURE}",
            f"bills export {last} --feature {FEATURE}",
            f"alerts {ACCOUNTS[0]}",
        ),
        screen=f"overview?metric={TOKENS}",
        screen_content="from the month's totals down to a customer's plan and events",
    )


def _name(month: Period) -> str:
    return output.moment(month.start_ns)[:7]


async def _show_months(client: AsyncClient, months: list[Period]) -> None:
    series = await client.series(None, TOKENS, Period(months[0].start_ns, months[-1].end_ns), unit="month")
    most = max(totals.sum for _, totals in series)
    output.table(
        ("month", TOKENS, ""),
        [(_name(month), output.number(totals.sum), bar(totals.sum, most=most)) for month, totals in series],
        title="All customers, by month, up to today",
        numbers={1},
    )


async def _show_invoices(client: AsyncClient, month: Period) -> None:
    rows = []
    for entry in await client.top_accounts(TOKENS, month, limit=ACCOUNTS_SHOWN):
        account = entry.account
        usage = await client.entitlement(account, FEATURE, period=month)
        calls, seats = [(await client.query(account, code, month)).value for code in (CALLS, SEATS)]
        amounts = (entry.value.sum, usage.included, usage.over, calls.sum, seats.max)
        rows.append((account, PAID.get(account, FREE).name, *map(output.number, amounts)))
    output.table(
        ("customer", "plan", TOKENS, "included", "overage", CALLS, SEATS),
        rows,
        title=f"For the invoices of {_name(month)}: the largest customers",
        numbers={2, 3, 4, 5, 6},
    )


async def _show_limits(client: AsyncClient) -> None:
    rows = []
    for account in ACCOUNTS[:ACCOUNTS_SHOWN]:
        plan = PAID.get(account, FREE)
        found = await client.entitlement(account, FEATURE)
        refusals = await client.refusals(account, FEATURE)
        amounts = (plan.tokens, found.left, found.overage, refusals.count)
        rows.append((account, plan.name, found.limit, *map(output.number, amounts)))
    output.table(
        ("customer", "plan", "limit", "tokens a month", "left now", "overage now", "refusals so far"),
        rows,
        title="Limits: a soft limit bills overage, and a hard limit refuses it",
        numbers={3, 4, 5, 6},
    )
