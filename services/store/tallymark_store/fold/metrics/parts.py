"""Determines which parts count for a metric, and in which ranges of event time. Pure.

The coordinator records which parts count. When a leader writes that to a partition, it adds the effective
time: a part starts or stops counting at the first billing period that isn't sealed yet. The totals of sealed
periods therefore never change.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from itertools import accumulate

import msgspec

from tallymark_protocol.definitions.metrics import Part
from tallymark_protocol.periods.zones import TIME_END_NS


def counts_at(part: Part, time_ns: int) -> bool:
    """Return whether a part's events with this event time count."""
    return any(start <= time_ns < end for start, end in zip(part.spans[::2], part.spans[1::2], strict=True))


def next_version_parts(
    known: list[Part], counting: list[Part], open_ns: int, sealing_ns: int | None = None
) -> list[Part]:
    """Return the parts of a metric's next version.

    Args:
        known: the parts of the previous version, with the time ranges in which they count.
        counting: the parts that count from now on.
        open_ns: the start of the first billing period that isn't sealed.
        sealing_ns: the time that decides which periods are sealed, if accounts have billing days; else None.
    """
    found = {part.uid: _truncate_part(part, open_ns) for part in known}
    before = {part.uid: part for part in known}
    for part in counting:
        old = before.get(part.uid)
        if old is not None and old.spans[-1:] == [TIME_END_NS]:
            spans = old.spans
        else:
            ended = [] if old is None else old.spans
            has_gap = not ended or ended[-1] < open_ns
            spans = [*ended, open_ns, TIME_END_NS] if has_gap else [*ended[:-1], TIME_END_NS]
        found[part.uid] = msgspec.structs.replace(part, spans=spans)
    counts = {part.uid for part in counting}
    parts = [
        _with_updated_switches(found[uid], before.get(uid), uid in counts, sealing_ns)
        for uid in sorted(found)
    ]
    return [part for part in parts if part.spans or part.switches]


def _with_updated_switches(part: Part, old: Part | None, counts: bool, sealing_ns: int | None) -> Part:
    """Return the part with updated `switches`: the times at which it alternately starts and stops counting.

    A switch is the time that decided which periods were sealed, or `~bound` if all accounts switch at
    `bound`.
    """
    switches = [] if old is None else old.switches or [~bound for bound in old.spans if bound < TIME_END_NS]
    if sealing_ns is None:
        switches = []
    elif counts != (len(switches) % 2 == 1):
        switches = [*switches, sealing_ns]
    return msgspec.structs.replace(part, switches=switches if any(one >= 0 for one in switches) else [])


def for_account(part: Part, open_since: Callable[[int], int]) -> Part:
    """Return a part with the time ranges in which it counts for one account.

    `open_since` maps a sealing time to the start of the account's first period that was unsealed then.
    """
    if not part.switches:
        return part
    bounds = list(accumulate((~one if one < 0 else open_since(one) for one in part.switches), max))
    spans: list[int] = []
    for start, end in zip(bounds[::2], [*bounds[1::2], TIME_END_NS], strict=False):
        if start < end:
            spans = [*spans[:-1], end] if spans[-1:] == [start] else [*spans, start, end]
    return msgspec.structs.replace(part, spans=spans)


def _truncate_part(part: Part, open_ns: int) -> Part:
    """Return the part with its time ranges cut off at `open_ns`."""
    spans: list[int] = []
    for start, end in zip(part.spans[::2], part.spans[1::2], strict=True):
        if start < open_ns:
            spans += [start, min(end, open_ns)]
    return msgspec.structs.replace(part, spans=spans)


def loads_checksum(parts: list[Part]) -> int:
    """Return a positive checksum of the uids of a metric's currently applied loads."""
    uids = sorted(part.uid for part in parts if part.spans[-1:] == [TIME_END_NS] and not part.subtracts)
    return 1 + zlib.crc32(b"".join(uid.to_bytes(8, "little") for uid in uids))
