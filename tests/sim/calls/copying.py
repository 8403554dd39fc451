"""A metric that counts the events of another one, and is created while these come.

It counts later events by itself, and gets the earlier ones by `backfill`. Callers begin that, give up and
die. Once one has got an answer, each account has the same total of both metrics, without its loads. At rest
the auditor copies once more, and nothing changes.
"""

from __future__ import annotations

import random
from typing import Any

from tallymark import (
    AggType,
    AlreadyExistsError,
    AsyncClient,
    EventSource,
    MetricSchema,
    PeriodType,
    TallymarkError,
)
from tallymark_protocol.errors import ErrorCode

from ..world.loop import MILLISECOND, SimulationError
from .audit import Script
from .correction_calls import ALWAYS
from .roles import Caller
from .scripts import API

CODE = "copies"
COUNTED = API.tokens
_SCHEMA = MetricSchema(
    code=CODE,
    agg_type=AggType.SUM,
    period_type=PeriodType.LIFETIME,
    source=EventSource(metric=COUNTED),
)
_TIMEOUT_S = 30.0


class Copying:
    """Creates the metric and gets its earlier events, for a `CallSimulation`."""

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self._s = simulation
        self._rng = rng
        self._is_done = False  # whether a caller was told that all is copied

    def plan(self, start_ns: int, end_ns: int) -> None:
        """Draw when callers begin."""
        at_ns = self._rng.randint(start_ns, end_ns)
        for _ in range(self._rng.choice((1, 2, 3))):
            self._s.world.at(at_ns + self._rng.choice((0, 1, 10, 300)) * MILLISECOND, self._begin)

    def _begin(self) -> None:
        caller: Caller = self._rng.choice(self._s.cluster.callers)
        if caller.loop is not None and caller.is_serving:
            caller.loop.post(caller.loop.create_task, self._copy(caller))

    async def _copy(self, caller: Caller) -> None:
        try:
            await copy(caller.client, self._rng.choice((0.05, 1.0, _TIMEOUT_S)))
        except TallymarkError as error:
            self._s.trace(caller.name, "has not copied all: %s", error)
            if error.code == ErrorCode.INTERNAL:
                self._s.found("backfill failed", error)
        else:
            self._is_done = True
            self._s.trace(caller.name, "has copied all")

    async def check(self, client: AsyncClient, scripts: list[Script]) -> None:
        """Copy once more, and compare.

        Raises:
            SimulationError: an account has an event not once.
        """
        if self._is_done:
            for script in scripts:
                await _compare(client, script, may_have_voids=False)
        await copy(client, _TIMEOUT_S)
        for script in scripts:
            await _compare(client, script, may_have_voids=True)


async def _compare(client: AsyncClient, script: Script, *, may_have_voids: bool) -> None:
    explained = await client.explain(script.account, COUNTED, ALWAYS, timeout=_TIMEOUT_S)
    signs = {"events": 1, "voided": -1, "load": 0}
    parts = [(signs[line.kind], line.value) for line in explained.lines]
    if -1 in dict(parts) and not may_have_voids:
        return  # what is voided after it was copied counts until all is copied again
    wanted = tuple(sum(sign * number(value) for sign, value in parts) for number in _FIGURES)
    usage = await client.query(script.account, CODE, ALWAYS, timeout=_TIMEOUT_S)
    found = tuple(number(usage.value) for number in _FIGURES)
    if found != wanted:
        raise SimulationError(
            f"account {script.account} has {found} of {CODE}, and {wanted} of {COUNTED}:\n{script.story()}"
        )


_FIGURES = (lambda value: value.count, lambda value: value.sum)


async def copy(client: AsyncClient, timeout: float) -> None:
    """Create the metric, unless it is there, and get all earlier events. Raises TallymarkError."""
    try:
        await client.metrics.create(_SCHEMA, timeout=timeout)
    except AlreadyExistsError as error:
        if not error.identical:
            raise
    await client.backfill(CODE, timeout=timeout)
