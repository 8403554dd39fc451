"""A server is killed while its gate answers from shares."""

import asyncio
import contextlib
from collections import Counter

import aiohttp
import pytest
from server import Server

from tallymark import Allowance, AsyncClient, Draw, Feature, MetricSchema

pytestmark = pytest.mark.long

CALLERS, LIMIT = 8, 20_000


async def test_every_allowed_request_counts_and_no_share_stays(tmp_path):
    """After the last start no request comes, so the server has to look into its outbox by itself."""
    server, outcomes = Server(tmp_path / "data", log=tmp_path / "log"), Counter()

    async def caller(http, url):
        with contextlib.suppress(aiohttp.ClientError):
            while True:
                async with http.get(url) as response:
                    outcomes[response.status] += 1
                if outcomes.total() % 1_500 == 0:
                    server.kill()

    await server.start()
    try:
        async with AsyncClient(server.address) as client:
            await client.metrics.create(MetricSchema(code="requests"))
            await client.features.create(Feature("api", [Draw("requests")], default=Allowance(LIMIT)))
            url = (
                f"http://{server.address.partition(':')[0]}:"
                f"{server.environment['TALLYMARK_API_PORT']}/v1/gate/requests"
            )
            for _ in range(3):
                async with aiohttp.ClientSession(headers={"Tallymark-Account": "acme"}) as http:
                    await asyncio.gather(*(caller(http, url) for _ in range(CALLERS)))
                assert any((tmp_path / "data/api-outbox").iterdir())
                await server.start()
            async with asyncio.timeout(60):
                while (found := await client.entitlement("acme", "api")).held:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
    finally:
        server.kill()
    assert outcomes.keys() == {200}
    assert (
        outcomes[200] <= found.used <= outcomes[200] + 3 * CALLERS
    )  # a kill may cut off the response to a take
