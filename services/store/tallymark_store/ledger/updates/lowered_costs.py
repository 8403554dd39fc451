"""Applies the differences in cost that come with backdated rates, to usage rows and caps (ADR 71)."""

from __future__ import annotations

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_store.ledger.caps.counter import CostChange
from tallymark_store.ledger.records import LowerRates
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.updates import draws
from tallymark_store.ledger.updates.cap_corrections import correct_counts


def apply_lowered_costs(
    ledger: LedgerState, change: LowerRates, feature_index: int, offset: int, append_ns: int
) -> None:
    """Add a usage row for each difference, and make recounts due. Raises RemoteProtocolError."""
    tables, rows = ledger.tables, change.rows
    firsts = {one.account: core.first_grant(tables.native, one.account, feature_index) for one in rows}
    if -1 in firsts.values():
        raise RemoteProtocolError(f"the rates at offset {offset} name an account that has no usage")
    try:
        capped = [
            CostChange(account, feature_index, cost, time_ns, stored_ns, event, property_set(named.items()))
            for account, cost, time_ns, stored_ns, event, named in change.capped
        ]
    except (ValueError, OverflowError) as error:
        raise RemoteProtocolError(f"the rates at offset {offset} have too long properties") from error
    correct_counts(ledger, capped, offset, append_ns)
    if not rows:
        return
    draws.check_alerts(ledger, list(firsts), feature_index, offset, append_ns)
    added = tables.add_usage_rows(offset, [firsts[one.account] for one in rows])
    usages = tables.usages
    # The rows' ranges are empty, so that no event goes to them before the recount has merged them.
    usages["start_ns"][added] = usages["end_ns"][added] = [one.first_ns for one in rows]
    usages["last_ns"][added] = [one.last_ns for one in rows]
    usages["source"][added] = [one.source for one in rows]
    usages["cost"][added] = np.array(
        [int128.to_words(int128.from_bytes(one.cost)) for one in rows], np.uint64
    )
    tables.make_stale(offset, np.array(list(firsts.values()), np.int64))
