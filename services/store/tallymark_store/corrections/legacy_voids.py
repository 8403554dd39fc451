"""Finds the events that a void of release 0.1.0 covers, although it didn't select them. Pure.

Such a void selected the replacement that a reverted amendment had stored, and so covered the original too.
Example: an event of the region `eu` is amended to `us`, and the amendment is reverted. A void of `us` then
covers the event of `eu`. Features got no refund for that event, so the void's revert must charge nothing. The
event stayed in its total, but if its period was sealed, the void's adjustment credited it.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

import numpy as np

from tallymark_protocol.errors import InvalidRequestError
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent
from tallymark_store.corrections.selection import EventSelector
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
    reverted_ns = np.repeat([one.reverted_ns for one in amendments], [len(some) for some in pairs])
    rows = np.column_stack((np.concatenate(pairs), reverted_ns))  # original, replacement, time of the revert
    voids = [one for one in known if one.terms.amendment is None]
    covered = np.concatenate([NO_OFFSETS, *(void.covered for void in voids)])
    rows = rows[np.isin(rows[:, 0], list(by_offset)) & np.isin(rows[:, 1], covered)]
    if not len(rows):
        return {}
    found = {}
    for void in voids:
        is_suspect = are_among(rows[:, 1], void.covered) & (rows[:, 2] < void.created_ns)
        if not is_suspect.any():
            continue
        earlier = [one for one in known if one.uid == void.uid and _was_active(one, void.created_ns)]
        for offset in rows[is_suspect, 0].tolist():
            item = by_offset[offset]
            if not metrics.is_sealed(item.slot, item.event.account_id, item.event.event_time_ns):
                may_be_right = _contains(corrections.excluded, offset)
            else:  # `excluded` doesn't show what corrections have done in a sealed period
                may_be_right = _is_selected(void, metrics, item) or any(
                    _may_have_covered(one, item) for one in earlier
                )
            if offset in voided or not may_be_right:
                found[offset] = void
    return found


def wrongly_covered_error(void: Correction) -> InvalidRequestError:
    """Return the refusal to correct a wrongly covered event, for which features would get no refund."""
    return InvalidRequestError(
        f"the void {void.terms.name!r} of release 0.1.0 covers some of these events by mistake: revert that "
        "void, void its events again, and then repeat this call. Check the new void's preview for events "
        "that arrived after the first void"
    )


def _is_selected(void: Correction, metrics: AffectedMetrics, item: SlotEvent) -> bool:
    """Return whether a void that selected an event's replacement also selected the event.

    The account and the prefix of the id are the same for both events.
    """
    choice, event = void.terms.choice, item.event
    if metrics.owner_slot(item) in metrics.slots[1:]:  # a derived metric copies only events outside loads
        item = SlotEvent(metrics.slots[0], event)
    return (
        choice.offset < 0
        and choice.start_ns <= event.event_time_ns < choice.end_ns
        and EventSelector(choice, metrics, (), ()).has_load_and_properties(item)
    )


def _was_active(correction: Correction, time_ns: int) -> bool:
    return correction.created_ns < time_ns and not 0 < correction.reverted_ns < time_ns


def _may_have_covered(correction: Correction, item: SlotEvent) -> bool:
    """Return whether a correction covers an event, or may have: a revert forgets the covered offsets."""
    event = item.event
    if not correction.reverted_ns:
        return _contains(correction.covered, event.offset)
    start_ns, end_ns = correction.times or (0, 0)
    return event.account_id in correction.accounts and start_ns <= event.event_time_ns < end_ns


def _contains(ascending: Ints, offset: int) -> bool:
    return bool(are_among(np.array([offset]), ascending)[0])
