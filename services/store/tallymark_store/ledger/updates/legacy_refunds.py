"""Refunds voided events to the grants of features that aren't recounted.

Those are the features in logs before rules version 12, and features without usage tracking. An event's cost
is computed from the feature as it was at the event's offset.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import metric_numbers, read_event, read_time
from tallymark_protocol.definitions.features import EVERY_ADDED, EVERY_DEFAULT, FeatureRecord
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.ledger.features.draw_tables import event_cost
from tallymark_store.ledger.features.legacy_costs import Cost, cost_when_stored
from tallymark_store.ledger.grants.windows import NOTHING, GrantWindows, Windows
from tallymark_store.ledger.recount.replay import windows_with_replay
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.tables import Rows, Tables, read_int128
from tallymark_store.ledger.updates import draws
from tallymark_store.ledger.updates.voided_events import VoidedEvent


def voided_event_cost(
    voided: VoidedEvent, log: Iterable[tuple[int, FeatureRecord]], schemas: SchemaTable
) -> Cost | None:
    """Return what a voided event cost; None if its metric drew on no feature when it was stored.

    `log` has each FEATURE record with its offset.
    """
    counts = not aggregation(schemas, voided.slot).has_values
    return cost_when_stored(
        voided.offset, int(schemas.uids[voided.slot]), voided.value, voided.properties, log, counts=counts
    )


class AmendedEvent(NamedTuple):
    """The time and the cost of the event that replaces a voided event."""

    time_ns: int
    cost: int


def amended_event(
    ledger: LedgerState, voided: VoidedEvent, data: Bytes, columns: Ints, slots: Ints, append_ns: int
) -> AmendedEvent | None:
    """Return the event of a payload that replaces a voided event, if it has the same account and metric."""
    drawing = ledger.metrics.drawing.get(voided.slot)
    if (
        voided.amended < 0
        or drawing is None
        or slots[metric_numbers(data, columns)[voided.amended]] != voided.slot
    ):
        return None
    event, time_ns = read_event(data, columns, voided.amended), read_time(data, columns, voided.amended)
    cost = event_cost(drawing.draw, event.value, parse_properties(event.properties), counts=drawing.counts)
    return (
        AmendedEvent(append_ns if time_ns == TIME_ABSENT else min(time_ns, append_ns), cost)
        if event.account == voided.account
        else None
    )


def refund(
    ledger: LedgerState,
    voided: VoidedEvent,
    cost: Cost | None,
    amended: AmendedEvent | None,
    offset: int,
    append_ns: int,
    *,
    has_v7_rules: bool,
) -> int:
    """Refund a voided event. Return the part of its cost that stays drawn for the amended event."""
    feature_index = -1 if cost is None else ledger.feature_index_of(cost.uid)
    if cost is None or feature_index < 0:
        return 0
    if amended is not None and ledger.metrics.drawing[voided.slot].feature_index != feature_index:
        amended = None  # the metric draws on another feature by now
    tables, account, already_drawn = ledger.tables, voided.account, 0
    draws.check_alerts(ledger, [account], feature_index, offset, append_ns)
    rows = list(tables.chain(account, feature_index))
    if cost.tracks_usage:
        windows = windows_with_replay(ledger, account, feature_index)
        already_drawn = _refund_tracked(
            tables, rows, windows, voided, cost.amount, offset, append_ns, amended
        )
    else:
        _refund_untracked(tables, rows, voided, cost.amount, offset, append_ns, has_v7_rules=has_v7_rules)
    draws.check_alerts(ledger, [account], feature_index, offset, append_ns, rearms=False)
    return already_drawn


def _refund_untracked(
    tables: Tables,
    rows: list[int],
    voided: VoidedEvent,
    cost: int,
    offset: int,
    append_ns: int,
    *,
    has_v7_rules: bool,
) -> None:
    """Refund an event of a feature without usage tracking: first overage, then grants in reverse draw order.

    A grant whose window has ended gets no refund. From rules version 7 on, the overage in such a window is
    still refunded first, because that part of the cost drew on no other grant.

    Args:
        tables: the ledger's rows.
        rows: the row numbers of the account's grants of the feature.
        voided: the event.
        cost: the event's cost.
        offset: of the record that voids the event.
        append_ns: of that record.
        has_v7_rules: whether the log has reached rules version 7.
    """
    grants = tables.grants

    def ends_ns(row: int) -> int:
        return min(int(grants[row]["window_end"]), int(grants[row]["expires_ns"]))

    known = [
        row
        for row in _grant_rows_in_force(grants, rows, voided.offset, voided.stored_ns)
        if grants[row]["window_start"] <= min(voided.time_ns, voided.stored_ns)
        and voided.stored_ns < ends_ns(row)
    ]
    known.sort(key=lambda row: (ends_ns(row), *grants[row][["priority", "starts_ns", "offset"]].item()))
    running = [row for row in known if append_ns < ends_ns(row)]
    for field, some in (("beyond", known if has_v7_rules else running), ("used", running[::-1])):
        for row in some:
            had = read_int128(grants[row][field])
            if part := min(cost, had):
                tables.save_grant(offset, row)[field] = int128.to_words(had - part)
                cost -= part


def _refund_tracked(
    tables: Tables,
    rows: list[int],
    windows: GrantWindows,
    voided: VoidedEvent,
    cost: int,
    offset: int,
    append_ns: int,
    amended: AmendedEvent | None,
) -> int:
    """Refund an event of a feature with usage tracking: first its month's overage, then its grants.

    The change of the overage is queued as a pending event. Most arguments are those of `_refund_untracked`.

    Returns:
        The part of the cost that stays drawn for the `amended` event. If both events fall in the same
            windows, only the difference is refunded or drawn, because the rows may no longer have those
            windows, or their amounts may have been lowered.
    """
    time_ns = min(voided.time_ns, voided.stored_ns)
    month_row = core.find_month(tables.native, rows[0], time_ns) if rows else -1
    if month_row < 0:
        return 0
    month = tables.save_month(offset, month_row)
    included, over = read_int128(month["included"]), read_int128(month["over"])
    cost, already_drawn = min(cost, limits.VALUE_MAX, included + over), 0

    def windows_at(at_ns: int) -> _RefundWindows:
        return _RefundWindows(
            tables, windows, _grant_rows_in_force(tables.grants, rows, voided.offset, at_ns), at_ns, append_ns
        )

    refunded = windows_at(time_ns)
    is_in_month = amended is not None and month["start_ns"] <= amended.time_ns < month["end_ns"]
    if amended is not None and is_in_month and windows_at(amended.time_ns).windows == refunded.windows:
        already_drawn = min(cost, max(amended.cost, 0))
        cost -= already_drawn
    # The windows tell whether there was overage at the event's time. If the rows no longer have those
    # windows, or no grant was in force, use the month's overage instead.
    is_known = refunded.are_remembered and not month["bare_start"] <= voided.offset < month["bare_end"]
    less_over = max(min(cost, over, refunded.beyond if is_known else cost), cost - included)
    refunded.refund_overage(less_over)
    month["prepaid"] = refunded.refund_usage(cost - less_over, int(month["prepaid"]))
    refunded.write(offset)
    month["included"] = int128.to_words(included - cost + less_over)
    month["over"] = int128.to_words(over - less_over)
    if less_over:
        core.queue_overage(
            tables.with_capacity(), offset, voided.account, int(month["feature"]), time_ns, -less_over, 0
        )
    return already_drawn


def is_window_forgotten(
    tables: Tables, rows: list[int], windows: GrantWindows, voided: VoidedEvent, now_ns: int
) -> bool:
    """Return whether the row of a grant that an event may have drawn on no longer has the event's window."""
    time_ns = min(voided.time_ns, voided.stored_ns)
    refunded = _RefundWindows(
        tables, windows, _grant_rows_in_force(tables.grants, rows, voided.offset, time_ns), time_ns, now_ns
    )
    return None in refunded.windows.values()


def _grant_rows_in_force(grants: Rows, rows: list[int], offset: int, time_ns: int) -> list[int]:
    """Return the rows of the grants that existed at `offset`, and were in force at `time_ns`."""
    granted = [
        row
        for row in rows
        if grants[row]["every"] != EVERY_DEFAULT
        and grants[row]["offset"] < offset
        and grants[row]["starts_ns"] <= time_ns < grants[row]["expires_ns"]
    ]
    if any(grants[row]["every"] != EVERY_ADDED for row in granted):
        return granted
    return granted + [row for row in rows if grants[row]["every"] == EVERY_DEFAULT]


class _RefundWindows:
    """The windows that contain an event's time, of the grants that the event may have drawn on.

    Attributes:
        are_remembered: whether there are such grants, and all their rows still have the window.
        windows: by the row of each grant, its window before any refund; None if the row no longer has it.
    """

    def __init__(
        self, tables: Tables, windows: GrantWindows, rows: list[int], time_ns: int, now_ns: int
    ) -> None:
        grants = tables.grants
        rows = [
            row for row in rows if grants[row]["every"] != EVERY_DEFAULT or windows.default.amount != NOTHING
        ]
        self._tables, self._windows = tables, windows
        self._known = {row: windows.latest_windows(tables.grant(row), now_ns) for row in rows}
        found = {
            row: window for row, known in self._known.items() if (window := known.at(time_ns)) is not None
        }
        self.windows = {row: found.get(row) for row in rows}
        self.are_remembered = len(found) == len(rows) > 0

        def order(row: int) -> tuple[int, ...]:
            grant = grants[row]
            return (
                min(found[row].period.end_ns, int(grant["expires_ns"])),
                grant["priority"],
                grant["starts_ns"],
                grant["offset"],
            )

        # The windows in draw order.
        self._found = {row: found[row] for row in sorted(found, key=order)}

    @property
    def beyond(self) -> int:
        """The overage in the windows."""
        return sum(window.beyond for window in self._found.values())

    def refund_overage(self, amount: int) -> None:
        """Refund `amount` from the overage of the windows, in draw order."""
        for row, window in self._found.items():
            part = min(amount, window.beyond)
            self._found[row] = window._replace(beyond=window.beyond - part)
            amount -= part

    def refund_usage(self, amount: int, prepaid: int) -> int:
        """Refund `amount`, of which one-time grants get at most `prepaid`.

        Return what is left of `prepaid`.
        """
        for row, window in reversed(self._found.items()):
            comes_once = self._windows.every_of(self._tables.grants[row]) is None
            part = min(amount, window.used, prepaid if comes_once else amount)
            self._found[row] = window._replace(used=window.used - part)
            amount -= part
            if comes_once:
                prepaid -= part
        return prepaid

    def write(self, offset: int) -> None:
        """Write the changed windows back into their rows, for the record at `offset`."""
        for row, window in self._found.items():
            present, past = self._known[row]
            changed = Windows(window, past) if window.period == present.period else Windows(present, window)
            if changed != self._known[row]:
                self._windows.write(self._tables.save_grant(offset, row), changed)
