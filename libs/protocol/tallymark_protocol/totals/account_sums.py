"""Adds up the totals of several accounts."""

from __future__ import annotations

import msgspec

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.quotients import held_of
from tallymark_protocol.messages import Row, Stats


def add_rows(one: Row, other: Row) -> Row:
    """Return the sum of two rows that have the totals of different accounts in one bucket and group."""
    has_accounts = one.accounts >= 0 and other.accounts >= 0
    return msgspec.structs.replace(
        one,
        stats=_add_stats(one.stats, other.stats),
        total=_add_wide(one.total, other.total),
        accounts=one.accounts + other.accounts if has_accounts else -1,
    )


def _add_stats(one: Stats, other: Stats) -> Stats:
    count, total = one.count + other.count, _add_wide(one.sum, other.sum)
    if one.held or other.held:
        return Stats(count, total, held=held_of(one.held).plus(held_of(other.held)).text)
    if any(stats.count and stats.last_event_at is None and stats.unique is None for stats in (one, other)):
        # Something was subtracted: the smallest, largest and last event aren't known.
        return Stats(count, total)
    return Stats(
        count=count,
        sum=total,
        min=min((v for v in (one.min, other.min) if v is not None), default=None),
        max=max((v for v in (one.max, other.max) if v is not None), default=None),
        last_event_at=max(
            (t for t in (one.last_event_at, other.last_event_at) if t is not None), default=None
        ),
        unique=None if one.unique is None or other.unique is None else one.unique + other.unique,
    )


def _add_wide(one: bytes, other: bytes) -> bytes:
    return int128.to_bytes(int128.from_bytes(one) + int128.from_bytes(other))
