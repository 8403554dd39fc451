"""The life of one model call: its quote, its reservation and its settlement."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, NamedTuple

from tallymark.limits.reservation_calls import AsyncReservationCalls
from tallymark.limits.reservations import AsyncReservation, Usage, with_estimates
from tallymark.models.counts import Tally
from tallymark.models.payers import Payer, current_payer
from tallymark.models.requests import Assumptions, ModelRequest
from tallymark_protocol.errors import InvalidRequestError, LimitReachedError
from tallymark_protocol.messages import ModelQuote, ModelQuoteGet
from tallymark_protocol.rules.model_calls import MODEL
from tallymark_protocol.values.units import amount_in_words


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
        is_read: whether the caller is waiting for the response's next bytes.
        reads: how often it has got some.
    """

    def __init__(
        self, client: AsyncReservationCalls, options: MeterOptions, payer: Payer, request: ModelRequest
    ) -> None:
        self.request = request
        self.tally = Tally(request)
        self.is_read = True
        self.reads = 0
        self._client = client
        self._options = options
        self._account = payer.account
        self._properties = {**payer.properties, MODEL: request.model}
        self._block: AsyncReservation

    async def reserve(self) -> AsyncReservation:
        """Reserve what the call can cost, on the client's loop. Raises as `reserve`."""
        client, request, (feature, _, _, seconds, timeout) = self._client, self.request, self._options
        client._start_tracker()  # which connects the client
        asked = ModelQuoteGet(feature, request.model, request.most, request.tier, self._properties)
        quote = await client._quote(asked, timeout)
        block = self._block = client.reserve(
            self._account, feature, quote.amount, seconds=seconds, properties=self._properties
        )
        tally, properties = self.tally, self._properties

        def final_usage() -> Usage:
            used, estimated, more = tally.settled(quote)
            return with_estimates(used, estimated, {**properties, **more})

        try:
            await block._enter(timeout)
        except LimitReachedError as error:
            raise error if error.cap else _too_little(error, feature, quote) from None
        block._final_usage = final_usage
        # A reader that just leaves its loop closes no stream, which is part of a cycle.
        block._collect_if_idle(lambda: None if self.is_read else self.reads)
        return block

    def end(self, *, can_wait: bool) -> Coroutine[Any, Any, None] | None:
        """Queue the settlement, on any thread, and return a brief wait for it.

        That raises nothing: a provider's client would repeat the call.
        """
        return self._block._end(asyncio.CancelledError if can_wait else GeneratorExit)


def _too_little(error: LimitReachedError, feature: str, quote: ModelQuote) -> LimitReachedError:
    left, cost = (amount_in_words(one, quote.decimals, quote.unit) for one in (error.left or 0, quote.amount))
    text = f"the account has {left} of {feature!r:.80} left, and this call can cost {cost}"
    return LimitReachedError(text, details=error.details)
