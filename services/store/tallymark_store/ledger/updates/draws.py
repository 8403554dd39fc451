"""Has the core draw usage and review marks, and makes the windows, months and room that it stops for."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import LedgerCounters
from tallymark_core.library import core
from tallymark_store.ledger.features.versions import Charge
from tallymark_store.ledger.grants.plan_rows import PlanRows
from tallymark_store.ledger.grants.windows import Inherited
from tallymark_store.ledger.recount.grant_order import serve_tranches
from tallymark_store.ledger.rules.plan_grants import PlanGrant
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.updates.suspended_alerts import resume_marks

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger


def draw(
    ledger: Ledger,
    data: Bytes,
    columns: Ints,
    slots: Ints,
    verdicts: Bytes | None,
    kept: Ints | None,
    first: int,
    last: int,
    base_offset: int,
    append_ns: int,
) -> None:
    """Draw the accepted events of a payload from position `first` up to `last`."""
    tables = ledger.tables
    try:
        while (
            first := core.draw_events(
                data, columns, verdicts, first, last, base_offset, append_ns, slots, kept, tables.native
            )
        ) < last:
            _serve_need(ledger, base_offset, append_ns)
    finally:
        if ledger.outlines.is_in_use:
            ledger.outlines.forget()


def add_cost(ledger: Ledger, account: int, charge: Charge, offset: int, append_ns: int) -> None:
    """Add a cost to an account's usage rows, or take it out, and make its recount urgent."""
    place, source, time_ns, cost, precedes_feature = charge
    if precedes_feature and not 0 < ledger.measured_ns(account, place) <= max(time_ns, 1):
        return
    if (account, place) not in ledger.urgent:
        review(ledger, [account], place, offset, append_ns)
    use = account, place, source, cost, time_ns, offset, append_ns
    complete(ledger, lambda: core.add_cost(ledger.tables.native, *use), offset, append_ns)
    ledger.urgent[account, place] = None


def complete(ledger: Ledger, step: Callable[[], bool], offset: int, append_ns: int) -> None:
    """Repeat a call of the core until the core needs nothing more."""
    try:
        while not step():
            _serve_need(ledger, offset, append_ns)
    finally:
        if ledger.outlines.is_in_use:
            ledger.outlines.forget()


def review(
    ledger: Ledger, accounts: npt.ArrayLike, place: int, offset: int, append_ns: int, *, arms: bool = True
) -> None:
    """Post alerts for the marks of a feature that accounts have reached; with `arms`, arm those again that are ahead."""
    record = ledger.features[place]
    if record.deleted or not record.feature.has_marks:
        return
    numbers, done = np.asarray(accounts, np.uint64), 0
    while (
        done := core.check_alerts(
            ledger.tables.native, numbers, done, len(numbers), place, offset, append_ns, arms
        )
    ) < len(numbers):
        _serve_need(ledger, offset, append_ns)


def _serve_need(ledger: Ledger, offset: int, append_ns: int) -> None:
    """Make the window, the month, the terms, the tranches or the room for which the core has stopped."""
    tables = ledger.tables
    counters = tables.counters
    row, time_ns = counters.item(LedgerCounters.NEED), counters.item(LedgerCounters.NEED_NS)
    source = counters.item(LedgerCounters.NEED_SOURCE)
    counters[LedgerCounters.NEED] = counters[LedgerCounters.NEED_SOURCE] = -1
    if row < 0:
        tables.enlarge()
    elif counters.item(LedgerCounters.NEEDS_TRANCHES):
        counters[LedgerCounters.NEEDS_TRANCHES] = 0
        serve_tranches(ledger, row, time_ns)
    elif source >= 0:
        ledger.outlines.serve(row)
    elif time_ns < 0:
        renew(ledger, row, offset, append_ns)
    else:
        month = ledger.month_of(
            int(tables.grants[row]["account"]), int(tables.grants[row]["feature"]), time_ns
        )
        core.add_month(tables.ready(), offset, row, month.start_ns, month.end_ns)


def renew(ledger: Ledger, row: int, offset: int, append_ns: int) -> None:
    """Begin the window of a grant that contains a record's append time; with books the last one, if the grant has expired."""
    grant = ledger.tables.grant(row)
    account, place = int(grant["account"]), int(grant["feature"])

    def kept(plan: PlanGrant) -> Inherited:
        # A record's meaning mustn't depend on the replay, so the leader recounts.
        if ledger.may_inherit(account, place, plan):
            ledger.make_stale(core.first_grant(ledger.tables.native, account, place), offset)
        return resume_marks(ledger, row, offset, append_ns)

    windows = ledger.windows(account, place, kept)
    renewed = windows.renewed if ledger.features[place].tracking_uids is None else windows.latest
    PlanRows(ledger.tables, ledger.notes, account, place, offset).write(
        row, windows, renewed(grant, append_ns)
    )
