"""Voiding and amending single events.

The account's partition leader makes the change, or reports that it needs an operation.
"""

from __future__ import annotations

import operator
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from tallymark.answers.results import StoredEvent, stored_event_of
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.history.named_corrections import AsyncCorrections, whole_value
from tallymark_protocol import limits, messages
from tallymark_protocol.definitions import voids
from tallymark_protocol.errors import InvalidRequestError, NotAllowedError, NotFoundError, Reason
from tallymark_protocol.input_warnings import InputWarning
from tallymark_protocol.messages import Amendment, EventName, QueryEvents, VoidResult
from tallymark_protocol.model import Event, EventId
from tallymark_protocol.periods.instants import instant_of_argument
from tallymark_protocol.rules.corrections import check_reason, sealed_error
from tallymark_protocol.values.identifiers import event_ids_named
from tallymark_protocol.wire.codec import checked, decode


class Voided(msgspec.Struct, frozen=True, kw_only=True):
    """A voided event, with the reason."""

    event: StoredEvent  # the event as originally stored
    reason: str
    is_new: bool = False  # True if this call voided the event, False if an earlier call did
    counted_before: list[str] = []  # always empty, because a void also applies to backfilled copies
    kept_by: list[str] = []  # derived metrics that can't be recounted, and still count the event
    warnings: tuple[InputWarning, ...] = ()  # about a probable mistake in an amendment's value


async def void(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    *,
    id: EventId | None,  # noqa: A002  # the name that events have for it
    place: tuple[int, int] | None,
    reason: str,
    timeout: float | None,
    amendment: Amendment | None = None,
) -> Voided:
    """Void an event; see `AsyncClient.void`."""
    check_reason(reason)
    name = await _name_of(client, account, metric_code, id, place, timeout)
    call = messages.EventVoid(name, amendment, reason, client._next_order())
    found = first = await _ask(client, call, account, id, timeout)
    if first.needs_operation:
        request = messages.VoidRequest(msgspec.structs.replace(call, until=first.until))
        found = decode(VoidResult, (await client.operations._run(request, timeout)).result)
    return Voided(
        event=stored_event_of(found.event or first.event),  # type: ignore[arg-type]
        reason=found.reason or first.reason,
        is_new=found.is_new,
        kept_by=found.kept_by,
        warnings=first.warnings,
    )


async def amend(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    *,
    value: int | None,
    time: Any,
    properties: Mapping[str, str | None] | None,
    **named: Any,
) -> Voided:
    """Void an event and store another one in its place; see `AsyncClient.amend`.

    The other arguments are those of `void`.
    """
    time_ns = None if time is None else instant_of_argument(time)
    amendment = checked(Amendment(whole_value(value), None, time_ns, dict(properties or {})), "an amendment")
    return await void(client, account, metric_code, **named, amendment=amendment)


async def find(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    *,
    id: EventId | None,  # noqa: A002
    place: tuple[int, int] | None,
    timeout: float | None,
) -> StoredEvent:
    """Return the event that `void` would find first. Raises as that does."""
    call = messages.EventFind(await _name_of(client, account, metric_code, id, place, timeout))
    return stored_event_of((await _ask(client, call, account, id, timeout)).event)  # type: ignore[arg-type]


async def _name_of(
    client: AsyncClusterCalls, account: Account, code: str, event_id: Any, place: Any, timeout: float | None
) -> EventName:
    if (event_id is None) == (place is None):
        raise InvalidRequestError("name the event by its id, or by its place (partition, offset)")
    number = await client._number_of(account, timeout)
    if place is None:
        return EventName(number, code, event_ids_named(event_id))
    try:
        partition, offset = (one if abs(one) < 2**63 else -1 for one in map(operator.index, place))
    except TypeError, ValueError:
        raise InvalidRequestError(f"a place is a partition and an offset, not {place!r:.80}") from None
    return EventName(number, code, place=(partition, offset))


async def _ask(
    client: AsyncClusterCalls,
    call: messages.EventFind | messages.EventVoid,
    account: Account,
    event_id: EventId | None,
    timeout: float | None,
) -> VoidResult:
    try:
        found = await client._call_new(call, VoidResult, timeout)
    except NotFoundError as error:  # only the caller knows the account's name
        named = f"the place {call.event.place}" if event_id is None else f"the id {event_id!r:.80}"
        text = f"{account!r:.80} has no stored event of {call.event.metric_code!r} with {named}"
        raise (NotFoundError(text) if error.code == NotFoundError.default_code else error) from None
    return found


async def has_voids(client: AsyncClusterCalls, metric_code: str) -> bool:
    """Return whether an event of a metric was ever voided."""
    found = await client._call(messages.LoadList(metric_code), messages.LoadsResult, None)
    return any(not load.name for load in found.loads)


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
    bounds = instant_of_argument(start), instant_of_argument(end)
    number = await client._number_to_read(account, timeout)
    asked = QueryEvents(number, *bounds, metric_code, limit=limits.PAGE_EVENTS_MAX, voided=True)
    async for copy in client._events(asked, timeout):
        partition, _, offset = copy.properties.get(voids.PLACE, "-1:-1").partition(":")
        own = {"metric_code": metric_code, "properties": voids.voided_properties(copy.properties), "id": None}
        event = msgspec.structs.replace(copy, **own, partition=int(partition), offset=int(offset))
        yield Voided(event=event, reason=copy.properties.get(voids.REASON, ""))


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
    if found := await AsyncCorrections(client).list(metric_code, account=account, timeout=timeout):
        reasons = {one.name: one.reason for one in found}
        start_ns = max(instant_of_argument(start), min(one.period.start_ns for one in found))
        end_ns = max(start_ns, min(instant_of_argument(end), max(one.period.end_ns for one in found)))
        options: dict[str, Any] = {"page_size": limits.PAGE_EVENTS_MAX, "corrected": True, "timeout": timeout}
        async for event in client.list_events(account, start_ns, end_ns, metric_code=metric_code, **options):
            if event.correction:
                yield Voided(event=event, reason=reasons.get(event.correction, ""))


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


def may_be_twin(event: StoredEvent) -> bool:
    """Return whether an event may belong to another metric, and count for this metric as well.

    Such an event has no id that a program has chosen.
    """
    return event.id is None or str(event.id).startswith(voids.AMENDS)


# The SDK doesn't use the next two functions. Programs may import them from `tallymark.corrections`.


def copy_of(event: StoredEvent, code: str, reason: str, undeclared: Sequence[str] = ()) -> Event:
    """Return the copy that voids an event; `code` is that of the metric for such copies."""
    at = event.partition, event.offset
    properties = voids.copy_properties(event.properties, *at, event.stored_at_ns, reason, undeclared)
    return Event(
        event.account_id, code, event.value, event.timestamp_ns, properties, id=voids.id_of_copy(*at)
    )


def refusal(reason: int, message: str) -> InvalidRequestError:
    """Return the error for a correction that the service refuses."""
    return sealed_error() if reason == Reason.PERIOD_SEALED else InvalidRequestError(message)
