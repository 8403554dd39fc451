"""Finds the windows that have ended, so that the leader can renew them a few at a time. Read-only.

An account's first event or alert check after a window's end advances its grants to the latest window. Python
does that while the record is applied, so one record must not need it for many accounts.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.chunks.payload import C_EVENTS
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold import SchemaTable
from tallymark_store.ledger.records import AlertCheck, Renewal
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.arrays import Bytes, Ints

RENEWED_PER_RECORD: Final = 8  # accounts; each takes about a third of a millisecond


def renewals_before(
    ledger: LedgerState, schemas: SchemaTable, data: Bytes, columns: Ints, slots: Ints, now_ns: int
) -> Iterator[Renewal] | None:
    """Return the records to write before a payload; None if the payload's own record renews few windows."""
    ledger.sync_metrics(schemas)
    ledger.move_to(now_ns)
    accounts, features = np.empty(columns[C_EVENTS], np.uint64), np.empty(columns[C_EVENTS], np.int64)
    count = core.list_renewals(data, columns, slots, now_ns, ledger.tables.native, accounts, features)
    if count <= RENEWED_PER_RECORD:
        return None
    accounts, features = accounts[:count], features[:count]
    due = {
        ledger.features[index].uid: sorted_distinct(accounts[features == index]).tolist()
        for index in sorted_distinct(features).tolist()
    }
    if sum(map(len, due.values())) <= RENEWED_PER_RECORD:
        return None
    return (
        Renewal(uid, own[first : first + RENEWED_PER_RECORD])
        for uid, own in due.items()
        for first in range(0, len(own), RENEWED_PER_RECORD)
    )


def split_alert_check(
    ledger: LedgerState, check: AlertCheck, now_ns: int
) -> tuple[AlertCheck, AlertCheck | None]:
    """Return the start of an alert check that renews few windows, and the rest if there is one."""
    if (index := ledger.feature_index_of(check.feature)) < 0:
        return check, None
    ledger.move_to(now_ns)
    accounts = np.array(check.accounts, np.uint64)
    count = core.count_within_renewals(
        ledger.tables.native, accounts, len(accounts), index, now_ns, RENEWED_PER_RECORD
    )
    rest = AlertCheck(check.feature, check.accounts[count:]) if count < len(accounts) else None
    return AlertCheck(check.feature, check.accounts[:count]), rest
