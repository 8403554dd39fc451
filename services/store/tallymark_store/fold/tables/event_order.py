"""Orders two events by time, for LATEST, `last_event_at` and the operations of COUNT_UNIQUE.

An event can't have happened after it was stored. Cells, sets and scans therefore keep the event's **order
time** with its offset: the earlier of event time and append time. Periods, days and ranges still use the
event time.

Below `ordered_from`, the first offset under version 2 of the log's rules (`rules`), the order time is the
event time, however wrong the host's clock was. `ordered_since` is the append time of the record that raised
the version; no earlier event has a later append time. Two events are ordered as follows:

    both below `ordered_from`, or neither    by order time, then by offset
    only one below it                        by order time, then by offset, but the order time of the event
                                             with the lower offset is capped at `ordered_since`

An event that the server timestamps after that record is therefore later than every event before the record,
and an old event from a host with a fast clock doesn't remain the latest. The order is total (by capped order
time, then side of `ordered_from`, order time and offset), so cells and scans can be merged in any sequence.
"""

from __future__ import annotations


def is_later(
    time: int, offset: int, other_time: int, other_offset: int, ordered_from: int, ordered_since: int
) -> bool:
    """Return whether an event is later than another one. Both times are order times."""
    if offset < ordered_from <= other_offset:
        time = min(time, ordered_since)
    elif other_offset < ordered_from <= offset:
        other_time = min(other_time, ordered_since)
    return time > other_time or (time == other_time and offset > other_offset)
