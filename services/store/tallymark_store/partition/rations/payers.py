"""Says which accounts pay, and so may use the reserve of a store whose memory is full (ADR 78)."""

from __future__ import annotations

import numpy as np

from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers, read_event
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.ledger import Ledger
from tallymark_store.partition.prepared import Bytes, Ints
from tallymark_store.partition.rations.restrictions import Accounts, Mask


def paying_mask(ledger: Ledger, accounts: Accounts, now_ns: int) -> Mask:
    """Return which accounts have a subscription, now or scheduled, or have bought credits."""
    ahead = Period(now_ns, TIME_END_NS)
    paying = [
        account
        for account in sorted_distinct(accounts).tolist()
        if ledger.subscriptions.has_plan(account, ahead)
        or (account in ledger.marks.accounts and ledger.marks.paid(account, ever=False))
    ]
    return np.isin(accounts, np.array(paying, np.uint64))


def buyers_in(ledger: Ledger, data: Bytes, columns: Ints, slots: Ints, among: Mask) -> Accounts:
    """Return the accounts to which some events of a payload grant paid credits."""
    is_grant = np.array([ledger.feature_of_grants_metric(slot) >= 0 for slot in slots.tolist()], np.bool_)
    events = [
        event
        for event in np.flatnonzero(among & is_grant[metric_numbers(data, columns)]).tolist()
        if parse_properties(read_event(data, columns, event).properties).get("paid") == "true"
    ]
    return account_numbers(data, columns)[events]
