"""Passing calls about corrections and adjustments on to the leaders of their partitions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from tallymark_ingest.load_admin import LoadAdmin
from tallymark_protocol.correction_terms import check_terms
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    AdjustmentsPage,
    Call,
    CorrectionCall,
    CorrectionEffect,
    CorrectionList,
    CorrectionPreview,
    CorrectionsPage,
    Message,
    StoreCorrections,
)


async def pass_on(
    call: CorrectionCall,
    partition_count: int,
    ask_leader: Callable[[int, Call, type[Any]], Awaitable[Any]],
    loads: LoadAdmin,
    covered: frozenset[str] | None,
) -> Message:
    """Return the leader's answer.

    Args:
        call: names the partition.
        partition_count: of the cluster.
        ask_leader: asks a partition's leader for an answer of a type.
        loads: knows the second metrics.
        covered: the only metrics that the caller's key covers; None: all.

    Raises:
        InvalidRequestError: there is no such partition, or the terms break a rule.
    """
    if not 0 <= call.partition < partition_count:
        raise InvalidRequestError(f"there is no partition {call.partition}")
    if not isinstance(call, CorrectionPreview):
        kind = CorrectionsPage if isinstance(call, CorrectionList) else AdjustmentsPage
        page: Message = await ask_leader(call.partition, StoreCorrections(call), kind)
        return page
    check_terms(call.terms, is_preview=type(call) is CorrectionPreview)
    second = list(await loads.second_metrics(call.terms.metric_code))
    effect: CorrectionEffect = await ask_leader(
        call.partition, StoreCorrections(call, second), CorrectionEffect
    )
    if covered is None:
        return effect
    changes = [change for change in effect.changes if change.metric_code in covered]
    return msgspec.structs.replace(
        effect,
        changes=changes,
        change_count=effect.change_count - len(effect.changes) + len(changes),
        uncorrected=[code for code in effect.uncorrected if code in covered],
    )
