"""The life of one model call: its reservation and its settlement. The server prices both."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, NamedTuple

from tallymark.answers.entitlements import Taken
from tallymark.connections.calls import closed
from tallymark.limits.reservation_calls import AsyncReservationCalls
from tallymark.limits.reservations import AsyncReservation, Usage
from tallymark.models.counts import Tally
from tallymark.models.payers import Payer, current_payer
from tallymark.models.requests import Assumptions, ModelRequest
from tallymark.tracking.entries import Errand, ModelSettlement, plain_account, plain_text
from tallymark_protocol.errors import InvalidRequestError, LimitReachedError, NotFoundError
from tallymark_protocol.messages import ModelCallReserve, ModelCallReserved
from tallymark_protocol.model import EventId
from tallymark_protocol.periods.instants import SECOND_NS

_ABANDONED_NS: Final = 2 * SECOND_NS  # `close` doesn't wait for a stream that nobody has read for so long


class MeterOptions(NamedTuple):
    """The arguments of `meter`."""

    feature: str
    require_account: bool
    assumed: Assumptions
    seconds: float
    timeout: float

    def checked(self) -> MeterOptions:
        """Return the options. Raises InvalidRequestError."""
        if not isinstance(self.feature, str) or not self.feature:
            raise InvalidRequestError(f"meter needs the code of a feature, not {self.feature!r:.40}")
        for name, value in self.assumed._asdict().items():
            if type(value) is not int or not 0 < value < 2**32:
                raise InvalidRequestError(f"{name} must be a whole number above 0, not {value!r:.40}")
        return self

    def payer(self) -> Payer | None:
        """Return the caller's payer; None if the call isn't metered. Raises InvalidRequestError."""
        payer = current_payer()
        if payer is None and self.require_account:
            raise InvalidRequestError(
                "this model call has no account: make it inside `with tallymark.billed_to(account):`, "
                "or give `meter` require_account=False"
            )
        return payer


class ModelCall:
    """One attempt at a request to a model.

    Attributes:
        counted_body: a body that also asks for the count; None if the request gets one as it is.
        model: as the body names it.
        asks_for_stream: whether the request does.
        is_plain_stream: whether only a strict server would refuse the additions. Any server may refuse them
            beside an odd value, such as `"stream": "false"`, which must not switch the counts off for others.
        idle_since_ns: when the caller last got bytes of the response; None while it waits for some.
        is_cut_off: whether the closing client has settled the call, so that its rest would be free.
    """

    def __init__(
        self, client: AsyncReservationCalls, options: MeterOptions, payer: Payer, request: ModelRequest
    ) -> None:
        self.request = request
        self.tally = Tally()
        self.counted_body: bytes | None = None
        body = request.body or {}
        self.model = model if isinstance(model := body.get("model"), str) else ""
        self.asks_for_stream = bool(body.get("stream")) or "stream" in request.path.rpartition("/")[2]
        self.is_plain_stream = body.get("stream") is True and not body.get("stream_options")
        self.idle_since_ns: int | None = None
        self.is_cut_off = False
        self.now_ns = client._track_options.monotonic_ns
        self._client = client
        self._options = options
        self._feature = plain_text(options.feature)
        self._account = plain_account(payer.account)
        self._properties = {plain_text(key): plain_text(text) for key, text in payer.properties.items()}
        self._name = ""  # of the reservation
        self._terms = ""
        self._has_ended = False  # for its caller
        self._block: AsyncReservation

    async def reserve(self) -> AsyncReservation:
        """Reserve what the call can cost, on the client's loop. Raises as `reserve`."""
        client = self._client
        if client._is_closing:
            raise closed()
        client._start_tracker()  # which connects the client
        self._name = client._new_name()
        block = self._block = AsyncReservation(
            self._name, self._hold, self._settle, client._blocks, self.now_ns
        )
        block._is_active = self._is_active
        client._blocks[block] = None  # `close` also waits for a call that is still reserving
        try:
            await block._enter(self._options.timeout)
        except BaseException:
            client._blocks.pop(block, None)
            raise
        # A reader that just leaves its loop closes no stream, which is part of a cycle.
        block._collect_if_idle(lambda: self.idle_since_ns)
        return block

    def end(self, *, can_wait: bool) -> Coroutine[Any, Any, None] | None:
        """Queue the settlement, on any thread, and return a brief wait for it.

        That raises nothing: a provider's client would repeat the call.
        """
        self._has_ended = True
        return self._block._end(asyncio.CancelledError if can_wait else GeneratorExit)

    def _is_active(self) -> bool:
        since_ns = self.idle_since_ns
        return since_ns is None or self.now_ns() - since_ns < _ABANDONED_NS

    async def _hold(self, timeout: float | None) -> Taken:
        client, request, options = self._client, self.request, self._options
        asked = ModelCallReserve(
            self._account,
            self._feature,
            self._name,
            self._properties,
            request.host,
            request.path,
            request.outline,
            options.assumed.unmeasured_tokens,
            options.assumed.output_tokens,
            options.seconds,
        )
        deadline = client._deadline(timeout)
        await client._gateways.wait_up(deadline)  # a call that was never sent needs no release
        try:
            found = await client._call_new_until(asked, ModelCallReserved, deadline)
        except BaseException as error:
            if not isinstance(
                error, InvalidRequestError | NotFoundError | LimitReachedError
            ) or error.details.get("repeated"):
                client._release_unanswered(client._release_of(self._account, self._feature, self._name), {})
            raise
        if self.is_cut_off:
            raise closed()
        self._terms = found.terms
        self.counted_body = request.body_with(found.additions)
        self.tally.choices = found.choices
        self.request = request._replace(body=None)  # a prompt can have megabytes
        return Taken(allowed=True, left=found.left, resets_at=None, reason=None)

    def _settle(self, _: EventId | None, __: Usage, is_interrupted: bool) -> Coroutine[Any, Any, None]:
        client, tally = self._client, self.tally
        errand: Errand = client._release_of(self._account, self._feature, self._name)
        self.is_cut_off = not tally.is_whole and not self._has_ended
        if self._terms and tally.is_billed:
            errand = ModelSettlement(
                errand.tracked_ns,
                self._account,
                self._feature,
                self._name,
                self._properties,
                self._terms,
                tally.outline(),
                tally.is_whole,
            )
        return client._queue(errand, None, is_block=True, is_interrupted=is_interrupted)
