"""Identifies which listed events are copies made for a derived metric.

A derived metric stores a copy of each event that it counts. A caller that sent such a copy again would count
the event twice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence

from tallymark import internal
from tallymark.answers.results import StoredEvent
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotAllowedError
from tallymark_protocol.messages import QueryEvents
from tallymark_protocol.model import MetricSchema


async def copies_among(
    client: AsyncQueryCalls,
    events: Sequence[StoredEvent],
    schemas: Iterable[MetricSchema],
    *,
    timeout: float | None = None,
) -> dict[tuple[int, int], str]:
    """Return the copies in a page of an account's events: by place, the metric of the copied event.

    A copy has no id, and an equal event of the metric's source was stored with it. Where that one can't be
    read, the missing id decides.
    """
    found = {}
    for schema in schemas:
        source = "" if schema.source is None else schema.source.metric
        own = (
            [one for one in events if one.metric_code == schema.code and one.id is None and not one.load]
            if source
            else []
        )
        if not own:
            continue
        has_values = schema.aggregation.has_values
        try:
            originals = Counter(
                [
                    _content(one, has_values=has_values)
                    async for one in internal.events(client, _around(own, source), timeout)
                ]
            )
        except (NotAllowedError, InvalidRequestError) as error:
            if isinstance(error, InvalidRequestError) and error.code != ErrorCode.EVENTS_DROPPED:
                raise
            originals = Counter(_content(one, has_values=has_values) for one in own)
        for event in reversed(own):  # copies come last in their record
            if originals[content := _content(event, has_values=has_values)]:
                originals[content] -= 1
                found[event.partition, event.offset] = source
    return found


def _around(events: Sequence[StoredEvent], source: str) -> QueryEvents:
    """Return the question for the events of a source that may lie in the same records as some events."""
    times = [event.timestamp_ns for event in events]
    return QueryEvents(
        events[0].account_id,
        min(times),
        max(times) + 1,
        source,
        limit=limits.PAGE_EVENTS_MAX,
        first_offset=max(events[0].offset - (1 + limits.SOURCE_METRICS_MAX) * limits.APPEND_EVENTS_MAX, 0),
        end_offset=events[-1].offset,
        corrected=True,
    )


def _content(event: StoredEvent, *, has_values: bool) -> Hashable:
    return (
        event.stored_at_ns,
        event.timestamp_ns,
        event.value if has_values else 0,
        frozenset(event.properties.items()),
    )
