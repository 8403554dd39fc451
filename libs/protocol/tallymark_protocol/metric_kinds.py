"""The kinds of internal metrics, which Tallymark keeps for its own records.

The prefix of a metric's code gives its kind. Pure.
"""

from __future__ import annotations

import enum
from typing import Final

INTERNAL_PREFIX: Final = "tallymark."
# No stored metric: the code and the uid under which the adjustments of plans and seats are listed and
# settled.
PLANS_CODE: Final = "tallymark.plans"
PLANS_UID: Final = 0
UNRATED_CODE: Final = "tallymark.unrated"  # counts the usage of model calls that had no rate


class MetricKind(enum.Enum):
    """What a metric holds. Each value is the prefix of the kind's codes."""

    USAGE = ""  # events that users send
    GRANTS = "tallymark.grants."  # a feature's grants
    OVERAGE = "tallymark.overage."  # a feature's overage
    ALERTS = "tallymark.alerts."  # a feature's alerts
    # the events of a load, or voided events, which another metric's totals add or subtract
    PART = "tallymark.part."
    SENT = "tallymark.sent."  # what a sender has reported
    # no stored metric: the name under which a sender reports a metric's adjustments
    ADJUSTMENTS = "tallymark.adjustments."
    RESERVED = INTERNAL_PREFIX  # any other code with the reserved prefix

    def code(self, name: str) -> str:
        """Return the code of this kind's metric for a feature, a sender or a metric."""
        return self.value + name

    def name_in(self, code: str) -> str:
        """Return the feature, sender or metric that a code of this kind names; any other code as it is."""
        return code.removeprefix(self.value)


AUDIT_CODE: Final = MetricKind.PART.code("audit")  # a part of no metric: no total or list of events has it
OF_FEATURES: Final = frozenset({MetricKind.GRANTS, MetricKind.OVERAGE, MetricKind.ALERTS})
_BY_PREFIX: Final = {kind.value: kind for kind in MetricKind if kind.value}


def is_internal(code: str) -> bool:
    """Return whether a code is reserved for Tallymark's own records."""
    return code.startswith(INTERNAL_PREFIX)


def kind_of(code: str) -> MetricKind:
    """Return the kind of the metric with a code."""
    if not code.startswith(INTERNAL_PREFIX):
        return MetricKind.USAGE
    return _BY_PREFIX.get(code[: code.find(".", len(INTERNAL_PREFIX)) + 1], MetricKind.RESERVED)
