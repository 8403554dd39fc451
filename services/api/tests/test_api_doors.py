"""A call meets the same guards at each door: HTTP, the WebSocket and the binary port (ADR 76)."""

import asyncio
import gc

import pytest

from tallymark import (
    AggType,
    AsyncClient,
    Client,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    UnavailableError,
)
from tallymark_api import limits as api_limits
from tallymark_api.route_table import OTHER_ROUTES, ROUTES
from tallymark_protocol import limits
from tallymark_protocol.errors import BackpressureError, ErrorCode
from tallymark_protocol.messages import (
    Filter,
    IngestCheck,
    IngestChecked,
    QueryBills,
    QuerySpend,
)
from tallymark_runtime.admission import large_reads
from tallymark_runtime.server import connection
from tallymark_runtime.system.memory_guard import GUARD

ADMIN = "an administrator's key for tests"
SETTINGS = {"admin_key": ADMIN}


@pytest.fixture(scope="module")
def token(server):
    with Client(server, key=ADMIN) as client:
        filters = [DimensionFilter(key="member")]
        client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM, filters=filters))
        client.features.create(Feature("ai", [Draw("calls")]))
        assert client.ingest(Event("acme", "calls", 3, properties={"member": "ann"})).ok
        client.keys.require(True)
        return client.keys.token("acme")


@pytest.fixture(params=["binary port", "WebSocket"])
def door(request, node):
    return node.address if request.param == "binary port" else f"http://{node.api_address}"


def get(api, token, query):
    return api("GET", f"/v1/spend?feature=ai&{query}", headers={"Authorization": f"Bearer {token}"})[:2]


async def test_a_tokens_large_call_is_refused_undecoded_and_its_connection_goes_on(door, token, monkeypatch):
    sizes, decode_call = [], connection.decode_call
    monkeypatch.setattr(connection, "decode_call", lambda body: sizes.append(len(body)) or decode_call(body))
    keys = [f"{number:04x}" for number in range(65_536)] * 12
    async with AsyncClient(door, key=token) as client:
        for call in (client.spend("acme", "ai", group_by=keys), client.bill("acme", group_by=keys)):
            with pytest.raises(InvalidRequestError, match="a customer token may send at most") as raised:
                await call
            assert raised.value.code == ErrorCode.TOO_LARGE
        assert (await client.spend("acme", "ai")).used == 3
    assert 0 < max(sizes) < 1_000


async def test_a_keys_call_with_too_many_values_is_refused_undecoded(door, token, monkeypatch):
    async with AsyncClient(door, key=ADMIN) as client:
        monkeypatch.delattr(connection, "decode_call")
        with pytest.raises(InvalidRequestError, match=f"over {limits.CALL_VALUES_MAX} values"):
            await client._call(IngestCheck([(7, "")] * 1_000_000), IngestChecked, None)
        monkeypatch.undo()


async def test_a_tokens_filter_may_have_many_values_but_fewer_than_a_keys(door, token):
    members = ["ann", *map(str, range(limits.TOKEN_CALL_VALUES_MAX))]
    async with AsyncClient(door, key=token) as client, AsyncClient(door, key=ADMIN) as owner:
        assert (await client.spend("acme", "ai", filters={"member": members[:10_000]})).used == 3
        assert (await owner.spend("acme", "ai", filters={"member": members})).used == 3
        with pytest.raises(InvalidRequestError, match=f"over {limits.TOKEN_CALL_VALUES_MAX} values"):
            await client.spend("acme", "ai", filters={"member": members})


async def test_a_field_has_one_bound_at_all_doors(door, api, token):
    keys, text = ["k"] * 1_025, "`group_by` has 1025 entries: at most 1024 are allowed"
    async with AsyncClient(door, key=token) as client:
        with pytest.raises(InvalidRequestError, match=text):
            await client.spend("acme", "ai", group_by=keys)
    status, found = get(api, token, f"group_by={','.join(keys)}")
    assert (status, found["detail"]) == (400, text)


def test_every_http_body_has_a_bound_on_its_bytes_and_on_its_values():
    """Together they bound each list, map and text.

    A process with its own limits reads a file, and Stripe's events are decoded only if they are signed.
    """
    with_body = [route for route in ROUTES + OTHER_ROUTES if route.body is not None]
    assert len(with_body) > 50
    assert all(0 < route.bytes_max <= api_limits.BODY_BYTES_MAX for route in with_body)
    assert {route.path for route in with_body if route.values_max is None} == {
        "/v1/files",
        "/v1/files/preview",
        "/v1/stripe/webhook",
    }


@pytest.mark.ci
async def test_without_memory_many_rows_are_refused_at_all_doors_and_totals_go_on(
    door, api, token, monkeypatch
):
    def refuse(_needed_bytes):
        raise BackpressureError("the server has too little free memory")

    monkeypatch.setattr(api_limits, "CALL_SECONDS", 0.3)
    monkeypatch.setattr(large_reads, "MEMORY_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(GUARD, "check", refuse)
    async with AsyncClient(door, key=token) as client:
        for read in (
            lambda: client.spend("acme", "ai", group_by="member", timeout=0.3),
            lambda: client.bill("acme", group_by="member", timeout=0.3),
        ):
            with pytest.raises(UnavailableError, match="too little free memory"):
                await read()
        assert (await client.query_realtime("acme", "calls")).value.sum == 3
        assert (await client.entitlement("acme", "ai")) is not None
    status, found = await asyncio.to_thread(get, api, token, "group_by=member")
    assert (status, found["detail"]) == (429, "the server has too little free memory")


@pytest.mark.ci
async def test_a_refused_call_leaves_nothing_for_the_garbage_collector(door, api, token):
    """A store refuses these calls, so they have been through all roles."""
    gc.collect()
    gc.disable()
    try:
        for key, account in ((token, "acme"), (ADMIN, None)):
            async with AsyncClient(door, key=key) as client:
                with pytest.raises(InvalidRequestError, match="has the dimension"):
                    await client.spend(account, "ai", filters={"left behind": ["a"]})
                with pytest.raises(NotFoundError):
                    await client.spend(account, "ia", filters={"left behind": ["a"]})
                with pytest.raises(InvalidRequestError, match="has the dimension"):
                    await client.bill("acme", group_by="left behind")
                await client.spend(account, "ai")  # the server has finished all earlier calls
            if account is not None:
                assert (await asyncio.to_thread(get, api, key, "filter.left+behind=a"))[0] == 400
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        kept = [one for one in gc.garbage if isinstance(one, QuerySpend | QueryBills | Filter)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    assert kept == []
