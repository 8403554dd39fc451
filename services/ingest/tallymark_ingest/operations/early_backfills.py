"""Replaces the backfill of an early SDK release, which would count events twice that arrive meanwhile.

That SDK doesn't name load versions. Its version stays incomplete, so it never counts; the SDK's last call
runs the operation instead.
"""

from __future__ import annotations

import random
from typing import Final

from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.operations.calls import OperationCalls
from tallymark_protocol.definitions.loads import BACKFILL_PREFIX, MARK_DIGITS, version_code
from tallymark_protocol.definitions.metrics import check_metric_code
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import (
    BackfillRequest,
    LoadApply,
    LoadCreate,
    LoadsResult,
    OperationSubmit,
)
from tallymark_runtime.server.audited_changes import Actor

_EARLY: Final = "0" * 8  # begins the mark of such a version


def is_of_early_backfill(call: LoadCreate | LoadApply) -> bool:
    """Return whether a call may be the first or the last step of such a backfill."""
    return (
        call.name.startswith(BACKFILL_PREFIX)
        and not call.code
        and (isinstance(call, LoadApply) or call.replaces)
    )


async def answer_early(
    call: LoadCreate | LoadApply,
    actor: Actor,
    loads: LoadAdmin,
    operations: OperationCalls,
    rng: random.Random,
) -> LoadsResult | None:
    """Answer such a call; return None where the load is to be applied as usual.

    Raises:
        UnavailableError: the operation is still running. The SDK repeats its call.
    """
    code = call.metric_code
    if isinstance(call, LoadCreate):
        mark = f"{_EARLY}{rng.getrandbits(32):08x}"
        return await loads.create(LoadCreate(code, call.name, True, version_code(code, mark)))
    check_metric_code(code)
    infos = [info for info in await loads.loads_of(code) if info.name == call.name]
    marks = [version.code[-MARK_DIGITS:] for info in infos for version in info.versions]
    for mark in [one for one in marks if one.startswith(_EARLY)][-1:]:
        status = await operations.submit(
            OperationSubmit(f"backfill-{mark}", BackfillRequest(code), 1_000), actor
        )
        if not status.entry.finished_ns:
            raise UnavailableError(f"the operation {status.entry.name} continues in the background")
    return None
