"""Long work in steps: its results are those of the same work at once, and others have their turn
meanwhile.
"""

import asyncio
import itertools
import random

import pytest

from tallymark_framing import long_results
from tallymark_framing.long_results import decode_in_turns
from tallymark_framing.turns import listed, ordered
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import GroupValue, QueryResult, Row, Stats, TotalsResult
from tallymark_protocol.wire.codec import encode

ROWS = [
    Row(Stats(count=number, min=-number), bucket=number % 7, group=[GroupValue(0, f"value {number}")])
    for number in range(1_203)
]


async def count_turns(work):
    """Return what a coroutine returns, and how many turns others had meanwhile."""
    turns = 0
    task = asyncio.create_task(work)
    while not task.done():
        await asyncio.sleep(0)
        turns += 1
    return await task, turns


@pytest.mark.parametrize(
    "message",
    [
        TotalsResult(ROWS, 5, partition=3, metric_uid=9, ordered=(1, 2), loads=["a"]),
        QueryResult(ROWS, 1, 2, buckets=[(1, 2)], as_of={3: 4}, zone="UTC"),
        QueryResult([], 1, 2, buckets=[(number, number + 1) for number in range(50_000)]),
    ],
)
async def test_a_long_answer_is_decoded_in_turns(monkeypatch, message):
    """It is the same answer, whatever its other fields are; bytes that are no answer are refused."""
    monkeypatch.setattr(long_results, "LONG_BYTES", 1_000)
    assert await decode_in_turns(type(message), encode(message)) == message
    with pytest.raises(RemoteProtocolError):
        await decode_in_turns(type(message), encode([[[1]] * 2_000, 1, 2]))


async def test_others_have_their_turn_while_a_list_is_made(monkeypatch):
    """As often as the time asks for: here at each look at the clock."""
    looks = itertools.count()
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: float(next(looks)))
    found, turns = await count_turns(listed(itertools.repeat(1, 1_280)))
    assert found == [1] * 1_280
    assert turns >= 10


@pytest.mark.parametrize("count", [0, 1, 5_000, 12_345])
async def test_many_items_are_put_in_order(count):
    """As `sorted` does it."""
    items = random.Random(count).choices(range(9_000), k=count)
    assert await ordered(items) == sorted(items)
