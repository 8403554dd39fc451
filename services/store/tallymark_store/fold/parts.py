"""Which parts count for a metric, in which ranges of event time. Pure.

The coordinator says which parts count. A leader that writes this into a partition adds from when on: a part that begins to count,
or ends, does so from the first billing period on that isn't sealed yet. So the totals of sealed periods stay as they are.
"""

from __future__ import annotations

import zlib

import msgspec

from tallymark_protocol.schema import Part
from tallymark_protocol.zones import TIME_END_NS


def counts_at(part: Part, time_ns: int) -> bool:
    """Return whether a part's events of some time count."""
    return any(start <= time_ns < end for start, end in zip(part.spans[::2], part.spans[1::2], strict=True))


def switched(known: list[Part], counting: list[Part], open_ns: int) -> list[Part]:
    """Return the parts of a metric's next version.

    Args:
        known: those of the version before, with their ranges.
        counting: the parts that count from now on.
        open_ns: where the first billing period begins that isn't sealed.
    """
    found = {part.uid: _ended(part, open_ns) for part in known}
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
    return [found[uid] for uid in sorted(found) if found[uid].spans]


def _ended(part: Part, open_ns: int) -> Part:
    """Return a part that counts in no period from `open_ns` on."""
    spans: list[int] = []
    for start, end in zip(part.spans[::2], part.spans[1::2], strict=True):
        if start < open_ns:
            spans += [start, min(end, open_ns)]
    return msgspec.structs.replace(part, spans=spans)


def counting(parts: list[Part]) -> int:
    """Return a number above 0 that stands for the loads among a metric's parts that count from now on."""
    uids = sorted(part.uid for part in parts if part.spans[-1:] == [TIME_END_NS] and not part.subtracts)
    return 1 + zlib.crc32(b"".join(uid.to_bytes(8, "little") for uid in uids))
