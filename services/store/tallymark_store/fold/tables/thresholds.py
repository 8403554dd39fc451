"""Threshold crossings, which are detected at the exact event that causes them.

A period cell of a metric with thresholds owns a **row** that holds, for each threshold, the 128-bit total at
which it fires next. After each event, the cell's aggregate is compared with these totals. If the aggregate
reaches one of them, an alert record is written and the next total is set: the next multiple for a recurring
threshold, otherwise an unreachable number. The highest multiple reached therefore never decreases, even if
the total does.

A row has as many thresholds as the metric had when the row was created. If a threshold is added later, the
cell's next event replaces the row with a longer row. If the total is already past the new threshold, the
threshold fires once, at that event.

Aggregates are below 2^126 (fewer than 2^63 events of at most 2^63 each), so no aggregate reaches NEVER =
2^127-1. NEVER also stands for a multiple that would overflow.
"""

from tallymark_core.layouts import Alert

ALERT_BYTES = 8 * Alert.WORDS
