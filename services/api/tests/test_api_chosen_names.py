"""Names that customers choose keep their meaning, and strangers' names cost nothing."""

import asyncio

import aiohttp
import pytest

from tallymark import (
    Allowance,
    AsyncClient,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    LimitReachedError,
    MetricSchema,
)
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = pytest.mark.ci


@pytest.fixture
async def site(tmp_path):
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path), account_names_max=16)) as node,
        AsyncClient(node.address) as client,
        aiohttp.ClientSession(f"http://{node.api_address}") as http,
    ):
        for code, default in ("paid", None), ("free", Allowance(2)):
            await client.metrics.create(MetricSchema(code=code, source=EventSource(type=code)))
            await client.features.create(Feature(f"{code}_api", [Draw(code)], default, alert_at_percent=[50]))

        async def ask(path, method="GET", **more):
            async with http.request(method, path, **more) as response:
                return response.status, await response.text()

        yield client, ask


async def test_only_an_allowed_take_registers_its_name(site):
    client, ask = site
    for name in (f"stranger-{number}" for number in range(20)):
        assert (await ask("/v1/gate/paid", headers={"Tallymark-Account": name}))[0] == 429
    assert not await client.take("taker", "paid", otherwise=True)
    with pytest.raises(LimitReachedError):
        await client.hold("holder", "free_api", 3, id="job")
    assert not (await client._share("sharer", "paid", "share", 10)).granted
    answers = await client.take_all([Event("ann", "free"), Event("bob", "paid"), Event("cy", "misspelt")])
    assert [one.allowed for one in answers] == [True, False, False]
    await client.grant("taker", "paid_api", 5)
    assert await client.take("taker", "paid")
    await client._deferred_names.finish(30)
    assert [one.account for one in await client.accounts.page()] == ["ann", "taker"]
    assert [one.account for one in await client.list_alerts("ann")] == ["ann"]
    assert (await client.refusals("bob", "paid_api")).count == 1
    assert "bob" in (await ask("/v1/customers?feature=paid_api"))[1]
    await client.accounts.erase("bob")
    assert "bob" not in (await ask("/v1/customers?feature=paid_api"))[1]


async def test_a_slow_registration_does_not_turn_a_stored_take_into_a_refusal(site):
    client, ask = site
    learn, released = client._names.learn, asyncio.Event()

    async def slowly(names, deadline, earlier=None, deferred=None):
        if deferred is None:
            await released.wait()
        return await learn(names, deadline, earlier, deferred)

    client._names.learn = slowly
    assert await client.take("ann", "free", otherwise=False, timeout=5)
    released.set()
    await client.close()
    assert '"ann"' in (await ask("/v1/accounts"))[1]


async def test_takes_keep_to_the_limit_of_names(site):
    client, _ = site
    answers = []
    for number in range(50):
        answers += await client.take_all([Event(f"user-{number}", "free")])
        await client._deferred_names.finish(30)
    assert sum(map(bool, answers)) == len(await client.accounts.page()) == 16
    await client.accounts.forget("user-0")
    assert await client.take("user-0", "free")


async def test_takes_that_pass_the_limit_of_names_together_all_keep_their_names(site):
    client, _ = site
    answers = await client.take_all([Event(f"user-{number}", "free") for number in range(50)])
    await client._deferred_names.finish(30)
    assert sum(map(bool, answers)) == len(await client.accounts.page()) >= 16
    assert not (await client.take_all([Event("late", "free")]))[0]


async def test_a_padded_number_is_read_as_a_file_loads_it(site):
    client, ask = site
    await client.ingest(Event(44455556666, "free"))
    for path in "/v1/usage?metric=free", "/v1/bills?", "/v1/events?metric=free":
        status, text = await ask(f"{path}&account=044455556666")
        assert (status, '"44455556666"' in text) == (200, True), text
    assert (await client.query_realtime("+44455556666", "free")).total == 1
    assert (await client.entitlement("044455556666", "free_api")).left == 1
    for call in client.take("044455556666", "free"), client.keys.token("044455556666"):
        with pytest.raises(InvalidRequestError, match="write 44455556666"):
            await call


def test_escapes_that_are_not_utf_8_name_no_account(api):
    for method, path in ("GET", "/v1/bills?account=m%FCller"), ("DELETE", "/v1/accounts/m%FCller"):
        status, found = api(method, path)[:2]
        assert (status, "aren't UTF-8" in found["detail"]) == (400, True)


async def test_no_csv_response_has_a_formula(site):
    client, ask = site
    await client.ingest([Event(name, "free") for name in ("a;=3+3", "＝2+2")])
    for path in "/v1/export?period=month&feature=free_api", "/api/v1/meters/free/query?groupBy=subject":
        _, text = await ask(path, headers={"Accept": "text/csv"})
        assert '"a;\'=3+3",' in text
        assert "'＝2+2," in text
