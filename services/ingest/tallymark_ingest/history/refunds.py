"""Refunds a take for the client that has its secret (ADR 41).

A refund is usage, so the audit log has an entry only of its recounts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark import AsyncClient, Event, internal
from tallymark_ingest.history.single_changes import SingleChanges
from tallymark_protocol.messages import EventName, EventVoid, TakeRefund, VoidRequest
from tallymark_protocol.rules.refunds import REASON, refundable_id
from tallymark_protocol.values.identifiers import encode_event_id

_NOT_STORED: Final = "refunded before the take was stored"


async def refund(
    call: TakeRefund, changes: SingleChanges, connected: Callable[[], Awaitable[AsyncClient]]
) -> bool:
    """Make a take not count, now or later. Return whether it was stored. Raises as a void does."""
    account, code, event_id = call.account_id, call.metric_code, refundable_id(call.secret)
    void = EventVoid(EventName(account, code, [encode_event_id(event_id)]), reason=REASON)
    voided = await changes.void_unaudited(void)
    if voided is None:  # the take may be on its way, or kept in an outbox: a voided event takes its id
        await (await connected()).ingest(Event(account, code, 0, id=event_id))
        void = msgspec.structs.replace(void, reason=_NOT_STORED)
        voided = await changes.void_unaudited(void)
    if voided is not None and voided.recounts:  # of metrics that can't subtract, such as a maximum
        await internal.run_operation((await connected()).operations, VoidRequest(void), None)
    return voided is not None and voided.reason != _NOT_STORED
