"""A prepaid gateway for a language model: no response costs more than the customer's remaining credits.

The cost of a response is known only when it ends. The gateway therefore reserves the maximum cost of a
request, and then records the tokens that it actually sent. The rest of the reservation is released
immediately. Concurrent requests from one customer can't spend the same credit twice.

A customer is a team with one pool of credits. Caps limit how much of the pool each member may spend, and how
much may go to the large model. A request that a cap refuses gets a 429 with Retry-After, and one that the
pool can't pay a 402.

A customer who disconnects in the middle of a response pays for the tokens that were sent. If the gateway
itself crashes, the reservation expires after ten minutes.

Run it against a server (`tallymark dev`): python examples/model_gateway.py [host:port]
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import secrets
import sys
from collections.abc import AsyncIterator

from aiohttp import ClientSession, web

from tallymark import (
    AggType,
    AlreadyExistsError,
    AsyncClient,
    Cap,
    Draw,
    Feature,
    LimitReachedError,
    MetricSchema,
    PeriodType,
)

METRICS = [
    MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    for code in ("tokens_in", "tokens_out")
]
OUT_CREDITS = 3  # per output token; an input token costs one credit
CREDITS = Feature(
    code="credits",
    draws=[Draw("tokens_in"), Draw("tokens_out", OUT_CREDITS)],
    caps=[
        Cap("member", 100, "5 hours", from_first_use=True, per="member"),
        Cap("large", 80, "week", from_first_use=True, where={"model": "large"}),
    ],
)
ANSWER_TOKENS_MAX = 20


class Model:
    """A fake language model that repeats the prompt until the response is ten tokens long."""

    def __init__(self) -> None:
        self.pause_after = 0  # tokens; 0: the model doesn't pause

    async def answer(self, question: str) -> AsyncIterator[str]:
        """Yield the tokens of a response."""
        for number, word in enumerate(itertools.islice(itertools.cycle(question.split()), 10), start=1):
            yield f"{word} "
            if number == self.pause_after:
                await asyncio.sleep(3_600)


def refusal(error: LimitReachedError, most: int) -> web.Response:
    """Return the response to a request whose reservation was refused."""
    if error.cap is None:
        return web.Response(status=402, text=f"{error.left} credits are left, a request needs {most}\n")
    if error.retry_after is None:  # waiting won't help: the request is too large, or names no member
        return web.Response(status=400, text=f"{error.message}\n")
    return web.Response(
        status=429, text=f"{error.message}\n", headers={"Retry-After": str(error.retry_after)}
    )


@contextlib.asynccontextmanager
async def gateway(client: AsyncClient, model: Model) -> AsyncIterator[str]:
    """Serve on a free loopback port, and yield the URL."""

    async def complete(request: web.Request) -> web.StreamResponse:
        question = await request.text()
        n_in = len(question.split())
        most = n_in + OUT_CREDITS * ANSWER_TOKENS_MAX
        # Your gateway knows the team and the member from the caller's credentials.
        account, member = request.headers["X-Account"], request.headers.get("X-Member", "")
        properties = {"member": member, "model": request.query.get("model", "small")}
        try:
            async with client.reserve(account, CREDITS.code, most, properties=properties) as job:
                response = web.StreamResponse()
                await response.prepare(request)
                job.use({"tokens_in": n_in})
                async for token in model.answer(question):
                    await response.write(token.encode())
                    job.use({"tokens_out": 1})
                await response.write_eof()
                return response
        except LimitReachedError as error:
            return refusal(error, most)

    app = web.Application()
    app.router.add_post("/", complete)
    # aiohttp cancels the handler of a customer who disconnects. The reservation is still settled.
    runner = web.AppRunner(app, handle_signals=False, handler_cancellation=True)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        host, port = runner.addresses[0][:2]
        yield f"http://{host}:{port}/"
    finally:
        await runner.cleanup()


async def run(address: str) -> dict[str, int]:
    """Buy credits and send requests until the credits run out.

    Return the credits left, or the status, of each step.
    """
    customer = f"customer-{secrets.token_hex(4)}"  # a new customer for each run
    model = Model()
    async with AsyncClient([address]) as client:

        async def left() -> int:
            # A cancelled request is about to be settled.
            while (found := await client.entitlement(customer, CREDITS.code)).held:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            assert found.left is not None, "the credits are limited"
            return found.left

        for metric in METRICS:
            with contextlib.suppress(AlreadyExistsError):
                await client.metrics.create(metric)
        with contextlib.suppress(AlreadyExistsError):
            await client.features.create(CREDITS)
        for _ in range(2):  # the payment provider's notification arrives twice
            await client.grant(customer, CREDITS.code, 150, id="payment-1")
        found = {"bought": await left()}
        async with gateway(client, model) as url, ClientSession(headers={"X-Account": customer}) as session:

            async def ask(member: str, size: str) -> int:
                async with session.post(
                    url, params={"model": size}, data="and invoices", headers={"X-Member": member}
                ) as response:
                    text = await response.text()
                if not response.ok:
                    print(f"{member}: {text}", end="")
                if response.status == web.HTTPTooManyRequests.status_code:
                    found[f"{member} waits, hours"] = round(int(response.headers["Retry-After"]) / 3_600)
                await left()
                return response.status

            await ask("ann", "small")
            found["after an answer"] = await left()
            model.pause_after = 2
            async with session.post(url, data="and billing", headers={"X-Member": "ann"}) as response:
                await response.content.readuntil(b"and billing ")
                response.close()
            found["after half an answer"] = await left()
            model.pause_after = 0
            for member, size in (
                ("ann", "small"),
                ("bob", "large"),
                ("eve", "large"),
                ("eve", "small"),
                ("joe", "small"),
            ):
                found[f"{member}, {size} model"] = await ask(member, size)
    return found


def main(address: str) -> dict[str, int]:
    """Run the example against the server at `address`; return the numbers that it prints."""
    found = asyncio.run(run(address))
    for what, number in found.items():
        print(f"{what + ':':<22}{number}")
    return found


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("TALLYMARK_SERVER", "localhost:7001"))
