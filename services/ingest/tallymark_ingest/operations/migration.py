"""The steps that move a plan's subscribers to another version; each leader executes its own steps.

A repeated step skips the accounts that its first attempt has migrated. The operation therefore counts the
accounts that are due before it changes any.
"""

from __future__ import annotations

from collections import Counter

import msgspec

from tallymark import internal
from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol.messages import MigrateRequest, MigrationResult, MigrationStep


class _State(msgspec.Struct, frozen=True):
    partition_count: int
    result: MigrationResult  # the sum of the steps' answers
    partition: int = 0
    cursor: int = 0
    due: MigrationResult | None = None  # before the first change


async def migrate(run: Run, request: MigrateRequest) -> Outcome:
    """Migrate the subscribers of one partition after the other."""
    count, state = run.partitioning.partition_count, run.saved(_State)
    if state is None:
        state = counted = _State(count, MigrationResult(request.version))
        while counted.partition < count:
            counted, _ = await _step(run, request, counted, is_preview=True)
        state = await run.save(msgspec.structs.replace(state, due=counted.result))
    elif state.partition_count != count:  # the cluster has moved
        state = _State(count, state.result, due=state.due)
    while state.partition < count:
        state, size = await _step(run, request, state, is_preview=False)
        run.note(state)
        run.advance(state.partition * 100 + state.cursor * 100 // max(size, 1), count * 100)
    result = max(state.result, state.due or state.result, key=_accounts)
    return Outcome(_accounts(result) > 0, result)


async def _step(run: Run, request: MigrateRequest, state: _State, *, is_preview: bool) -> tuple[_State, int]:
    """Return the state after the next step, and the highest cursor of the step's partition."""
    step = MigrationStep(
        state.partition,
        request.plan,
        request.version,
        request.from_version,
        request.when,
        state.cursor,
        is_preview,
    )
    page: MigrationResult = await internal.call(run.client, step, MigrationResult, STEP_S)
    result = MigrationResult(
        request.version,
        dict(Counter(state.result.at_once) + Counter(page.at_once)),
        dict(Counter(state.result.scheduled) + Counter(page.scheduled)),
    )
    run.heartbeat()
    partition, cursor = state.partition + (page.cursor < 0), max(page.cursor, 0)
    return msgspec.structs.replace(state, result=result, partition=partition, cursor=cursor), page.size


def _accounts(result: MigrationResult) -> int:
    return sum(result.at_once.values()) + sum(result.scheduled.values())
