"""`/v1/gate/METRIC`, asked as proxies ask it."""

import asyncio
import contextlib
import functools
import random
import re

import aiohttp
import pytest
from msgspec.structs import replace

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Draw,
    Event,
    Feature,
    MetricSchema,
    UnavailableError,
    internal,
)
from tallymark.limits import outages
from tallymark_api import limits
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.move import switch as switching
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.permissions import Permissions, Right
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.cluster import gate_flushes
from tallymark_runtime.cluster.move_switch import Stage, Switch
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.system.clock import RealClock

ADMIN = "an administrator's key for tests"
API = Feature("api", [Draw("requests")], default=Allowance(100_000))


class Proxy:
    def __init__(self, node, client, http):
        self.node, self.client, self.http, self.key = node, client, http, ADMIN

    async def ask(self, account="acme", path="requests", method="GET", headers=(), **own):
        own = {"account": account, "key": self.key, **own}
        sent = [*((f"Tallymark-{name.title()}", value) for name, value in own.items() if value), *headers]
        async with self.http.request(method, f"/v1/gate/{path}", headers=sent) as response:
            return response.status, response.headers, await response.text()

    async def use_a_share(self):
        """Ask until a share answers, and return how often."""
        count = 0
        async with asyncio.timeout(20):
            while not count or not self._has_queued_a_take():
                assert (await self.ask())[0] == 200
                count += 1
        return count

    def _has_queued_a_take(self):
        tracker = self.node.http._service._gate._client._tracker
        return tracker is not None and tracker.appended

    async def total(self, expected, metric="requests"):
        async with asyncio.timeout(20):
            query = functools.partial(self.client.query, "acme", metric, ALL_TIME)
            while (found := (await query()).total) < expected:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return found

    @contextlib.asynccontextmanager
    async def outage(self):
        """The cluster takes no calls, and the API runs."""
        coordinator = RemoteCoordinator(self.node.store_address, rng=random.Random(1))
        async with switching.closed(coordinator, Switch(Stage.NONE, "new", "/new"), RealClock()):
            yield
        await coordinator.close()


@contextlib.asynccontextmanager
async def running(folder, **settings):
    async with (
        dev.running(Settings(port=0, data_dir=str(folder), **settings)) as node,
        AsyncClient(node.address, key=settings.get("admin_key")) as client,
        aiohttp.ClientSession(f"http://{node.api_address}") as http,
    ):
        await client.metrics.create(MetricSchema(code="requests"))
        await client.features.create(API)
        proxy = Proxy(node, client, http)
        proxy.key = settings.get("admin_key")
        yield proxy


@pytest.fixture
async def proxy(tmp_path):
    async with running(tmp_path, admin_key=ADMIN) as found:
        yield found


async def test_the_customers_own_request_changes_nothing(proxy):
    """Envoy passes on its method and path, and Caddy its query and all headers."""
    headers = {
        "Origin": "https://app.example.com", "Sec-Fetch-Site": "cross-site", "Host": "api.example.com",
        "Authorization": "Basic YTpi", "Idempotency-Key": "same", "Tallymark-Cluster": "other",
        "Cookie": "session=" + "a" * 60_000,
    }  # fmt: skip
    for method in ("GET", "POST", "OPTIONS", "HEAD"):
        status, found, text = await proxy.ask(
            path="requests/v1/orders?value=0", method=method, headers=headers.items()
        )
        assert (status, text) == (200, "")
    assert re.fullmatch(r'"api";r=99996;t=\d+', found["RateLimit"])
    assert found["RateLimit-Policy"] == '"api";q=100000'
    assert await proxy.total(4) == 4


async def test_a_wrong_sub_request_takes_nothing(proxy, caplog):
    await proxy.client.metrics.create(MetricSchema(code="plain"))
    keys = proxy.client.keys
    await keys.require()
    reading, other = await keys.create("r", ["read"]), await keys.create("o", ["ingest"], accounts=["rival"])
    for status, text, asked in [
        (401, "has no account", {"account": ""}),
        (400, "send it as the header Tallymark-Key", {"key": ""}),
        (400, "ingest", {"key": reading.secret}),
        (400, "account", {"key": other.secret}),
        (400, "is repeated", {"headers": [("Tallymark-Account", "rival")]}),
        (400, "neither a number", {"account": "007"}),
        (400, "Tallymark-Properties", {"properties": "member"}),
        (400, "allow or refuse", {"otherwise": "maybe"}),
        (400, "draws on no feature", {"path": "plain"}),
        (400, "misspelt", {"path": "misspelt"}),
        (400, "is a feature", {"path": "api"}),
    ]:
        found = await proxy.ask(**asked)
        assert (found[0], text in found[2]) == (status, True), found
    assert await proxy.total(0) == 0
    assert caplog.text.count("the gate refuses a proxy's sub-request: this cluster requires a key") == 1


async def test_a_name_keeps_the_space_at_its_end(proxy):
    """Also while a share of the name without that space answers."""
    await proxy.client.grant("acme ", "api", 1, every="month")
    count = await proxy.use_a_share()
    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket"}.items()
    assert [(await proxy.ask("acme ", headers=more))[0] for more in ((), (), upgrade)] == [200, 429, 429]
    assert (await proxy.ask("acme\t"))[0] == 400
    assert await proxy.total(count) == count


async def test_without_keys_no_page_can_take(tmp_path):
    async with running(tmp_path) as proxy:
        preflight = {"Origin": "https://other.example", "Access-Control-Request-Method": "GET"}
        status, headers, _ = await proxy.ask("", method="OPTIONS", headers=preflight.items())
        assert (status, "Access-Control-Allow-Origin" in headers) == (401, False)
        assert (await proxy.ask(headers=[("Host", "rebound.example")]))[0] == 400
        assert (await proxy.ask(headers=[("Authorization", "Bearer the customer's")]))[0] == 200


async def test_the_headers_count_requests_and_name_the_cap(proxy):
    """A request is one unit, which costs 4 credits of 10."""
    await proxy.client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM, decimals=2))
    caps = [Cap("member", 400, "day", per="member")]
    await proxy.client.features.create(
        Feature("credits", [Draw("jobs", 4)], Allowance(1_000, every=None), caps=caps)
    )
    answers = [
        await proxy.ask(path="jobs", properties=f"member={name}") for name in ("ann", "ann", "b%C3%B6", "cy")
    ]
    assert [
        (status, headers["RateLimit"].partition(";t=")[0], "Retry-After" in headers)
        for status, headers, _ in answers
    ] == [
        (200, '"member";r=0', False),
        (429, '"member";r=0', True),
        (200, '"credits";r=0', False),
        (429, '"credits";r=0', False),
    ]
    assert [one[1]["RateLimit-Policy"] for one in answers] == ['"member";q=1'] * 2 + ['"credits";q=2'] * 2
    assert await proxy.total(2, "jobs") == 2


async def test_a_request_that_only_a_share_keeps_out_may_be_repeated_soon(proxy):
    """As after a kill, while the dead process's shares aren't back yet."""
    await proxy.client.features.update(replace(API, default=Allowance(100)))
    share = await internal.reserve_share(proxy.client, "acme", "requests", "of the dead", 50)
    assert share.granted
    assert await proxy.client.ingest([Event("acme", "requests") for _ in range(100 - share.granted)])
    status, headers, _ = await proxy.ask()
    assert (status, headers["Retry-After"] in {"1", "2"}) == (429, True)
    await proxy.client.ingest([Event("acme", "requests") for _ in range(share.granted)])
    await proxy.client.release("acme", "api", "of the dead")
    found = await proxy.client.entitlement("acme", "api")
    resets_s = (found.resets_at - found.as_of).total_seconds()
    assert int((await proxy.ask())[1]["Retry-After"]) == pytest.approx(resets_s, abs=60)


@pytest.mark.ci
async def test_a_key_that_is_bound_to_the_metric_gets_shares(proxy, caplog):
    proxy.key = (await proxy.client.keys.create("proxy", ["ingest"], metric_codes="requests")).secret
    count = await proxy.use_a_share()
    assert await proxy.total(count) == count
    assert "bound to other metrics" not in caplog.text


async def test_a_role_in_this_process_inherits_no_callers_permissions(proxy):
    """Frames of several callers are delivered together, in the context of whichever caller wrote first."""
    await proxy.ask()
    client = proxy.node.http._service._gate._client
    with on_behalf_of(Permissions(frozenset({Right.READ}), metrics=frozenset({"other"}))):
        share = await internal.reserve_share(client, "acme", "requests", "share", 50)
    assert share.granted


async def test_the_first_refused_request_raises_the_alert_at_100_percent(proxy):
    await proxy.client.metrics.create(MetricSchema(code="jobs"))
    await proxy.client.features.create(
        Feature("credits", [Draw("jobs", 4)], Allowance(6), alert_at_percent=[100])
    )
    assert [(await proxy.ask(path="jobs"))[0] for _ in range(3)] == [200, 429, 429]
    assert [(one.threshold_code, one.left) for one in await proxy.client.list_alerts()] == [("100%", 2)]


async def test_the_headers_name_the_nearest_limit_and_the_longest_wait(proxy):
    caps = [Cap("burst", 3, "hour", from_first_use=True), Cap("daily", 50, "24 hours", from_first_use=True)]
    await proxy.client.features.update(replace(API, default=None, caps=caps))
    for account, amount in {"rich": 1_000, "equal": 3, "poor": 2, "slow": 1_000}.items():
        await proxy.client.grant(account, "api", amount)
    await proxy.client.caps.set("slow", "api", replace(caps[1], amount=3))
    await proxy.client.grant("soft", "api", 0, every="month", limit="soft")
    await proxy.client.caps.set("soft", "api", Cap("budget", 2, "month", counts="overage"))
    for account, name, quota, hours in [
        ("rich", "burst", 3, 1),
        ("slow", "daily", 3, 24),
        ("equal", "api", 3, 0),
        ("poor", "api", 2, 0),
        ("soft", "budget", 2, None),
    ]:
        headers = [(await proxy.ask(account))[1] for _ in range(quota + 1)]
        limits_and_waits = [one["RateLimit"].partition(";t=") for one in headers]
        assert [one[0] for one in limits_and_waits] == [
            f'"{name}";r={left}' for left in (*range(quota)[::-1], 0)
        ]
        assert {one["RateLimit-Policy"] for one in headers} == {f'"{name}";q={quota}'}
        waits = [*(one[2] for one in limits_and_waits), headers[-1].get("Retry-After")]
        assert hours is None or {round(int(wait or 0) / 3_600) for wait in waits} == {hours}


@pytest.mark.ci
@pytest.mark.parametrize("accounts", [1, 4])
async def test_a_flood_with_different_properties_gets_exactly_the_limit(proxy, monkeypatch, accounts):
    await proxy.client.features.update(replace(API, default=Allowance(70)))
    monkeypatch.setattr(limits, "GATE_SECONDS", 0.001)
    monkeypatch.setattr(outages, "OVERLOAD_S", 60.0)
    flood = [proxy.ask(f"flood-{number % accounts}", properties=f"member={number}") for number in range(400)]
    statuses = [status for status, _, _ in await asyncio.gather(*flood)]
    assert (statuses.count(200), set(statuses)) == (70 * accounts, {200, 429})


async def test_shares_answer_pipelined_requests_until_the_key_is_revoked(proxy):
    key = await proxy.client.keys.create("proxy", ["ingest"])
    proxy.key = key.secret
    count = await proxy.use_a_share()
    reader, writer = await asyncio.open_connection(*proxy.node.api_address.split(":"))
    head = "GET /v1/gate/requests HTTP/1.1\r\n"
    head += f"Host: a\r\nTallymark-Account: acme\r\nTallymark-Key: {key.secret}\r\n"
    writer.write((f"{head}\r\n" * 299 + f"{head}Connection: close\r\n\r\n").encode())
    assert (await reader.read()).count(b"HTTP/1.1 200 OK") == 300
    writer.close()
    await proxy.client.keys.revoke("proxy")
    async with asyncio.timeout(1):
        while (await proxy.ask())[0] == 200:
            count += 1
    assert await proxy.total(count + 300) == count + 300


@pytest.mark.ci
async def test_a_lower_allowance_ends_the_shares(proxy):
    await proxy.use_a_share()
    await proxy.client.features.update(replace(API, default=Allowance(1)))
    async with asyncio.timeout(10):
        while (await proxy.ask())[0] == 200:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.ci
async def test_requests_in_an_outage_are_counted_later_or_refused(tmp_path, monkeypatch):
    async with running(tmp_path) as proxy:
        assert (await proxy.ask())[0] == 200
        monkeypatch.setattr(limits, "GATE_SECONDS", 0.1)
        async with proxy.outage():
            allowed, refused = await proxy.ask(), await proxy.ask(otherwise="refuse")
            proxy.node.http._service._gate._has_outbox = False  # as the role `api` without the setting
            assert (await proxy.ask())[0] == 503
        assert (allowed[0], "RateLimit" in allowed[1], refused[0], refused[1]["Retry-After"]) == (
            200,
            False,
            503,
            "1",
        )
        assert await proxy.total(2) == 2
        events = [event async for event in proxy.client.list_events("acme", 0, 2**62, metric_code="requests")]
        assert [event.properties for event in events] == [{}, {"tallymark.unchecked": "true"}]


@pytest.mark.ci
async def test_an_outage_serves_a_queue_but_no_account_that_was_refused(tmp_path, monkeypatch):
    async with running(tmp_path) as proxy:
        await proxy.client.grant("spent", "api", 0, every="month")
        assert [(await proxy.ask(account))[0] for account in ("spent", "acme")] == [429, 200]
        monkeypatch.setattr(limits, "GATE_SECONDS", 0.1)
        monkeypatch.setattr(outages, "TAKES_AT_ONCE", 2)
        async with proxy.outage():
            answers = await asyncio.gather(proxy.ask("spent"), *(proxy.ask() for _ in range(40)))
        assert [status for status, _, _ in answers] == [429] + [200] * 40
        assert await proxy.total(41) == 41
        assert not (await proxy.client.entitlement("spent", "api")).overage


@pytest.mark.ci
async def test_an_erasure_amid_requests_keeps_all_that_were_served(proxy):
    async def ask_until_refused():
        served = 0
        while (await proxy.ask())[0] == 200:
            served += 1
        return served

    before = await proxy.use_a_share()
    erasure, *served = await asyncio.gather(
        proxy.client.accounts.erase("acme"), ask_until_refused(), ask_until_refused()
    )
    assert (await proxy.client.query(erasure.account_id, "requests", ALL_TIME)).total == before + sum(served)
    assert (await proxy.client.entitlement(erasure.account_id, "api")).held == 0


@pytest.mark.ci
async def test_an_erasure_waits_for_a_silent_gate_until_its_lease_ends(proxy, monkeypatch):
    monkeypatch.setattr(gate_flushes, "_WAIT_S", 0.05)
    await proxy.ask()
    coordinator = proxy.node.http._coordinator
    lease = await coordinator.lease_grant(60)
    await coordinator.put(gate_flushes.GATES + b"silent", b"", lease=lease)
    with pytest.raises(UnavailableError):
        await proxy.client.accounts.erase("acme", timeout=0.4)
    assert (await proxy.client.accounts.erasures(), (await proxy.ask())[0]) == ([], 200)
    await coordinator.lease_revoke(lease)
    monkeypatch.undo()
    await proxy.client.accounts.erase("acme")


@pytest.mark.ci
async def test_an_erased_account_leaves_no_name_in_the_outbox(tmp_path):
    async with running(tmp_path) as proxy:
        await proxy.use_a_share()
        await proxy.client.accounts.erase("acme")
        gate = proxy.node.http._service._gate
        gate._client.track(Event("acme", "requests"))  # as a take that was still waiting
        await gate._client.flush()
    assert not [path for path in (tmp_path / "api-outbox").iterdir() if b"acme" in path.read_bytes()]
