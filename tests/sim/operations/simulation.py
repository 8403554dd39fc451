"""Operations whose callers die right after submitting them, while servers are killed at their steps.

No caller asks about an operation again. Exports and a sender read all the time, and some seeds take a backup.
These have to hold:

OP-1  each operation ends by itself, with the totals and the credits of its job's next state
OP-2  an export has one of the job's states
OP-3  the endpoint of a sender has each account in one of the job's states
OP-4  a restored cluster finishes the operations of its backup, and is in one of the job's states then
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from typing import Any
from unittest import mock

import msgspec

from tallymark import AsyncClient, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    AccountErase,
    EraseRequest,
    ErasuresResult,
    OperationStatus,
    OperationSubmit,
)
from tallymark_runtime.auth.delegation import CallersRights
from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord

from ..calls.backups import Operator, restored_cluster
from ..calls.roles import Caller
from ..calls.simulation import CallSimulation, Options
from ..profile import Profile
from ..world.clock import EPOCH_NS
from ..world.loop import MILLISECOND, SECOND, SimulationError
from .jobs import JOBS, Job
from .readers import Reporting, exported

_LENGTH_NS = 3 * SECOND  # of the time with drawn faults
_KILLS = 4  # at steps, in one run
_STEPS_BETWEEN = 30  # at most, before each of these kills


class OperationSimulation(CallSimulation):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self._jobs = [kind(EPOCH_NS) for kind in JOBS]
        self._reporting = Reporting(self._jobs[0])
        self._counts = Counter[str]()
        self._kills: list[int] = []  # for each kill, after how many more steps it comes
        self._is_reading = True
        self._readers: list[asyncio.Task[None]] = []

    def figures(self) -> Counter[str]:
        """Return how much has happened of what only this profile does."""
        return self._counts + Counter(
            operations=sum(job.ended for job in self._jobs), reports=len(self._reporting.reports)
        )

    def _run(self) -> None:
        with (
            mock.patch.object(
                CallersRights, "check_call", lambda _, call: self._at_step(call.__struct_config__.tag)
            ),
            mock.patch.object(
                CallersRights, "check_chunk", lambda _, kind, _body: self._at_step(kind.name.lower())
            ),
        ):
            self._operate()

    def _operate(self) -> None:
        world, rng, cluster = self.world, self.rng, self.cluster
        cluster.start()
        self._go(cluster.is_serving, "started")
        client, loop = cluster.auditor.client, cluster.auditor.loop
        for job in self._jobs:
            self._do(cluster, job.prepare(client))
        self._do(cluster, self._reporting.prepare(client, cluster.auditor._clock, self._new_rng()))
        began_ns, end_ns = world.now_ns, world.now_ns + _LENGTH_NS
        self._kills = [rng.randrange(_STEPS_BETWEEN) for _ in range(_KILLS * self.options.faults)]
        for job in self._jobs:
            world.at(began_ns + rng.randrange(SECOND), self._submit, job)
        self._readers = [
            loop.create_task(self._keep_reading(read)) for read in (self._export, self._reporting.report)
        ]
        if self.options.faults:
            self.faults.plan(end_ns, rng.choice((300, 800)) * MILLISECOND, start_ns=began_ns)
            self.role_faults.plan(began_ns, end_ns, rng.choice((0, 1, 3)))
        if rng.random() < 0.4 if self.options.backup is None else self.options.backup:
            self.operator = cluster.add_role(Operator, "operator")
            world.at(rng.randint(began_ns, end_ns), self.operator.start)
        world.run(end_ns)
        self._raise_defect()
        self.faults.heal()
        self.role_faults.heal()
        for job in self._jobs:
            for count in range(1, len(job.requests) + 1):
                self._go(
                    lambda job=job, count=count: job.ended >= count,
                    f"through with {type(job).__name__} (OP-1)",
                )
        self._go(self._reporting.is_complete, "through with the reports (OP-3)")
        self._is_reading, self._kills = False, []
        self._go(lambda: all(one.done() for one in self._readers) and self._is_at_rest(), "at rest")
        self._do(cluster, self._check(client, "OP-1", is_complete=True))
        if self.operator is not None and self.operator.ended_ns:
            self._restore(self.operator)

    def _restore(self, operator: Operator) -> None:
        self.cluster.crash()
        self.cluster = cluster = restored_cluster(self, operator.target, self.cluster.partition_count)
        self._counts["restored_unfinished"] += cluster.has_operations()
        cluster.start()
        self._go(cluster.is_restored, "restored (OP-4)")
        self._do(cluster, self._check(cluster.auditor.client, "OP-4", is_complete=False))

    # ------------------------------------------------------------ callers

    def _submit(self, job: Job) -> None:
        """Have a new process submit a job's next operation, and die at the first answer."""
        if job.ended == len(job.requests):
            return
        request, name = job.requests[job.ended], f"job-{self.rng.getrandbits(64):016x}"
        caller = self.cluster.add_role(Caller, name)
        caller.errands, caller.gateways = [], self.cluster.auditor.gateways
        is_erasure = isinstance(request, EraseRequest)
        call, kind = (
            (AccountErase(str(request.account_id)), ErasuresResult)
            if is_erasure
            else (OperationSubmit(name, request), OperationStatus)
        )

        async def submit() -> None:
            await asyncio.sleep(0)  # the process makes its client first
            while True:
                with contextlib.suppress(UnavailableError):
                    await caller.client._call(call, kind, 1.0)
                    self.world.after(0, caller.kill)
                    self.world.after(0, self._await_end, job, "erase" if is_erasure else name)
                    return

        caller.start()
        caller.loop.create_task(submit())

    def _await_end(self, job: Job, name: str) -> None:
        """Watch the coordinator's keys, which no process notices."""
        items = self.cluster.etcd.state.range(RECORDS + name.encode()).items
        entry = msgspec.msgpack.decode(items[0].value, type=OperationRecord).entry
        if entry.error is not None:
            self.found("OP-1", SimulationError(f"{entry.kind} has failed: {entry.error.message}"))
        elif entry.finished_ns:
            job.ended += 1
            self.world.after(self.rng.randint(1, 400) * MILLISECOND, self._submit, job)
        else:
            self.world.after(50 * MILLISECOND, self._await_end, job, name)

    # ------------------------------------------------------------ servers

    def _at_step(self, step: str) -> None:
        """Kill the gateway that makes a step, or a store, before or after the step takes effect."""
        if not self._kills:
            return
        self._kills[-1] -= 1
        if self._kills[-1] < 0:
            self._kills.pop()
            self._counts[f"killed_at_{step}"] += 1
            loop = asyncio.get_running_loop()
            gateway = next(one for one in self.cluster.gateways if one.loop is loop)
            victim = gateway if self.rng.random() < 0.7 else self.rng.choice(list(self.processes.values()))
            self.world.after(self.rng.choice((0, 1, 3, 10)) * MILLISECOND, self._kill, victim)

    def _kill(self, victim: Any) -> None:
        down_ns = self.rng.randint(20, 1_000) * MILLISECOND
        if victim in self.cluster.gateways:
            victim.kill()
            self.world.after(down_ns, victim.start)
        elif victim.is_up:
            victim.crash("killed at a step", is_power_lost=False)
            self.world.after(down_ns, self.restart, victim)

    # ------------------------------------------------------------ checks

    async def _keep_reading(self, read: Any) -> None:
        try:
            while self._is_reading:
                await read()
                await asyncio.sleep(self.rng.choice((0.02, 0.1, 0.4)))
        except SimulationError as error:
            self.found("a reader has seen a half state", error)

    async def _export(self) -> None:
        async def export(job: Job) -> None:
            first = job.ended
            with contextlib.suppress(TallymarkError):
                totals = await exported(self.cluster.auditor.client, job.codes)
                self._counts["exports"] += 1
                if totals not in job.states[first : job.ended + 2]:
                    raise SimulationError(f"OP-2: an export of {type(job).__name__} has {totals}")

        await asyncio.gather(*(export(job) for job in self._jobs if job.codes))

    async def _check(self, client: AsyncClient, rule: str, *, is_complete: bool) -> None:
        for erasure in (
            [] if is_complete else await client.accounts.erasures()
        ):  # a restore repeats each erasure
            await client.accounts.erasure(erasure.account_id, wait=30)
        for job in self._jobs:
            totals, last = await exported(client, job.codes), len(job.requests)
            problems = [
                await job.problem(client, ended)
                or ("" if not job.codes or totals == job.states[ended] else f"{totals}")
                for ended in range(last if is_complete else 0, last + 1)
            ]
            if all(problems):
                raise SimulationError(f"{rule}: {type(job).__name__}: {problems[-1]}")


PROFILE = Profile("operations", OperationSimulation, Options)
