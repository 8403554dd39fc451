"""Finds the events that a void of release 0.1.0 covers, although it didn't select them. Pure.

Such a void selected the replacement that a reverted amendment had stored, and so covered the original too.
Example: an event of the region `eu` is amended to `us`, and the amendment is reverted. A void of `us` then
covers the event of `eu`. Features got no refund for that event, so the void's revert must charge nothing. The
event stayed in its total, but if its period was sealed, the void's adjustment credited it.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

import msgspec
import numpy as np

from tallymark_protocol.definitions.voids import offset_in_id
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import Amendment
from tallymark_protocol.rules.corrections import amended_properties, amended_time
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent
from tallymark_store.corrections.selection import EventSelector, backfilled_offset, derived_copies, id_text
from tallymark_store.fold.billing.correction_steps import Ints
from tallymark_store.fold.billing.corrections import NO_OFFSETS, Correction, Corrections, are_among


def wrongly_covered(
    corrections: Corrections,
    metrics: AffectedMetrics,
    events: Sequence[SlotEvent],
    voided: Container[int],
) -> dict[int, Correction]:
    """Return, by offset, those of `events` that a void covers without having selected them, with that void.

    `voided` are the offsets of the events that were voided individually.
    """
    known = list(corrections)
    amendments = [one for one in known if one.reverted_ns and len(one.replaced)]
    if not amendments:
        return {}
    by_offset = {item.event.offset: item for item in events}
    pairs = [one.pairs for one in amendments]
    numbers = np.repeat(np.arange(len(amendments)), [len(some) for some in pairs])
    rows = np.column_stack((np.concatenate(pairs), numbers))  # original, replacement, index in `amendments`
    reverted_ns = np.array([one.reverted_ns for one in amendments])
    voids = [one for one in known if one.terms.amendment is None]
    covered = np.concatenate([NO_OFFSETS, *(void.covered for void in voids)])
    rows = rows[np.isin(rows[:, 0], list(by_offset)) & np.isin(rows[:, 1], covered)]
    if not len(rows):
        return {}
    sources = _sources_of_copies(metrics, events)
    found: dict[int, Correction] = {}
    for void in voids:
        is_suspect = are_among(rows[:, 1], void.covered) & (reverted_ns[rows[:, 2]] < void.created_ns)
        if not is_suspect.any():
            continue
        earlier = [one for one in known if one.uid == void.uid and _was_active(one, void.created_ns)]
        for offset, _, number in rows[is_suspect].tolist():
            item = by_offset[offset]
            source = sources.get(offset, item)
            may_be_right = _matches_filter(void, metrics, source) or any(
                _may_have_covered(one, metrics, source, amendments[number])
                if one.reverted_ns
                else _contains(one.covered, offset)
                for one in earlier
            )
            if not metrics.is_sealed(item.slot, item.event.account_id, item.event.event_time_ns):
                may_be_right &= _contains(corrections.excluded, offset)  # it shows only open periods
            if offset in voided or not may_be_right:
                found.setdefault(offset, void)
    return found


def check_order_of_reverts(corrections: Corrections, void: Correction, offsets: Ints) -> None:
    """Refuse a void's revert while a later correction covers its wrongly covered events at `offsets`.

    The later correction refunded nothing for those events. If its revert came last, it would charge them.
    Raises InvalidRequestError.
    """
    later = [
        repr(one.terms.name)
        for one in corrections
        if one.created_ns > void.created_ns and are_among(offsets, one.covered).any()
    ]
    if later:
        raise InvalidRequestError(
            f"the void {void.terms.name!r} of release 0.1.0 covers events by mistake, and later corrections "
            f"cover the same events. First revert {', '.join(reversed(later))}. Then revert "
            f"{void.terms.name!r}, and make the corrections that you still need again"
        )


def wrongly_covered_error(void: Correction) -> InvalidRequestError:
    """Return the refusal to correct a wrongly covered event, for which features would get no refund."""
    return InvalidRequestError(
        f"the void {void.terms.name!r} of release 0.1.0 covers some of these events by mistake: revert that "
        "void, void its events again, and then repeat this call. Check the new void's preview for events "
        "that arrived after the first void"
    )


def _sources_of_copies(metrics: AffectedMetrics, events: Sequence[SlotEvent]) -> dict[int, SlotEvent]:
    """Return, by the offset of a derived metric's copy, the event of the corrected metric that it copies."""
    own = {item.event.offset: item for item in events if item.slot == metrics.slots[0]}
    sources: dict[int, SlotEvent] = {}
    for slot in metrics.slots[1:]:
        matched = derived_copies(
            [item.event for item in own.values()],
            [item.event for item in events if item.slot == slot],
            has_values=metrics.aggregation(slot).has_values,
        )
        sources |= {copy.offset: own[offset] for offset, copy in matched.items()}
        loads = metrics.backfill_slots(slot)
        backfilled = {
            item.event.offset: backfilled_offset(item.event) for item in events if item.slot in loads
        }
        sources |= {copy: own[offset] for copy, offset in backfilled.items() if offset in own}
    return sources


def _matches_filter(correction: Correction, metrics: AffectedMetrics, item: SlotEvent) -> bool:
    """Return whether an event meets a correction's filter. The caller compares the accounts."""
    choice, event, text = correction.terms.choice, item.event, id_text(item.event)
    return (
        choice.offset in {-1, event.offset}
        and choice.start_ns <= event.event_time_ns < choice.end_ns
        and (text.startswith(choice.id_prefix) or offset_in_id(text) >= 0)  # such an id inherits a prefix
        and EventSelector(choice, metrics, (), ()).has_load_and_properties(item)
    )


def _was_active(correction: Correction, time_ns: int) -> bool:
    return correction.created_ns < time_ns and not 0 < correction.reverted_ns < time_ns


def _may_have_covered(
    reverted: Correction, metrics: AffectedMetrics, item: SlotEvent, amendment: Correction
) -> bool:
    """Return whether a reverted correction may have covered an event that `amendment` had replaced.

    A revert forgets the covered offsets, so the filter decides. The correction may have selected the event
    or, before the amendment's revert, the replacement.
    """
    event, (start_ns, end_ns) = item.event, reverted.times or (0, 0)
    if event.account_id not in reverted.accounts or not start_ns <= event.event_time_ns < end_ns:
        return False
    if _matches_filter(reverted, metrics, item):
        return True
    if not _was_active(amendment, reverted.created_ns):
        return False
    change, pairs = amendment.terms.amendment or Amendment(), amendment.pairs
    replacement = msgspec.structs.replace(
        event,
        offset=int(pairs[pairs[:, 0] == event.offset, 1].max(initial=-1)),
        event_time_ns=amended_time(change, event.event_time_ns),
        properties=amended_properties(change, event.properties),
    )
    return _matches_filter(reverted, metrics, SlotEvent(metrics.slots[0], replacement))


def _contains(ascending: Ints, offset: int) -> bool:
    return bool(are_among(np.array([offset]), ascending)[0])
