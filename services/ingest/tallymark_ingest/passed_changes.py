"""Builds audit log entries for calls forwarded to a leader: billing days, subscriptions, caps, and steps that released SDKs run themselves."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages import (
    AdjustmentSettle,
    AuditEntry,
    BillingSet,
    Call,
    CapSet,
    CapsResult,
    CorrectionApply,
    CorrectionEffect,
    CorrectionRevert,
    Message,
    SubscriptionChange,
    SubscriptionsResult,
)
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.server.audited_changes import Actor


def entry_for(call: Call, answer: Message, actor: Actor, now_ns: int) -> AuditEntry | None:
    """Return the entry for a call that a leader has answered; None where it needs none. Retries of a change have the same name."""

    def entry(
        kind: str,
        identity: object,
        account: int | None,
        metrics: Sequence[str],
        subject: str,
        reason: str = "",
    ) -> AuditEntry:
        name = f"{kind}-{hashlib.blake2b(encode([account, metrics, identity]), digest_size=8).hexdigest()}"
        accounts = [] if account is None else [account]
        return actor.entry(
            name, kind, now_ns, accounts=accounts, metrics=metrics, subject=subject, reason=reason
        )

    if actor.is_operation:
        return None
    if isinstance(call, BillingSet):
        return entry("billing_set", now_ns, call.account_id, [], f"day {call.day} in {call.zone}")
    if isinstance(call, SubscriptionChange) and isinstance(answer, SubscriptionsResult) and answer.is_new:
        identity = call.order if call.order.client else now_ns
        return entry(str(call.__struct_config__.tag), identity, call.account_id, [], call.plan)
    if isinstance(call, CapSet) and isinstance(answer, CapsResult) and answer.is_new:
        kind, identity = (
            "cap_remove" if call.cap is None else "cap_set",
            call.order if call.order.client else now_ns,
        )
        subject = f"{call.code}, by the customer" if call.by_customer else call.code
        return entry(kind, identity, call.account_id, [grants_metric(call.feature)], subject)
    if isinstance(call, AdjustmentSettle):
        subject = f"{call.settlement.way.replace('_', ' ')} {call.settlement.reference}"
        return entry("settle", subject, call.account_id, [call.metric_code], subject)
    if (
        isinstance(call, CorrectionApply | CorrectionRevert)
        and isinstance(answer, CorrectionEffect)
        and answer.is_done
    ):
        terms = call.terms
        kind, reason = ("correct", terms.reason) if isinstance(call, CorrectionApply) else ("revert", "")
        return entry(kind, terms.name, terms.choice.account_id, [terms.metric_code], terms.name, reason)
    return None
