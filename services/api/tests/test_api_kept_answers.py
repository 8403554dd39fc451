"""Answers that are kept for repeated requests: what is cut off, sent at the same time, too long, or too
much.
"""

import asyncio
import random

import pytest

from tallymark_api import limits
from tallymark_api.requests.route import Answer
from tallymark_api.server.idempotency import ANSWERS, KeptAnswers
from tallymark_documents.problems import problem
from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.admission.callers import OPEN_CALLERS, CallerId, CallerKind
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import ManualClock


class World:
    """Two instances of the API with one coordinator, and a request that notes how often it is executed."""

    def __init__(self):
        self.clock = ManualClock()
        self.coordinator = MemoryCoordinator(self.clock)
        self.instances = [KeptAnswers(self.coordinator, self.clock) for _ in range(2)]
        self.executed = []  # seeds, and whether there was an earlier attempt

    async def send(self, identity=b"one", outcome=b"done", instance=0, caller=OPEN_CALLERS):
        """Send a request; `outcome` is its document, or the error that it ends with."""

        async def execute(seed, was_begun):
            self.executed.append((seed, was_begun))
            await asyncio.sleep(0)
            if isinstance(outcome, Exception):
                raise outcome
            return Answer(201, outcome)

        return await self.instances[instance].answer(identity, execute, caller)


async def test_a_request_is_executed_once():
    """Also when it comes again at the same time, or to another instance. Another request is another one."""
    world = World()
    answers = await asyncio.gather(*(world.send() for _ in range(3)))
    answers.append(await world.send(instance=1))
    assert answers == [Answer(201, b"done")] * 4
    assert len(world.executed) == 1
    await world.send(b"two")
    assert len({seed for seed, _ in world.executed}) == 2


async def test_a_cut_request_is_executed_again_with_its_seed():
    """It may have had its effect, and finds that by the ids which it makes of the seed."""
    world = World()
    for outcome in (UnavailableError("no answer"), problem(503, "unavailable", "no answer")):
        with pytest.raises(type(outcome)):
            await world.send(outcome=outcome)
    await world.send(instance=1)
    (first, *others), seeds = [begun for _, begun in world.executed], {seed for seed, _ in world.executed}
    assert (first, others, len(seeds)) == (False, [True, True], 1)


async def test_a_refused_request_leaves_nothing():
    """A repeat is the first one."""
    world = World()
    with pytest.raises(type(problem(400, "", ""))):
        await world.send(outcome=problem(404, "not_found", "nothing there"))
    await world.send()
    assert [begun for _, begun in world.executed] == [False, False]


async def test_nobody_else_reads_an_answer():
    """Neither an answer nor a seed is in the coordinator as it is."""
    world = World()
    await world.send(outcome=b"the secret of a key" * 3)
    (item,) = (await world.coordinator.range(ANSWERS)).items
    assert b"secret" not in item.value
    assert world.executed[0][0] not in item.value


async def test_answers_are_kept_for_a_day_in_a_bounded_number_of_bytes(monkeypatch):
    """The newest ones longest. Of a long answer the status is kept."""
    monkeypatch.setattr(limits, "KEPT_SLOTS", 1)
    monkeypatch.setattr(limits, "KEPT_SLOT_BYTES", 2_000)
    monkeypatch.setattr(limits, "KEPT_BYTES_MAX", 500)
    world = World()
    long = random.Random(1).randbytes(900)
    assert (await world.send(outcome=long)).status == 201
    assert await world.send(outcome=b"read again") == Answer(201, b"read again")
    for number in range(100):
        await world.send(b"%d" % number)
    (item,) = (await world.coordinator.range(ANSWERS)).items
    assert len(item.value) < 4_000
    before = len(world.executed)
    await world.send(b"99")
    assert len(world.executed) == before
    await world.send(b"1")
    assert len(world.executed) == before + 1
    world.clock.advance(limits.KEPT_SECONDS * 10**9 + 1)
    await world.send(b"99")
    assert len(world.executed) == before + 2


async def test_a_caller_that_fills_the_slots_pushes_out_only_its_own_answers(monkeypatch):
    """Another caller's retry still gets its first answer."""
    monkeypatch.setattr(limits, "KEPT_SLOTS", 1)
    monkeypatch.setattr(limits, "KEPT_SLOT_BYTES", 1_000)
    world = World()
    await world.send(b"modest")
    for number in range(50):
        await world.send(b"%d" % number, caller=CallerId(CallerKind.TOKEN, 7))
    await world.send(b"modest")
    assert len(world.executed) == 51
    await world.send(b"0", caller=CallerId(CallerKind.TOKEN, 7))
    assert len(world.executed) == 52
