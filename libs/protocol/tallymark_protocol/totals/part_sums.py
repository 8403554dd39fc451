"""Computes the total of a metric with parts, from a response that has one row per part.

The store adds up parts in the same way (`tallymark_store.queries.totals_with_parts`). A voided event may have
been the minimum, the maximum or the latest value, so a total with subtracted events reports none of the
three.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.quotients import NOTHING_HELD, held_of
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.messages import Row, Stats


def sum_of_parts(rows: Sequence[Row], ordered: tuple[int, int] | None) -> Stats | None:
    """Return the sum of an account's rows, whose voided ones are subtracted; None if there is no row.

    Args:
        rows: of one bucket. Rows of several groups may be among them, but no sets of several groups, which
            overlap.
        ordered: orders events by time, as in `TotalsResult`.

    Raises:
        RemoteProtocolError: several rows have sets.
    """
    found = [row for row in rows if row.stats.has_usage] or rows[:1]
    if not found:
        return None
    if any(row.stats.unique is not None for row in found):
        if len(found) > 1:
            raise RemoteProtocolError("an answer has several sets in one total")
        return found[0].stats
    count, total, flags, held = 0, 0, 0, NOTHING_HELD
    for row in found:
        sign = -1 if row.subtracts else 1
        count += sign * row.stats.count
        total += sign * int128.from_bytes(row.stats.sum)
        if row.stats.held:
            held = held.plus(held_of(row.stats.held), sign)
        if not row.subtracts:
            flags |= row.stats.alert_flags
    # An older store that knows no parts sends one total, from which it may have subtracted something itself.
    if any(row.stats.has_usage and (row.subtracts or row.stats.last_event_at is None) for row in found):
        return Stats(count, int128.to_bytes(total), alert_flags=flags, held=held.text)
    last = max((row.stats for row in found), key=lambda stats: _sort_key(stats, ordered))
    return Stats(
        count=count,
        sum=int128.to_bytes(total),
        min=min((row.stats.min for row in found if row.stats.min is not None), default=None),
        max=max((row.stats.max for row in found if row.stats.max is not None), default=None),
        last_value=last.last_value,
        last_event_at=last.last_event_at,
        last_offset=last.last_offset,
        alert_flags=flags,
    )


def _sort_key(stats: Stats, ordered: tuple[int, int] | None) -> tuple[int, ...]:
    """Return the ascending sort key of a row's latest event, whose time is the order time already."""
    time, offset = stats.last_event_at or 0, stats.last_offset
    if ordered is None:
        return time, offset
    ordered_from, since = ordered
    return (time, 1, time, offset) if offset >= ordered_from else (min(time, since), 0, time, offset)
