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
    """Void a take, and keep it from counting if it arrives later.

    Return whether the take had been stored. Raises as a void does.
    """
    account, code, event_id = call.account_id, call.metric_code, refundable_id(call.secret)
    void = EventVoid(EventName(account, code, [encode_event_id(event_id)]), reason=REASON)
    voided = await changes.void_unaudited(void)
    # The take may still be in transit, or in an outbox. Store a placeholder with the take's id and void it,
    # so that the take can't be stored later.
    if voided is None:
        await (await connected()).ingest(Event(account, code, 0, id=event_id))
        void = msgspec.structs.replace(void, reason=_NOT_STORED)
        voided = await changes.void_unaudited(void)
    # A metric that can't subtract, such as a maximum, needs a recount.
    if voided is not None and voided.recounts:
        await internal.run_operation((await connected()).operations, VoidRequest(void), None)
    return voided is not None and voided.reason != _NOT_STORED
