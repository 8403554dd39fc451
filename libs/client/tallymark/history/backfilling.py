"""Metrics after the fact: a new metric gets the earlier events of the metric whose events it counts.

Each partition says from which offset on every event of the other metric counts for the new one by itself. Such events go on coming in, and
are left alone. Of the events below that offset, those count already that came when the partition knew the new metric and its source: the
new metric has an event like each of them in the same record of the log. All others are sent into a load of the new metric, so every event
counts once.

The offset holds as long as the source stays the same. So the partitions are asked again before the load is applied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, Final

from tallymark.answers.results import StoredEvent
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.cluster.erasures import unless_erased
from tallymark.cluster.metrics import Backfilled
from tallymark.history.corrections import may_be_twin, voided
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    Reason,
    ServerError,
    UnavailableError,
)
from tallymark_protocol.loads import LoadState
from tallymark_protocol.messages import BeginsResult, MetricBegins
from tallymark_protocol.model import Event
from tallymark_protocol.periods import ALL_TIME
from tallymark_protocol.zones import TIME_END_NS

_PAGE: Final = 10_000


async def backfill(client: AsyncClusterCalls, metric_code: str, *, timeout: float | None) -> Backfilled:
    """Have a metric count earlier events; see `AsyncClient.backfill`."""
    schema = await client.metrics.get(metric_code, timeout=timeout)
    if schema.source is None or not schema.source.metric:
        raise InvalidRequestError(
            f"{metric_code!r} counts the events of no other metric: create it with a source that names one"
        )
    counted = schema.source.metric
    begins = await _begins(client, metric_code, counted, timeout=timeout)
    name = f"backfill from {counted}"
    # Periods that are sealed since keep the events that they had then.
    is_again = any(
        load.name == name and load.state is LoadState.APPLIED
        for load in await client.loads.list(metric_code, timeout=timeout)
    )
    # Somebody may have begun before, and given up, or not: each call fills a version of its own, and none applies that of another.
    load = await client.loads.begin(metric_code, name, timeout=timeout)
    events = accounts = 0
    async for account in _accounts(client, counted, timeout):
        with unless_erased():  # an erased account has no events to copy, and takes none
            batch: list[Event] = []
            found = client.list_events(
                account, 0, TIME_END_NS, metric_code=counted, page_size=_PAGE, timeout=timeout
            )
            before = events
            voids = {
                (one.event.partition, one.event.offset)
                async for one in voided(client, account, counted, 0, TIME_END_NS, timeout=timeout)
            }
            own = client.list_events(
                account,
                0,
                TIME_END_NS,
                metric_code=metric_code,
                page_size=_PAGE,
                corrected=True,
                timeout=timeout,
            )
            counted_here = _Counted(own, is_count=not schema.aggregation.has_values)
            async for event in found:
                if event.offset >= begins.source_offsets[event.partition]:
                    break
                if event.load or (event.partition, event.offset) in voids:
                    continue
                if event.offset >= begins.offsets[event.partition] and await counted_here.has(event):
                    continue
                batch.append(_copy(event, load.code))
                if len(batch) == _PAGE:
                    events += await _send(client, batch, timeout, is_again=is_again)
                    batch = []
            events += await _send(client, batch, timeout, is_again=is_again)
            accounts += events > before
    again = await _begins(client, metric_code, counted, timeout=timeout)
    if again.source_revision != begins.source_revision:
        raise _changed(metric_code)
    await client.loads.complete(metric_code, name, load, timeout=timeout)
    await client.loads.apply(metric_code, name, load, timeout=timeout)
    return Backfilled(load=name, events=events, accounts=accounts)


async def _begins(
    client: AsyncClusterCalls, metric_code: str, counted: str, *, timeout: float | None
) -> BeginsResult:
    """Return from which offsets on partitions count for a metric: its own events, and all those of the metric `counted`.

    Raises:
        UnavailableError: the metric counts the events of another one by now, or a gateway can't say so.
    """
    question = MetricBegins(metric_code, knows_source_offsets=True)
    found: BeginsResult = await client._call(question, BeginsResult, timeout)
    if found.source_metric == counted and found.source_offsets.keys() == found.offsets.keys():
        return found
    if found.source_metric:
        raise _changed(metric_code)
    raise UnavailableError(
        f"{metric_code!r} counts the events of {counted!r} no more, or a gateway runs an older release, which can't tell earlier "
        "events from present ones: go on with the upgrade"
    )


def _changed(metric_code: str) -> UnavailableError:
    return UnavailableError(
        f"the metric {metric_code!r} was changed while it got its earlier events: call again"
    )


async def _accounts(client: AsyncClusterCalls, code: str, timeout: float | None) -> AsyncIterator[int]:
    """Iterate over the accounts of a metric, whichever of its loads count meanwhile."""
    async for page in client._pages_of_totals(code, ALL_TIME, timeout=timeout, alone=True):
        for row in page.totals:
            yield row.account_id


class _Counted:
    """Says which events of another metric counted for a metric when they came. It is asked in the order of storing.

    Args:
        own: the events of an account that the metric has, in the order of storing.
        is_count: whether the metric counts events, whatever their values.
    """

    def __init__(self, own: AsyncIterator[StoredEvent], *, is_count: bool) -> None:
        self._own = own
        self._is_count = is_count
        self._next: StoredEvent | None = None  # the first own event behind the present record
        self._is_begun = False
        self._stored_at_ns = -1  # of the present record
        # What its own events say that stand for no event yet.
        self._record: Counter[tuple[Any, ...]] = Counter()
        self._knows_all = True  # False: raw events of the metric were dropped

    async def has(self, event: StoredEvent) -> bool:
        """Return whether an event counted. Of a metric without its raw events, all did that came since it is known."""
        try:
            await self._advance(event.stored_at_ns)
        except InvalidRequestError as error:
            if error.code != ErrorCode.EVENTS_DROPPED:
                raise
            self._knows_all = False
        if not self._knows_all:
            return True
        said = self._said(event)
        if not self._record[said]:
            return False
        self._record[said] -= 1
        return True

    async def _advance(self, stored_at_ns: int) -> None:
        """Go on to a record of the log."""
        if not self._knows_all or stored_at_ns == self._stored_at_ns:
            return
        self._stored_at_ns = stored_at_ns
        self._record = Counter()
        if not self._is_begun:
            self._is_begun = True
            self._next = await anext(self._own, None)
        while self._next is not None and self._next.stored_at_ns <= stored_at_ns:
            if self._next.stored_at_ns == stored_at_ns and not self._next.load and may_be_twin(self._next):
                self._record[self._said(self._next)] += 1
            self._next = await anext(self._own, None)

    def _said(self, event: StoredEvent) -> tuple[Any, ...]:
        value = None if self._is_count else event.value
        return event.timestamp_ns, value, frozenset(event.properties.items())


def _copy(event: StoredEvent, code: str) -> Event:
    return Event(
        event.account_id,
        code,
        event.value,
        event.timestamp_ns,
        event.properties,
        event.operation_type,
        id=f"{event.partition}:{event.offset}",
    )


async def _send(
    client: AsyncClusterCalls, batch: list[Event], timeout: float | None, *, is_again: bool
) -> int:
    if not batch:
        return 0
    receipt = await client.ingest(batch, timeout=timeout)
    refused = [item for item in receipt.rejected if not is_again or item.reason != Reason.PERIOD_SEALED]
    if refused:
        first = refused[0]
        if first.reason == Reason.PERIOD_SEALED:
            raise InvalidRequestError(
                "the metric's periods are sealed, and take no earlier events: create it without grace_seconds, and set these after "
                "`backfill`"
            )
        if first.reason == Reason.UNKNOWN_METRIC:
            raise NotFoundError(
                "another call has given the metric its earlier events meanwhile, or has discarded them"
            )
        raise ServerError(f"{receipt.n_rejected} events can't be counted again: {first.message}")
    return len(batch) - receipt.n_rejected
