"""Finds the events of a load that would count twice: the metric has them from ingestion or other loads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark.answers.results import StoredEvent
from tallymark.cluster.erasures import unless_erased
from tallymark.connections.calls import some_at_once
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.zones import TIME_END_NS

_PAGE: Final = 10_000
_AT_ONCE: Final = 8  # accounts
_SHOWN: Final = 10


class LoadRepeats(msgspec.Struct, frozen=True, kw_only=True):
    """The events of a load whose ids the metric already has from another source.

    Returned by `loads.repeats`.
    """

    events: int  # the number of events that were also ingested outside any load
    first: list[StoredEvent]  # up to ten of those events
    # The number of further events whose ids are in other applied loads: either the same usage, or
    # identical-looking usage from another source.
    in_loads: int = 0


async def repeats(
    client: AsyncQueryCalls, metric_code: str, code: str, others: Sequence[str], *, timeout: float | None
) -> LoadRepeats:
    """Return the events that a version of a load repeats; see `AsyncLoads.repeats`.

    Args:
        client: asks for the events.
        metric_code: the load's metric.
        code: of the version.
        others: the codes of the metric's other loads that count.
        timeout: seconds for each request.
    """
    found: list[list[StoredEvent]] = []
    in_loads: list[int] = []

    async def check(account: int) -> None:
        with unless_erased():
            cursor = ""
            while True:
                page = await client.page_of_events(
                    account,
                    0,
                    TIME_END_NS,
                    metric_code=code,
                    cursor=cursor,
                    limit=_PAGE,
                    timeout=timeout,
                )
                found.append(await _stored(client, metric_code, list(page), timeout=timeout))
                known = {event.offset for event in found[-1]}
                rest = [event for event in page if event.offset not in known]
                for other in others:
                    if await _has_some(client, other, rest, timeout=timeout):
                        repeated = await _stored(client, other, rest, timeout=timeout)
                        in_loads.append(len(repeated))
                        known = {event.offset for event in repeated}
                        rest = [event for event in rest if event.offset not in known]
                cursor = page.next
                if not cursor:
                    return

    accounts = [row.account_id async for row in client.list_totals(code, ALL_TIME, timeout=timeout)]
    await some_at_once(map(check, accounts), _AT_ONCE)
    events = [event for some in found for event in some]
    return LoadRepeats(events=len(events), first=events[:_SHOWN], in_loads=sum(in_loads))


async def _has_some(
    client: AsyncQueryCalls, code: str, events: list[StoredEvent], *, timeout: float | None
) -> bool:
    """Return whether a load may have events of an account in the time of some others."""
    if not events:
        return False
    account, times = events[0].account_id, [event.timestamp_ns for event in events]
    try:
        page = await client.page_of_events(
            account, min(times), max(times) + 1, metric_code=code, limit=1, timeout=timeout
        )
    except InvalidRequestError:  # its raw events were dropped, and their ids may still be known
        return True
    return bool(page)


async def _stored(
    client: AsyncQueryCalls, metric_code: str, events: list[StoredEvent], *, timeout: float | None
) -> list[StoredEvent]:
    """Return those of an account's events whose ids a metric has."""
    known = [event for event in events if event.id is not None]
    if not known:
        return []
    receipt = await client.check_columns(
        metric_code,
        account_ids=known[0].account_id,
        values=[event.value for event in known],
        timestamps_ns=[event.timestamp_ns for event in known],
        ids=[event.id for event in known],
        timeout=timeout,
    )
    return [
        known[one.index]
        for one in sorted([*receipt.duplicates, *receipt.conflicts], key=lambda one: one.index)
    ]
