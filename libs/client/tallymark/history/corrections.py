"""Voided and amended events.

An event is never changed. Voiding stores a copy of it, whose value is subtracted from every total. The copy's id is made from the
event's place in the log, so an event is voided once. The copy counts in the groups of the event, whose dimension values may not have been
declared yet when it came: the copy has other values in their place then, which nobody declares.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from tallymark.answers.results import (
    StoredEvent,
)
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.history.explanations import by_part, kind_of
from tallymark.history.finding import event_at, find
from tallymark.history.levels import check_is_no_level
from tallymark.history.named_corrections import whole_value
from tallymark.history.single_corrections import correct, taken_out
from tallymark_protocol import limits
from tallymark_protocol.correction_terms import check_reason, sealed_change_error, sealed_error
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    Reason,
    UnavailableError,
)
from tallymark_protocol.identifiers import encode_event_id
from tallymark_protocol.instants import instant_of_argument
from tallymark_protocol.join_spans import open_since
from tallymark_protocol.messages import (
    Amendment,
    GroupValue,
    LoadList,
    LoadsResult,
    QueryEvents,
    VoidsOpen,
)
from tallymark_protocol.model import Event, EventId
from tallymark_protocol.periods import Period
from tallymark_protocol.voids import (
    AMENDED,
    AMENDS,
    PLACE,
    REASON,
    copy_properties,
    id_of_amended,
    id_of_copy,
    id_of_next,
    voided_properties,
)

_OTHER: Final = 2  # the kind of a group's value that isn't declared
_PAGE: Final = limits.PAGE_EVENTS_MAX
_ATTEMPTS_MAX: Final = 8  # at correcting an event that others correct at the same time


class Voided(msgspec.Struct, frozen=True, kw_only=True):
    """An event that was voided."""

    event: StoredEvent  # as it was stored
    reason: str
    is_new: bool = False  # whether this call has voided it; False: an earlier one had
    # Metrics that count the event among those from before their creation: `backfill` leaves it out there.
    counted_before: list[str] = []
    # Second metrics that keep the event: they have to be counted again, and their raw events are gone, or the key doesn't cover them.
    kept_by: list[str] = []


async def void(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    *,
    id: EventId | None,  # noqa: A002  # the name that events have for it
    place: tuple[int, int] | None,
    reason: str,
    timeout: float | None,
) -> Voided:
    """Void an event; see `AsyncClient.void`."""
    event = first = await find(client, account, metric_code, id=id, place=place, timeout=timeout)
    check_is_no_level(event)
    for _ in range(_ATTEMPTS_MAX):
        while (found := await _copies(client, event, reason, timeout=timeout)).known is not None:
            # An id also stands for the event that was stored in place of its own, and for usage after its event was voided.
            after = None if id is None else await _amended_to(client, event, timeout=timeout)
            if after is None and id is not None:
                after = await _after_void(client, first, timeout=timeout)
                first = after or first
            if after is None:  # the call that has voided the event may have been cut off
                kept_by = await _void_recounted(
                    client, event, found.recounted, found.known.reason, timeout=timeout
                )
                return msgspec.structs.replace(found.known, kept_by=kept_by)
            event = after
        if not found.events:
            effect = await correct(client, event, None, reason, timeout)
            # Another correction may have stored an event in its place meanwhile.
            if (
                effect
                and (await _as_now(client, event, is_by_id=id is not None, timeout=timeout)).offset
                == event.offset
            ):
                return Voided(
                    event=event,
                    reason=effect.terms.reason,
                    is_new=effect.is_new,
                    counted_before=effect.uncorrected,
                )
        elif done := await _store(client, event, found, found.events, reason, timeout=timeout):
            return done
        event = await _as_now(client, event, is_by_id=id is not None, timeout=timeout)
    raise _contended(event)


async def amend(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    *,
    id: EventId | None,  # noqa: A002
    place: tuple[int, int] | None,
    value: int | None,
    time: Any,
    properties: Mapping[str, str | None] | None,
    reason: str,
    timeout: float | None,
) -> Voided:
    """Void an event and store another one in its place; see `AsyncClient.amend`."""
    event = await find(client, account, metric_code, id=id, place=place, timeout=timeout)
    check_is_no_level(event)
    if time is not None:  # the leader would store the amended change at the first open instant
        await _check_adjustable(client, metric_code, instant_of_argument(time), timeout)
    for _ in range(_ATTEMPTS_MAX):
        found = await _copies(client, event, reason, timeout=timeout)
        if found.known is not None and id is not None:
            newest = await _newest(client, event, timeout=timeout)
            if newest is not event:
                event = newest
                continue
        right = {**event.properties, **(properties or {})}
        amended = Event(
            account_id=event.account_id,
            metric_code=metric_code,
            value=event.value if value is None else value,
            timestamp=event.timestamp_ns if time is None else instant_of_argument(time),
            properties={key: text for key, text in right.items() if text is not None},
            operation_type=event.operation_type,
            id=id_of_amended(event.partition, event.offset),
        )
        if found.known is not None:
            await _void_recounted(client, event, found.recounted, found.known.reason, timeout=timeout)
            return await _amended_before(client, event, amended, found.known, timeout=timeout)
        if event.correction:
            raise InvalidRequestError(
                f"the correction {event.correction!r} has taken the event at {event.partition}:{event.offset} out: amend the event in its place, "
                "or send a new event"
            )
        if not found.events:
            if done := await _amend_by_correction(client, event, amended, reason, timeout=timeout):
                return done
            event = await _as_now(client, event, is_by_id=id is not None, timeout=timeout)
            continue
        # A void at the same time has other copies under these ids: the leader stores its events or these.
        copies = [
            msgspec.structs.replace(copy, properties={**(copy.properties or {}), AMENDED: "yes"})
            for copy in found.events
        ]
        beside = [
            msgspec.structs.replace(
                amended, metric_code=twin.metric_code, id=id_of_amended(twin.partition, twin.offset)
            )
            for twin in found.twins
            if not await _counts_for(client, metric_code, twin.metric_code, timeout=timeout)
        ]
        if done := await _store(client, event, found, [amended, *copies, *beside], reason, timeout=timeout):
            return done
        event = await _as_now(client, event, is_by_id=id is not None, timeout=timeout)
    raise _contended(event)


async def _store(
    client: AsyncClusterCalls,
    event: StoredEvent,
    found: _Copies,
    events: list[Event],
    reason: str,
    *,
    timeout: float | None,
) -> Voided | None:
    """Store the events that void or amend an event; None where another call has corrected it meanwhile."""
    receipt = await client._store_together(events, timeout)
    for refused in receipt.rejected:
        if refused.reason is Reason.PERIOD_SEALED:
            await _check_adjustable(client, event.metric_code, event.timestamp_ns, timeout)
        if refused.reason is not Reason.REFUSED_TOGETHER:
            raise refusal(refused.reason, refused.message)
    if not receipt.n_stored:
        return None
    kept_by = await _void_recounted(client, event, found.recounted, reason, timeout=timeout)
    return Voided(
        event=event, reason=reason, is_new=True, counted_before=found.counted_before, kept_by=kept_by
    )


async def _check_adjustable(
    client: AsyncClusterCalls, metric_code: str, time_ns: int, timeout: float | None
) -> None:
    """Refuse a time in a sealed period of a metric whose amounts go on. Raises InvalidRequestError."""
    schema = await client.metrics.get(metric_code, timeout=timeout)
    if schema.carries_over and schema.grace_seconds is not None:
        zone = (await client.metrics.zones([metric_code], timeout=timeout))[metric_code]
        if time_ns < open_since(schema, zone, client._server_ns()):
            raise sealed_change_error()


async def _void_recounted(
    client: AsyncClusterCalls, event: StoredEvent, codes: Sequence[str], reason: str, *, timeout: float | None
) -> list[str]:
    """Have corrections take a voided event out of second metrics. Return the metrics that keep it."""
    kept_by = []
    for code in codes:
        try:
            if (twin := await _twin(client, event, code, timeout=timeout)) is not None:
                await correct(client, twin, None, reason, timeout)
        except (InvalidRequestError, NotAllowedError):
            kept_by.append(code)
    return kept_by


async def _as_now(
    client: AsyncClusterCalls, event: StoredEvent, *, is_by_id: bool, timeout: float | None
) -> StoredEvent:
    """Return an event with the correction that has taken it out meanwhile; for an id, the event in its place."""
    offset = event.offset
    while True:
        event = await event_at(client, event, offset, timeout)
        if not is_by_id or (offset := event.replaced_by) < 0:
            return event


async def _amend_by_correction(
    client: AsyncClusterCalls, event: StoredEvent, amended: Event, reason: str, *, timeout: float | None
) -> Voided | None:
    if _says(amended) == _says(event):  # a repeated call finds the event that the first call has stored
        return Voided(event=event, reason=reason)
    right = dict.fromkeys(event.properties) | amended.properties
    amendment = Amendment(
        None if amended.value == event.value else whole_value(amended.value),
        None,
        None if amended.timestamp == event.timestamp_ns else whole_value(amended.timestamp),
        {key: text for key, text in right.items() if text != event.properties.get(key)},
    )
    effect = await correct(client, event, amendment, reason, timeout)
    return (
        None
        if effect is None
        else Voided(
            event=event, reason=effect.terms.reason, is_new=effect.is_new, counted_before=effect.uncorrected
        )
    )


async def _amended_before(
    client: AsyncClusterCalls, event: StoredEvent, amended: Event, known: Voided, *, timeout: float | None
) -> Voided:
    """Return how an event was amended, if to this very event. Raises InvalidRequestError."""
    stored = await _amended_to(client, event, timeout=timeout)
    if stored is not None and _says(stored) != _says(amended):
        raise InvalidRequestError(
            f"the event at {event.partition}:{event.offset} was amended to another one already: amend that one"
        )
    if stored is not None and (await _copies(client, stored, "", timeout=timeout)).known is None:
        return known
    why = f", because of {known.reason!r}" if known.reason else ""
    raise InvalidRequestError(
        f"the event at {event.partition}:{event.offset} was voided before{why}, and counts for nothing: send a new event"
    )


def _contended(event: StoredEvent) -> UnavailableError:
    return UnavailableError(
        f"the event at {event.partition}:{event.offset} is being corrected by others at the same time: call again"
    )


async def _amended_to(
    client: AsyncClusterCalls, event: StoredEvent, *, timeout: float | None
) -> StoredEvent | None:
    """Return the event that was stored in place of another one, if any."""
    return await _stored_as(client, event, id_of_amended(event.partition, event.offset), timeout=timeout)


async def _after_void(
    client: AsyncClusterCalls, event: StoredEvent, *, timeout: float | None
) -> StoredEvent | None:
    """Return the new usage that came with the id of a voided event, if any. If that event was amended, `event` is the first one."""
    return await _stored_as(client, event, id_of_next(event.partition, event.offset), timeout=timeout)


async def _stored_as(
    client: AsyncClusterCalls, event: StoredEvent, event_id: str, *, timeout: float | None
) -> StoredEvent | None:
    metric, account = event.metric_code, event.account_id
    try:
        return await find(
            client, account, metric, id=event_id, place=None, timeout=timeout, first_offset=event.offset
        )
    except NotFoundError:
        return None


async def _newest(client: AsyncClusterCalls, event: StoredEvent, *, timeout: float | None) -> StoredEvent:
    """Return the newest usage that came with a voided event's id: the event itself, if there was none."""
    newest = event
    while (after := await _after_void(client, newest, timeout=timeout)) is not None:
        newest = after
    return newest


def _says(event: Event | StoredEvent) -> tuple[Any, ...]:
    time = event.timestamp_ns if isinstance(event, StoredEvent) else event.timestamp
    return event.value, time, dict(event.properties or {})


class _Copies(NamedTuple):
    """What voids an event."""

    known: Voided | None  # how it was voided before
    # One for the event's metric, and one for each that counts its events as well; none where a correction has to do it.
    events: list[Event]
    counted_before: list[str]
    twins: list[StoredEvent]  # the events of other metrics that are voided with it
    recounted: Sequence[str] = ()  # second metrics whose event a correction has to take out


async def _copies(
    client: AsyncClusterCalls, event: StoredEvent, reason: str, *, timeout: float | None
) -> _Copies:
    """Return the copies that void an event, also where it counts for other metrics."""
    check_reason(reason)
    try:
        opened: LoadsResult = await client._call(VoidsOpen(event.metric_code), LoadsResult, timeout)
    except InvalidRequestError as error:
        if error.code != ErrorCode.INVALID_SCHEMA:
            raise
        return _Copies(None, [], [], [])  # nothing can be subtracted from the metric
    own, *others = opened.loads
    known = await _void_of(client, event, own.code, timeout=timeout)
    if known is not None:
        return _Copies(known, [], [], [], opened.recounted)
    if event.correction:
        return _Copies(None, [], [], [])
    undeclared, recounted = await _undeclared(client, event, timeout=timeout), list(opened.recounted)
    events, before, twins = [copy_of(event, own.code, reason, undeclared)], [], []
    for other in others:
        twin = await _twin(client, event, other.metric_code, timeout=timeout)
        if twin is None:
            if await _counts_for(client, event.metric_code, other.metric_code, timeout=timeout):
                before.append(other.metric_code)
        elif twin.correction:
            recounted.append(other.metric_code)
        elif await _void_of(client, twin, other.code, timeout=timeout) is None:
            undeclared = await _undeclared(client, twin, timeout=timeout)
            events.append(copy_of(twin, other.code, reason, undeclared))
            twins.append(twin)
    return _Copies(None, events, before, twins, recounted)


async def _counts_for(client: AsyncClusterCalls, code: str, second: str, *, timeout: float | None) -> bool:
    """Return whether the events of a metric count for a second one now: a former source's don't."""
    source = (await client.metrics.get(second, timeout=timeout)).source
    return source is not None and source.metric == code


async def _twin(
    client: AsyncClusterCalls, event: StoredEvent, metric_code: str, *, timeout: float | None
) -> StoredEvent | None:
    """Return the event of a second metric that was stored with an event; None if that metric didn't count it yet.

    Equal events are stored in the same order for both metrics. The second metric may lack the first of them.
    """

    async def equal_events(code: str) -> list[StoredEvent]:
        at = event.timestamp_ns
        found = client.list_events(
            event.account_id, at, at + 1, metric_code=code, corrected=True, timeout=timeout
        )
        equal = [
            one
            async for one in found
            if not one.load
            and (code == event.metric_code or may_be_twin(one))
            and (one.partition, one.stored_at_ns) == (event.partition, event.stored_at_ns)
            and one.properties == event.properties
            and (is_count or one.value == event.value)
        ]
        return sorted(equal, key=lambda one: one.offset)

    schema = await client.metrics.get(metric_code, timeout=timeout)
    is_count = not schema.aggregation.has_values
    originals = await equal_events(event.metric_code)
    behind = sum(one.offset > event.offset for one in originals)
    twins = await equal_events(metric_code)
    return twins[-1 - behind] if behind < len(twins) else None


def may_be_twin(event: StoredEvent) -> bool:
    """Return whether an event may be another metric's, and count for this one as well: such an event has no id of a program's."""
    return event.id is None or str(event.id).startswith(AMENDS)


async def _undeclared(client: AsyncClusterCalls, event: StoredEvent, *, timeout: float | None) -> list[str]:
    """Return the dimensions whose value in an event was declared after the event came, so that it counts as another value."""
    schema = await client.metrics.get(event.metric_code, timeout=timeout)
    keys = [item.key for item in schema.filters if event.properties.get(item.key) in item.values]
    if not keys:
        return []
    at = Period(event.timestamp_ns, event.timestamp_ns + 1)
    found = await by_part(client, event.account_id, event.metric_code, at, group_by=keys, timeout=timeout)
    own = [row for row in found.rows if kind_of(row) == "events"]
    if not any(value.kind == _OTHER for row in own for value in row.group):
        return []
    events = client.list_events(
        event.account_id, at.start_ns, at.end_ns, metric_code=event.metric_code, timeout=timeout
    )
    beside = [one async for one in events if not one.load]
    undeclared = []
    for place, key in enumerate(keys):
        value = event.properties[key]
        declared = sum(row.stats.count for row in own if row.group[place] == GroupValue(0, value))
        offsets = sorted(one.offset for one in beside if one.properties.get(key) == value)
        # Of equal values, those that came first weren't declared.
        if offsets.index(event.offset) < len(offsets) - declared:
            undeclared.append(key)
    return undeclared


async def has_voids(client: AsyncClusterCalls, metric_code: str) -> bool:
    """Return whether an event of a metric was ever voided."""
    return bool(await _parts_with_voids(client, metric_code, None))


async def _parts_with_voids(client: AsyncClusterCalls, metric_code: str, timeout: float | None) -> list[str]:
    """Return the codes of the parts that have the copies of a metric's voided events."""
    found: LoadsResult = await client._call(LoadList(metric_code), LoadsResult, timeout)
    return [load.code for load in found.loads if not load.name]


async def voided(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    start: Any,
    end: Any,
    *,
    timeout: float | None,
) -> AsyncIterator[Voided]:
    """Iterate over an account's events that copies have voided."""
    try:
        codes = await _parts_with_voids(client, metric_code, timeout)
    except NotAllowedError:  # a key that is bound to accounts sees no loads
        codes = [""]
    if not codes:
        return
    bounds = instant_of_argument(start), instant_of_argument(end)
    asked = QueryEvents(await client._number_of(account, timeout), *bounds, metric_code, limit=_PAGE)
    for code in codes:
        async for one in _voided_in(client, asked, code, timeout=timeout):
            yield one


async def all_voided(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    start: Any,
    end: Any,
    *,
    timeout: float | None,
) -> AsyncIterator[Voided]:
    """Iterate over `voided`, and then over the events that corrections have taken out."""
    async for one in voided(client, account, metric_code, start, end, timeout=timeout):
        yield one
    bounds = instant_of_argument(start), instant_of_argument(end)
    async for event, reason in taken_out(
        client, QueryEvents(await client._number_of(account, timeout), *bounds, metric_code), timeout
    ):
        yield Voided(event=event, reason=reason)


async def voided_among(
    client: AsyncClusterCalls,
    account: Account,
    events: Sequence[StoredEvent],
    *,
    timeout: float | None = None,
) -> set[tuple[int, int]]:
    """Return the places of those events of an account that were voided."""
    times: dict[str, list[int]] = {}
    for event in events:
        if not event.load:
            times.setdefault(event.metric_code, []).append(event.timestamp_ns)
    found = {(event.partition, event.offset) for event in events if event.correction}
    for code, at in times.items():
        with suppress(NotFoundError, NotAllowedError):  # a deleted metric, or a key that sees events alone
            async for one in voided(client, account, code, min(at), max(at) + 1, timeout=timeout):
                found.add((one.event.partition, one.event.offset))
    return found


async def _voided_in(
    client: AsyncClusterCalls, asked: QueryEvents, code: str, *, timeout: float | None
) -> AsyncIterator[Voided]:
    """Iterate over the copies in a part of the metric that a question names; "": the client's key sees no parts."""
    metric_code = asked.metric_code or ""
    asked = msgspec.structs.replace(asked, metric_code=code or metric_code, voided=not code)
    async for copy in client._events(asked, timeout):
        if not code and PLACE not in copy.properties:
            raise UnavailableError("a query node runs an older release, which can't list voided events so")
        yield _voided(copy, metric_code)


def copy_of(event: StoredEvent, code: str, reason: str, undeclared: Sequence[str] = ()) -> Event:
    """Return the copy that voids an event; `code` is that of the metric for such copies, and `undeclared` as `_undeclared` has it."""
    return Event(
        account_id=event.account_id,
        metric_code=code,
        value=event.value,
        timestamp=event.timestamp_ns,
        properties=copy_properties(
            event.properties, event.partition, event.offset, event.stored_at_ns, reason, undeclared
        ),
        id=id_of_copy(event.partition, event.offset),
    )


def refusal(reason: int, message: str) -> InvalidRequestError:
    """Return the error for a correction that the service refuses."""
    if reason == Reason.PERIOD_SEALED:
        return sealed_error()
    return InvalidRequestError(message)


async def _void_of(
    client: AsyncClusterCalls, event: StoredEvent, code: str, *, timeout: float | None
) -> Voided | None:
    """Return how an event was voided, also longer ago than ids are remembered."""
    at = event.timestamp_ns
    event_ids = [encode_event_id(id_of_copy(event.partition, event.offset))]
    asked = QueryEvents(
        event.account_id,
        at,
        at + 1,
        event.metric_code,
        limit=_PAGE,
        first_offset=event.offset,
        event_ids=event_ids,
    )
    for part in (code, ""):
        try:
            async for known in _voided_in(client, asked, part, timeout=timeout):
                if (known.event.partition, known.event.offset) == (event.partition, event.offset):
                    return known
            break
        except NotAllowedError:  # a key that is bound to accounts sees no parts
            if not part:
                raise
    return None


def _voided(copy: StoredEvent, metric_code: str) -> Voided:
    partition, _, offset = copy.properties.get(PLACE, "-1:-1").partition(":")
    event = msgspec.structs.replace(
        copy,
        metric_code=metric_code,
        properties=voided_properties(copy.properties),
        id=None,
        partition=int(partition),
        offset=int(offset),
    )
    return Voided(event=event, reason=copy.properties.get(REASON, ""))
