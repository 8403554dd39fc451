"""Finding the event that a correction is about.

The store chooses the events, so the cost doesn't depend on how many the account has. An older server lists more events than were
asked for, so each event is checked here as well.
"""

from __future__ import annotations

import operator
from typing import Any

import msgspec

from tallymark.answers.results import StoredEvent
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.identifiers import event_ids_named
from tallymark_protocol.messages import QueryEvents
from tallymark_protocol.model import EventId
from tallymark_protocol.zones import TIME_END_NS


async def find(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    *,
    id: EventId | None,  # noqa: A002  # the name that events have for it
    place: tuple[int, int] | None,
    timeout: float | None,
    first_offset: int = 0,
) -> StoredEvent:
    """Return an event that counts by itself, by its id or its place. Ids are also known by the text in which lists of events show them.

    An event with the id has `first_offset` or a higher offset.

    Raises:
        NotFoundError: the account has no such event.
        InvalidRequestError: the event belongs to a load, several events have the id, the raw event may be gone, or neither or both
            of id and place are given.
    """
    if (id is None) == (place is None):
        raise InvalidRequestError("name the event by its id, or by its place (partition, offset)")
    number = await client._number_of(account, timeout)
    asked = QueryEvents(
        number,
        0,
        TIME_END_NS,
        metric_code,
        limit=limits.PAGE_EVENTS_MAX,
        first_offset=first_offset,
        corrected=True,
    )
    if id is not None:
        found, named = await _by_id(client, asked, id, timeout), f"the id {id!r:.80}"
    else:
        found, named = await _by_place(client, asked, place, timeout), f"the place {place!r:.80}"
    if found is None:
        raise NotFoundError(f"{account!r:.80} has no stored event of {metric_code!r} with {named}")
    # The id stands for the event that a correction has stored in its place.
    while id is not None and found.replaced_by >= 0:
        found = await event_at(client, found, found.replaced_by, timeout)
    if found.load:
        raise InvalidRequestError(f"the event belongs to the load {found.load!r}: replace or revert the load")
    return found


async def event_at(
    client: AsyncClusterCalls, known: StoredEvent, offset: int, timeout: float | None
) -> StoredEvent:
    """Return the event of a known event's account and metric at an offset; after a move its partition may be another one.

    Raises:
        NotFoundError: there is no such event.
    """
    asked = QueryEvents(
        known.account_id,
        0,
        TIME_END_NS,
        known.metric_code,
        first_offset=offset,
        end_offset=offset + 1,
        corrected=True,
    )
    async for event in client._events(asked, timeout):
        if event.offset == offset:
            return event
    raise NotFoundError(
        f"account {known.account_id} has no stored event of {known.metric_code!r} at offset {offset}"
    )


async def _by_place(
    client: AsyncClusterCalls, asked: QueryEvents, place: Any, timeout: float | None
) -> StoredEvent | None:
    try:
        partition, offset = map(operator.index, place)
    except (TypeError, ValueError):
        raise InvalidRequestError(f"a place is a partition and an offset, not {place!r:.80}") from None
    if 0 <= offset < 2**63 - 1:
        asked = msgspec.structs.replace(asked, first_offset=offset, end_offset=offset + 1)
        async for event in client._events(asked, timeout):
            if (event.partition, event.offset) == (partition, offset):
                return event
    return None


async def _by_id(
    client: AsyncClusterCalls, asked: QueryEvents, event_id: EventId, timeout: float | None
) -> StoredEvent | None:
    event_ids = event_ids_named(event_id)
    if not event_ids:
        return None
    exact: list[StoredEvent] = []
    shown: list[StoredEvent] = []  # events whose id is no text, but is shown as the given one
    async for event in client._events(msgspec.structs.replace(asked, event_ids=event_ids), timeout):
        if event.id == event_id:
            exact.append(event)
        elif event.id_text == event_id:
            shown.append(event)
    for found in (exact, shown):
        alone = [event for event in found if not event.load]
        if len(alone) > 1:  # an id can come again once it is forgotten
            places = " or ".join(f"{event.partition}:{event.offset}" for event in alone)
            raise InvalidRequestError(
                f"{len(alone)} events of {asked.metric_code!r} have the id {event_id!r:.80}: name one by its place, {places}"
            )
        if alone:
            return alone[0]
    return next(iter(exact + shown), None)
