"""Audited changes whose calls are retried, while servers are killed between a change and its answer.

The cluster has no alerts role, so no script changes a webhook or a sender. These have to hold:

AUDIT-1  each acknowledged change has exactly one entry, and a call that changes nothing has none
AUDIT-2  an answer has the counts of all attempts at its call, and says that the change is new
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

from tallymark import AsyncClient
from tallymark_ingest.audit.log import AuditLog
from tallymark_ingest.calls import GatewayCalls
from tallymark_protocol import messages
from tallymark_query.bills.month_close import Closing

from ..calls.simulation import CallSimulation, Options
from ..profile import Profile
from ..world.loop import MILLISECOND, SECOND, SimulationError
from .scripts import SCRIPTS, Entry, Script

_LENGTH_NS = 3 * SECOND  # of the time with drawn faults
_KILLS = 12  # before answers, in one run
_KILLED_FRACTION = 0.15  # of the answers to changes
_TIMEOUT_S = 120.0
_OF_LEADERS = (
    messages.SubscriptionChange
    | messages.CapSet
    | messages.BillingSet
    | messages.EventVoid
    | messages.MigrationStep
    | messages.CorrectionApply
    | messages.CorrectionRevert
    | messages.AdjustmentSettle
    | messages.AccountErase
)


class AuditSimulation(CallSimulation):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self._counts = Counter[str]()
        self._kills = 0  # that are left

    def figures(self) -> Counter[str]:
        """Return how much has happened of what only this profile does."""
        return self._counts

    def _run(self) -> None:
        answer, add, step = GatewayCalls.answer, AuditLog.add, Closing.step

        async def answer_or_die(calls: GatewayCalls, connection: Any, call: Any) -> Any:
            found = await answer(calls, connection, call)
            change = call.audited_change()
            if isinstance(call, _OF_LEADERS) or (change is not None and change.prefix is not None):
                await self._may_kill()
            return found

        async def add_or_die(log: AuditLog, entries: Any) -> None:
            await self._may_kill()
            await add(log, entries)

        async def step_or_die(closing: Closing, call: Any) -> Any:
            found = await step(closing, call)
            await self._may_kill()
            return found

        with (
            mock.patch.object(GatewayCalls, "answer", answer_or_die),
            mock.patch.object(AuditLog, "add", add_or_die),
            mock.patch.object(Closing, "step", step_or_die),
        ):
            self._make_changes()

    def _make_changes(self) -> None:
        world, rng, cluster = self.world, self.rng, self.cluster
        cluster.start()
        self._go(cluster.is_serving, "started")
        client, loop = cluster.auditor.client, cluster.auditor.loop
        client._timeout = _TIMEOUT_S
        first, *scripts = (
            Script(client, self._new_rng(), 100 * number) for number in range(len(SCRIPTS) + 1)
        )
        self._do(cluster, first.prepare())
        began_ns, end_ns = world.now_ns, world.now_ns + _LENGTH_NS
        tasks = [
            loop.create_task(self._play(play, script, rng.random() * 2))
            for play, script in zip(SCRIPTS, scripts, strict=True)
        ]
        if self.options.faults:
            self._kills = _KILLS
            self.faults.plan(end_ns, rng.choice((300, 800)) * MILLISECOND, start_ns=began_ns)
            self.role_faults.plan(began_ns, end_ns, rng.choice((0, 1, 3)))
        world.run(end_ns)
        self._raise_defect()
        self.faults.heal()
        self.role_faults.heal()
        for task in tasks:
            self._go(task.done, "through with the changes")
        self._kills = 0
        self._go(self._is_at_rest, "at rest")
        self._do(cluster, self._check(client, sum((one.entries for one in scripts), first.entries)))

    async def _play(self, play: Callable[[Script], Awaitable[None]], script: Script, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        try:
            await play(script)
        except Exception as error:
            self.found(f"the script {play.__name__} has failed", error)

    async def _may_kill(self) -> None:
        """Kill the running process, and in some cases a store too, which then forgets the call."""
        rng, loop = self.rng, asyncio.get_running_loop()
        if not self._kills or rng.random() >= _KILLED_FRACTION:
            return
        self._kills -= 1
        self._counts["lost_answers"] += 1
        role = next(one for one in self.cluster.roles if one.loop is loop)
        self.world.after(0, role.kill)
        self.world.after(rng.randint(20, 500) * MILLISECOND, role.start)
        if rng.random() < 0.5:
            self.world.after(0, self._crash, rng.choice(list(self.processes.values())))
        await asyncio.sleep(1)

    def _crash(self, store: Any) -> None:
        if store.is_up:
            store.crash("killed before an answer", is_power_lost=False)
            self.world.after(self.rng.randint(20, 500) * MILLISECOND, self.restart, store)

    async def _check(self, client: AsyncClient, wanted: Counter[Entry]) -> None:
        found = Counter([(one.kind, tuple(one.accounts)) async for one in client.operations.list()])
        if found != wanted:
            raise SimulationError(f"AUDIT-1: missing {dict(wanted - found)}, too many {dict(found - wanted)}")
        self._counts["entries"] = found.total()


PROFILE = Profile("audit", AuditSimulation, Options)
