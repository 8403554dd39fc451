"""`client.stripe`: resuming the following of Stripe in a separate copy."""

from __future__ import annotations

from tallymark.connections.calls import AsyncCalls
from tallymark_protocol.messages import StripeResume, StripeResumed


class AsyncStripe:
    """The server's following of Stripe: `client.stripe`."""

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client

    async def resume(self, *, timeout: float | None = None) -> None:
        """Let a separate copy follow Stripe, with its own setting `stripe_key`.

        The copy then reads what has happened at Stripe since the backup. It never writes to Stripe. The call
        changes nothing if the following isn't paused. `timeout` is in seconds, including retries.
        """
        await self._client._call_new(StripeResume(), StripeResumed, timeout)
