"""The messages between a metered client and the server, seen by a proxy."""

import asyncio
import contextlib

import openai
import pytest

from tallymark import AsyncClient, UnavailableError, billed_to

from .conftest import GPT, script

pytestmark = pytest.mark.ci


class Proxy:
    """Notes a client's writes. While `is_deaf`, the client gets no answers."""

    def __init__(self, address):
        self.address, self.writes, self.is_deaf = address.split(":"), [], False

    async def serve(self, reader, writer):
        answers, server = await asyncio.open_connection(*self.address)
        await asyncio.gather(
            self._pass(reader, server, is_answer=False), self._pass(answers, writer, is_answer=True)
        )

    async def _pass(self, reader, writer, *, is_answer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(2**16):
                self.writes += [] if is_answer else [data]
                writer.write(b"" if is_answer and self.is_deaf else data)


@pytest.fixture
async def proxied(world):
    proxy = Proxy(world.node.address)
    async with (
        await asyncio.start_server(proxy.serve, "127.0.0.1", 0) as server,
        AsyncClient(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as client,
        openai.AsyncOpenAI(base_url=f"{world.url}/v1", api_key="k") as gpt,
    ):

        async def ask(account, **options):
            with billed_to(account):
                return await client.meter(gpt, "ai", **options).responses.create(
                    model=GPT, input="SECRET", stream=True, extra_headers=script(customer=account)
                )

        yield proxy, client, ask


async def test_a_new_customer_needs_one_round_trip_before_the_model_and_one_after_it(world, proxied):
    proxy, _, ask = proxied

    def calls():
        return [one for one in proxy.writes if len(one) > 32]  # a ping is shorter

    proxy.writes.clear()
    stream = await ask("acme")
    assert (len(calls()), len(world.providers.requests)) == (1, 1)
    assert [event async for event in stream]
    assert await world.settled("acme") == (world.providers.sent, {})
    assert len([one for one in calls() if b"acme" in one]) == 2
    assert not any(b"SECRET" in one or b"word " in one for one in proxy.writes)


async def test_a_reservation_whose_answer_is_lost_is_released(world, proxied):
    proxy, client, ask = proxied
    proxy.is_deaf = True
    asking = asyncio.ensure_future(ask("acme", timeout=60))
    while not (await world.client.entitlement("acme", "ai")).held:
        assert not asking.done()
    with pytest.raises(UnavailableError):
        await ask("acme", timeout=0.05)
    proxy.is_deaf = False
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    await client.flush()
    assert (await world.settled("acme"), world.providers.requests) == (({}, {}), [])
