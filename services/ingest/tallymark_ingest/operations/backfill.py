"""The steps of a backfill: a new derived metric gets the earlier events of its source metric.

Each partition reports the offset from which every source event counts for the derived metric automatically.
Such events keep arriving, and the backfill ignores them. An event below that offset already counts if the
partition knew the derived metric and its source when the event arrived: the derived metric then has a
matching event in the same log record. All other events are copied into a load of the derived metric, so every
event counts once.

The offset is valid as long as the source stays the same. The partitions are therefore queried again before
the load is applied, and the copy restarts if the metric changed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec

from tallymark import AsyncClient, MetricSchema, StoredEvent, internal
from tallymark.cluster.erasures import unless_erased
from tallymark.history.corrections import may_be_twin, voided
from tallymark_ingest.operations import loads
from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol.definitions.loads import BACKFILL_PREFIX, LoadState, version_code
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    Reason,
    ServerError,
    UnavailableError,
    erased_account,
)
from tallymark_protocol.messages import BackfillRequest, BackfillResult, BeginsResult, LoadApply, MetricBegins
from tallymark_protocol.model import Event
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.zones import TIME_END_NS

_PAGE: Final = 2_000  # events; the gateway's other callers wait while Python handles a page
_PAGE_S: Final = 60.0  # for reading or storing a page, which may lie in remote storage


class _Copying(msgspec.Struct):
    """How far a backfill is. Accounts are copied in the order of their numbers."""

    begins: BeginsResult
    mark: str  # of the load's version
    # whether an earlier backfill counts: periods that are sealed since keep the events that they had then
    is_again: bool
    last_account: int = -1  # that is copied
    events: int = 0
    accounts: int = 0
    is_complete: bool = False


async def backfill(run: Run, request: BackfillRequest) -> Outcome:
    """Copy the source's earlier events into a new version of a load, and apply it."""
    client, code = run.client, request.metric_code
    schema = await client.metrics.get(code, timeout=STEP_S)
    if schema.source is None or not schema.source.metric:
        raise InvalidRequestError(
            f"{code!r} is not a derived metric: create it with a source that names another metric"
        )
    state = run.saved(_Copying)
    counted = schema.source.metric if state is None else state.begins.source_metric
    name = BACKFILL_PREFIX + counted
    while state is None or not state.is_complete:
        begins = await _begins(client, code, counted)
        if state is None or state.begins.source_revision != begins.source_revision:
            known = await client.loads.list(code, timeout=STEP_S)
            applied = [
                load.applied_code for load in known if load.name == name and load.state is LoadState.APPLIED
            ]
            for version in applied:
                await _check_unerased(run, code, version)
            state = await run.save(_Copying(begins, client.loads.new_mark(), bool(applied)))
        if not state.events:
            await client.loads.begin(code, name, mark=state.mark, timeout=STEP_S)
        await _copy_accounts(run, schema, state)
        state.is_complete = (await _begins(client, code, counted)).source_revision == begins.source_revision
    await run.save(state)
    version = version_code(code, state.mark)
    await client.loads.complete(code, name, version, timeout=STEP_S)
    await loads.switch(run, LoadApply(code, name, version))
    return Outcome(result=BackfillResult(name, state.events, state.accounts))


async def _check_unerased(run: Run, code: str, version: str) -> None:
    """Refuse to replace a backfill that has events of an erased account. Raises InvalidRequestError."""
    async for account in _accounts(run.client, version):
        try:
            await run.client.page_of_events(account, 0, 1, metric_code=version, timeout=STEP_S)
        except InvalidRequestError as error:
            if erased_account(error) is not None:
                raise InvalidRequestError(
                    f"the earlier backfill of {code!r} has usage of an erased account, which a new backfill "
                    "would lose. Corrections of "
                    f"the source reach {code!r} by themselves; send other events to it"
                ) from error
        run.heartbeat()


async def _copy_accounts(run: Run, schema: MetricSchema, state: _Copying) -> None:
    accounts = sorted([account async for account in _accounts(run.client, state.begins.source_metric)])
    for done, account in enumerate(accounts, 1):
        if account > state.last_account:
            with unless_erased():  # an erased account has no events to copy, and takes none
                events = await _copy_account(run, schema, state, account)
                state.events += events
                state.accounts += events > 0
            state.last_account = account
            run.note(state)
            run.advance(done, len(accounts))


async def _copy_account(run: Run, schema: MetricSchema, state: _Copying, account: int) -> int:
    """Copy an account's earlier events, and return their number.

    Their ids let a second attempt store each once.
    """
    client, begins, version = run.client, state.begins, version_code(schema.code, state.mark)
    counted = begins.source_metric
    voids = {
        (one.event.partition, one.event.offset)
        async for one in voided(client, account, counted, 0, TIME_END_NS, timeout=_PAGE_S)
    }
    own = client.list_events(
        account, 0, TIME_END_NS, metric_code=schema.code, page_size=_PAGE, corrected=True, timeout=_PAGE_S
    )
    counted_here = _Counted(own, is_count=not schema.aggregation.has_values)
    # Every successor of a partition goes on with its offsets, so those from before a move hold.
    partition = run.partitioning.partition_of(account) % len(begins.offsets)
    batch: list[Event] = []
    events = 0
    async for event in client.list_events(
        account, 0, TIME_END_NS, metric_code=counted, page_size=_PAGE, timeout=_PAGE_S
    ):
        if event.offset >= begins.source_offsets[partition]:
            break
        if event.load or (event.partition, event.offset) in voids:
            continue
        if event.offset >= begins.offsets[partition] and await counted_here.has(event):
            continue
        batch.append(_copy(event, version))
        if len(batch) == _PAGE:
            events += await _send(client, batch, is_again=state.is_again)
            batch = []
            run.heartbeat()
    return events + await _send(client, batch, is_again=state.is_again)


async def _begins(client: AsyncClient, metric_code: str, counted: str) -> BeginsResult:
    """Return from which offsets on partitions count a metric's own events, and those of `counted`.

    Raises:
        UnavailableError: the metric counts the events of another one by now.
    """
    question = MetricBegins(metric_code, knows_source_offsets=True)
    found: BeginsResult = await internal.call(client, question, BeginsResult, STEP_S)
    if found.source_metric == counted and found.source_offsets.keys() == found.offsets.keys():
        return found
    raise UnavailableError(
        f"the metric {metric_code!r} was changed during its backfill: call again",
        code=ErrorCode.CHANGED,
        retriable=False,
    )


async def _accounts(client: AsyncClient, code: str) -> AsyncIterator[int]:
    """Iterate over the accounts of a metric, whichever of its loads count meanwhile."""
    async for page in internal.pages_of_totals(client, code, ALL_TIME, timeout=_PAGE_S, alone=True):
        for row in page.totals:
            yield row.account_id


class _Counted:
    """Says which events of another metric counted for a metric when they came.

    It is asked in the order of storing.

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
        """Return whether an event counted.

        Of a metric without its raw events, all did that came since it is known.
        """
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


async def _send(client: AsyncClient, batch: list[Event], *, is_again: bool) -> int:
    if not batch:
        return 0
    receipt = await client.ingest(batch, timeout=_PAGE_S)
    refused = [item for item in receipt.rejected if not is_again or item.reason != Reason.PERIOD_SEALED]
    if refused:
        first = refused[0]
        if first.reason == Reason.PERIOD_SEALED:
            raise InvalidRequestError(
                "the metric's periods are sealed, and accept no earlier events: create it without "
                "grace_seconds, and set grace_seconds after "
                "`backfill`. Retention seals old months, too: see `tallymark status`"
            )
        if first.reason == Reason.UNKNOWN_METRIC:
            raise NotFoundError(
                "the metric was deleted meanwhile, or another call has replaced or discarded the load of its "
                "earlier events"
            )
        raise ServerError(f"{receipt.n_rejected} events can't be counted again: {first.message}")
    return len(batch) - receipt.n_rejected
