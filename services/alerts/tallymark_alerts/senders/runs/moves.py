"""Detects accounts whose usage may have shifted from one hour to another while their sum stayed the same.

Pure. Only an hour-by-hour comparison finds such a shift, and it is slow for many accounts. Accounts are
therefore compared only after something that can shift usage: negative events, voided events, corrections, and
changes to the metric's loads.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import NamedTuple

from tallymark_alerts.senders.metrics import Corrections
from tallymark_alerts.senders.ports import Used


class _Seen(NamedTuple):
    """What an account had when it was scanned; each move changes one of these."""

    events: int
    voided: int


class _Span:
    """What is known of one of the spans that each run scans."""

    def __init__(self) -> None:
        # The metric's revision and the steps of its corrections, as of which accounts were compared.
        self.as_of = (0, 0)
        self.left: AbstractSet[int] = frozenset()  # accounts that weren't
        self.compared: dict[int, _Seen] = {}  # accounts that have events below 0, or voided ones
        self.seen: dict[int, _Seen] = {}  # accounts that this run has compared


class Moves:
    """Says which accounts a run compares by hours."""

    def __init__(self) -> None:
        self._spans = {is_day: _Span() for is_day in (False, True)}

    def may_hide(
        self, corrections: Corrections, account_id: int, used: Used, voided: int, *, is_day: bool
    ) -> bool:
        """Return whether an account's hours may differ below equal sums."""
        span = self._spans[is_day]
        if used.has_negative or voided:
            seen = span.seen[account_id] = _Seen(used.events, voided)
            if span.compared.get(account_id) != seen:
                return True
        return span.as_of != (corrections.revision, corrections.steps) or account_id in span.left

    def compared(
        self, corrections: Corrections, done: AbstractSet[int], left: AbstractSet[int], *, is_day: bool
    ) -> None:
        """Note which accounts a run has compared, and which it has left."""
        span = self._spans[is_day]
        span.as_of, span.left = (corrections.revision, corrections.steps), left
        span.compared.update((one, span.seen[one]) for one in done if one in span.seen)
