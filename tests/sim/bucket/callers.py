"""Applications that make changes and read them back, and tell `Laws` of every answer."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from tallymark import NotFoundError, TallymarkError

from ..calls.roles import Caller
from .changes import USED, Change
from .servers import Server

_TIMEOUT_S = 3.0
_REVOCATION_TIMEOUT_S = 15.0  # a revocation waits for the bucket, for a bounded time


class Application(Caller):
    """The application of one server, or without `server` an application that goes wherever it is served."""

    def __init__(self, run: Any, name: str, gateways: list[str], server: Server | None) -> None:
        super().__init__(
            name, run.world, run.wires, None, run.new_rng(), run.trace, run.found, partition_count=0
        )
        self.gateways = gateways
        self._run = run
        self._server = server
        self.start()

    def begin_work(self) -> None:
        self.loop.create_task(self._work())

    async def _work(self) -> None:
        run, rng, server = self._run, self._rng, self._server
        read_ns = 0
        while server is None or server.is_up:
            if self.is_serving and run.pause_s:
                if server is not None and self._world.now_ns >= read_ns:
                    read_ns = self._world.now_ns + rng.randint(2, 15) * 10**9
                    self.loop.create_task(self._read(server))
                is_retry = server is not None and run.unanswered and rng.random() < 0.5
                self.loop.create_task(self._make(run.unanswered.pop() if is_retry else run.changes.draw()))
            await asyncio.sleep(rng.expovariate(1) * (run.pause_s or 0.2))

    async def _make(self, change: Change) -> None:
        run, server, asked_ns = self._run, self._server, self._world.now_ns
        timeout_s = _REVOCATION_TIMEOUT_S if change.kind == "key_revoke" or server is None else _TIMEOUT_S
        run.laws.on_asked(change)
        try:
            outcome = await change.make(self.client, timeout_s, has_id=server is not None)
        except TallymarkError as error:
            self._trace(self.name, "%s has failed: %.100s", change, str(error))
            run.counts["unanswered"] += 1
            if server is not None and not isinstance(error, NotFoundError):
                run.laws.on_unanswered(change, server, asked_ns, error)
                if change.is_event:
                    run.unanswered.append(change)
            return
        self._trace(self.name, "%s is %s", change, outcome)
        run.counts[outcome] += 1
        if outcome != "refused":
            run.laws.on_confirmed(change, server, asked_ns, is_backed_up=outcome == "backed_up")
        else:
            run.laws.on_refused(change)

    async def _read(self, server: Server) -> None:
        run = self._run
        asked_ns, required = self._world.now_ns, run.laws.required_of(server)
        with contextlib.suppress(TallymarkError):
            await self.client.keys.list()
            run.laws.on_answered(server, asked_ns, "its keys")
        with contextlib.suppress(TallymarkError):
            await self.client.query_realtime(1, USED)
            run.laws.on_answered(server, asked_ns, "a total")
            found = await run.changes.read(self.client, is_at_rest=False)
            run.laws.on_read(server, required, found)
            run.counts["reads"] += 1
