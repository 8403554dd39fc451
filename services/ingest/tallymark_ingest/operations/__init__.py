"""Operations: multi-step changes that gateways finish by themselves (docs/internals/adr/0034-operations.md).

    calls            submits operations, waits for them to finish, and tells readers about running operations
    runner           claims operations, retries their steps until they finish, and reports their progress
    run              the context in which the steps of one operation run
    kinds            for each kind of request: its validation, what it affects, and its steps
    early_backfills  runs the operation for an SDK whose own backfill would count events twice

The other modules contain the steps. Every step is idempotent, so each attempt restarts at the first step, or
at the last saved state.
"""
