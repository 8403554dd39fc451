"""Which instance does a sender's runs, what the coordinator gets to know, and what pauses a sender."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import pytest

from tallymark_alerts.senders import Senders, SendersConfig
from tallymark_alerts.senders.metrics import read_metric
from tallymark_alerts.senders.ports import Answer, Reply, Report, Verdict
from tallymark_alerts.senders.records import Sender, State, sender_key, state_key
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.metrics import MetricRecord, encode_record
from tallymark_protocol.definitions.senders import ledger_code
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.zones import UTC
from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value, metric_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import RealClock

from ..alerts_webhook_fakes import Alerts, make_webhooks, until
from .senders_fakes import SENDER_ID, MemoryUsage, sender_from
from .stripe_account import HOUR


@pytest.fixture
async def coordinator() -> AsyncIterator[MemoryCoordinator]:
    made = MemoryCoordinator(RealClock())
    await made.put(CLUSTER, msgspec.msgpack.encode(Cluster(4, cluster_id="c")))
    for code in ("calls", ledger_code(SENDER_ID)):
        await made.put(metric_key(code), encode_record(MetricRecord(0, 1, MetricSchema(code=code), UTC)))
    yield made
    await made.close()


class Scene:
    """A stored sender with usage, and instances that may do its runs."""

    def __init__(self, coordinator: MemoryCoordinator) -> None:
        self.coordinator = coordinator
        self.clock = RealClock()
        self.usage = MemoryUsage(self.clock.now_ns)
        self.start_ns = self.clock.now_ns() // HOUR * HOUR - 5 * HOUR
        self.usage.use(1, self.start_ns, 7)
        self.sent: list[Report] = []
        self.answer = Answer(Verdict.TAKEN)

    async def store(self, **changes: Any) -> None:
        """Store the sender."""
        uids = [await read_metric(self.coordinator, code) for code in ("calls", ledger_code(SENDER_ID))]
        metric, ledger = (0 if one is None else one.uid for one in uids)
        sender = sender_from(self.start_ns, **{"metric_uid": metric, "ledger_uid": ledger} | changes)
        await self.coordinator.put(sender_key(SENDER_ID), msgspec.msgpack.encode(sender))

    def instance(self, falls_here: Callable[[str], bool] = lambda _: True) -> Senders:
        """Return an instance, which isn't started."""

        async def make_usage(*_: object) -> MemoryUsage:
            return self.usage

        return Senders(
            SendersConfig(node_id="alerts-1", interval_s=0.01),
            self.coordinator,
            self.clock,
            random.Random(1),
            falls_here,
            make_usage=make_usage,
            make_outlet=lambda *_: self,
        )

    async def send(self, report: Report) -> Answer:
        """Be an outlet."""
        self.sent.append(report)
        return self.answer

    async def ask(self, path: str) -> Reply:
        """Answer that no question is known."""
        return Reply(501, error="Stripe answered 501")

    async def close(self) -> None:
        """Do nothing: there is no connection."""

    async def stored_when(self, is_so: Callable[[Sender, State], bool]) -> tuple[Sender, State]:
        """Return the sender and its state as the coordinator has them, once something holds for them."""
        async with asyncio.timeout(20):
            while True:
                item = await self.coordinator.get(sender_key(SENDER_ID))
                written = await self.coordinator.get(state_key(SENDER_ID))
                assert item is not None
                sender = decode_value(Sender, item)
                state = State() if written is None else decode_value(State, written)
                if is_so(sender, state):
                    return sender, state
                await asyncio.sleep(0.005)


@pytest.mark.ci
async def test_a_sender_moves_with_the_instances(coordinator: MemoryCoordinator) -> None:
    """The instance to which it falls does its runs, and notes how far it is behind."""
    scene = Scene(coordinator)
    await scene.store()
    here = [False, True]
    instances = [scene.instance(lambda _, number=number: here[number]) for number in range(2)]
    for instance in instances:
        await instance.start()
    await until(lambda: len(scene.sent) == 1)
    assert (list(instances[0].running), list(instances[1].running)) == ([], [SENDER_ID])
    here.reverse()
    await until(lambda: instances[0].running and not instances[1].running)
    assert instances[1].reports == 1
    scene.answer = Answer(Verdict.LATER, "no answer", may_be_taken=True)
    scene.usage.use(1, scene.start_ns, 2)
    await until(lambda: len(scene.sent) == 2)
    _, state = await scene.stored_when(lambda _, state: bool(state.last_error))
    assert (state.owner, state.last_error) == ("alerts-1", "no answer")
    assert int128.from_bytes(state.behind.amount) == 2
    for instance in instances:
        await instance.close()


@pytest.mark.parametrize(
    ("changes", "answer", "cause"),
    [
        ({"cluster_id": "another"}, Answer(Verdict.TAKEN), "was restored from a backup"),
        ({"metric_uid": 99}, Answer(Verdict.TAKEN), "was deleted"),
        ({"ledger_uid": 99}, Answer(Verdict.TAKEN), "was deleted"),
        ({}, Answer(Verdict.STOPPED, "the key is wrong"), "the key is wrong"),
    ],
)
async def test_a_sender_that_can_not_go_on_is_paused(
    coordinator: MemoryCoordinator, changes: dict[str, Any], answer: Answer, cause: str
) -> None:
    """The record says why. Reports that the cluster may have forgotten aren't repeated."""
    scene = Scene(coordinator)
    scene.answer = answer
    await scene.store(**changes)
    instance = scene.instance()
    await instance.start()
    sender, _ = await scene.stored_when(lambda sender, _: bool(sender.paused))
    assert cause in sender.paused
    assert len(scene.sent) == (answer.verdict is Verdict.STOPPED)
    await instance.close()


async def test_each_sender_falls_to_one_instance(coordinator: MemoryCoordinator) -> None:
    """The instances agree, and each has some."""
    instances = [make_webhooks(coordinator, Alerts(), node=f"alerts-{n}", seed=n) for n in range(3)]
    for instance in instances:
        await instance.start()
    names = [f"snd_{number:02}" for number in range(60)]

    def portions() -> list[list[str]]:
        return [[name for name in names if one.owners.falls_here(name)] for one in instances]

    await until(lambda: sorted(itertools.chain(*portions())) == names and all(portions()))
    await instances.pop().close()
    await until(lambda: sorted(itertools.chain(*portions())) == names)
    for instance in instances:
        await instance.close()
