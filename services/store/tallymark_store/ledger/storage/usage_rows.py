"""Reads and writes usage rows from Python, and applies a recount record to a ledger."""

from __future__ import annotations

from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tallymark_core.layouts import LedgerCounters
from tallymark_core.library import core
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY_DEFAULT
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.grants.plan_rows import PlanRows
from tallymark_store.ledger.grants.windows import PlanState, Window, Windows
from tallymark_store.ledger.notes import SealedMonth
from tallymark_store.ledger.records import (
    AccountRecount,
    RecountedGrant,
    RecountedMonth,
    RecountedRow,
    RecountedWindow,
    Shedding,
)
from tallymark_store.ledger.recount.account_grants import DEFAULT_OFFSET
from tallymark_store.ledger.storage.starting_points import decode_summary
from tallymark_store.ledger.storage.tables import HARD_OVERAGE, IS_WITHHELD, Rows, Tables, read_int128
from tallymark_store.ledger.updates.suspended_alerts import resume_alerts

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger


class UsageRow(NamedTuple):
    """The cost of an account's events in one interval of event time: the core's `tm_usage`."""

    start_ns: int
    end_ns: int
    last_ns: int
    source: int
    cost: int
    over: int = 0
    withheld: int = 0  # the part of `over` that was reported as withheld; in a stored row, all of it or 0

    def plus(self, other: UsageRow) -> UsageRow:
        """Return this row merged with another row, which starts no earlier."""
        return self._replace(
            end_ns=max(self.end_ns, other.end_ns),
            last_ns=max(self.last_ns, other.last_ns),
            cost=self.cost + other.cost,
            over=self.over + other.over,
            withheld=self.withheld + other.withheld,
        )


FREE_ROW: Final = UsageRow(0, 0, -1, 0, 0)


def usage_rows(tables: Tables, first: int) -> list[UsageRow]:
    """Return a chain's usage rows in list order. `first` is the row of the chain's first grant."""
    usages = tables.usages
    return [read_usage_row(usages, row) for row in tables.usage_chain(first)]


def read_usage_row(usages: Rows, row: int) -> UsageRow:
    """Decode one row of the table of usage rows."""
    _, start_ns, end_ns, last_ns, cost, over, _, source, _, is_withheld = usages[row].item()
    reported = read_int128(over)
    return UsageRow(
        start_ns, end_ns, last_ns, source, read_int128(cost), reported, reported if is_withheld else 0
    )


def _write(tables: Tables, offset: int, row: int, usage: UsageRow) -> None:
    stored = tables.save_usage(offset, row)
    stored["start_ns"], stored["end_ns"], stored["last_ns"], stored["source"] = usage[:4]
    stored["cost"], stored["over"] = int128.to_words(usage.cost), int128.to_words(usage.over)
    stored[IS_WITHHELD] = bool(usage.withheld)


def apply_recount(
    ledger: Ledger, feature_index: int, recount: AccountRecount, offset: int, append_ns: int
) -> None:
    """Replace an account's rows with the results of its recount.

    Raises RemoteProtocolError if the recount names a grant or a row that the account lacks.
    """
    tables, account = ledger.tables, recount.account
    rows = {
        DEFAULT_OFFSET
        if tables.grants[row]["every"] == EVERY_DEFAULT
        else int(tables.grants[row]["offset"]): row
        for row in tables.chain(account, feature_index)
    }
    if not rows or any(use.grant not in rows and use.grant != DEFAULT_OFFSET for use in recount.grants):
        raise RemoteProtocolError(f"the recount at offset {offset} names a grant that isn't in the log")
    first = next(tables.chain(account, feature_index))
    if recount.grants:
        windows, writer = (
            ledger.windows(account, feature_index),
            PlanRows(tables, ledger.notes, account, feature_index, offset),
        )
        for use in recount.grants:
            row = (
                rows[use.grant]
                if use.grant in rows
                else core.add_default(tables.with_capacity(), account, feature_index, offset)
            )
            resume_alerts(ledger, row, offset, append_ns)
            writer.write(row, windows, _windows_of(use))
    shed_ns = (
        0 if recount.shedding is None else _apply_shedding(ledger, first, recount, recount.shedding, offset)
    )
    _apply_rows(tables, first, recount.row_count, recount.rows, offset)
    for month in recount.months:
        if month.end_ns > shed_ns:
            _apply_month(ledger, first, month, offset)
    pending_events = [(time_ns, value, 0) for time_ns, value in recount.overage]
    pending_events += [(time_ns, 0, value) for time_ns, value in recount.withheld]
    # the core merges adjacent entries with the same time
    for pending_event in sorted(pending_events, key=itemgetter(0)):
        core.queue_overage(tables.with_capacity(), offset, account, feature_index, *pending_event)
    head = tables.save_grant(offset, first)
    head["measured_ns"], head["is_stale"] = recount.measured_ns, not recount.is_final
    if not recount.is_final:
        tables.counters[LedgerCounters.HAS_STALE] = 1


def _apply_shedding(
    ledger: Ledger, first: int, recount: AccountRecount, shedding: Shedding, offset: int
) -> int:
    """Move a chain's starting point, and drop the rows and notes before it. Return the point's time."""
    tables, account, feature_index = (
        ledger.tables,
        recount.account,
        ledger.tables.grants["feature"].item(first),
    )
    try:
        summary = decode_summary(shedding.summary)
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"the recount at offset {offset} has no starting point: {error}") from error
    time_ns, ends = summary.point.time_ns, tables.months["end_ns"]
    ledger.shed.put(offset, account, feature_index, shedding.summary, shedding.records)
    tables.drop(
        offset,
        months=[row for row in tables.month_chain(first) if ends.item(row) <= time_ns],
        usages=list(tables.usage_chain(first))[max(recount.row_count, 0) :],
    )
    ledger.notes.drop_before(offset, account, feature_index, time_ns)
    for note in shedding.notes:
        ledger.notes.add(msgspec.structs.replace(note, offset=offset))
    if any(load.spans not in ([], [0, TIME_END_NS]) for load in summary.loads):
        # The core asks for boundary rules only if a chain has changed, and only those rules have the spans of
        # shed loads.
        head = tables.save_grant(offset, first)
        head["changed_ns"] = max(int(head["changed_ns"]), 1)
    return time_ns


def _apply_rows(tables: Tables, first: int, count: int, changed: list[RecountedRow], offset: int) -> None:
    chain = list(tables.usage_chain(first))
    if not len(chain) <= count <= len(chain) + len(changed) or any(one.position >= count for one in changed):
        raise RemoteProtocolError(f"the recount at offset {offset} names a usage row that isn't in the log")
    chain[:0] = reversed(
        [core.add_usage(tables.with_capacity(), offset, first) for _ in range(count - len(chain))]
    )
    for one in changed:
        cost, over = int128.from_bytes(one.cost), int128.from_bytes(one.over)
        _write(
            tables,
            offset,
            chain[one.position],
            UsageRow(
                one.start_ns, one.end_ns, one.last_ns, one.source, cost, over, over if one.is_withheld else 0
            ),
        )


def _apply_month(ledger: Ledger, first: int, month: RecountedMonth, offset: int) -> None:
    tables = ledger.tables
    row = core.find_month(tables.native, first, max(month.start_ns, 0))
    if row < 0:
        row = core.add_month(tables.with_capacity(), offset, first, month.start_ns, month.end_ns)
    stored = tables.save_month(offset, row)
    if month.keeps_former:
        included, over = (int128.to_bytes(read_int128(stored[name])) for name in ("included", "over"))
        whose = offset, int(stored["account"]), int(stored["feature"])
        ledger.notes.add(SealedMonth(*whose, month.start_ns, included, over, int(stored[HARD_OVERAGE])))
    stored["end_ns"], stored[HARD_OVERAGE] = month.end_ns, month.hard
    stored["included"], stored["over"] = (
        int128.to_words(int128.from_bytes(one)) for one in (month.included, month.over)
    )


def _windows_of(use: RecountedGrant) -> Windows:
    def window(one: RecountedWindow) -> Window:
        used, beyond = map(int128.from_bytes, (one.used, one.beyond))
        return Window(Period(one.start_ns, one.end_ns), one.amount, used, beyond)

    plan = None if use.plan is None else PlanState(*msgspec.structs.astuple(use.plan))
    return Windows(window(use.present)._replace(plan=plan), None if use.past is None else window(use.past))
