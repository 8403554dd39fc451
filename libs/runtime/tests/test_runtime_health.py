"""gRPC health: its answers, its watches, and its end."""

import asyncio

import pytest
from grpclib.client import Channel
from grpclib.const import Status
from grpclib.exceptions import GRPCError, StreamTerminatedError
from grpclib.testing import ChannelFor

from tallymark_framing.addresses import split_address
from tallymark_runtime.admission.connections import Admission, Limit
from tallymark_runtime.generated.grpc.health.v1 import (
    HealthCheckRequest,
    HealthCheckResponseServingStatus,
    HealthStub,
)
from tallymark_runtime.monitoring.grpc_health import Health, HealthServer

SERVING = HealthCheckResponseServingStatus.SERVING
NOT_SERVING = HealthCheckResponseServingStatus.NOT_SERVING
SERVICE_UNKNOWN = HealthCheckResponseServingStatus.SERVICE_UNKNOWN


async def status_of(stub, service=""):
    """Return a service's state by `Check`."""
    return (await stub.check(HealthCheckRequest(service=service))).status


async def next_of(iterator):
    """Return the next item, within a time limit that only a defect reaches."""
    async with asyncio.timeout(10):
        return await anext(iterator)


async def test_a_role_is_serving_after_it_has_said_so():
    """It is not serving before, nor after it has taken that back."""
    state = Health()
    async with ChannelFor([state]) as channel:
        stub = HealthStub(channel)
        assert await status_of(stub) == NOT_SERVING
        state.set_serving(True)
        assert await status_of(stub) == SERVING
        state.set_serving(False)
        assert await status_of(stub) == NOT_SERVING


async def test_each_grpc_service_has_its_own_state():
    """An unknown service is not found."""
    state = Health(["admin"])
    async with ChannelFor([state]) as channel:
        stub = HealthStub(channel)
        state.set_serving(True, "admin")
        assert await status_of(stub, "admin") == SERVING
        assert await status_of(stub) == NOT_SERVING
        with pytest.raises(GRPCError) as caught:
            await status_of(stub, "other")
        assert caught.value.status is Status.NOT_FOUND


async def test_a_watch_gives_the_present_state_and_each_change():
    """An equal state is not sent again."""
    state = Health()
    watch = state.watch(HealthCheckRequest())
    assert (await next_of(watch)).status == NOT_SERVING
    waiting = asyncio.create_task(next_of(watch))
    await asyncio.sleep(0)
    state.set_serving(False)
    state.set_serving(True)
    assert (await waiting).status == SERVING
    state.set_serving(False)
    assert (await next_of(watch)).status == NOT_SERVING
    await watch.aclose()


async def test_an_unknown_service_can_be_watched():
    """The protocol has a state for it."""
    watch = Health().watch(HealthCheckRequest(service="other"))
    assert (await next_of(watch)).status == SERVICE_UNKNOWN
    await watch.aclose()


@pytest.mark.parametrize("greed", ["watches", "a large message"])
async def test_a_connection_that_takes_too_much_memory_is_cut(greed):
    """Another connection is served."""
    server = HealthServer("127.0.0.1:0", admission=Admission(buffer_bytes=Limit(2**30, 0, 0, 200_000)))
    address = split_address(await server.start())
    greedy, modest = Channel(*address), Channel(*address)
    watches = [HealthStub(greedy).watch(HealthCheckRequest()) for _ in range(4)]

    async def take():
        if greed == "a large message":
            await status_of(HealthStub(greedy), "x" * 300_000)
        for watch in watches:
            await next_of(watch)

    try:
        with pytest.raises(StreamTerminatedError):
            await take()
        assert await status_of(HealthStub(modest)) == NOT_SERVING
    finally:
        greedy.close()
        modest.close()
        for watch in watches:
            await watch.aclose()
        await server.close()


async def test_a_grpc_server_reports_its_end_to_watches():
    """The state changes first, and then the connection ends."""
    server = HealthServer("127.0.0.1:0")
    host, port = split_address(await server.start())
    server.set_serving(True)
    channel = Channel(host, port)
    stub = HealthStub(channel)
    assert await status_of(stub) == SERVING
    watch = stub.watch(HealthCheckRequest())
    assert (await next_of(watch)).status == SERVING
    waiting = asyncio.create_task(next_of(watch))
    await server.close()
    assert (await waiting).status == NOT_SERVING
    with pytest.raises((StopAsyncIteration, GRPCError, StreamTerminatedError)):
        await next_of(watch)
    with pytest.raises((OSError, StreamTerminatedError)):
        await status_of(stub)
    channel.close()


async def test_an_open_connection_does_not_keep_a_grpc_server_from_closing():
    """The caller needn't close it."""
    server = HealthServer("127.0.0.1:0")
    host, port = split_address(await server.start())
    channel = Channel(host, port)
    assert await status_of(HealthStub(channel)) == NOT_SERVING
    async with asyncio.timeout(4):
        await server.close()
    channel.close()


async def test_a_grpc_address_in_use_is_an_error():
    """The server reports it at its start."""
    first = HealthServer("127.0.0.1:0")
    address = await first.start()
    second = HealthServer(address)
    with pytest.raises(OSError):
        await second.start()
    await first.close()
