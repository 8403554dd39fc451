"""Computes the cost of raw events: the amount of a feature that they used. Vectorised and pure.

Events with the same rate are grouped, so that `Versions.charge_of` runs only once per group.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_protocol import limits
from tallymark_protocol.definitions.voids import voided_place, voided_properties
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.corrections.plans import Overlay
from tallymark_store.fold.billing.correction_steps import Ints, SealedValue
from tallymark_store.fold.billing.corrections import are_among
from tallymark_store.fold.tables.cells import signed
from tallymark_store.ledger.features.versions import BEFORE_TRACKING, Usage, UsageSlot, Versions
from tallymark_store.queries.scan.value_pages import Values


class Costs(NamedTuple):
    """The costs of events, with one array element per event. See `Charge` for the last three columns."""

    accounts: Ints  # account numbers, reinterpreted as int64
    times_ns: Ints  # when each event draws on the feature
    amounts: Ints
    sources: Ints
    precedes_feature: Ints

    def select(self, chosen: npt.NDArray[np.bool_] | Ints | slice) -> Costs:
        """Return the events that a mask, an index array or a slice selects."""
        return Costs._make(column[chosen] for column in self)

    def where(self, is_chosen: npt.NDArray[np.bool_]) -> Costs:
        """Return the events that a mask selects, without copying if it selects all of them."""
        return self if is_chosen.all() else self.select(is_chosen)


def apply_overlay(events: Values, overlay: Overlay) -> Values:
    """Apply corrections to events: drop the excluded events, and substitute amended values."""
    skipped = _within_range_of(overlay.skipped, events.offsets)
    if not len(skipped):
        return events
    values, counts = events.values.copy(), ~are_among(events.offsets, skipped)
    if overlay.values and not counts.all():
        sealed = np.array(sorted(overlay.values, key=lambda row: row[SealedValue.OFFSET]), np.int64)
        offsets = sealed[:, SealedValue.OFFSET]
        has_value = ~counts & are_among(events.offsets, offsets)
        values[has_value] = sealed[offsets.searchsorted(events.offsets[has_value]), SealedValue.VALUE]
        counts |= has_value
    return Values._make(column[..., counts] for column in events._replace(values=values))


def _within_range_of(ascending: Ints, numbers: Ints) -> Ints:
    """Return the elements of `ascending` between the minimum and the maximum of `numbers`, inclusive."""
    if not len(ascending) or not len(numbers):
        return ascending[:0]
    return ascending[
        ascending.searchsorted(numbers.min()) : ascending.searchsorted(numbers.max(), side="right")
    ]


def event_costs_of(versions: Versions, feature_index: int, slot: UsageSlot, events: Values) -> Costs:
    """Return the costs of a slot's events, omitting the events that don't draw on the feature."""
    costs = all_event_costs(versions, feature_index, slot, events)
    return costs.where(costs.amounts > 0)


def all_event_costs(versions: Versions, feature_index: int, slot: UsageSlot, events: Values) -> Costs:
    """Return the cost of each of a slot's events, which may be 0.

    `events.choices` must have been scanned with the dimension values of `Versions.values_with_own_rates`.
    """
    times_ns, rated_values = (
        np.minimum(events.times_ns, events.stored_ns).clip(0),
        versions.values_with_own_rates(slot.metric_uid),
    )
    traits = [*events.choices]
    for bounds, numbers in zip(
        versions.cost_change_points(slot.metric_uid), (times_ns, events.offsets), strict=True
    ):
        if len(within := _within_range_of(np.array(bounds, np.int64), numbers)):
            traits.append(within.searchsorted(numbers, side="right"))
    kinds, samples = group_equal_events(traits, len(times_ns))
    charges = np.zeros((3, len(samples)), np.int64)  # rows: rate, source, precedes_feature
    for kind, sample in enumerate(samples.tolist()):
        when = events.offsets.item(sample), events.times_ns.item(sample), events.stored_ns.item(sample)
        chosen = zip(rated_values.items(), events.choices[:, sample].tolist(), strict=True)
        properties = {key: values[choice - 1] for (key, values), choice in chosen if choice}
        charge = versions.charge_of(Usage(slot.metric_uid, slot.source, *when, 1, properties))
        if charge is not None and charge.feature_index == feature_index:
            charges[:, kind] = charge.cost, charge.source, charge.precedes_feature
    rates, sources, precedes = (
        np.broadcast_to(row[0], len(kinds)) if len(set(row.tolist())) == 1 else row[kinds] for row in charges
    )
    values = events.values.clip(0) if slot.has_values else np.ones_like(times_ns)
    amounts = values * rates
    if int(values.max(initial=0)) * int(charges[0].max(initial=0)) > limits.VALUE_MAX:
        amounts[values > limits.VALUE_MAX // rates.clip(1)] = limits.VALUE_MAX
    if BEFORE_TRACKING in charges[1]:
        times_ns = np.where(sources == BEFORE_TRACKING, events.stored_ns, times_ns)
    return Costs(events.accounts, times_ns, amounts, sources, precedes)


def group_equal_events(traits: Sequence[Ints], count: int) -> tuple[Ints, Ints]:
    """Group the events that are equal in all `traits`, which are columns of small integers.

    Returns each event's group number, and the index of one sample event per group.
    """
    kinds, samples = np.zeros(count, np.int64), np.zeros(min(count, 1), np.int64)
    for trait in traits if count else ():
        keys = trait * len(samples) + kinds
        size = int(keys.max()) + 1
        if size > count:
            _, samples, kinds = np.unique(keys, return_index=True, return_inverse=True)
        else:  # few possible keys: a lookup table avoids the sort
            last = np.full(size, -1, np.int64)
            last[keys] = np.arange(count)
            samples, kinds = last[last >= 0], ((last >= 0).cumsum() - 1)[keys]
    return kinds, samples


def voided_usage(slot: UsageSlot, copy: EventRecord) -> Usage | None:
    """Return the `Usage` of the event that a copy voids; None if the copy names no numeric event."""
    if not isinstance(copy.value, int) or (voided := voided_place(copy.properties)) is None:
        return None
    return slot.usage_of(copy, copy.value)._replace(
        offset=voided.offset,
        stored_ns=voided.stored_ns if voided.stored_ns >= 0 else copy.event_time_ns,
        properties=voided_properties(copy.properties),
    )


def voided_costs(
    versions: Versions, feature_index: int, slot: UsageSlot, copies: Sequence[EventRecord]
) -> Costs:
    """Return the negated costs of a slot's voided events, given the copies that void them."""
    found = []
    for copy in copies:
        charge = None if (usage := voided_usage(slot, copy)) is None else versions.charge_of(usage)
        if charge is not None and charge.feature_index == feature_index:
            account = signed(copy.account_id)
            found.append((account, charge.time_ns, -charge.cost, charge.source, charge.precedes_feature))
    return Costs._make(np.array(found, np.int64).reshape(-1, len(Costs._fields)).T)


def costs_by_account(costs: Costs, times: Mapping[int, Period]) -> Iterator[tuple[int, Costs]]:
    """Yield each account in `times` with its costs within its time range. The order is unspecified."""
    for account, own in group_costs(costs, costs.accounts):
        if (period := times.get(account & limits.ACCOUNT_ID_MAX)) is not None:
            is_within = (own.times_ns >= period.start_ns) & (own.times_ns < period.end_ns)
            yield account & limits.ACCOUNT_ID_MAX, own.where(is_within)


def group_costs(costs: Costs, keys: Ints) -> Iterator[tuple[int, Costs]]:
    """Group costs by `keys`, which has one element per event, and yield each key with its costs."""
    if (keys[1:] < keys[:-1]).any():
        order = keys.argsort(kind="stable")
        costs, keys = costs.select(order), keys[order]
    firsts = [0, *(np.flatnonzero(keys[1:] != keys[:-1]) + 1).tolist()] if len(keys) else []
    for first, end in itertools.pairwise([*firsts, len(keys)]):
        yield keys.item(first), costs.select(slice(first, end))


def sum_by_interval(costs: Costs, end_at: Callable[[int], int]) -> Iterator[tuple[int, int, int]]:
    """Yield the first event time, the last event time and the total cost of each interval with events.

    `end_at` returns the end of the interval that contains an instant.
    """
    if not len(costs.times_ns):
        return
    first_ns, last_ns = int(costs.times_ns.min()), int(costs.times_ns.max())
    if last_ns < end_at(first_ns):  # fast path: a busy account's page is usually within one interval
        yield first_ns, last_ns, _exact_sum(costs.amounts)
        return
    order = costs.times_ns.argsort()
    times_ns, amounts, first = costs.times_ns[order], costs.amounts[order], 0
    while first < len(times_ns):
        end = int(times_ns.searchsorted(end_at(times_ns.item(first))))
        yield times_ns.item(first), times_ns.item(end - 1), _exact_sum(amounts[first:end])
        first = end


def _exact_sum(amounts: Ints) -> int:
    """Sum int64 amounts exactly, even if the sum overflows 64 bits."""
    return (int((amounts >> 32).sum()) << 32) + int((amounts & 0xFFFFFFFF).sum())
