"""Remembers the takes and reservations that a leader refused because too little was left, to explain why a customer was refused.

Refusals are kept only in the leader's memory, within a fixed size: the last few per account and feature, and their count, for the
most recently refused accounts. An account that is refused repeatedly uses no more memory than any other.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.messages import RefusalRow, RefusalsResult

_ROW: Final = struct.Struct("<4q?q")  # the numbers of a `RefusalRow`


class _Refused(NamedTuple):
    """The refusals of an account and a feature."""

    number: int
    since_ns: int
    rows: bytes  # the newest first
    caps: tuple[str, ...]  # by row


class Refusals:
    """The refusals of one leadership, which began at `since_ns`."""

    def __init__(self, since_ns: int = 0) -> None:
        self._since_ns = since_ns  # accounts that aren't here have had no refusal after this instant
        self._known: OrderedDict[tuple[int, int], _Refused] = (
            OrderedDict()
        )  # by account and feature; the longest unrefused first

    def note(self, account: int, place: int, row: RefusalRow) -> None:
        """Remember a refusal; `place` is that of its feature."""
        number, since_ns, rows, caps = self._known.pop((account, place), (0, self._since_ns, b"", ()))
        newest = _ROW.pack(
            row.time_ns,
            min(row.amount, limits.VALUE_MAX),
            row.left,
            row.over,
            row.is_reservation,
            -1 if row.cap_left is None else row.cap_left,
        )
        self._known[account, place] = _Refused(
            number + 1,
            since_ns,
            (newest + rows)[: limits.REFUSALS_MAX * _ROW.size],
            (row.cap, *caps)[: limits.REFUSALS_MAX],
        )
        if len(self._known) > limits.REFUSED_ACCOUNTS_MAX:
            _, dropped = self._known.popitem(last=False)
            self._since_ns = max(self._since_ns, _ROW.unpack_from(dropped.rows)[0])

    def of(self, account: int, place: int, feature: str) -> RefusalsResult:
        """Return an account's refusals of a feature."""
        number, since_ns, rows, caps = self._known.get((account, place), (0, self._since_ns, b"", ()))
        return RefusalsResult(
            feature,
            number,
            since_ns,
            [
                RefusalRow(*(*row, cap, None if left < 0 else left))
                for (*row, left), cap in zip(_ROW.iter_unpack(rows), caps, strict=True)
            ],
        )
