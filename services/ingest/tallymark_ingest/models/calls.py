"""Answers the calls that quote, reserve and settle calls of language models (ADR 54).

The gateway reads and prices a call, and then reserves and settles as any client would.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import functools
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from tallymark import AsyncClient, Event, Taken, internal
from tallymark.answers.failures import unknown_feature
from tallymark.limits.reservations import amounts_of, held_or_refused, hold_event, usage_of
from tallymark_framing.shields import shield
from tallymark_framing.turns import Turns
from tallymark_ingest.definitions.known_features import KnownFeatures
from tallymark_ingest.leaders import seconds_left
from tallymark_ingest.models.quotes import quote, reservation_for
from tallymark_ingest.models.rates import Rates
from tallymark_ingest.models.requests import ModelRequest, Terms, read_request
from tallymark_ingest.models.responses import read_response
from tallymark_ingest.models.settlements import PricedCall
from tallymark_protocol.errors import (
    AlreadyExistsError,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    to_wire,
)
from tallymark_protocol.limits import VALUE_MAX
from tallymark_protocol.messages import (
    ModelCallReserve,
    ModelCallReserved,
    ModelCallReserveEach,
    ModelCallSettle,
    ModelCallSettled,
    ModelCallsReserved,
    ModelQuote,
    ModelQuoteGet,
    Outline,
)
from tallymark_protocol.metric_kinds import UNRATED_CODE
from tallymark_protocol.periods.instants import SECOND_NS, to_ns
from tallymark_protocol.permissions import EVERYTHING, check_metrics
from tallymark_protocol.rules.missing_rates import UNRATED_SCHEMA, MissingRate
from tallymark_protocol.rules.model_calls import MODEL, REPORTED_COST, check_own_properties, draw_of_kind
from tallymark_runtime.auth.delegation import with_right_to_read
from tallymark_runtime.server.handlers import Origin, handles
from tallymark_runtime.system.clock import Clock

if TYPE_CHECKING:
    from tallymark_ingest.models.price_table import Listing

    _Table = Callable[[str, str, dt.datetime], Listing | None]

_log = logging.getLogger(__name__)

_LISTINGS_MAX: Final = 4_096  # price listings that a process caches
_USUAL_FIELDS: Final = 250  # an outline with more fields is read in a thread; each takes up to 25 µs
# The same for counts. Each count may name a model, whose search in the price table takes 4 ms.
_USUAL_COUNTS: Final = 40
_CHECK_S: Final = 10.0  # the duration of a reservation that only checks a cap
_DAY_S: Final = 86_400


class ModelCalls:
    """Answers the calls that quote, reserve and settle. `connected` returns a client of this cluster."""

    def __init__(
        self, clock: Clock, known: KnownFeatures, connected: Callable[[], Awaitable[AsyncClient]]
    ) -> None:
        self._clock = clock
        self._known = known
        self._connected = connected
        self._table: asyncio.Future[_Table] | None = None
        self._reading_large = asyncio.Lock()

    @handles
    async def quote(self, call: ModelQuoteGet, origin: Origin) -> ModelQuote:
        """Return what a model call can cost. Raises as `reserve`."""
        _, found = await self._priced(call, "", lambda rates: quote(rates, call))
        check_metrics(origin.permissions, found.metrics.values())
        return found

    @handles
    async def reserve(self, call: ModelCallReserve, origin: Origin) -> ModelCallReserved:
        """Reserve the most that a request can cost.

        Raises:
            NotFoundError: there is no such feature.
            InvalidRequestError: the call can't be counted, or the feature has no rate for it.
            NotAllowedError: the key couldn't store the call's usage.
            LimitReachedError: too little is left.
        """
        request, amount, by_model, terms = await self._reservation(call, origin)
        client, model = await self._connected(), max(by_model, key=by_model.__getitem__)
        if others := {name: part for name, part in by_model.items() if name != model}:
            await _check_caps(client, call, others)
        return _reserved(call, request, terms, await _hold(client, call, model, amount))

    @handles
    async def reserve_each(self, batch: ModelCallReserveEach, origin: Origin) -> ModelCallsReserved:
        """Reserve several calls in one chunk. A call with several models is skipped: it needs `reserve`."""
        priced, events, turns = [], [], Turns()
        for position, call in enumerate(batch.calls):
            await turns.step()
            # A call that fails here gets no result. The caller then makes it singly, and gets the error.
            with contextlib.suppress(TallymarkError):
                call.check_unnamed()
                request, amount, by_model, terms = await self._reservation(call, origin, is_batched=True)
                if len(by_model) == 1:
                    properties = {**call.properties, MODEL: next(iter(by_model))}
                    events.append(
                        hold_event(
                            call.account, call.feature, amount, call.id, call.seconds, properties, None
                        )
                    )
                    priced.append((position, call, request, terms))
        answers = await (await self._connected()).take_all(events, timeout=seconds_left())
        found = ModelCallsReserved({}, {})
        for (position, call, request, terms), answer in zip(priced, answers, strict=True):
            try:
                found.results[position] = _reserved(
                    call, request, terms, held_or_refused(answer, call.feature)
                )
            except TallymarkError as error:
                found.errors[position] = to_wire(error)
        return found

    async def _reservation(
        self, call: ModelCallReserve, origin: Origin, *, is_batched: bool = False
    ) -> tuple[ModelRequest, int, Mapping[str, int], Terms]:
        """Return a call's request, the amount to reserve, its parts by model, and the settlement's terms."""
        check_own_properties(call.properties)
        assumed = call.unmeasured_tokens, call.output_tokens
        request = await self._read(
            call.request, lambda: read_request(call.host, call.path, call.request, *assumed)
        )
        rates, (amount, by_model, terms) = await self._priced(
            call, call.host, lambda rates: reservation_for(rates, request), tries_again=not is_batched
        )
        draws = filter(None, [*rates.draws.values(), draw_of_kind(rates.feature, REPORTED_COST)])
        _check_covered(call, origin, [draw.metric for draw in draws])
        return request, amount, by_model, terms

    @handles
    async def settle(self, call: ModelCallSettle, origin: Origin) -> ModelCallSettled:
        """Store the usage of a response, and end its reservation.

        Raises:
            NotFoundError: the feature is gone, or no longer counts model calls.
            InvalidRequestError: the terms aren't those of a reservation.
            NotAllowedError: the key doesn't cover the usage's metrics.
            AlreadyExistsError: the reservation was settled with other usage.
        """
        check_own_properties(call.properties)
        usage_of({}, call.properties)
        try:
            terms = msgspec.json.decode(call.terms, type=Terms)
        except ValueError, RecursionError:
            raise InvalidRequestError(
                "terms must be the text that the call's reservation has returned"
            ) from None
        await shield(self._loading_table())
        try:
            rates, _ = await self._priced(call, terms.host, lambda rates: rates.check(terms.models[0]))
        except InvalidRequestError as error:
            # An outbox keeps a settlement that fails with NotFoundError, and sends it again later.
            raise NotFoundError(error.message) from None
        priced = await self._read(
            call.response,
            lambda: PricedCall(
                rates, terms, read_response(terms, call.response, is_whole=call.is_whole), call.ended_ns
            ),
        )
        _check_covered(call, origin, [metric for metric, _, _ in amounts_of(priced.used)])
        client = await self._connected()
        settlement = internal.settlement_of(
            client, call.account, call.feature, call.id, priced.used, priced.time_ns
        )
        # If the server refuses that time, `tracked_ns` makes the usage count at its arrival.
        if priced.time_ns is not None:
            settlement = msgspec.structs.replace(settlement, tracked_ns=priced.time_ns)
        await internal.queue_errand(client, settlement, seconds_left())
        if priced.unrated:
            await self._store_unrated(client, call, priced.unrated)
        return ModelCallSettled()

    async def _read[T](self, outline: Outline, read: Callable[[], T]) -> T:
        """Return the result of `read`. Large outlines are read in a thread, one at a time."""
        if len(outline.fields) <= _USUAL_FIELDS and len(outline.counts) <= _USUAL_COUNTS:
            return read()
        async with self._reading_large:
            return await asyncio.to_thread(read)

    async def _priced[T](
        self,
        call: ModelQuoteGet | ModelCallReserve | ModelCallSettle,
        host: str,
        price: Callable[[Rates], T],
        *,
        tries_again: bool = True,
    ) -> tuple[Rates, T]:
        """Return a feature's rates, and the result of `price`.

        If the cached definitions refuse the call, read them again and retry, unless `tries_again` is False.
        """
        known, table = self._known, self._loading_table()
        today = dt.datetime.fromtimestamp(self._clock.now_ns() // SECOND_NS // _DAY_S * _DAY_S, dt.UTC)

        def listing(model: str) -> Listing | None:
            return table.result()(model, host, today) if table.done() else None

        def attempt() -> tuple[Rates, T]:
            if call.feature not in known.features:
                raise unknown_feature(call.feature)
            rates = Rates(known.features[call.feature], known.metrics, call.properties, listing)
            return rates, price(rates)

        if not known.is_fresh:
            await known.read()
        try:
            return attempt()
        except InvalidRequestError, NotFoundError:
            if not tries_again:
                raise
        # The price table is needed to recognize a model's snapshots, and for the advice in errors.
        await shield(table)
        await known.read()
        return attempt()

    def _loading_table(self) -> asyncio.Future[_Table]:
        """Start to load the price table in a thread, if that hasn't begun, and return its future.

        The table takes a second and 40 MB. The first call starts the load, which runs while the model
        answers.
        """
        if self._table is None:
            self._table = asyncio.get_running_loop().run_in_executor(None, _load_table)
        return self._table

    async def _store_unrated(
        self, client: AsyncClient, call: ModelCallSettle, unrated: Mapping[MissingRate, int]
    ) -> None:
        """Store the counts that had no rate.

        They are stored apart from the settlement, so that a refusal of these events can't lose the usage.
        """
        events = [
            Event(
                call.account,
                UNRATED_CODE,
                min(count, VALUE_MAX),
                properties={key: text for key, text in missing._asdict().items() if text},
                id=f"{call.feature}/{call.id}/{number}",
            )
            for number, (missing, count) in enumerate(sorted(unrated.items()))
        ]
        try:
            if UNRATED_CODE not in self._known.metrics:
                with contextlib.suppress(AlreadyExistsError):
                    await client.metrics.create(UNRATED_SCHEMA, timeout=seconds_left())
            causes = [
                one.message for one in (await internal.store_by_ids(client, events, seconds_left())).rejected
            ]
        except InvalidRequestError as error:
            causes = [error.message]
        if causes:
            _log.error("usage without a rate isn't stored (%s): %s", causes[0], dict(unrated))


def _reserved(call: ModelCallReserve, request: ModelRequest, terms: Terms, held: Taken) -> ModelCallReserved:
    expires_ns = to_ns(held.resets_at or 0)
    # Derived from the expiry, so that a retry gets the same terms.
    reserved_ns = max(expires_ns - round(call.seconds * SECOND_NS), 0)
    text = msgspec.json.encode(msgspec.structs.replace(terms, reserved_ns=reserved_ns)).decode()
    return ModelCallReserved(held.left, expires_ns, text, request.additions, terms.choices)


async def _hold(client: AsyncClient, call: ModelCallReserve, model: str, amount: int) -> Taken:
    properties = {**call.properties, MODEL: model}
    return await client.hold(
        call.account,
        call.feature,
        amount,
        id=call.id,
        seconds=call.seconds,
        properties=properties,
        timeout=seconds_left(),
    )


async def _check_caps(client: AsyncClient, call: ModelCallReserve, amounts: Mapping[str, int]) -> None:
    """Check the caps for a request's other models. Raises LimitReachedError.

    A reservation names only one model, so each other model with a cap is reserved and released at once.
    """
    with with_right_to_read():
        caps = [
            one.cap
            for one in await client.caps.list(call.account, call.feature, limit=1, timeout=seconds_left())
        ]
    for number, (model, amount) in enumerate(amounts.items()):
        if any(cap.per == MODEL or cap.where.get(MODEL) == model for cap in caps):
            check = msgspec.structs.replace(call, id=f"{call.id}/model/{number}", seconds=_CHECK_S)
            with contextlib.suppress(AlreadyExistsError):  # an earlier attempt has checked this model
                await _hold(client, check, model, amount)
            await client.release(call.account, call.feature, check.id, timeout=seconds_left())


@functools.cache
def _load_table() -> _Table:
    from tallymark_ingest.models import price_table

    price_table.price_table(None)
    return functools.lru_cache(_LISTINGS_MAX)(price_table.listing)


def _check_covered(call: ModelCallReserve | ModelCallSettle, origin: Origin, metrics: Iterable[str]) -> None:
    codes = list(metrics)
    check_metrics(origin.permissions, codes)
    if call.covered is not None:
        check_metrics(EVERYTHING._replace(metrics=frozenset(call.covered)), codes)
