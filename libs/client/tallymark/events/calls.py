"""The client calls that store events: `ingest`, `ingest_columns`, `check_columns` and `take_all`.

An ingest call decides which of its events go into new chunks and which resume unresolved chunks, and builds
the receipt or the exception. The `sender` module sends and retries the chunks.
"""

from __future__ import annotations

import asyncio
import math
from collections import ChainMap
from collections.abc import Awaitable, Collection, Coroutine, Iterable, Mapping, Sequence, Sized
from functools import partial
from typing import Any, Final

from tallymark.answers.entitlements import Taken, taken_of
from tallymark.answers.failures import IngestError, ingest_error
from tallymark.answers.receipt import ChunkPositions, Receipt
from tallymark.connections.calls import AsyncCalls
from tallymark.connections.gateways import backoff_seconds
from tallymark.events.new_accounts import Newcomers
from tallymark.events.sender import DONE, FAILED, Flight, Landing, Sender, Waiter, timeout_error
from tallymark.events.unresolved import UnresolvedEvents
from tallymark_protocol.chunks.events import Body, Prepared, prepare_columns, prepare_events
from tallymark_protocol.chunks.invalid_events import at_index, with_others_refused
from tallymark_protocol.chunks.layout import FLAG_ASYNC, FLAG_TOGETHER
from tallymark_protocol.errors import InvalidRequestError, TallymarkError
from tallymark_protocol.messages import FrameType
from tallymark_protocol.model import DeliveryMode, Event, PropertySets
from tallymark_protocol.values.account_names import NAMED_MIN

_COLUMN_LONG: Final = 100  # events


def _is_text(account: object) -> bool:
    return type(account) is str


class _Call:
    """An ingest call: its flights, and the events that each of them carries.

    Attributes:
        flights: one for each chunk.
        parts: by flight the chunk, with the call's index of each of its events.
        unnamed: events without a flight by index: the numbers of their accounts aren't known yet.
        newcomers: the same events; by `Newcomers` the call's index of the event at each position.
        kind, flags, is_brief: of all flights, as in `Flight`.
        link: the link at the time when the names were looked up; None if there was none, or it isn't known.
        named: the events, or the column of accounts, as the caller gave them.
    """

    __slots__ = (
        "bad", "events", "flags", "flights", "is_brief", "kind", "link", "n_events", "named", "newcomers",
        "parts", "unnamed",
    )  # fmt: skip

    def __init__(
        self,
        n_events: int,
        events: Sequence[Event] | None,  # None for columns
        prepared: Prepared,
        flags: int = 0,
        kind: FrameType = FrameType.INGEST,
        is_brief: bool = False,
    ) -> None:
        self.n_events = n_events
        self.events = events
        self.link: object = None
        self.named: Any = events
        self.bad = prepared.bad
        self.unnamed = prepared.unnamed
        self.newcomers: dict[Newcomers, dict[int, int]] = {}
        if self.unnamed:
            self.newcomers[Newcomers(self.unnamed)] = {index: index for index in self.unnamed}
        self.flags = flags
        self.kind = kind
        self.is_brief = is_brief
        self.flights: list[Flight] = []
        self.parts: list[ChunkPositions] = []
        for body in prepared.bodies:
            self.fly(body, body.indices)

    def fly(self, body: Body, indices: Sequence[int]) -> None:
        """Make a flight of some of the call's events."""
        flight = Flight(body, self.flags, self.kind, self.is_brief)
        self.flights.append(flight)
        # `ChunkPositions(…)` would run a function in Python.
        self.parts.append(tuple.__new__(ChunkPositions, (flight.chunk, indices)))

    def accounts(self) -> Iterable[Any]:
        """Return the accounts of the events that may be stored, as the caller gave them."""
        unstored = {*self.unnamed, *(one.index for one in self.receipt().rejected)}
        if (
            isinstance(self.named, str)
            or not isinstance(self.named, Iterable)
            or getattr(self.named, "ndim", 1) == 0
        ):
            return [self.named] if len(unstored) < self.n_events else []
        sent = (one for index, one in enumerate(self.named) if index not in unstored)
        return (one.account_id if isinstance(one, Event) else one for one in sent)

    def adopt(self) -> list[Flight]:
        """Take over the flights and faults of the call's newcomers, and return the flights.

        This call or another call may have assigned them.
        """
        adopted = []
        for newcomers, indices in self.newcomers.items():
            for flight, positions in newcomers.flights:
                if mine := {slot: indices.pop(at) for slot, at in enumerate(positions) if at in indices}:
                    adopted.append(flight)
                    self.parts.append(ChunkPositions(flight.chunk, mine))
            self.bad += [at_index(bad, indices.pop(at)) for at, bad in newcomers.bad.items() if at in indices]
        self.flights += adopted
        self.newcomers = {newcomers: indices for newcomers, indices in self.newcomers.items() if indices}
        self.unnamed = {
            index: self.unnamed[index] for indices in self.newcomers.values() for index in indices.values()
        }
        return adopted

    @property
    def is_settled(self) -> bool:
        """Whether the outcome of every event is known."""
        for flight in self.flights:
            if flight.state is not DONE:
                return False
        return not self.unnamed

    def receipt(self) -> Receipt:
        """Return what is known of the call's events by now."""
        return Receipt(self.n_events, [*self.parts], self.bad, self.events, self.unnamed)


class _Attempt(Landing):
    """An attempt to settle a call: the future of the call's receipt.

    Attributes:
        cause: why some of the call's events can't be settled; None: the flights tell.
    """

    __slots__ = ("call", "cause", "client", "is_given_up")

    def __init__(self, client: AsyncIngestCalls, call: _Call) -> None:
        asyncio.Future.__init__(self, loop=client._loop)
        self.open = 1
        self.client = client
        self.call = call
        self.cause: TallymarkError | None = None
        self.is_given_up = False

    def landed(self) -> None:
        """Give the caller the receipt, or the exception: no flight of the call is under way."""
        call, link = self.call, self.client._gateways.link
        if link is not call.link and link is not None:
            self.client._keep_names(call.accounts())
        if call.is_settled:
            self.set_result(call.receipt())
            return
        if self.cause is None:
            for flight in call.flights:
                if flight.under_way:  # by another call, which has resumed the flight after it was parked
                    self.open += 1
                    flight.landings.append(self)
            if self.open:
                return
        self.set_exception(self.client._failure(call, self.cause))

    def leave(self) -> None:
        """Leave the call's flights to other calls."""
        for flight in self.call.flights:
            self.client._sender.abandon(flight, self)

    def give_up(self) -> None:
        """Leave the flights, and remember their events: the caller is gone, but may pass them again."""
        # Only once: the caller may have passed the events again, and then they belong to that call.
        if not self.is_given_up:
            self.is_given_up = True
            self.leave()
            self.client._remember(self.call)
        if self.done() and not self.cancelled():
            self.exception()  # asyncio complains about an exception that nobody looks at


class _Aside(Waiter):
    """Waits for an attempt's work other than its flights, so that a cancellation reaches it at once."""

    __slots__ = ("_attempt",)

    def __init__(self, attempt: _Attempt) -> None:
        super().__init__(loop=attempt.get_loop())
        self._attempt = attempt

    def give_up(self) -> None:
        """Take notice that the call is cancelled."""
        self._attempt.give_up()

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Return the result of the work, which ends with the call."""
        task = self.get_loop().create_task(work)
        task.add_done_callback(lambda _: None if self.done() else self.set_result(None))
        try:
            await self
        finally:
            task.cancel()
        return task.result()


class AsyncIngestCalls(AsyncCalls):
    """The calls of an `AsyncClient` that store events."""

    _sender: Sender
    _unresolved: UnresolvedEvents

    async def ingest(
        self,
        events: Event | Iterable[Event],
        *,
        delivery: DeliveryMode | None = None,
        timeout: float | None = None,
    ) -> Receipt:
        """Store events, and return a `Receipt` with each event's outcome.

        An invalid event doesn't fail the call: it appears in `receipt.rejected`. If the outcome of some
        events is unknown, the call raises an `IngestError`. Then call the exception's `retry()`, or pass the
        same `Event` objects (not copies) again. Both resume the original requests, so nothing is counted
        twice. This also works after a timeout or a cancellation. A resumed request keeps its original
        delivery mode.

        The client remembers unresolved events by object identity for 30 minutes, up to 4,096 chunks or 128
        MiB. Beyond that, only event ids prevent double counting. To send a second event with the same
        content, create a new `Event`.

        Args:
            events: one event or many. The client splits them into several requests if necessary.
            delivery: SYNC (the default) returns when the events are on the disks of a quorum. ASYNC returns
                when the leader has them in memory, where a crash can lose them. If any event specifies SYNC,
                the whole call is SYNC.
            timeout: in seconds, for the whole call, including retries.

        Raises:
            BackpressureError: the service had no capacity for the events before the timeout; wait and call
                again.
            UnavailableError: the service, or one of its partitions, couldn't be reached; call again.
            OutcomeUnknownError: the events may or may not be stored, and it is too late to retry them safely.
            ServerError: the service failed; call again, or check its logs.
            InvalidRequestError: `events` contains something that isn't an `Event`, or the service refused a
                whole chunk.
            IngestError: each error above is also an `IngestError`, with `receipt` and `retry()`, unless an
                argument is invalid.
        """
        if isinstance(events, list):
            listed = list(events)
        elif isinstance(events, Event):
            listed = [events]
        elif not isinstance(events, Iterable | Sized):
            raise InvalidRequestError(
                f"events must be an Event or several, not of type {type(events).__name__}"
            )
        else:
            self._ready()  # a client that can't be used leaves a generator unread
            listed = list(events)
        deadline = self._deadline(timeout)
        if self._names.numbers:
            self._names.expire()
        if self._unresolved.entries:
            accounts = [event.account_id for event in listed if isinstance(event, Event)]
            await self._has_met(
                [name for name in filter(_is_text, accounts) if name not in self._names.numbers],
                accounts,
                deadline,
            )
            call = self._resume(listed, delivery)
        else:
            prepared = prepare_events(listed, self._names.numbers)
            if prepared.unnamed and await self._has_met(
                _names_of(prepared.unnamed), (e.account_id for e in listed), deadline
            ):
                prepared = prepare_events(listed, self._names.numbers)
            flags = 0 if delivery is None else _flags(delivery, listed)
            call = _Call(len(listed), listed, prepared, flags)
            call.link = self._gateways.link
        return await self._settle(call, deadline)

    async def _has_met(self, names: Collection[Any], accounts: Iterable[Any], deadline: float) -> bool:
        """First learn the numbers of a call's new names, if the call may also name them by number.

        Events of new names are sent later than the others; then an account's events would be stored in
        another order than they were given. Return whether the events have to be prepared again.
        """
        if not names or not (
            any(map(str.isdecimal, names))
            or any(isinstance(account, int) and account >= NAMED_MIN for account in accounts)
        ):
            return False
        await self._learn_early(dict.fromkeys(names), deadline)
        return True

    async def _meet(self, accounts: Any, deadline: float) -> None:
        """Learn the numbers of a long column's new names: else all its events would be encoded one by one."""
        if (
            not isinstance(accounts, list)
            or len(accounts) < _COLUMN_LONG
            or str not in set(map(type, accounts))
        ):
            return
        names = [
            name for name in dict.fromkeys(filter(_is_text, accounts)) if name not in self._names.numbers
        ]
        if names:
            await self._learn_early(names, deadline)

    async def _learn_early(self, names: Collection[str], deadline: float) -> None:
        """Learn the numbers of names before a call's events are sent, which need some of the time."""
        assert self._loop is not None, "a connected client has a loop"
        await self._names.learn(names, (self._loop.time() + deadline) / 2)

    def _resume(self, events: list[Event], delivery: DeliveryMode | None) -> _Call:
        """Make a call of events of which some may belong to unresolved flights."""
        # Check all events before taking claims, because an exception would lose the claims.
        for index, event in enumerate(events):
            if not isinstance(event, Event):
                raise InvalidRequestError(
                    f"event {index} must be an Event, not of type {type(event).__name__}"
                )
        flags = _flags(delivery, events)
        self._unresolved.expire(self._sender.loop.time())
        fresh: list[int] = []
        resumed: dict[Flight | Newcomers, dict[int, int]] = {}
        for index, event in enumerate(events):
            claim = self._unresolved.claim(event)
            if claim is None:
                fresh.append(index)
            else:
                resumed.setdefault(claim.flight, {})[claim.position] = index
        prepared = prepare_events([events[index] for index in fresh], self._names.numbers)
        bad = [at_index(one, fresh[one.index]) for one in prepared.bad]
        unnamed = {fresh[index]: event for index, event in prepared.unnamed.items()}
        call = _Call(len(events), events, Prepared([], bad, unnamed), flags)
        call.link = None if resumed else self._gateways.link
        for flight, indices in resumed.items():
            if isinstance(flight, Newcomers):
                call.newcomers = {flight: indices, **call.newcomers}
                call.unnamed = {**{index: events[index] for index in indices.values()}, **call.unnamed}
            else:
                call.flights.append(flight)
                call.parts.append(ChunkPositions(flight.chunk, indices))
        for body in prepared.bodies:
            call.fly(body, [fresh[index] for index in body.indices])
        return call

    async def ingest_columns(
        self,
        metric_code: str,
        *,
        account_ids: Any,
        values: Any = 1,
        timestamps_ns: Any = None,
        ids: Any = None,
        properties: Mapping[str, Any] | PropertySets | None = None,
        operations: Any = None,
        delivery: DeliveryMode | None = None,
        timeout: float | None = None,
    ) -> Receipt:
        """Store many events of one metric, given as columns, and return a `Receipt`.

        Several times faster than `ingest`. Each column is a numpy array of integers, an `array.array`, a
        list, or a single value for all events. All columns must have the same length. The errors are as for
        `ingest`. There are no `Event` objects to pass again, so after an `IngestError`, call its `retry()`.

        Args:
            metric_code: the metric of all events.
            account_ids: account names, or numbers from 0 to 2^64-1.
            values: integers (use `scale` for decimals), or strings for COUNT_UNIQUE of strings.
            timestamps_ns: event times in nanoseconds since the Unix epoch; None uses the append time.
            ids: event ids; None sends the events without ids. A two-dimensional numpy array of bytes holds
                one id per row.
            properties: for each key, one string for all events, or a list with a string or None (missing) per
                event. `PropertySets` is faster for many events.
            operations: `OperationType` values, for COUNT_UNIQUE metrics.
            delivery: as for `ingest`.
            timeout: in seconds, for the whole call, including retries.
        """
        return await self._send_columns(
            FrameType.INGEST,
            (metric_code, account_ids, values, timestamps_ns, ids, properties, operations),
            _flags(delivery, []),
            timeout,
        )

    async def check_columns(
        self,
        metric_code: str,
        *,
        account_ids: Any,
        values: Any = 1,
        timestamps_ns: Any = None,
        ids: Any = None,
        properties: Mapping[str, Any] | PropertySets | None = None,
        operations: Any = None,
        timeout: float | None = None,
    ) -> Receipt:
        """Return the `Receipt` that `ingest_columns` would return, without storing any events.

        The receipt's duplicates and conflicts are the events whose ids are already stored. Arguments and
        errors are as for `ingest_columns`. New account names are still registered. The receipt's warnings
        aren't logged.
        """
        columns = (metric_code, account_ids, values, timestamps_ns, ids, properties, operations)
        return await self._send_columns(FrameType.LOOK_UP, columns, 0, timeout)

    async def _send_columns(
        self, kind: FrameType, columns: tuple[Any, ...], flags: int, timeout: float | None
    ) -> Receipt:
        """Send columns, given in the order of `prepare_columns`."""
        metric_code, account_ids, values, timestamps_ns, ids, properties, operations = columns
        deadline = self._deadline(timeout)
        self._names.expire()
        prepare = partial(
            prepare_columns,
            metric_code,
            account_ids,
            values,
            timestamps_ns,
            ids,
            properties if properties is None or isinstance(properties, PropertySets) else dict(properties),
            operations,
            self._names.numbers,
        )
        await self._meet(account_ids, deadline)
        prepared = prepare()
        if prepared.unnamed and await self._has_met(
            _names_of(prepared.unnamed),
            [account_ids] if isinstance(account_ids, str) else account_ids,
            deadline,
        ):
            prepared = prepare()
        count = len(prepared.bad) + len(prepared.unnamed) + sum(body.event_count for body in prepared.bodies)
        call = _Call(count, None, prepared, flags, kind)
        call.link, call.named = self._gateways.link, account_ids
        return await self._settle(call, deadline)

    async def take_all(self, events: Iterable[Event], *, timeout: float | None = None) -> list[Taken]:
        """Perform a `take` for each event, in order, and return one `Taken` per event.

        An invalid event doesn't raise an error: its result's `reason` and `message` say what is wrong.

        Raises:
            UnavailableError, OutcomeUnknownError: as for `ingest`. The call is safe to retry if the events
                have ids.
        """
        return await self._take(list(events), timeout)

    async def _take(
        self,
        events: Sequence[Event],
        timeout: float | None,
        sent: list[Flight] | None = None,
        brief_s: float = math.inf,
        deadline: float | None = None,
        prepared: Prepared | None = None,
    ) -> list[Taken]:
        """Do what `take_all` does.

        `sent` becomes the call's list of flights. `brief_s` is as in `Flight`. `deadline` replaces `timeout`.
        `prepared` has the events of several callers, and its flights are kept: pass them to `SharedChunks`.
        """
        if deadline is None:
            deadline = self._deadline(timeout)
        deferred: dict[str, int] = {}
        is_shared = prepared is not None
        prepared = prepared or await self._prepared(events, deadline, deferred)
        # The flights are brief: a late taking event would use up what its caller was refused.
        call = _Call(len(events), None, prepared, 0, FrameType.TAKE, True)
        call.link, call.named = self._gateways.link, events
        for flight in call.flights:
            flight.brief_s, flight.is_kept = brief_s, is_shared
        if sent is not None:
            sent[:] = call.flights
            call.flights = sent
        try:
            answers = taken_of(await self._settle(call, deadline), self._server_ns)
        except IngestError:
            if not call.is_settled:
                raise
            # The receipt has come after the deadline, and before this call ran again.
            answers = taken_of(call.receipt(), self._server_ns)
        if deferred:
            served = {event.account_id for event, one in zip(events, answers, strict=True) if one.allowed}
            self._deferred_names.register(names := [name for name in deferred if name in served])
            if names and self._awaits_names:
                await self._names.learn(names, deadline)
        return answers

    async def _resend(self, flight: Flight) -> Receipt:
        """Return the receipt of a flight of takes, which is resumed if necessary. Raises as `ingest`."""
        count = flight.chunk.body.event_count
        call = _Call(count, None, Prepared([], []))
        call.flights, call.parts = [flight], [ChunkPositions(flight.chunk, range(count))]
        return await self._settle(call, self._deadline(None))

    async def _store_together(
        self, events: Sequence[Event], timeout: float | None, *, is_brief: bool = False
    ) -> Receipt:
        """Store events of one account in one record of the log, or none of them if one can't be stored.

        An event that is stored already refuses nothing: with ids the call can be repeated. The receipt's
        `rejected` has the events with a fault; `REFUSED_TOGETHER` is the reason of the others. With
        `is_brief` nothing is stored later than a moment after the timeout.

        Raises:
            InvalidRequestError: the events are too many for one request.
            UnavailableError, OutcomeUnknownError: as `ingest`.
        """
        deadline = self._deadline(timeout)
        return await self._send_together(events, await self._prepared(events, deadline), deadline, is_brief)

    def _send_together(
        self, events: Sequence[Event], prepared: Prepared, deadline: float, is_brief: bool = False
    ) -> Awaitable[Receipt]:
        """Begin to do as `_store_together` does, with events that are prepared."""
        if len(prepared.bodies) > 1:
            raise InvalidRequestError(
                f"{len(events)} events that are stored together or not at all are too many for one request"
            )
        if prepared.bad:
            prepared = Prepared([], with_others_refused(prepared.bad, len(events)))
        call = _Call(len(events), None, prepared, FLAG_TOGETHER, FrameType.INGEST, is_brief)
        call.link, call.named = self._gateways.link, events
        return self._settle(call, deadline)

    async def _store_by_ids(self, events: Sequence[Event], timeout: float | None) -> Receipt:
        """Do as `ingest` does, but remember nothing after a failure: the events' ids make a repeat safe."""
        deadline = self._deadline(timeout)
        call = _Call(len(events), None, await self._prepared(events, deadline))
        call.link, call.named = self._gateways.link, events
        return await self._settle(call, deadline)

    async def _prepared(
        self, events: Sequence[Event], deadline: float, deferred: dict[str, int] | None = None
    ) -> Prepared:
        """Prepare events that are sent at once, after the numbers of their accounts are known.

        `deferred` is as in `NameCache.learn`.
        """
        self._names.expire()
        prepared = prepare_events(events, self._names.numbers)
        if prepared.unnamed:
            await self._names.learn(_names_of(prepared.unnamed), deadline, None, deferred)
            numbers = self._names.numbers
            prepared = prepare_events(events, ChainMap(numbers, deferred) if deferred else numbers)
        return prepared

    # ------------------------------------------------------------ accounts by name

    async def _name(self, attempt: _Attempt, deadline: float) -> TallymarkError | None:
        """Find the numbers of a call's other names until the deadline, and start flights with their events.

        Return why some names are still unknown; None where every event has a flight or is refused.
        """
        assert self._loop is not None, "a connected client has a loop"
        call = attempt.call
        flight_of = partial(Flight, flags=call.flags, kind=call.kind, is_brief=call.is_brief)
        tries = 0
        error: TallymarkError | None = None
        while True:
            refused, error = await _Aside(attempt).run(
                self._names.learn(_names_of(call.unnamed), deadline, error)
            )
            # Every event belongs to the call's flights before the first of them waits for capacity, which may
            # fail.
            for newcomers, indices in call.newcomers.items():
                newcomers.assign_flights(indices, self._names.numbers, refused, flight_of)
            for flight in call.adopt():
                await self._start(attempt, deadline, flight)
            if not call.unnamed:
                return None
            if error is None:
                continue  # the client has forgotten names while it asked for others
            self._gateways.note_error(error)
            tries += 1
            pause = backoff_seconds(tries, self._rng)
            if not error.retriable or self._loop.time() + pause >= deadline:
                return error
            await _Aside(attempt).run(asyncio.sleep(pause))

    def _settle(self, call: _Call, deadline: float) -> Awaitable[Receipt]:
        """Send or resume a call's flights.

        The answer gives the receipt once each flight has ended, or the deadline has passed.
        """
        attempt = _Attempt(self, call)
        if call.newcomers:
            call.adopt()
        flights = iter(call.flights)
        try:
            for flight in flights:
                if not self._sender.start(flight, deadline, attempt):
                    return self._settle_later(attempt, deadline, [flight, *flights])
        except BaseException:
            attempt.give_up()
            raise
        if call.unnamed:
            return self._settle_later(attempt, deadline, [])
        attempt.open -= 1
        if not attempt.open:
            attempt.landed()
        return attempt

    async def _start(self, attempt: _Attempt, deadline: float, flight: Flight) -> None:
        """Send or resume a flight, as soon as there is capacity for it."""
        if not self._sender.start(flight, deadline, attempt):
            await self._sender.start_later(flight, deadline, attempt)

    async def _settle_later(self, attempt: _Attempt, deadline: float, flights: list[Flight]) -> Receipt:
        """Do as `_settle` does for a call with flights that found no capacity, or lack account numbers."""
        try:
            for flight in flights:
                await self._start(attempt, deadline, flight)
            if attempt.call.unnamed:
                attempt.cause = await self._name(attempt, deadline)
        except TallymarkError as error:
            attempt.leave()
            attempt.open = 1
            attempt.cause = error
        except BaseException:
            attempt.give_up()
            raise
        attempt.open -= 1
        if not attempt.open:
            attempt.landed()
        try:
            receipt: Receipt = await attempt
            return receipt
        finally:
            # it refers to its exception, and the exception to this frame: large receipts would stay for long
            del attempt

    def _failure(self, call: _Call, cause: TallymarkError | None) -> IngestError:
        """Return the exception of a call, and remember the call's events."""
        call.adopt()
        self._remember(call)
        if cause is None:
            errors = [
                flight.error or timeout_error(None) for flight in call.flights if flight.state is not DONE
            ]
            # An error that a retry can't cure comes first, because somebody has to act on it.
            cause = next((error for error in errors if not error.retriable), errors[0])
        failure = ingest_error(cause, call.receipt(), lambda timeout: self._retry(call, timeout))
        failure.__cause__ = cause
        return failure

    async def _retry(self, call: _Call, timeout: float | None) -> Receipt:
        deadline = self._deadline(timeout)
        # From here on nothing may raise before `_settle`, which remembers the unresolved events again.
        if call.events is not None:
            for flight, part in zip(call.flights, call.parts, strict=True):
                if flight.state is not FAILED:
                    self._unresolved.release(flight, _positions(part.indices))
            for newcomers, indices in call.newcomers.items():
                self._unresolved.release(newcomers, [*indices])
        return await self._settle(call, deadline)

    def keep(self, receipt: Receipt) -> None:
        """Remember the events of a finished call whose caller was interrupted before it got the receipt.

        For internal use.
        """
        call = _Call(receipt.n_events, receipt._events, Prepared([], []))
        call.flights = [Flight.done(part.chunk) for part in receipt._parts]
        call.parts = receipt._parts
        self._remember(call)

    def _remember(self, call: _Call) -> None:
        for flight in call.flights:
            flight.notice_forks()
        events = call.events
        if events is None or self._loop is None:
            return
        now = self._loop.time()
        for flight, (_, indices) in zip(call.flights, call.parts, strict=True):
            # Flights that are done count, too: if their events are passed again, they get the same answer.
            placed = indices if isinstance(indices, Mapping) else dict(enumerate(indices))
            by_position = {position: events[index] for position, index in placed.items()}
            self._unresolved.add(flight, by_position, now)
        for newcomers, positions in call.newcomers.items():
            self._unresolved.add(
                newcomers, {position: events[index] for position, index in positions.items()}, now
            )


def _names_of(unnamed: Mapping[int, Event]) -> Collection[str]:
    return dict.fromkeys(str(event.account_id) for event in unnamed.values())


def _flags(delivery: DeliveryMode | None, events: list[Event]) -> int:
    """Return a chunk's flags: ASYNC only if the call asks for it and no event says SYNC."""
    if delivery is None or delivery == DeliveryMode.SYNC:
        return 0
    if delivery != DeliveryMode.ASYNC:
        raise InvalidRequestError(f"delivery must be a DeliveryMode, not {delivery!r:.40}")
    return 0 if any(event.delivery_mode == DeliveryMode.SYNC for event in events) else FLAG_ASYNC


def _positions(indices: Sequence[int] | Mapping[int, int]) -> list[int]:
    return list(indices) if isinstance(indices, Mapping) else list(range(len(indices)))
