"""Applies voided events and the steps of corrections to a ledger."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallymark_core.library import core
from tallymark_protocol import limits
from tallymark_protocol.chunks.layout import TIME_ABSENT
from tallymark_protocol.chunks.payload import parse_properties
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.chunks.single_events import metric_numbers, read_event, read_time
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.billing.correction_steps import Charged, Charges, Step, unpacked
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.ledger.caps.counter import CostChange
from tallymark_store.ledger.features.draw_tables import event_cost
from tallymark_store.ledger.features.versions import OWN_EVENTS, Charge, Usage
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.updates import draws
from tallymark_store.ledger.updates.cap_corrections import changes_in, correct_counts
from tallymark_store.ledger.updates.legacy_corrections import LegacyCorrection
from tallymark_store.ledger.updates.legacy_refunds import (
    AmendedEvent,
    Cost,
    VoidedEvent,
    cost_of,
    refund,
    refund_tracked,
    voided_events,
)

if TYPE_CHECKING:
    from tallymark_store.ledger.state import Ledger


def apply_voids(
    ledger: Ledger,
    data: Bytes,
    columns: Ints,
    schemas: SchemaTable,
    slots: Ints,
    verdicts: Bytes | None,
    already_drawn: Ints,
    base_offset: int,
    append_ns: int,
    *,
    has_v7_rules: bool,
) -> list[tuple[int, int, bytes]]:
    """Refund the events that a batch voids.

    For each amended event, `already_drawn` receives the part of its cost that stays drawn from the original.
    Return the amended events that caps count by a reservation's properties, in the form that `Caps.count`
    takes.
    """
    settled = []
    for voided in voided_events(data, columns, slots, verdicts, ledger.metrics.voids):
        if voided.amended >= 0 and voided.reserved:
            settled.append((voided.amended, voided.amended + 1, property_set(voided.reserved.items())))
        if _subtract_from_usage_rows(ledger, voided, schemas, base_offset, append_ns):
            continue
        amended = _amended(ledger, voided, data, columns, slots, append_ns)
        cost = cost_of(voided, ledger.feature_log, schemas)
        stays = _refund(ledger, voided, cost, amended, base_offset, append_ns, has_v7_rules=has_v7_rules)
        if stays:
            already_drawn[voided.amended] = stays
    return settled


def apply_correction(ledger: Ledger, step: Step, offset: int, append_ns: int) -> Charges:
    """Apply the correction step at `offset`. Return the changes to `Step.refunded`."""
    ledger.urgent_recounts = {}
    if not step.given_back and not step.used_again and not step.charged and not step.capped:
        return []
    ledger.feature_rows.move_to(append_ns)
    correct_counts(ledger, changes_in(ledger, step), offset, append_ns)
    for account, uid, source, time_ns, precedes, cost in unpacked(step.charged, Charged.WORDS).tolist():
        if (
            feature_index := ledger.feature_index_of(uid)
        ) in ledger.versions.recount_starts and 0 <= time_ns <= append_ns:
            charge = Charge(feature_index, source, time_ns, cost, bool(precedes))
            draws.add_cost(ledger, account & limits.ACCOUNT_ID_MAX, charge, offset, append_ns)

    def refund(event: VoidedEvent, cost: Cost) -> None:
        _refund(ledger, event, cost, None, offset, append_ns, has_v7_rules=True)

    def draw(event: VoidedEvent, cost: Cost) -> None:
        feature_index = ledger.feature_index_of(cost.uid)
        use = (
            event.account,
            feature_index,
            cost.amount,
            min(event.time_ns, event.stored_ns),
            event.offset,
            offset,
            append_ns,
        )
        if cost.amount > 0 and not ledger.features[feature_index].deleted:
            draws.complete(ledger, lambda: core.draw_cost(ledger.tables.native, *use), offset, append_ns)

    return LegacyCorrection(ledger, offset, append_ns, refund, draw).apply(step)


def _subtract_from_usage_rows(
    ledger: Ledger, voided: VoidedEvent, schemas: SchemaTable, offset: int, append_ns: int
) -> bool:
    """Subtract a voided event's cost from the usage rows and from the counts of caps.

    Return False if the event drew on a feature that isn't recounted, and so needs a legacy refund.
    """
    value = voided.value if aggregation(schemas, voided.slot).has_values else 1
    uid, times = int(schemas.uids[voided.slot]), (voided.time_ns, voided.stored_ns)
    charge = ledger.versions.charge_of(
        Usage(uid, OWN_EVENTS, voided.offset, *times, value, voided.properties)
    )
    if charge is not None:
        if ledger.caps is not None:
            properties = property_set({**voided.properties, **voided.reserved}.items())
            change = CostChange(
                voided.account, charge.feature_index, -charge.cost, *times, voided.offset, properties
            )
            correct_counts(ledger, [change], offset, append_ns)
        draws.add_cost(ledger, voided.account, charge._replace(cost=-charge.cost), offset, append_ns)
    earlier = cost_of(voided, ledger.feature_log, schemas)
    return earlier is None or earlier.uid in ledger.recount_starts


def _amended(
    ledger: Ledger, voided: VoidedEvent, data: Bytes, columns: Ints, slots: Ints, append_ns: int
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


def _refund(
    ledger: Ledger,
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
    account, already_drawn = voided.account, 0
    draws.check_alerts(ledger, [account], feature_index, offset, append_ns)
    rows = list(ledger.tables.chain(account, feature_index))
    if cost.tracks_usage:
        already_drawn = refund_tracked(
            ledger.tables,
            rows,
            ledger.windows(account, feature_index),
            voided,
            cost.amount,
            offset,
            append_ns,
            amended,
        )
    else:
        refund(ledger.tables, rows, voided, cost.amount, offset, append_ns, has_v7_rules=has_v7_rules)
    draws.check_alerts(ledger, [account], feature_index, offset, append_ns, rearms=False)
    return already_drawn
