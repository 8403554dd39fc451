"""Sends the single calls of several callers as one call, for the HTTP API's batches (ADR 72).

All calls of a list are about one partition, so a partition without a leader delays no other. Each function
returns an outcome for each call: its result, its error, or None. None means that the call has had no effect,
or that repeating it is harmless, and that its caller has to make it alone. So one caller's fault, such as an
event that needs a damaged file, never fails the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from tallymark.answers.entitlements import Entitlement, Taken, entitlement_of, taken_of
from tallymark.answers.failures import IngestError
from tallymark.answers.receipt import Receipt
from tallymark.answers.results import Usage, usage_of
from tallymark.connections.gateways import Role
from tallymark.events.sender import Flight, SharedChunks
from tallymark.limits.outages import UndecidedError
from tallymark.limits.reservation_calls import AsyncReservationCalls
from tallymark.limits.take_calls import AsyncTakeCalls, TakeRequest
from tallymark.tracking.entries import Settlement
from tallymark_protocol.chunks.events import Prepared, prepare_events
from tallymark_protocol.errors import ErrorCode, TallymarkError, error_from_wire
from tallymark_protocol.messages import (
    EntitlementEach,
    EntitlementResults,
    Message,
    ModelCallReserve,
    ModelCallReserved,
    ModelCallReserveEach,
    ModelCallsReserved,
    QueryRealtimeEach,
    QueryResults,
)
from tallymark_protocol.model import Event
from tallymark_protocol.values.account_names import partition_of_text
from tallymark_protocol.values.identifiers import mix64

type Outcomes[T] = Sequence[T | TallymarkError | None]

_LIST_S: Final = 2.0  # for a call with a list; afterwards its callers go on alone


def locate(client: AsyncTakeCalls, account: int | str) -> tuple[int, int] | None:
    """Return a valid account's number and partition; None if the client would have to ask for them."""
    number = client._names.numbers.get(account) if isinstance(account, str) else account
    if number is None or (topology := client._gateways.topology) is None:
        return None
    return number, mix64(number) % topology.partition_count


def partition_of_account(client: AsyncTakeCalls, account: int | str) -> int | None:
    """Return a valid account's partition, even for a new name; None if the client has never connected."""
    if (found := locate(client, account)) is not None:
        return found[1]
    topology = client._gateways.topology
    return None if topology is None else partition_of_text(str(account), topology.partition_count)


# ---------------------------------------------------------------- events


def needs_separate_calls(error: BaseException, receipt: Receipt | None) -> bool:
    """Return whether an error may be the fault of one event of a chunk that is certainly not stored."""
    if not isinstance(error, TallymarkError) or (receipt is not None and receipt.unknown):
        return False
    return not error.retriable or error.code == ErrorCode.PARTITION_DAMAGED


async def store_settlements(
    client: AsyncReservationCalls, settlements: Sequence[Settlement]
) -> Outcomes[Receipt]:
    """Store the events of each settlement in a chunk of its own. `_end_settlement` does the rest."""
    deadline = client._deadline(None)
    client._names.expire()
    attempts: list[Awaitable[Receipt] | None] = []
    for settlement in settlements:
        try:
            events = await client._events_of_settlement(settlement, settlement.time_ns, None)
            prepared = prepare_events(events, client._names.numbers)
            attempts.append(None if prepared.unnamed else client._send_together(events, prepared, deadline))
        except TallymarkError:
            attempts.append(None)
    found: list[Receipt | TallymarkError | None] = []
    for attempt in attempts:
        try:
            found.append(None if attempt is None else await attempt)
        except TallymarkError as error:
            found.append(error)
    return found


# ---------------------------------------------------------------- takes


async def take_events(client: AsyncTakeCalls, events: Sequence[Event]) -> Outcomes[Taken]:
    """Do as `take_all` does for each event, such as the event of a reservation."""
    try:
        return await client._take(events, None)
    except IngestError as error:
        is_separated = needs_separate_calls(error, error.receipt)
        unresolved = {*error.receipt.unknown, *error.receipt.not_stored}
        answers = taken_of(error.receipt, client._server_ns)
        return [
            (None if is_separated else error) if at in unresolved else one for at, one in enumerate(answers)
        ]
    except TallymarkError:  # the chunk wasn't sent
        return [None] * len(events)


async def take_each(
    client: AsyncTakeCalls,
    requests: Sequence[TakeRequest],
    otherwise: bool | None = None,
    timeout: float | None = None,
    *,
    reports_overload: bool = False,
    is_abandoned: Callable[[int], bool] | None = None,
) -> Outcomes[Taken]:
    """Do as `_take_one` does for each take.

    Args:
        client: sends the takes.
        requests: the takes. With `otherwise`, they have no ids, and no negative values.
        otherwise: as in `take`. Unless it is None, the takes tell an outage from overload.
        timeout: as in `take`.
        reports_overload: as `_unless_overloaded` does.
        is_abandoned: returns whether the caller of the take at an index has gone, so that it must not count.
    """
    found: list[Taken | TallymarkError | None] = [None] * len(requests)
    indexes, events, prepared = _in_one_chunk(client, requests, otherwise)
    if not events:
        return found
    sent: list[Flight] = []
    answers: Sequence[Taken | None] = [None] * len(events)
    failure: BaseException | None = None

    def take(flights: list[Flight]) -> Awaitable[list[Taken]]:
        nonlocal sent
        sent = flights
        if otherwise is None:
            return client._take(events, timeout, flights, prepared=prepared)
        return client._take_patiently(events, client._patience(otherwise, timeout), flights, prepared)

    try:
        answers = await (client._unless_overloaded(take) if reports_overload else take([]))
    except (TallymarkError, UndecidedError, asyncio.CancelledError) as error:
        failure = error
    chunks = SharedChunks(sent)
    try:
        if failure is not None and needs_separate_calls(failure, _receipt_of(failure)):
            return found
        for position, (index, event, answer) in enumerate(zip(indexes, events, answers, strict=True)):
            request = requests[index]
            try:
                if is_abandoned is not None and is_abandoned(index) and (answer is None or answer.allowed):
                    client._withdraw(event, chunks.hold(position))
                elif answer is not None:
                    found[index] = client._with_answer(
                        request, event, answer, is_patient=otherwise is not None
                    )
                elif failure is not None:
                    hold = partial(chunks.hold, position)
                    fallback = client._without_answer(request, event, otherwise, failure, sent, hold)
                    found[index] = (
                        failure if fallback is None and isinstance(failure, TallymarkError) else fallback
                    )
            except TallymarkError as error:
                found[index] = error
    finally:
        chunks.release()
    if isinstance(failure, asyncio.CancelledError):
        raise failure
    return found


def _receipt_of(error: BaseException) -> Receipt | None:
    """Return what a failed call has stored; None if its chunk wasn't sent."""
    return error.receipt if isinstance(error, IngestError) else None


def _in_one_chunk(
    client: AsyncTakeCalls, requests: Sequence[TakeRequest], otherwise: bool | None
) -> tuple[list[int], list[Event], Prepared]:
    """Return the indexes of the valid takes whose accounts are known, their events, and their one chunk."""
    indexes, events = [], []
    for index, request in enumerate(requests):
        try:
            events.append(client._event_of_take(request, otherwise))
        except TallymarkError:
            continue
        indexes.append(index)
    client._names.expire()
    prepared = prepare_events(events, client._names.numbers)
    if prepared.bad or prepared.unnamed or len(prepared.bodies) > 1:
        kept = prepared.bodies[0].indices if prepared.bodies else ()
        indexes, events = [indexes[at] for at in kept], [events[at] for at in kept]
        prepared = prepare_events(events, client._names.numbers)
    return indexes, events, prepared


# ---------------------------------------------------------------- calls with lists


async def running_totals(client: AsyncTakeCalls, accounts: list[int], metric_code: str) -> Outcomes[Usage]:
    """Do as `query_realtime` does for each account."""
    found = await _call(client, QueryRealtimeEach(accounts, metric_code), QueryResults, "query")
    results = [None] * len(accounts) if found is None else found.results
    return [None if one is None else usage_of(one) for one in results]


async def entitlements(client: AsyncTakeCalls, accounts: list[int], feature: str) -> Outcomes[Entitlement]:
    """Do as `entitlement` does for each account."""
    found = await _call(client, EntitlementEach(accounts, feature), EntitlementResults, "ingest")
    results = [None] * len(accounts) if found is None else found.results
    return [None if one is None else entitlement_of(one) for one in results]


async def reserve_model_calls(
    client: AsyncTakeCalls, calls: list[ModelCallReserve]
) -> Outcomes[ModelCallReserved]:
    """Make each call. A repeat reserves nothing more, because each reservation has an id."""
    found = await _call(client, ModelCallReserveEach(calls), ModelCallsReserved, "ingest")
    if found is None:
        return [None] * len(calls)
    errors = {
        at: error_from_wire(one.code, one.retriable, one.message, one.details)
        for at, one in found.errors.items()
    }
    return [found.results.get(at) or errors.get(at) for at in range(len(calls))]


async def _call[Result: Message](
    client: AsyncTakeCalls, message: Message, kind: type[Result], role: Role
) -> Result | None:
    """Make a call once; return None after any error, such as that of a node that doesn't know the call."""
    try:
        return await client._gateways.call_once(
            message, kind, client._deadline(_LIST_S), role=role, attempt=0
        )
    except TallymarkError:
        return None
