"""Builds the audit log entries of calls that a leader carries out.

All attempts at a call get an entry of the same name.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from tallymark_ingest.audit.log import AuditLog
from tallymark_protocol.messages import (
    AdjustmentsPage,
    AuditEntry,
    BillingResult,
    Call,
    CapsResult,
    CorrectionEffect,
    Message,
    SubscriptionsResult,
)
from tallymark_runtime.server.audited_changes import Actor, name_of
from tallymark_runtime.server.handlers import Origin
from tallymark_runtime.system.clock import Clock


def entry_for(call: Call, actor: Actor, now_ns: int) -> AuditEntry | None:
    """Return the entry that a call gets if it changes something; None for a call that gets none."""
    change = call.audited_change()
    if change is None or change.prefix is not None or actor.is_operation:
        return None
    identity = change.identity
    if change.order is not None:
        attempts = change.order if change.order.client else [now_ns, call]
        identity = attempts if identity is None else [attempts, identity]
    account = next(iter(change.accounts), None)
    return actor.entry(name_of(change.kind, [account, change.metrics, identity]), change, now_ns)


class PassedChanges:
    """Passes calls on to leaders with the entries that their changes get."""

    def __init__(self, log: AuditLog, clock: Clock) -> None:
        self._log = log
        self._clock = clock

    async def with_entry[A: Message](
        self, call: Call, origin: Origin, ask: Callable[[AuditEntry | None], Awaitable[A]]
    ) -> A:
        """Return the answer of `ask`, which gives the call's entry to a leader.

        Store the entry here if the leader's release doesn't.
        """
        entry = entry_for(call, origin.actor, self._clock.now_ns())
        if entry is None or not self._log.is_known():
            return await ask(None)
        await self._log.open()
        answer = await ask(entry)
        if _lacks_entry(answer):
            await self._log.add([entry])
        return answer


def _lacks_entry(answer: Message) -> bool:
    match answer:
        case SubscriptionsResult() | CapsResult():
            return answer.is_new and not answer.is_audited
        case BillingResult():
            return not answer.is_audited
        case CorrectionEffect():
            return answer.is_done
    return isinstance(answer, AdjustmentsPage) and bool(answer.adjustments)
