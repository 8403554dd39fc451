"""Metrics that are deleted and created again while their events are sent and retried.

A code that is created again is another metric: events of the old one don't count for it, and event ids are
free again. In between the code is unknown. Every gateway puts the last change into its appends. So no event
may count for a metric that was deleted before it was sent, nor be refused although the metric existed all the
time.
"""

from __future__ import annotations

import random
from typing import Any

from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.model import MetricSchema
from tallymark_runtime.cluster.records import metric_key
from tallymark_runtime.coordinator import Delete, Put

from ..world.loop import MILLISECOND, SimulationError
from .clients import Part
from .logbook import UNKNOWN_METRIC

FRACTION = 0.3  # the fraction of seeds with such metrics


class Metrics:
    """Creates metrics, and now and then one anew, for a `Simulation`."""

    def __init__(self, simulation: Any, rng: random.Random) -> None:
        self._s = simulation
        self._rng = rng
        self._schemas: dict[str, MetricSchema] = {}

    def create(self, schema: MetricSchema) -> None:
        """Create a metric, unless it exists."""
        self._schemas[schema.code] = schema
        if self.uid(schema.code) == 0:
            self._change(Put(metric_key(schema.code), encode_record(make_record(0, schema))))

    def uid(self, code: str) -> int:
        """Return the uid of the metric with a code; 0 if there is none."""
        item = self._s.etcd.state.get(metric_key(code))
        return 0 if item is None else item.create_revision

    def check(self, part: Part) -> None:
        """Check an answer against the metrics that exist now, and that existed when its chunk was first
        sent.
        """
        assert part.outcome is not None
        base, exceptions = part.outcome
        reasons = {index: reason for index, reason, _ in exceptions}
        uid_at = self._s.checkers.models[part.partition].uid_at
        for i, event in enumerate(part.events):
            before = part.uids[event.metric]
            if reasons.get(i) == UNKNOWN_METRIC and before and before == self.uid(event.metric):
                raise SimulationError(f"LOG-1: {part} was told that there is no {event.metric}; there was")
            if i not in reasons and uid_at[base + i] < before:
                raise SimulationError(
                    f"FOLD-1: {part} is counted under {event.metric} of uid {uid_at[base + i]}, which was "
                    "deleted "
                    f"before it was sent, and not under {before}"
                )

    def plan(self, end_ns: int, *, is_wanted: bool | None) -> None:
        """Draw the times at which metrics are created anew."""
        if self._rng.random() < FRACTION if is_wanted is None else is_wanted:
            for _ in range(self._rng.randint(1, 4)):
                self._s.world.at(self._rng.randint(end_ns // 5, end_ns), self._renew)

    def _change(self, operation: Put | Delete) -> None:
        self._s.metrics_revision = self._s.etcd.txn([], [operation], []).revision

    def _renew(self) -> None:
        code = self._rng.choice(sorted(self._schemas))
        if self._s.etcd.is_away or self.uid(code) == 0:
            self._s.world.after(100 * MILLISECOND, self._renew)
            return
        self._change(Delete(metric_key(code)))
        self._s.trace("clients", "%s is deleted", code)
        if self._rng.random() < 0.5:
            self._create_again(code)
        else:
            self._s.world.after(self._rng.randint(1, 400) * MILLISECOND, self._create_again, code)

    def _create_again(self, code: str) -> None:
        if self._s.etcd.is_away:
            self._s.world.after(100 * MILLISECOND, self._create_again, code)
            return
        self.create(self._schemas[code])
        self._s.trace("clients", "%s is created again", code)
