"""Levels that are set: each becomes a change of a metric over time.

A level holds until the next level of the same account and dimension values, and other changes count on top. So a late level becomes two
changes: one at its own time, and the opposite one at that next level. A level that changes nothing is stored as a change of 0, because it
ends every earlier level that comes late.

The changes are worked out from totals that were read. Their ids have the number of changes that these totals count, so of several callers
that have read the same totals one stores its changes, and the others read again.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Any, Final

from tallymark.answers.results import StoredEvent, Totals
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, Reason, UnavailableError
from tallymark_protocol.instants import instant_of_argument
from tallymark_protocol.join_spans import open_since
from tallymark_protocol.model import Event, MetricSchema
from tallymark_protocol.periods import ALL_TIME, Period, period_of

_ATTEMPTS_MAX: Final = 64
_CLOCKS_DIFFER_NS: Final = 60 * 10**9  # at most, between the store and the client's guess of the store's time
# The name of the amount, the number of its changes, a number of attempts, and the mark of the opposite change.
_ID: Final = re.compile(r"level (?P<name>[0-9a-f]{16}) [0-9]+\.[0-9]+(?P<ends> ends)?")


def check_is_no_level(event: StoredEvent) -> None:
    """Refuse to void or amend a change that a level has made, because all later levels would shift. Raises InvalidRequestError."""
    if _ID.fullmatch(event.id_text):
        raise InvalidRequestError(
            f"the event at {event.partition}:{event.offset} belongs to a level: set the right level for the same instant"
        )


async def set_level(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    level: int,
    timestamp: Any,
    properties: Mapping[str, str],
    timeout: float | None,
) -> int:
    """Set a level; see `AsyncClient.set_level`."""
    if isinstance(level, bool) or not isinstance(level, int):
        raise InvalidRequestError(
            f"a level is a whole number, as an event's value, not {level!r:.40}: use `scale(level, decimals)` with the metric's decimals"
        )
    schema = await client.metrics.get(metric_code, timeout=timeout)
    group = _group_of(schema, properties)
    time_ns = client._server_ns() if timestamp is None else instant_of_argument(timestamp)
    life, open_ns = await _life_of(client, schema, time_ns, timeout)
    name = hashlib.blake2b(
        json.dumps([life.start_ns, sorted(properties.items())]).encode(), digest_size=8
    ).hexdigest()
    # A total's amount leaves out the changes that are timed ahead of the store's clock. Those up to the level are added.
    passed_ns = min(time_ns, max(client._server_ns() - _CLOCKS_DIFFER_NS, open_ns, life.start_ns))

    async def totals_in(period: Period) -> Totals:
        rows = await client.breakdown(
            account, metric_code, period, group_by=list(group), alone=True, timeout=timeout
        )
        return next((row.value for row in rows if row.group == group), Totals())

    seen, taken = -1, 0
    for _ in range(_ATTEMPTS_MAX):
        count = (await totals_in(life)).count
        held = (await totals_in(Period(life.start_ns, passed_ns + 1))).held
        change = level - (held.amount if held else 0)
        if passed_ns < time_ns:
            change -= (await totals_in(Period(passed_ns + 1, time_ns + 1))).sum
        # An id is also taken where the totals have stayed: corrections take changes out of the count.
        seen, taken = count, taken + 1 if count == seen else 0
        event_id = f"level {name} {seen}.{taken}"
        events = [Event(account, metric_code, change, time_ns, dict(properties), id=event_id)]
        later = Period(time_ns + 1, life.end_ns)
        if change and (next_ns := await _first_level(client, account, metric_code, name, later, timeout)):
            events.append(
                Event(account, metric_code, -change, next_ns, dict(properties), id=f"{event_id} ends")
            )
        receipt = await client._store_together(events, timeout)
        if receipt.n_stored:
            return change
        for refused in receipt.rejected:
            if refused.reason is not Reason.REFUSED_TOGETHER:
                raise InvalidRequestError(refused.message)
    raise UnavailableError(f"others keep setting the same level of {metric_code!r}: call again")


def _group_of(schema: MetricSchema, properties: Mapping[str, str]) -> dict[str, str | None]:
    """Return the dimension values whose level is set. Raises InvalidRequestError."""
    if not schema.aggregation.is_over_time:
        raise InvalidRequestError(
            f"the aggregation of {schema.code!r} is {schema.agg_type.name}: only TIME_SUM and TIME_AVERAGE metrics have levels"
        )
    for key in properties.keys() - {dimension.key for dimension in schema.filters}:
        raise InvalidRequestError(
            f"{key!r:.80} is no dimension of {schema.code!r}, so its values have no levels of their own: declare it, or leave it out"
        )
    for dimension in schema.filters:
        value = properties.get(dimension.key)
        if value is not None and dimension.values and value not in dimension.values:
            raise InvalidRequestError(
                f"the dimension {dimension.key!r} doesn't declare {value!r:.80}, so that value has no level of its own: declare it"
            )
    return {dimension.key: properties.get(dimension.key) for dimension in schema.filters}


async def _life_of(
    client: AsyncClusterCalls, schema: MetricSchema, time_ns: int, timeout: float | None
) -> tuple[Period, int]:
    """Return the time whose changes make up the amount at an instant, and the first open instant. Raises InvalidRequestError."""
    if not 0 <= time_ns <= client._server_ns() + limits.TIME_FUTURE_NS_MAX:
        raise InvalidRequestError("a level is timed from 1970 on, and at most an hour ahead")
    if schema.grace_seconds is None and not schema.ends_with_period:
        return ALL_TIME, 0
    zone = (await client.metrics.zones([schema.code], timeout=timeout))[schema.code]
    open_ns = open_since(schema, zone, client._server_ns())
    if time_ns < open_ns:
        raise InvalidRequestError(
            "the level is timed in a sealed period: set the level that holds now, without a time"
        )
    if schema.ends_with_period:
        return period_of(time_ns, schema.period_type, schema.billing_cycle_day, zone), open_ns
    return ALL_TIME, open_ns


async def _first_level(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    name: str,
    period: Period,
    timeout: float | None,
) -> int | None:
    """Return the time of an amount's first level in a period, if the period has one."""
    events = client.list_events(
        account,
        period.start_ns,
        period.end_ns,
        metric_code=metric_code,
        page_size=limits.PAGE_EVENTS_MAX,
        timeout=timeout,
    )
    times = [
        event.timestamp_ns
        async for event in events
        if (found := _ID.fullmatch(event.id_text)) and found["name"] == name and not found["ends"]
    ]
    return min(times, default=None)
