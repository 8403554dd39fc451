"""Operations: changes of several steps, which gateways finish by themselves (ADR 34).

    calls          submits operations, waits for their ends, and tells readers of them
    runner         takes operations over, repeats their steps until they end, and reports their progress
    run            what the steps of one operation work with
    kinds          for each kind of request: its checks, what it concerns, and its steps
    early_backfills  runs the operation for an SDK whose own backfill would count events twice

The other modules have the steps. Each step can be repeated, so an attempt begins again at the first one, or at the last saved state.
"""
