"""Judging events that the ledger has a say in: grants, and events that are stored only if enough is left for them.

Taking events are judged one after the other, each after those before it, so that no two of them get the same room. An event
takes its cost of a feature, or reserves an amount of it.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from tallymark_protocol.errors import Reason
from tallymark_protocol.features import UNLIMITED, hold_of, terms_of
from tallymark_protocol.layout import ABSENT, TIME_ABSENT
from tallymark_protocol.payload import C_TIME_ENCODING, parse_properties
from tallymark_protocol.single_events import SingleEvent, read_event, taking_columns
from tallymark_protocol.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.partition.draws import Drawing, event_cost
from tallymark_store.partition.ledger import NOTHING, Ledger, key_of
from tallymark_store.partition.prepared import Bytes, Ints

Room = tuple[int, int]  # what is left, and when some amount is there anew, as in `messages.Room`

_ACCEPTED: Final = int(Reason.ACCEPTED)


# ---------------------------------------------------------------- grants


def judge_grants(
    ledger: Ledger, data: Bytes, columns: Ints, slots: Ints, append_ns: int, verdicts: Bytes
) -> None:
    """Refuse the accepted events of a payload that are no grants, or that an account has already."""
    found = ledger.grant_events(data, columns, slots, verdicts, append_ns)
    ledger.judge_new(data, columns, found, verdicts)
    for other in np.flatnonzero(found.pattern_of < 0).tolist():
        event = int(found.events[other])
        verdicts[event] = _judge_other(ledger, read_event(data, columns, event), int(found.places[other]))


def _judge_other(ledger: Ledger, event: SingleEvent, place: int) -> int:
    properties = parse_properties(event.properties)
    if "ends" in properties:
        return _ACCEPTED  # a reservation may end twice, or have expired before
    terms = terms_of(event.value, properties)
    if terms is None or not event.id:
        return int(Reason.INVALID_GRANT)
    row = ledger.find(event.account, place, key_of(event.account, ledger.features[place].uid, terms.changes))
    return _ACCEPTED if row >= 0 else int(Reason.UNKNOWN_GRANT)


# ---------------------------------------------------------------- events that take


def lone_room(
    ledger: Ledger, data: Bytes, columns: Ints, schemas: SchemaTable, slots: Ints, append_ns: int
) -> Room | None:
    """Return what the only event of a payload leaves, as `judge_takes` does; None where that has to judge the event."""
    if ledger.lacks_feature(schemas, slots) or columns[C_TIME_ENCODING] != ABSENT:
        return None
    drawing = ledger.drawing(int(slots[0]))
    if drawing is None:
        return None  # the event reserves something
    event = read_event(data, columns, 0)
    cost = _cost(drawing, data, columns, 0, event.value)
    left, resets_ns = ledger.left(event.account, drawing.place, append_ns, append_ns)
    if left == UNLIMITED and cost >= 0:
        return left, resets_ns
    return (left - cost, resets_ns) if 0 <= cost <= left else None


def judge_takes(
    ledger: Ledger,
    data: Bytes,
    columns: Ints,
    schemas: SchemaTable,
    slots: Ints,
    append_ns: int,
    verdicts: Bytes,
    keys: list[tuple[int, int]],
) -> list[Room]:
    """Refuse the accepted events of a payload for which too little is left, and return what each event leaves.

    Args:
        ledger: as of the log's end.
        data: the payload.
        columns: where its columns lie.
        schemas: of the partition.
        slots: of the payload's metrics.
        append_ns: of its record.
        verdicts: of its events.
        keys: of the events' ids; (0, 0) for none. A repeat of an accepted one takes nothing: the judge finds it later.
    """
    rooms: list[Room] = []
    taken: dict[tuple[int, int], int] = {}  # by account and feature, by the events of this payload
    known: set[tuple[int, int]] = set()
    has_features = ledger.learn(schemas)
    events = zip(*taking_columns(data, columns), verdicts.tolist(), keys, strict=True)
    for event, (account, metric, value, sent_ns, verdict, key) in enumerate(events):
        slot = int(slots[metric])
        drawing = ledger.drawing(slot) if has_features else None
        place, cost = (
            (-1, 0) if drawing is None else (drawing.place, _cost(drawing, data, columns, event, value))
        )
        until_ns = -1  # of a reservation
        if place < 0 and has_features:
            place = ledger.holder_of(slot)
            if place >= 0:
                cost, until_ns = _reserved(
                    ledger, read_event(data, columns, event), place, append_ns, verdict
                )
        if place < 0:
            if verdict == _ACCEPTED:
                verdicts[event] = int(Reason.NO_FEATURE)
            rooms.append((0, TIME_END_NS))
            continue
        time_ns = append_ns if sent_ns == TIME_ABSENT else sent_ns
        left, resets_ns = ledger.left(account, place, append_ns, time_ns)
        before = taken.get((account, place), 0)
        if verdict == _ACCEPTED and key not in known:
            if cost < 0:
                verdicts[event] = int(Reason.VALUE_OUT_OF_RANGE)
            elif left == NOTHING or (left != UNLIMITED and cost > max(left - before, 0)):
                verdicts[event] = int(Reason.LIMIT_REACHED)
            else:
                before += cost
                taken[account, place] = before
                if key != (0, 0):
                    known.add(key)
        rest = UNLIMITED if left == UNLIMITED else max(left - before, 0)
        rooms.append((rest, resets_ns if until_ns < 0 else until_ns))
    return rooms


def _cost(drawing: Drawing, data: Bytes, columns: Ints, event: int, value: int) -> int:
    """Return the cost of a payload's event; below 0 for a negative value, also where the event's rate is 0."""
    if value < 0 and not drawing.counts:
        return -1
    has_prices = drawing.draw.by is not None
    properties = parse_properties(read_event(data, columns, event).properties) if has_prices else {}
    return event_cost(drawing.draw, value, properties, counts=drawing.counts)


def _reserved(
    ledger: Ledger, event: SingleEvent, place: int, append_ns: int, verdict: int
) -> tuple[int, int]:
    """Return what an event reserves, and until when: 0 where a reservation with its id has ended; -1 for no reservation."""
    hold = hold_of(parse_properties(event.properties))
    if hold is None or not event.id:
        return -1, 0  # which no event can take
    if verdict == _ACCEPTED:
        return hold.amount, append_ns + hold.for_ns
    key = key_of(event.account, ledger.features[place].uid, event.id).tobytes()
    present = ledger.reservations.find(event.account, place, key, append_ns)
    return hold.amount, 0 if present is None else present.expires_ns
