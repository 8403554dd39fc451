"""Voided events of metrics that draw on features: what each had used, which its account gets back.

Such an event is a copy of the voided one, and names its place in the log and when it was stored. The event's cost is that of the
feature as it was there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np

from tallymark_protocol.features import EVERY_ADDED, EVERY_DEFAULT, FeatureRecord
from tallymark_protocol.payload import parse_properties
from tallymark_protocol.single_events import metric_numbers, read_event, read_time
from tallymark_protocol.voids import voided_place, voided_properties
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.cell_stats import aggregation
from tallymark_store.partition.draws import event_cost
from tallymark_store.partition.grant_events import Rows
from tallymark_store.partition.prepared import Bytes, Ints


class Voided(NamedTuple):
    """An event that was voided."""

    account: int
    slot: int  # of its metric
    value: int
    offset: int
    stored_ns: int
    time_ns: int
    properties: Mapping[str, str]


class Cost(NamedTuple):
    """What an event had used of a feature."""

    uid: int  # of the feature
    amount: int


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
                )
            )
    return found


def cost_of(voided: Voided, log: Iterable[tuple[int, FeatureRecord]], schemas: SchemaTable) -> Cost | None:
    """Return what a voided event had used; None where its metric drew on no feature when it came.

    `log` has each change of a feature with its offset.
    """
    newest: dict[int, FeatureRecord] = {}
    for offset, record in log:
        if offset < voided.offset:
            newest[record.uid] = record
    uid = int(schemas.uids[voided.slot])
    for record in newest.values():
        if uid in record.metrics and not record.deleted:
            draw = record.feature.draws[record.metrics.index(uid)]
            counts = not aggregation(schemas, voided.slot).has_values
            cost = event_cost(draw, voided.value, voided.properties, counts=counts)
            return Cost(record.uid, cost) if cost > 0 else None
    return None


class Used(NamedTuple):
    """The rows of grants that an event may have used, in the order in which events use them up."""

    known: list[int]  # those that still have the numbers of the window in which the event came
    running: list[int]  # of these, those whose window isn't over


def grants_used(grants: Rows, rows: list[int], voided: Voided, append_ns: int) -> Used:
    """Return the grants that an event may have used.

    A grant whose window is over gets nothing back. But that grant may have the event's overage, and overage was no use of other grants.
    A grant that was made later has given nothing.

    Args:
        grants: of the ledger.
        rows: of the account's grants of the feature.
        voided: the event.
        append_ns: of the record that voids it.
    """
    granted = [
        row
        for row in rows
        if grants[row]["every"] != EVERY_DEFAULT
        and grants[row]["offset"] < voided.offset
        and grants[row]["starts_ns"] <= voided.stored_ns < grants[row]["expires_ns"]
    ]
    chosen = granted
    if all(grants[row]["every"] == EVERY_ADDED for row in granted):
        chosen = granted + [row for row in rows if grants[row]["every"] == EVERY_DEFAULT]

    def ends_ns(row: int) -> int:
        return min(int(grants[row]["window_end"]), int(grants[row]["expires_ns"]))

    known = [
        row
        for row in chosen
        if grants[row]["window_start"] <= min(voided.time_ns, voided.stored_ns)
        and voided.stored_ns < ends_ns(row)
    ]
    known.sort(key=lambda row: (ends_ns(row), grants[row]["starts_ns"], grants[row]["offset"]))
    return Used(known, [row for row in known if append_ns < ends_ns(row)])
