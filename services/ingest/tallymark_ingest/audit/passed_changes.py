"""Builds the audit log entries of calls that a leader carries out.

All attempts at a call get an entry of the same name.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from tallymark_ingest.audit.log import AuditLog
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages import (
    AdjustmentSettle,
    AdjustmentsPage,
    AuditEntry,
    BillingResult,
    BillingSet,
    Call,
    CapSet,
    CapsResult,
    CorrectionApply,
    CorrectionEffect,
    CorrectionRevert,
    EventVoid,
    Message,
    SubscriptionChange,
    SubscriptionsResult,
)
from tallymark_runtime.server.audited_changes import Actor, name_of

A = TypeVar("A", bound=Message)

_KINDS: Final = {
    "subscribe_with_terms": "subscribe",
    "withdraw_kind": "withdraw_change",
}  # of entries, by tag


def entry_for(call: Call, actor: Actor, now_ns: int) -> AuditEntry | None:
    """Return the entry that a call gets if it changes something; None for a call that gets none."""

    def entry(
        kind: str,
        identity: object,
        account: int | None,
        metrics: Sequence[str],
        subject: str,
        reason: str = "",
    ) -> AuditEntry:
        name = name_of(kind, [account, metrics, identity])
        accounts = [] if account is None else [account]
        return actor.entry(
            name, kind, now_ns, accounts=accounts, metrics=metrics, subject=subject, reason=reason
        )

    if actor.is_operation:
        return None
    if isinstance(call, BillingSet | SubscriptionChange | CapSet | EventVoid):
        identity = call.order if call.order.client else [now_ns, call]
        if isinstance(call, BillingSet):
            return entry("billing_set", identity, call.account_id, [], f"day {call.day} in {call.zone}")
        if isinstance(call, CapSet):
            kind = "cap_remove" if call.cap is None else "cap_set"
            subject = f"{call.code}, temporary" if call.cap is None and call.expires_ns else call.code
            subject += ", by the customer" if call.by_customer else ""
            return entry(kind, identity, call.account_id, [grants_metric(call.feature)], subject)
        if isinstance(call, EventVoid):  # the leader adds the event's place as the subject
            kind, event = "void" if call.amendment is None else "amend", call.event
            return entry(kind, [identity, event], event.account_id, [event.metric_code], "", call.reason)
        tag = str(call.__struct_config__.tag)
        return entry(_KINDS.get(tag, tag), identity, call.account_id, [], call.plan)
    # Released SDKs run these steps of operations themselves.
    if isinstance(call, AdjustmentSettle):
        subject = f"{call.settlement.way.replace('_', ' ')} {call.settlement.reference}"
        return entry("settle", subject, call.account_id, [call.metric_code], subject)
    if isinstance(call, CorrectionApply | CorrectionRevert) and not call.is_dry_run:
        terms = call.terms
        kind, reason = ("correct", terms.reason) if isinstance(call, CorrectionApply) else ("revert", "")
        return entry(kind, terms.name, terms.choice.account_id, [terms.metric_code], terms.name, reason)
    return None


async def pass_with_entry(
    log: AuditLog, entry: AuditEntry | None, ask: Callable[[AuditEntry | None], Awaitable[A]]
) -> A:
    """Return the answer of a leader, which `ask` gives a call's entry.

    Store the entry if the leader's release doesn't.
    """
    if entry is None or not log.is_known():
        return await ask(None)
    await log.open()
    answer = await ask(entry)
    if _lacks_entry(answer):
        await log.add([entry])
    return answer


def _lacks_entry(answer: Message) -> bool:
    match answer:
        case SubscriptionsResult() | CapsResult():
            return answer.is_new and not answer.is_audited
        case BillingResult():
            return not answer.is_audited
        case CorrectionEffect():
            return answer.is_done
    return isinstance(answer, AdjustmentsPage)
