"""The steps that move a plan's subscribers to another version; each partition's leader executes its own steps."""

from __future__ import annotations

from collections import Counter

import msgspec

from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol.messages import MigrateRequest, MigrationResult, MigrationStep


class _State(msgspec.Struct, frozen=True):
    partition_count: int
    result: MigrationResult
    partition: int = 0
    cursor: int = 0


async def migrate(run: Run, request: MigrateRequest) -> Outcome:
    """Migrate the subscribers of one partition after the other."""
    count, state = run.partitioning.partition_count, run.saved(_State)
    if state is None or state.partition_count != count:  # or the cluster has moved
        state = _State(count, MigrationResult(request.version) if state is None else state.result)
    while state.partition < count:
        step = MigrationStep(
            state.partition, request.plan, request.version, request.from_version, request.when, state.cursor
        )
        page: MigrationResult = await run.client._call(step, MigrationResult, STEP_S)
        result = MigrationResult(
            request.version,
            dict(Counter(state.result.at_once) + Counter(page.at_once)),
            dict(Counter(state.result.scheduled) + Counter(page.scheduled)),
        )
        state = _State(count, result, state.partition + (page.cursor < 0), max(page.cursor, 0))
        run.note(state)
        run.advance(state.partition * 100 + state.cursor * 100 // max(page.size, 1), count * 100)
        run.heartbeat()
    return Outcome(result=state.result)
