"""Computes what raw events have cost of a feature, as columns. `Versions.charge_of` runs once for each kind of event. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_protocol import limits
from tallymark_protocol.definitions.voids import voided_place, voided_properties
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.corrections.plans import Standing
from tallymark_store.fold.cells import signed
from tallymark_store.fold.correction_steps import Ints, SealedValue
from tallymark_store.fold.corrections import are_among
from tallymark_store.ledger.versions import BEFORE_BOOKS, Usage, UsageSlot, Versions
from tallymark_store.queries.scan.value_pages import Values


class Costs(NamedTuple):
    """What some events have cost. The last three columns are as in `Charge`."""

    accounts: Ints  # as signed words
    times_ns: Ints  # at which the events draw
    amounts: Ints
    sources: Ints
    precedes_feature: Ints

    def only(self, chosen: npt.NDArray[np.bool_] | Ints | slice) -> Costs:
        """Return some of the events."""
        return Costs._make(column[chosen] for column in self)

    def total(self, first: int, end: int) -> int:
        """Return the sum of a range of amounts, which may need more than 64 bits."""
        amounts = self.amounts[first:end]
        return (int((amounts >> 32).sum()) << 32) + int((amounts & 0xFFFFFFFF).sum())


def as_counted(events: Values, standing: Standing) -> Values:
    """Return the events that count by all corrections, with the values by which they count."""
    values, counts = events.values.copy(), ~are_among(events.offsets, standing.skipped)
    if standing.values and not counts.all():
        sealed = np.array(sorted(standing.values, key=lambda row: row[SealedValue.OFFSET]), np.int64)
        offsets = sealed[:, SealedValue.OFFSET]
        has_value = ~counts & are_among(events.offsets, offsets)
        values[has_value] = sealed[offsets.searchsorted(events.offsets[has_value]), SealedValue.VALUE]
        counts |= has_value
    offsets, stored_ns, accounts, _, times_ns, sets, properties = events
    return Values(
        offsets[counts],
        stored_ns[counts],
        accounts[counts],
        values[counts],
        times_ns[counts],
        sets[counts],
        properties,
    )


def costs_of(versions: Versions, place: int, slot: UsageSlot, events: Values) -> Costs:
    """Return the costs of those of a slot's events that have used a feature."""
    times_ns = np.minimum(events.times_ns, events.stored_ns).clip(0)
    instants, offsets = (np.array(one, np.int64) for one in versions.bounds(slot.metric_uid))
    keys = events.sets * (len(instants) + 1) + instants.searchsorted(times_ns, side="right")
    keys = keys * (len(offsets) + 1) + offsets.searchsorted(events.offsets, side="right")
    _, firsts, kinds = np.unique(keys, return_index=True, return_inverse=True)
    charges = np.zeros((len(firsts), 3), np.int64)  # by kind: the rate, and the last two fields of `Costs`
    for kind, first in enumerate(firsts.tolist()):
        when = events.offsets.item(first), events.times_ns.item(first), events.stored_ns.item(first)
        unit = Usage(slot.metric_uid, slot.source, *when, 1, events.properties[events.sets.item(first)])
        if (charge := versions.charge_of(unit)) is not None and charge.place == place:
            charges[kind] = charge.cost, charge.source, charge.precedes_feature
    rates, sources, precedes = charges[kinds].T
    values = events.values.clip(0) if slot.has_values else np.ones_like(rates)
    amounts = np.where(values > limits.VALUE_MAX // rates.clip(1), limits.VALUE_MAX, values * rates)
    times_ns = np.where(sources == BEFORE_BOOKS, events.stored_ns, times_ns)
    return Costs(events.accounts, times_ns, amounts, sources, precedes).only(amounts > 0)


def voided_costs(versions: Versions, place: int, slot: UsageSlot, copies: Sequence[EventRecord]) -> Costs:
    """Return the opposites of the costs of a slot's voided events, given the copies that void them."""
    found = []
    for copy in copies:
        if isinstance(copy.value, int) and (voided := voided_place(copy.properties)) is not None:
            usage = slot.usage_of(copy, copy.value)._replace(
                offset=voided.offset,
                stored_ns=voided.stored_ns if voided.stored_ns >= 0 else copy.event_time_ns,
                properties=voided_properties(copy.properties),
            )
            if (charge := versions.charge_of(usage)) is not None and charge.place == place:
                found.append(
                    (
                        signed(copy.account_id),
                        charge.time_ns,
                        -charge.cost,
                        charge.source,
                        charge.precedes_feature,
                    )
                )
    return Costs._make(np.array(found, np.int64).reshape(-1, len(Costs._fields)).T)


def by_account(costs: Costs, times: Mapping[int, Period]) -> Iterator[tuple[int, Costs]]:
    """Yield some accounts with their costs within a range, in the order of time."""
    costs = costs.only(np.lexsort((costs.times_ns, costs.accounts)))
    accounts, firsts, counts = np.unique(costs.accounts, return_index=True, return_counts=True)
    for account, first, count in zip(
        accounts.view(np.uint64).tolist(), firsts.tolist(), counts.tolist(), strict=True
    ):
        if account in times:
            bounds = [times[account].start_ns, times[account].end_ns]
            start, end = (costs.times_ns[first : first + count].searchsorted(bounds) + first).tolist()
            yield account, costs.only(slice(start, end))
