"""Applies voided events and the steps of corrections to a ledger."""

from __future__ import annotations

from tallymark_protocol import limits
from tallymark_protocol.chunks.sections import property_set
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.billing.correction_steps import Charged, Charges, Step, unpacked
from tallymark_store.fold.reads.cell_stats import aggregation
from tallymark_store.ledger.caps.counter import CostChange
from tallymark_store.ledger.features.versions import OWN_EVENTS, Charge, Usage
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.updates import draws
from tallymark_store.ledger.updates.cap_corrections import cap_cost_changes, correct_counts
from tallymark_store.ledger.updates.legacy_corrections import LegacyCorrection
from tallymark_store.ledger.updates.legacy_refunds import amended_event, refund, voided_event_cost
from tallymark_store.ledger.updates.voided_events import VoidedEvent, voided_events


def apply_voids(
    ledger: LedgerState,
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
        amended = amended_event(ledger, voided, data, columns, slots, append_ns)
        cost = voided_event_cost(voided, ledger.feature_log, schemas)
        if stays := refund(ledger, voided, cost, amended, base_offset, append_ns, has_v7_rules=has_v7_rules):
            already_drawn[voided.amended] = stays
    return settled


def apply_correction(ledger: LedgerState, step: Step, offset: int, append_ns: int) -> Charges:
    """Apply the correction step at `offset`. Return the changes to `Step.refunded`."""
    ledger.urgent_recounts = {}
    if not step.given_back and not step.used_again and not step.charged and not step.capped:
        return []
    ledger.feature_rows.move_to(append_ns)
    correct_counts(ledger, cap_cost_changes(ledger, step), offset, append_ns)
    for account, uid, source, time_ns, precedes, cost in unpacked(step.charged, Charged.WORDS).tolist():
        feature_index = ledger.feature_index_of(uid)
        if ledger.is_recounted(feature_index) and 0 <= time_ns <= append_ns:
            charge = Charge(feature_index, source, time_ns, cost, bool(precedes))
            draws.add_cost(ledger, account & limits.ACCOUNT_ID_MAX, charge, offset, append_ns)

    return LegacyCorrection(ledger, offset, append_ns).apply(step)


def _subtract_from_usage_rows(
    ledger: LedgerState, voided: VoidedEvent, schemas: SchemaTable, offset: int, append_ns: int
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
    earlier = voided_event_cost(voided, ledger.feature_log, schemas)
    return earlier is None or earlier.uid in ledger.recount_starts
