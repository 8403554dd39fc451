"""The steps that settle adjustments across several metrics and partitions."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from tallymark import internal
from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol.errors import NotFoundError
from tallymark_protocol.messages import AdjustmentSettle, AdjustmentsPage, SettleRequest
from tallymark_protocol.permissions import EVERYTHING
from tallymark_runtime.auth.delegation import on_behalf_of

_AT_ONCE: Final = 1_000


async def settle(run: Run, request: SettleRequest) -> Outcome:
    """Settle the adjustments of one partition after the other.

    An id begins with the partition that has made its adjustment.
    """
    partitions = {str(number): number for number in range(run.partitioning.partition_count)}
    ids: defaultdict[tuple[str, int], list[str]] = defaultdict(list)
    for code, names in request.ids.items():
        for name in names:
            partition = partitions.get(name.partition("-")[0])
            if partition is None:
                raise NotFoundError(f"{code!r} has no adjustment {name!r:.80}")
            ids[code, partition].append(name)
    is_new = run.saved(bool)
    if is_new is None:
        is_new = await run.save(await _has_open(run, request))
    done, total = 0, sum(map(len, ids.values()))
    for (code, partition), names in sorted(ids.items()):
        for first in range(0, len(names), _AT_ONCE):
            call = AdjustmentSettle(
                partition, code, request.account_id, names[first : first + _AT_ONCE], request.settlement
            )
            await internal.call(run.client, call, AdjustmentsPage, STEP_S)
            done += len(call.ids)
            run.advance(done, total)
    return Outcome(is_new)


async def _has_open(run: Run, request: SettleRequest) -> bool:
    """Return whether some adjustment of a request isn't settled yet."""
    for code, names in request.ids.items():
        with on_behalf_of(EVERYTHING):  # settling needs no right to read
            found = await run.client.adjustments.list(code, account=request.account_id, timeout=STEP_S)
        if not set(names).isdisjoint(one.id for one in found):
            return True
    return False
