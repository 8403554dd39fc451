"""The moments at which a grant's recount may end, and the model of an account that waits for it.

A grant applies to the usage that precedes it in its record. That recount may read raw events, so it ends in
the background, and the stored events don't show when. An account's alerts have to equal those of the model
for one of the possible moments.
"""

from __future__ import annotations

import itertools
from collections import Counter

from services.store.tests import plans_model as model

from tallymark import StoredEvent
from tallymark_protocol.definitions.features import grants_metric

# The steps after which a recount is still due. Step 2n applies event n, and step 2n + 1 lets the time pass
# until the next event.
Delay = frozenset[int]
NO_DELAY = Delay()


def possible_delays(events: list[StoredEvent], feature: str) -> set[Delay]:
    """Return the delays that an account's recounts may have had. Most accounts have only NO_DELAY."""
    choices, used_ns = [], 0
    for index, event in enumerate(events):
        if event.metric_code != grants_metric(feature):
            used_ns = event.stored_at_ns
        elif event.stored_at_ns == used_ns:
            choices.append([range(2 * index - 1, end) for end in range(2 * index - 1, 2 * len(events))])
    return {Delay(itertools.chain(*one)) for one in itertools.product(*choices)}


class DelayedAccount(model.RecountedAccount):
    """During a delay, the usage of the delay's first instant counts as if it were older."""

    _unmeasured: Counter[tuple[int, int]] | None = None

    def delay(self, now_ns: int, is_delayed: bool) -> None:
        """Begin, continue or end a delay."""
        if is_delayed and self._unmeasured is None:
            self._unmeasured = Counter(one for one in self.events if one[0] == now_ns)
        elif not is_delayed and self._unmeasured is not None:
            self.pass_time(now_ns)
            self._unmeasured = None
            self._recount_at(now_ns)

    def recount(self) -> None:
        events = self.events
        older = Counter(events) & (self._unmeasured or Counter())
        self.events = [
            *(Counter(events) - older).elements(),
            *((ns - 1, cost) for ns, cost in older.elements()),
        ]
        super().recount()
        self.events = events

    def use(self, now_ns: int, time_ns: int, cost: int) -> None:
        """Draw a cost. During a delay, its alerts come with the next event or with the recount."""
        if self._unmeasured is None:
            super().use(now_ns, time_ns, cost)
            return
        self._check_earlier_draws(now_ns)
        self.events.append((time_ns, cost))
        self.recount()

    def grant(self, now_ns: int, name: str, grant: model.Grant) -> None:
        self._check_earlier_draws(now_ns)
        super().grant(now_ns, name, grant)

    def change(self, now_ns: int, name: str, amount: int) -> None:
        self._check_earlier_draws(now_ns)
        super().change(now_ns, name, amount)

    def _check_earlier_draws(self, now_ns: int) -> None:
        if self._unmeasured is not None:
            self.pass_time(now_ns)
            self._review(now_ns)
