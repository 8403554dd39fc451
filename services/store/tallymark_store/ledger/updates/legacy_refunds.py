"""Refunds to an account what its voided events used of a feature.

A voiding event is a copy of the voided event, and names that event's place in the log and its append time.
The cost is computed from the feature as it was at that place. Refunds apply to features that aren't recounted
(`versions`): features in logs before rules version 12, and features without monthly usage and overage
tracking.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.single_events import metric_numbers, read_event, read_time
from tallymark_protocol.definitions.features import EVERY_ADDED, EVERY_DEFAULT, FeatureRecord
from tallymark_protocol.definitions.voids import (
    VoidedPlace,
    id_of_amended,
    reserved_properties,
    voided_place,
    voided_properties,
)
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.ledger.features.draw_tables import event_cost
from tallymark_store.ledger.grants.windows import NOTHING, GrantWindows, Windows
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.tables import Rows, Tables, number_of


class Voided(NamedTuple):
    """An event that was voided."""

    account: int
    slot: int  # of its metric
    value: int
    offset: int
    stored_ns: int
    time_ns: int
    properties: Mapping[str, str]
    amended: int = -1  # the position in the payload of the event that is stored in its place
    reserved: Mapping[str, str] = {}  # the properties that caps took from its reservation


class Cost(NamedTuple):
    """What an event had used of a feature."""

    uid: int  # of the feature
    amount: int
    tracks_usage: bool  # whether the feature had books when the event came


def voided_events(
    data: Bytes, columns: Ints, slots: Ints, verdicts: Bytes | None, owners: Mapping[int, int]
) -> list[Voided]:
    """Return the events that a payload's accepted events void.

    `owners` has by the slot of voided events the slot of the metric that they are subtracted from.
    """
    owner_of = np.array([owners.get(slot, -1) for slot in slots.tolist()], np.int64)[
        metric_numbers(data, columns)
    ]
    chosen = owner_of >= 0
    if verdicts is not None:
        chosen &= verdicts == 0
    found = []
    for event in np.flatnonzero(chosen).tolist():
        copy, time_ns = read_event(data, columns, event), read_time(data, columns, event)
        properties = parse_properties(copy.properties)
        place = voided_place(properties)
        if place is not None:
            stored_ns = place.stored_ns if place.stored_ns >= 0 else time_ns
            found.append(
                Voided(
                    copy.account,
                    int(owner_of[event]),
                    copy.value,
                    place.offset,
                    stored_ns,
                    time_ns,
                    voided_properties(properties),
                    event - 1 if _amends(data, columns, verdicts, event - 1, place) else -1,
                    reserved_properties(properties),
                )
            )
    return found


def _amends(data: Bytes, columns: Ints, verdicts: Bytes | None, event: int, voided: VoidedPlace) -> bool:
    """Return whether an event of a payload is stored in place of a voided one.

    Such an event comes right before the copy.
    """
    if event < 0 or (verdicts is not None and verdicts[event]):
        return False
    return read_event(data, columns, event).id == encode_event_id(
        id_of_amended(voided.partition, voided.offset)
    )


def cost_of(voided: Voided, log: Iterable[tuple[int, FeatureRecord]], schemas: SchemaTable) -> Cost | None:
    """Return what a voided event had used; None where its metric drew on no feature when it came.

    `log` has each change of a feature with its offset.
    """
    counts = not aggregation(schemas, voided.slot).has_values
    return cost_at(
        voided.offset, int(schemas.uids[voided.slot]), voided.value, voided.properties, log, counts=counts
    )


def cost_at(
    offset: int,
    uid: int,
    value: int,
    properties: Mapping[str, str],
    log: Iterable[tuple[int, FeatureRecord]],
    *,
    counts: bool,
) -> Cost | None:
    """Return `cost_of` for the event at an offset, of the metric with a uid; `counts` as in `Drawing`."""
    newest = {record.uid: record for changed, record in log if changed < offset}
    for record in newest.values():
        if uid in record.metrics and not record.deleted:
            cost = event_cost(
                record.feature.draws[record.metrics.index(uid)], value, properties, counts=counts
            )
            return Cost(record.uid, cost, record.tracking_uids is not None) if cost > 0 else None
    return None


def give_back(
    tables: Tables, rows: list[int], voided: Voided, cost: int, offset: int, append_ns: int, *, is_exact: bool
) -> None:
    """Give back what an event had used without books: first of its overage, then of grants, the last used one first.

    A grant whose window is over gets nothing back. But that grant may have the event's overage, and overage
    was no use of other grants.

    Args:
        tables: of the ledger.
        rows: of the account's grants of the feature.
        voided: the event.
        cost: of the event.
        offset: of the record that voids the event.
        append_ns: of that record.
        is_exact: whether the log's rules take overage from grants that are over.
    """
    grants = tables.grants

    def ends_ns(row: int) -> int:
        return min(int(grants[row]["window_end"]), int(grants[row]["expires_ns"]))

    known = [
        row
        for row in _in_force(grants, rows, voided.offset, voided.stored_ns)
        if grants[row]["window_start"] <= min(voided.time_ns, voided.stored_ns)
        and voided.stored_ns < ends_ns(row)
    ]
    known.sort(key=lambda row: (ends_ns(row), grants[row]["starts_ns"], grants[row]["offset"]))
    running = [row for row in known if append_ns < ends_ns(row)]
    for field, some in (("beyond", known if is_exact else running), ("used", running[::-1])):
        for row in some:
            had = number_of(grants[row][field])
            if part := min(cost, had):
                tables.save_grant(offset, row)[field] = int128.to_words(had - part)
                cost -= part


class Amended(NamedTuple):
    """The event that is stored in place of a voided one."""

    time_ns: int
    cost: int


def give_back_tracked(
    tables: Tables,
    rows: list[int],
    windows: GrantWindows,
    voided: Voided,
    cost: int,
    offset: int,
    append_ns: int,
    amended: Amended | None,
) -> int:
    """Take an event's cost out of its month: first out of the overage, which is posted, then out of the grants of its time.

    The arguments are those of `give_back`, the windows of the account's grants, and the event that amends
    this one.

    Returns:
        The part of the cost that stays for the amended event. In the same windows only the difference is
        given back or drawn, because these may be forgotten, or have a lower amount by now.
    """
    time_ns = min(voided.time_ns, voided.stored_ns)
    month_row = core.find_month(tables.native, rows[0], time_ns) if rows else -1
    if month_row < 0:
        return 0
    month = tables.save_month(offset, month_row)
    included, over = number_of(month["included"]), number_of(month["over"])
    cost, kept = min(cost, limits.VALUE_MAX, included + over), 0

    def sources_at(at_ns: int) -> _Sources:
        return _Sources(
            tables, windows, _in_force(tables.grants, rows, voided.offset, at_ns), at_ns, append_ns
        )

    sources = sources_at(time_ns)
    is_in_month = amended is not None and month["start_ns"] <= amended.time_ns < month["end_ns"]
    if amended is not None and is_in_month and sources_at(amended.time_ns).windows == sources.windows:
        kept = min(cost, max(amended.cost, 0))
        cost -= kept
    # The windows say whether there was overage at the event's time. The month does where they are forgotten,
    # or where there were none.
    is_known = sources.are_remembered and not month["bare_start"] <= voided.offset < month["bare_end"]
    less_over = max(min(cost, over, sources.beyond if is_known else cost), cost - included)
    sources.lower_overage(less_over)
    month["prepaid"] = sources.lower_use(cost - less_over, int(month["prepaid"]))
    sources.write(offset)
    month["included"], month["over"] = (
        int128.to_words(included - cost + less_over),
        int128.to_words(over - less_over),
    )
    if less_over:
        core.queue_overage(
            tables.ready(), offset, voided.account, int(month["feature"]), time_ns, -less_over, 0
        )
    return kept


def is_forgotten(tables: Tables, rows: list[int], windows: GrantWindows, voided: Voided, now_ns: int) -> bool:
    """Return whether a grant that an event may have used has forgotten the window of the event's time."""
    time_ns = min(voided.time_ns, voided.stored_ns)
    sources = _Sources(
        tables, windows, _in_force(tables.grants, rows, voided.offset, time_ns), time_ns, now_ns
    )
    return None in sources.windows.values()


def _in_force(grants: Rows, rows: list[int], offset: int, time_ns: int) -> list[int]:
    """Return the grants that the event at an offset may have used: a grant that was made later has given nothing."""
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


class _Sources:
    """The windows that have an event's time, of the grants that the event may have used.

    Attributes:
        are_remembered: whether there are such grants, and each one remembers its window.
        windows: by the rows of the grants, as they were found; None: forgotten.
    """

    def __init__(
        self, tables: Tables, windows: GrantWindows, rows: list[int], time_ns: int, now_ns: int
    ) -> None:
        grants = tables.grants
        rows = [
            row for row in rows if grants[row]["every"] != EVERY_DEFAULT or windows.default.amount != NOTHING
        ]
        self._tables, self._windows = tables, windows
        self._known = {row: windows.latest(tables.grant(row), now_ns) for row in rows}
        found = {
            row: window for row, known in self._known.items() if (window := known.at(time_ns)) is not None
        }
        self.windows = {row: found.get(row) for row in rows}
        self.are_remembered = len(found) == len(rows) > 0

        def order(row: int) -> tuple[int, ...]:
            grant = grants[row]
            return (
                min(found[row].period.end_ns, int(grant["expires_ns"])),
                grant["starts_ns"],
                grant["offset"],
            )

        self._found = {
            row: found[row] for row in sorted(found, key=order)
        }  # in the order in which events use them up

    @property
    def beyond(self) -> int:
        """The overage in the windows."""
        return sum(window.beyond for window in self._found.values())

    def lower_overage(self, amount: int) -> None:
        """Lower the overage in the windows."""
        for row, window in self._found.items():
            part = min(amount, window.beyond)
            self._found[row] = window._replace(beyond=window.beyond - part)
            amount -= part

    def lower_use(self, amount: int, prepaid: int) -> int:
        """Give an amount back, to grants that come once at most `prepaid`. Return the rest of that."""
        for row, window in reversed(self._found.items()):
            comes_once = self._windows.every_of(self._tables.grants[row]) is None
            part = min(amount, window.used, prepaid if comes_once else amount)
            self._found[row] = window._replace(used=window.used - part)
            amount -= part
            prepaid -= part * comes_once
        return prepaid

    def write(self, offset: int) -> None:
        """Write the windows into their rows, as a change by the record at an offset."""
        for row, window in self._found.items():
            present, past = self._known[row]
            changed = Windows(window, past) if window.period == present.period else Windows(present, window)
            if changed != self._known[row]:
                self._windows.write(self._tables.save_grant(offset, row), changed)
