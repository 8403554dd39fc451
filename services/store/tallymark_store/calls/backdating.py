"""Checks a change of a subscription that takes effect in the past."""

from __future__ import annotations

from tallymark_protocol.errors import (
    InvalidRequestError,
)
from tallymark_protocol.periods.instants import rfc3339
from tallymark_store.calls.bills.adjustments import last_closed
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.plan_grants import Plans, features_of
from tallymark_store.ledger.subscriptions import phases_from
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.takes import raw_events_ns


def check_backdated(partition: Partition, change: TimelineChange, plans: Plans, now_ns: int) -> None:
    """Refuse a change in the past that a closed bill or dropped raw events rule out. Raises InvalidRequestError."""
    ledger, account = partition.judged.ledger, change.account
    closed = last_closed(partition.fold, account, ledger.billings.months_of(account))
    if closed is not None and change.from_ns < closed.end_ns:
        raise InvalidRequestError(
            f"the account's bills are closed until {rfc3339(closed.end_ns)}: a subscription can't change earlier. "
            "Closing a month covers every account, also one that had no usage then"
        )
    phases = [
        *change.phases,
        *phases_from(ledger.subscriptions.of(account).get(change.group, ()), change.from_ns),
    ]
    ledger.learn(partition.judged.schemas)
    for uid in sorted({uid for phase in phases for uid in features_of(phase, plans)}):
        if (place := ledger.place_of(uid)) not in ledger.versions.beginnings:
            continue
        kept_ns = raw_events_ns(ledger, partition.judged.schemas, place, now_ns)
        starts = [change.from_ns, *(phase.start_ns for phase in change.phases)]
        if any(one < kept_ns and ledger.needs_raw_events(account, place, one) for one in starts):
            raise InvalidRequestError(
                f"the raw events of the feature {ledger.features[place].feature.code!r} are kept from {rfc3339(kept_ns)} on: "
                "a subscription can't change earlier"
            )
