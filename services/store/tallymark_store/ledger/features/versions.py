"""The versions of a partition's features by event time: which rate and default allowance applied at an instant. Pure.

A feature is **recounted** starting at the later of two records: the record that begins rules version 12, and
the record that enables monthly usage and overage tracking for the feature. If the feature is older than that
record, the ledger holds an opening balance for it (`openings`).
"""

from __future__ import annotations

import copy
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import DefaultPlan, FeatureRecord
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.model import Draw
from tallymark_store.ledger.features.draw_tables import event_cost
from tallymark_store.ledger.updates.legacy_refunds import cost_at

ALWAYS_NS: Final = -1  # from when on a first version holds
OWN: Final = 0  # the source of a metric's own events; that of a load is its slot, plus one
BEFORE_TRACKING: Final = 2**32 - 1  # the source of events that have used grants, and are in no month

UNMEASURED: Final = (
    2**32 - 2
)  # the source of a row that stands for events from before the feature, until they are measured


class Beginning(NamedTuple):
    """The record from which on a feature is recounted."""

    offset: int
    append_ns: int
    has_opening: bool


class Rate(NamedTuple):
    """How a metric's events of some time use a feature up."""

    since_ns: int
    place: int  # of the feature; -1: they use none
    draw: Draw | None = None


class Charge(NamedTuple):
    """What a stored event costs."""

    place: int  # of the feature
    source: int
    time_ns: int  # at which the event draws
    cost: int
    precedes_feature: bool  # usage rows have such an event only once it was measured


class Usage(NamedTuple):
    """A stored event, as far as its cost depends on it."""

    metric_uid: int  # of the metric for which it counts
    source: int
    offset: int
    time_ns: int
    stored_ns: int
    value: int  # 1 for a metric without values
    properties: Mapping[str, str]


class UsageSlot(NamedTuple):
    """A slot whose events may use a recounted feature."""

    metric_uid: int  # as in `Usage`, like the next field
    source: int
    has_values: bool

    def usage_of(self, event: EventRecord, value: int) -> Usage:
        """Return an event of the slot, with some value."""
        times = event.event_time_ns, event.append_time_ns
        return Usage(
            self.metric_uid,
            self.source,
            event.offset,
            *times,
            value if self.has_values else 1,
            event.properties,
        )


def _default_plans(
    log: Sequence[tuple[int, FeatureRecord]], times: Mapping[int, int]
) -> list[tuple[int, DefaultPlan | None]]:
    """Return when the default plan changed. The first record of a change stands for all its records."""
    found: list[tuple[int, DefaultPlan | None]] = []
    plans: dict[int, DefaultPlan] = {}  # by feature; the latest record comes last
    for offset, record in log:
        plans.pop(record.uid, None)
        if record.plan is not None and not record.deleted:
            plans[record.uid] = record.plan
        newest = next(reversed(plans.values()), None)
        names = [one and (one.code, one.version) for one in (newest, found[-1][1] if found else None)]
        if names[0] != names[1]:
            found.append((times[offset], newest))
    return found


class Versions:
    """The versions at one point of the log. They never change, so a thread may use them.

    Args:
        log: each FEATURE record, with its offset.
        times: the append times of the records under rules 12, by offset.
        beginnings: by the uid of each feature that is recounted.

    Attributes:
        beginnings: by the place of each feature that is recounted, and not deleted.
        rates: by the uid of each metric that has drawn on such a feature, in the order of time.
        default_plans: each from an instant on; None: there is none.
    """

    def __init__(
        self,
        log: Sequence[tuple[int, FeatureRecord]] = (),
        times: Mapping[int, int] = {},
        beginnings: Mapping[int, Beginning] = {},
    ) -> None:
        self._log = list(log)
        self.default_plans = _default_plans(log, times)
        newest = {record.uid: record for _, record in log}
        self._places = {uid: place for place, uid in enumerate(newest)}
        self.beginnings = {
            self._places[uid]: one for uid, one in beginnings.items() if not newest[uid].deleted
        }
        self.rates: dict[int, list[Rate]] = {}
        self._records: dict[int, list[tuple[int, FeatureRecord]]] = {}  # by place, each from an instant on
        for offset, record in log:
            place = self._places[record.uid]
            if place in self.beginnings and offset <= self.beginnings[place].offset:
                self._records[place] = [(ALWAYS_NS, record)]
        later = [
            (offset, place, times[offset], record)
            for offset, record in log
            if (place := self._places[record.uid]) in self.beginnings
            and offset > self.beginnings[place].offset
        ]
        firsts = [
            (one.offset, place, ALWAYS_NS, self._records[place][0][1])
            for place, one in self.beginnings.items()
        ]
        for _, place, since_ns, record in sorted([*firsts, *later], key=lambda change: change[:2]):
            self._add_rates(place, since_ns, record)
            if record.default != self._records[place][-1][1].default:
                self._records[place].append((since_ns, record))

    def _add_rates(self, place: int, since_ns: int, record: FeatureRecord) -> None:
        draws = dict(zip(record.metrics, record.feature.draws, strict=True))
        for uid, rates in self.rates.items():
            if rates[-1].place == place and uid not in draws:
                rates.append(Rate(since_ns, -1))
        for uid, draw in draws.items():
            rates = self.rates.setdefault(uid, [Rate(ALWAYS_NS, -1)])
            if since_ns == ALWAYS_NS and len(rates) == 1 and rates[0].place < 0:
                rates[0] = Rate(ALWAYS_NS, place, draw)
            elif rates[-1][1:] != (place, draw):  # another feature's events stay with it
                rates.append(Rate(max(since_ns, self.beginnings[place].append_ns), place, draw))

    def rate_at(self, metric_uid: int, time_ns: int) -> Rate:
        """Return the rate of a metric's events of some time."""
        rates = self.rates.get(metric_uid, ())
        return next((rate for rate in reversed(rates) if rate.since_ns <= time_ns), Rate(ALWAYS_NS, -1))

    def prices(self, metric_uid: int) -> dict[str, list[str]]:
        """Return by dimension the values that have ever had a rate of their own for a metric's events."""
        found: dict[str, list[str]] = {}
        for _, record in self._log:
            for uid, draw in zip(record.metrics, record.feature.draws, strict=False):
                if uid == metric_uid and draw.by is not None:
                    found[draw.by] = sorted({*found.get(draw.by, ()), *draw.rates})
        return found

    def bounds(self, metric_uid: int) -> tuple[list[int], list[int]]:
        """Return the event times and the offsets between which `charge_of` treats a metric's events alike; ascending."""
        return sorted(rate.since_ns for rate in self.rates.get(metric_uid, ())), [
            offset for offset, _ in self._log
        ]

    def allowances(self, place: int) -> list[tuple[int, FeatureRecord]]:
        """Return the versions of a feature that have changed its default allowance, each with the instant from which on it held."""
        return self._records[place]

    def with_default(self, place: int, since_ns: int, record: FeatureRecord) -> Versions:
        """Return a copy in which a feature has existed, and has had a record's default allowance, from an instant on."""
        found, earlier = copy.copy(self), [one for one in self._records[place] if one[0] < since_ns]
        found._records = {**self._records, place: [*earlier, (since_ns, record)]}
        if since_ns < (beginning := self.beginnings[place]).append_ns and not beginning.has_opening:
            found.beginnings = {**self.beginnings, place: beginning._replace(append_ns=since_ns)}
        return found

    def allowance_at(self, place: int, time_ns: int) -> FeatureRecord:
        """Return the one of `allowances` that held at an instant."""
        records = self._records[place]
        return records[bisect_right(records, time_ns, key=lambda entry: entry[0]) - 1][1]

    def charge_of(self, usage: Usage) -> Charge | None:
        """Return what an event costs; None where it uses no feature that is recounted."""
        time_ns = max(min(usage.time_ns, usage.stored_ns), 0)
        earlier = self._by_arrival(usage, time_ns)
        if earlier is not None:
            return earlier if usage.source == OWN else None  # loads drew nothing then
        _, place, draw = self.rate_at(usage.metric_uid, time_ns)
        cost = 0 if draw is None else event_cost(draw, usage.value, usage.properties, counts=False)
        if cost <= 0:
            return None
        precedes = usage.offset < self.beginnings[place].offset
        if precedes and self.beginnings[place].has_opening:
            return None
        return Charge(place, usage.source, time_ns, min(cost, limits.VALUE_MAX), precedes)

    def _by_arrival(self, usage: Usage, time_ns: int) -> Charge | None:
        """Return the charge of an event that an opening balance has, at the rate of its arrival."""
        if not any(one.has_opening and usage.offset < one.offset for one in self.beginnings.values()):
            return None
        cost = cost_at(usage.offset, usage.metric_uid, usage.value, usage.properties, self._log, counts=False)
        beginning = None if cost is None else self.beginnings.get(self._places[cost.uid])
        if cost is None or beginning is None or usage.offset >= beginning.offset:
            return None
        place, amount = self._places[cost.uid], min(cost.amount, limits.VALUE_MAX)
        if cost.tracks_usage:
            return Charge(place, OWN, time_ns, amount, False)
        return Charge(place, BEFORE_TRACKING, usage.stored_ns, amount, False)
