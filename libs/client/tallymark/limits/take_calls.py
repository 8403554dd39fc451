"""The client call `take`: answered from a share, by the server, or by the caller's `otherwise`."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from tallymark.answers.entitlements import Taken, checked, taken_of
from tallymark.answers.failures import IngestError
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import TIMEOUT_SECONDS_MAX
from tallymark.connections.gateways import BACKOFF_MAX
from tallymark.events.sender import DONE, Flight, HeldChunk, hold_chunks
from tallymark.limits.local_takes import LocalTakes
from tallymark.limits.outages import LastRefusals, OutageWatch, Patience, UndecidedError
from tallymark.limits.reservations import name_of
from tallymark.limits.shares import InUse
from tallymark.limits.unanswered_takes import UnansweredTakes, is_stored
from tallymark.tracking.calls import AsyncTrackCalls
from tallymark.tracking.entries import OneWithdrawal, Refund, Withdrawal, plain_account, plain_text
from tallymark.tracking.queues import held_briefly
from tallymark_protocol.amounts import known_decimals, with_decimals
from tallymark_protocol.chunks.events import Prepared
from tallymark_protocol.definitions.features import UNCHECKED
from tallymark_protocol.errors import (
    BackpressureError,
    InvalidRequestError,
    OutcomeUnknownError,
    Reason,
    TallymarkError,
    is_overload,
)
from tallymark_protocol.messages import (
    Share,
    ShareGet,
    SharesCheck,
    SharesEnded,
    SharesInUse,
    TakeRefund,
    TakeRefunded,
)
from tallymark_protocol.model import DeliveryMode, Event, EventId, OperationType
from tallymark_protocol.rules.refunds import TAKE_ID_PREFIX

_OVERLOAD_CHECK_S: Final = 0.2  # well below the silence of an outage
_NO_OPERATION: Final = OperationType.NONE  # looking up a member of an enum is slow
_SYNC: Final = DeliveryMode.SYNC

Hold = Callable[[], list[HeldChunk]]  # holds the chunks of one take


class TakeRequest(NamedTuple):
    """The arguments of a take."""

    account: Account
    metric_code: str
    value: int
    id: EventId | None
    timestamp: dt.datetime | int | None
    properties: Mapping[str, str] | None
    own_id: str | None = None  # in place of `id`, one that the client has made and nobody retries


class AsyncTakeCalls(AsyncTrackCalls):
    """The calls of `AsyncClient` that take."""

    _unanswered: UnansweredTakes
    _outages: OutageWatch
    _last_refusals: LastRefusals
    _local_takes: LocalTakes | None  # None before the first local take, and while there is no tracker
    _unchecked_takes: int
    _share_takes_min: int | None = None  # as in `Shares`

    @property
    def unchecked_takes(self) -> int:
        """How many takes this client has allowed by `otherwise=True`, without the server's answer."""
        return self._unchecked_takes

    async def take(
        self,
        account: Account,
        metric_code: str,
        value: int = 1,
        *,
        id: EventId | None = None,  # noqa: A002 - as in `Event`
        timestamp: dt.datetime | int | None = None,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
        otherwise: bool | None = None,
        local: bool = False,
    ) -> Taken:
        """Store an event only if the account has enough left of the feature that the metric draws on.

        Returns a `Taken`, which is truthy if the event is stored. A refusal is a result, not an exception.
        The check is atomic, so concurrent takes never exceed the limit. A soft limit also allows overage,
        which the result reports as `over`. The event also has to fit each of the account's caps.

        Args:
            account: the account's name or number.
            metric_code: a COUNT or SUM metric that draws on a feature.
            value: the event's value, as a non-negative scaled integer.
            id: the event's id. A retry with the id of a stored event is allowed, and takes nothing more.
            timestamp: as in `Event`. If a queue may redeliver the job, pass the job's own time.
            properties: the event's properties.
            timeout: in seconds, including retries. A take with `otherwise=True`, or a local take with any
                `otherwise`, waits up to 4 seconds longer for a server that is only slow.
            otherwise: the result to return if the server doesn't respond; None raises an error instead. True
                fails open in an outage, which begins after a second without answers: the event goes into the
                client's queue, and counts regardless of what is left. Under overload, True is as False. False
                fails closed: if the server did store the event, the client withdraws it as soon as the server
                responds.
            local: answer from a share of what the account has left, without a round trip, and `track` the
                event. The client reserves and renews shares in the background. The server still decides near
                the limit, under caps, for an account with few takes, and with an `id` or a `timestamp`. A
                local answer's `left` is an estimate.

        Raises:
            UnavailableError, OutcomeUnknownError: as for `ingest`. The call is safe to retry if it has an
                `id`.
            OutboxFullError: with `otherwise=True`, the server doesn't respond and the queue is full. The
                event doesn't count.
            NotFoundError: no metric has this code.
            InvalidRequestError: the event was rejected for a reason other than the limit.
        """
        if local:
            takes = self._local_takes
            if takes is None or not takes.tracker.is_own[0] or takes.tracker.loop.is_closed():
                takes = self._start_local_takes()
            if (
                id is None
                and timestamp is None
                and (taken := takes.take(account, metric_code, value, properties))
            ):
                return taken
        ask = self._take_beside_shares if local else self._take_one
        return await ask(
            TakeRequest(account, metric_code, value, id, timestamp, properties), otherwise, timeout
        )

    def _start_local_takes(self) -> LocalTakes:
        """Return the client's local takes, on its loop."""
        tracker = self._start_tracker()
        if self._local_takes is None:
            self._ready()
            self._local_takes = LocalTakes(
                self,
                self._share,
                self._ended_shares,
                tracker,
                self._track_options.monotonic_ns,
                self._share_takes_min,
            )
        return self._local_takes

    async def _take_beside_shares(
        self,
        request: TakeRequest,
        otherwise: bool | None,
        timeout: float | None,
        refused: Taken | None = None,
    ) -> Taken:
        """Have the server decide a local take.

        If this client's own shares or queued refunds may be in the way, ask again after they are back.
        `refused` is the server's refusal, if the server was asked while the client had shares of the account.
        """
        takes, account = self._start_local_takes(), request.account
        had_shares, tracker = refused is not None or takes.has_shares(account), takes.tracker
        had_refunds = tracker.finished < tracker.last_refund
        patience = None if otherwise is None else self._patience(otherwise, timeout)
        deadline = self._deadline(timeout) if patience is None else patience.deadline
        taken = await self._take_one(request, otherwise, timeout, patience) if refused is None else refused
        if (
            taken.reason is Reason.LIMIT_REACHED
            and taken.is_certain
            and (had_refunds or had_shares or takes.has_shares(account))
            and (not had_refunds or await tracker.wait_finished(deadline))
            and await takes.give_back(account, deadline)
        ):
            # The server has refused once, so that refusal holds if the server is silent now.
            left_s = max(deadline - asyncio.get_running_loop().time(), 0.0)
            again = await self._take_one(request, None if otherwise is None else False, left_s, patience)
            return again if again.is_certain else taken
        return taken

    def _patience(self, otherwise: bool, timeout: float | None) -> Patience:
        """Return how long a take waits that tells an outage from overload. Raises as `_deadline`."""
        deadline = self._deadline(timeout)
        seconds = min(self._timeout if timeout is None else timeout, TIMEOUT_SECONDS_MAX)
        return Patience.of(seconds, deadline - seconds, otherwise=otherwise)

    async def _unless_overloaded[T](self, take: Callable[[list[Flight]], Awaitable[T]]) -> T:
        """Have the server decide takes for a remote caller, to whom long retries would look like an outage.

        `take` gets the list for its flights.

        Raises:
            BackpressureError: the server is too busy. A take ends only between its tries, so a slow server
                still decides it.
        """
        loop = self._ready()
        sent: list[Flight] = []
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if sent:
                self._sender.park_at_overload(sent[-1])
            elif self._is_overloaded():  # the take waits for its account's number
                timeout.reschedule(loop.time())
            else:
                timer = loop.call_later(_OVERLOAD_CHECK_S, check)

        timer = loop.call_later(_OVERLOAD_CHECK_S, check)
        try:
            async with asyncio.timeout(None) as timeout:
                return await take(sent)
        except TimeoutError:
            raise BackpressureError("the server is too busy to decide the take") from None
        finally:
            timer.cancel()

    async def _take_one(
        self,
        request: TakeRequest,
        otherwise: bool | None,
        timeout: float | None,
        patience: Patience | None = None,
        sent: list[Flight] | None = None,
    ) -> Taken:
        """Have the server decide a take. `patience` replaces the timeout, and needs an `otherwise`."""
        if otherwise and patience is None:
            patience = self._patience(otherwise, timeout)
        event = self._event_of_take(request, otherwise)
        sent = [] if sent is None else sent
        try:
            (answer,) = await (
                self._take([event], timeout, sent)
                if patience is None
                else self._take_patiently([event], patience, sent)
            )
        except (asyncio.CancelledError, IngestError, UndecidedError) as error:
            found = self._without_answer(request, event, otherwise, error, sent, partial(hold_chunks, sent))
            if found is None:
                raise
            return found
        return self._with_answer(request, event, answer, is_patient=patience is not None)

    def _event_of_take(self, request: TakeRequest, otherwise: bool | None) -> Event:
        """Return a take's event. Raises InvalidRequestError."""
        account, metric_code, value, given_id, timestamp, properties, event_id = request
        if type(value) is int and value < 0:
            raise InvalidRequestError("the value of a take can't be less than 0")
        if event_id is None and given_id is None and otherwise:
            event_id = f"{TAKE_ID_PREFIX}{self._rng.getrandbits(128):032x}"
        properties = dict(properties) if properties else {}
        return Event(
            account, metric_code, value, timestamp, properties, _NO_OPERATION, _SYNC, event_id or given_id
        )

    def _with_answer(self, request: TakeRequest, event: Event, answer: Taken, *, is_patient: bool) -> Taken:
        """Return the server's answer to a take, and end the doubts about earlier tries. Raises as `take`."""
        account, metric_code = request.account, request.metric_code
        if not answer.allowed:
            checked(answer, metric_code)  # a faulty event says nothing of earlier ones
        may_change_refusals = is_patient and (self._last_refusals.count or not answer.allowed)
        if may_change_refusals and request.id is None and request.timestamp is None:
            self._last_refusals.note(
                (account, metric_code), _usage_of(event), answer, self._sender.loop.time()
            )
        if answer.allowed:
            self._unanswered.settled((account, metric_code, event.id))
        else:
            self._withdraw(event, [])
        return answer

    def _without_answer(
        self,
        request: TakeRequest,
        event: Event,
        otherwise: bool | None,
        error: BaseException,
        sent: list[Flight],
        hold: Hold,
    ) -> Taken | None:
        """Answer a take whose call has failed or was cancelled; None if its caller gets the error."""
        if isinstance(error, UndecidedError):
            return self._undecided(request, event, sent, hold, allows=bool(otherwise) and error.is_outage)
        is_open = isinstance(error, OutcomeUnknownError) or (
            isinstance(error, IngestError) and error.retriable
        )
        if is_open and otherwise is not None and isinstance(error, IngestError):
            return self._undecided(request, event, sent, hold, allows=otherwise and not is_overload(error))
        if request.id is not None:
            self._unanswered.doubt((request.account, request.metric_code, event.id), hold())
        elif otherwise is not None and isinstance(error, asyncio.CancelledError):
            with contextlib.suppress(TallymarkError):  # nothing is served, and nobody can retry the take
                self._withdraw(event, hold())
        return None

    async def _take_patiently(
        self, events: list[Event], patience: Patience, sent: list[Flight], prepared: Prepared | None = None
    ) -> list[Taken]:
        """Do as `_take` does, for as long as the server is only slow. Also raises UndecidedError."""
        # The watch ends the call, before its own timeout cuts a retry's pause short.
        deadline = patience.deadline + BACKOFF_MAX
        watch, answers = self._outages, None
        wait = watch.begin(patience)
        try:
            try:
                if not wait.number:
                    await watch.wait_turn(str(events[0].account_id), wait)
                    self._ready()  # the client may be closed by now
                # The chunk expires early, so that after an outage the queued event is stored, with its mark.
                answers = await self._take(events, None, sent, patience.timeout_s, deadline, prepared)
            except OutcomeUnknownError:  # an overloaded leader has come to the chunk too late
                if any(event.id is None for event in events):
                    raise
                answers = await self._take(events, None, sent, deadline=deadline, prepared=prepared)
            finally:
                watch.end(wait, is_decided=answers is not None)
        except UndecidedError:
            if sent and sent[-1].state is DONE:  # the receipt has come before this call ran again
                return taken_of(await self._resend(sent[-1]), self._server_ns)
            raise
        return answers

    def _undecided(
        self, request: TakeRequest, event: Event, sent: list[Flight], hold: Hold, *, allows: bool
    ) -> Taken:
        """Answer a take that the server hasn't decided."""
        subject, refusal = (request.account, request.metric_code), None
        if request.id is None and request.timestamp is None:
            refusal = self._last_refusals.find(subject, _usage_of(event), self._sender.loop.time())
        if allows and refusal is None:
            self._allow_unchecked(event, sent, hold, has_own_id=request.id is None)
        else:
            self._withdraw(event, hold())
        if refusal is not None:
            return with_decimals(replace(refusal, is_certain=False), known_decimals(refusal))
        return Taken(allowed=allows, left=None, resets_at=None, reason=None, is_certain=False)

    def _allow_unchecked(self, event: Event, sent: list[Flight], hold: Hold, *, has_own_id: bool) -> None:
        """Queue the event of an unanswered take.

        An event with the caller's id stays as it is, because the caller may send it again.
        """
        if has_own_id:
            event = replace(event, properties={**event.properties, UNCHECKED: "true"})
        try:
            tracker = self._start_tracker()
            with held_briefly(tracker.lock):
                payload = tracker.append(event, None, is_now=has_own_id)
        except TallymarkError:
            self._withdraw(event, hold())
            raise
        if not has_own_id and sent and sent[-1].chunk.sent:
            tracker.claims[payload] = partial(is_stored, partial(self._resend, sent[-1]))
        self._unchecked_takes += 1
        self._unanswered.note_allowed(event.metric_code)

    def _withdraw(self, event: Event, held: list[HeldChunk]) -> None:
        """Have the unanswered chunks of a take not count."""
        chunks = self._unanswered.refuse((event.account_id, event.metric_code, event.id), held)
        for chunk in () if self._track_options.outbox is None else chunks:
            with contextlib.suppress(TallymarkError):  # the client still has the chunk in memory
                fields = self._track_options.wall_ns(), plain_account(event.account_id), bytes(chunk.data)
                self._start_tracker().add(
                    Withdrawal(*fields) if chunk.position is None else OneWithdrawal(*fields, chunk.position)
                )

    def _queue_refund(self, account: Account, metric_code: str, secret: str) -> None:
        """Queue the refund of a take, on any thread. Raises as `track`."""
        refund = Refund(
            self._track_options.wall_ns(), plain_account(account), plain_text(metric_code), secret
        )
        tracker = self._start_tracker()
        tracker.add(refund)
        tracker.last_refund = tracker.appended
        with contextlib.suppress(RuntimeError):  # the loop has ended
            tracker.loop.call_soon_threadsafe(tracker.hurry)  # the request's retry may reach another worker

    async def _refund(
        self, account: Account, metric_code: str, secret: str, *, timeout: float | None = None
    ) -> bool:
        """Void the take whose id is made of a secret, and return whether there is one."""
        asked = TakeRefund(await self._number_of(account, timeout), metric_code, secret)
        found = await self._call_new(asked, TakeRefunded, timeout)
        return found.is_found

    async def _share(
        self,
        account: Account,
        metric_code: str,
        name: str,
        wanted: int,
        *,
        covered: list[str] | None = None,
        timeout: float | None = None,
    ) -> Share:
        """Reserve a share under the id `name`. The server chooses its size, and `release` gives it back."""
        deferred: dict[str, int] = {}  # the events of the share's takes register such a name
        if isinstance(account, str) and account not in self._names.numbers:
            await self._names.learn([account], self._deadline(timeout), None, deferred)
        number = await self.account_number(
            deferred.get(str(account), account), timeout=timeout, registers=True
        )
        asked = ShareGet(number, metric_code, name_of(name), wanted, covered)
        share = await self._call_new(asked, Share, timeout)
        if share.granted:
            self._last_refusals.forget((account, metric_code))
        return share

    async def _ended_shares(self, shares: Sequence[InUse], *, timeout: float | None = None) -> list[int]:
        """Return the positions of the shares that their accounts' terms no longer cover."""
        asked = SharesCheck(
            [SharesInUse(await self._number_of(one.account, timeout), *one[1:]) for one in shares]
        )
        found = await self._call_new(asked, SharesEnded, timeout)
        return found.positions


def _usage_of(event: Event) -> Hashable:
    """Return what tells a take from the other takes of its account and metric."""
    return event.value, *event.properties.items()
