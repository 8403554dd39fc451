"""A shared future outlives a caller that gives up."""

import asyncio

import pytest

from tallymark_framing.shields import shield


@pytest.mark.parametrize("turns", [0, 1])
async def test_an_error_reaches_the_remaining_caller_and_no_log(turns):
    loop, complaints = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: complaints.append(context))
    shared = loop.create_future()
    leaving, staying = shield(shared), shield(shared)
    leaving.cancel()
    for _ in range(turns):
        await asyncio.sleep(0)
    shared.set_exception(ConnectionRefusedError())
    with pytest.raises(ConnectionRefusedError):
        await staying
    assert complaints == []


async def test_a_result_and_a_cancellation_are_passed_on():
    done, cancelled = asyncio.Future(), asyncio.Future()
    first, second = shield(done), shield(cancelled)
    done.set_result(7)
    cancelled.cancel()
    assert (await first, await shield(done)) == (7, 7)
    with pytest.raises(asyncio.CancelledError):
        await second
