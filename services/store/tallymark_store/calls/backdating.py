"""Validates a subscription change that takes effect in the past."""

from __future__ import annotations

from typing import Final

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.instants import rfc3339
from tallymark_store.calls.bills.stored_bills import last_closed_bill
from tallymark_store.fold.rules import V13_TERMS
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.phases import phases_from
from tallymark_store.ledger.rules.plan_grants import Plans, features_of
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.takes import raw_events_since_ns
from tallymark_store.partition.unreadable_months import check_change

_SECOND_NS: Final = 10**9
_RETRY_NS: Final = 600 * _SECOND_NS  # how long the `earliest_ns` of a refusal stays valid for a retry


def check_backdated(partition: Partition, change: TimelineChange, plans: Plans, now_ns: int) -> None:
    """Refuse a backdated change that needs deleted raw events, or reaches months that can't change.

    Raises:
        InvalidRequestError: its `details["earliest_ns"]` is an instant from which the change is possible.
        FileDamagedError: the change needs a damaged file.
    """
    ledger, account = partition.judged.ledger, change.account
    check_change(partition, change.from_ns, "the change of the subscription", [account])
    if partition.judged.rules.version < V13_TERMS:
        closed = last_closed_bill(partition.fold, account, ledger.billings.months_of(account))
        if closed is not None and change.from_ns < closed.end_ns:
            raise InvalidRequestError(
                f"the account's bills are closed until {rfc3339(closed.end_ns)}, and a store in the cluster "
                "can't adjust their plans yet: finish the upgrade",
                details={"earliest_ns": closed.end_ns},
            )
    phases = [
        *change.phases,
        *phases_from(ledger.subscriptions.of(account).get(change.group, ()), change.from_ns),
    ]
    ledger.sync_metrics(partition.judged.schemas)
    starts, lacking_events = [change.from_ns, *(phase.start_ns for phase in change.phases)], []
    for uid in sorted({uid for phase in phases for uid in features_of(phase, plans)}):
        if (feature_index := ledger.feature_index_of(uid)) in ledger.versions.recount_starts:
            kept_ns = raw_events_since_ns(ledger, partition.judged.schemas, feature_index, now_ns)
            if any(one < kept_ns and ledger.needs_raw_events(account, feature_index, one) for one in starts):
                lacking_events.append((kept_ns, ledger.features[feature_index].feature.code))
    if lacking_events:
        kept_ns, code = max(lacking_events)
        raise InvalidRequestError(
            f"the raw events of the feature {code!r} are kept from {rfc3339(kept_ns)} on: "
            "a subscription can't change earlier",
            details={"earliest_ns": min(kept_ns + _RETRY_NS, now_ns) // _SECOND_NS * _SECOND_NS},
        )
