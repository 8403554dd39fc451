"""An API with plans: ASGI middleware that responds with 429 once a customer's plan is used up.

Each request takes one call from the feature `api_calls`. A take records the request and checks the limit in
one step, so concurrent requests can't exceed the limit together. The middleware is the same for all plans.
The free plan is the default plan, the team plan has calls for each seat and allows overage, and prepaid calls
are a grant.

During an outage of Tallymark, the middleware serves the request, which is counted later. That avoids
refusing paying customers. With `otherwise=False` the middleware refuses the request instead.

Run it against a server (`tallymark dev`): python examples/plan_limits.py [host:port]
"""

from __future__ import annotations

import asyncio
import os
import secrets
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, MutableMapping
from contextlib import suppress
from typing import Any

from tallymark import (
    Allowance,
    AlreadyExistsError,
    AsyncClient,
    Draw,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
)

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Coroutine[Any, Any, None]]

CALLS = MetricSchema(code="api_calls", period_type=PeriodType.CALENDAR)
API = Feature(code="api_calls", draws=[Draw(CALLS.code)], alert_at_percent=[100])
SEATS = Feature(code="api_seats")
FREE = Plan("api_free", {API.code: Allowance(5), SEATS.code: Allowance(1)}, default=True)
TEAM = Plan(
    "api_team",
    {
        API.code: Allowance(5, per_seat=True, limit="soft", max_overage=4),
        SEATS.code: Allowance(1, per_seat=True),
    },
)


class PlanLimits:
    """Serves a customer's requests as long as the customer's plan has calls left.

    Args:
        app: the application.
        client: a connected client.
        account_of: returns the account of a request.
        answer_seconds: how long a request waits for Tallymark's response.
    """

    def __init__(
        self,
        app: Application,
        client: AsyncClient,
        account_of: Callable[[Scope], str],
        *,
        answer_seconds: float = 0.25,
    ) -> None:
        self._answer_seconds = answer_seconds
        self._app = app
        self._client = client
        self._account_of = account_of

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Take a call from the request's account, and serve or refuse the request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        answer = await self._client.take(
            self._account_of(scope), CALLS.code, timeout=self._answer_seconds, otherwise=True
        )
        headers = []
        if answer.left is not None:  # None: unlimited, or Tallymark didn't respond in time
            headers.append((b"ratelimit", b'"plan";r=%d' % answer.left))
        if answer.over:  # a soft limit: the request is served, and billed
            headers.append((b"x-overage", b"%d" % answer.over))
        if answer:

            async def with_headers(message: Message) -> None:
                if message["type"] == "http.response.start":
                    message = {**message, "headers": [*message.get("headers", []), *headers]}
                await send(message)

            await self._app(scope, receive, with_headers)
            return
        if answer.reason is None:  # Tallymark is overloaded, and hasn't decided
            await send({"type": "http.response.start", "status": 503, "headers": [(b"retry-after", b"1")]})
            await send({"type": "http.response.body", "body": b"try again\n"})
            return
        if answer.retry_after is not None:  # None: only a new grant helps
            headers.append((b"retry-after", b"%d" % answer.retry_after))
        await send({"type": "http.response.start", "status": 429, "headers": headers})
        await send({"type": "http.response.body", "body": b"your plan has no calls left\n"})


async def may_add_member(client: AsyncClient, account: str, members: int) -> bool:
    """Return whether an account with `members` members has a free seat.

    Call this in the transaction that adds the member.
    """
    seats = (await client.entitlement(account, SEATS.code)).left
    return seats is None or members < seats


# ---------------------------------------------------------------- a sample application


async def hello(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond to every HTTP request with a greeting."""
    if scope["type"] != "http":
        return
    await receive()
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"hello\n"})


async def run(address: str) -> dict[str, Any]:
    """Exceed the limit of each plan. Return the response statuses and the customer's invoice lines."""
    customer = f"customer-{secrets.token_hex(4)}"  # a new customer for each run
    async with AsyncClient([address]) as client:
        with suppress(AlreadyExistsError):
            await client.metrics.create(CALLS)
        for feature in (API, SEATS):
            with suppress(AlreadyExistsError):
                await client.features.create(feature)
        for plan in (FREE, TEAM):
            with suppress(AlreadyExistsError):
                await client.plans.create(plan)
        # The example waits for every response, even on a slow machine.
        app = PlanLimits(hello, client, lambda scope: scope["account"], answer_seconds=30)

        async def call() -> int:
            sent: list[Message] = []

            async def receive() -> Message:
                return {"type": "http.request", "body": b""}

            async def send(message: Message) -> None:
                sent.append(message)

            await app({"type": "http", "account": customer}, receive, send)
            status: int = sent[0]["status"]
            return status

        async def calls(count: int) -> dict[int, int]:
            return dict(Counter(await asyncio.gather(*(call() for _ in range(count)))))

        statuses = {"free plan": await calls(20)}
        await client.grant(customer, API.code, 3, id="payment-1")
        statuses["3 prepaid calls"] = await calls(20)
        await client.subscribe(customer, TEAM.code, quantity=2)  # the customer's billing month starts now
        statuses["10 included, 4 more billed"] = await calls(20)
        bill = await client.bill(customer)
        (month,) = (line for line in bill.features if line.feature == API.code)
        return {
            "statuses": statuses,
            "plan": bill.plans[0].plan,
            "invoice": {"used": month.used, "included": month.included, "over": month.over},
            "alerts": [alert.threshold_code for alert in await client.list_alerts(customer)],
            "seats": sum([await may_add_member(client, customer, members) for members in range(5)]),
        }


def main(address: str) -> dict[str, Any]:
    """Run the example against the server at `address`; return the numbers that it prints."""
    found = asyncio.run(run(address))
    for when, statuses in found["statuses"].items():
        print(
            f"{when}: {statuses.get(200, 0)} of 20 calls at once are served, {statuses.get(429, 0)} are "
            "refused"
        )
    amounts = ", ".join(f"{amount} {name}" for name, amount in found["invoice"].items())
    print(f"this month, on the plan {found['plan']}: {amounts}")
    print(f"alerts: {', '.join(found['alerts'])}; seats: {found['seats']}")
    return found


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("TALLYMARK_SERVER", "localhost:7001"))
