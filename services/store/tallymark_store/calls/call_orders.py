"""Remembers each client's latest call about a subject, so that a delayed retry can't undo a later call."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from tallymark_protocol.messages import CallOrder

_REMEMBERED_MAX: Final = 16_384


class LatestCalls:
    """The latest calls that one store has seen."""

    def __init__(self) -> None:
        # By the hash of a client and a subject: the sequence of its latest call, and the log's end when that call came.
        self._latest: OrderedDict[int, tuple[int, int]] = OrderedDict()

    def note(self, order: CallOrder, subject: Hashable, log_end: int) -> tuple[int, int]:
        """Remember a call, and return what is known of its client's latest call about the same subject."""
        if not order.client:
            return order.sequence, log_end
        key = hash((order.client, subject))
        latest = self._latest.get(key)
        if latest is None or latest[0] < order.sequence:
            latest = self._latest[key] = order.sequence, log_end
            if len(self._latest) > _REMEMBERED_MAX:
                self._latest.popitem(last=False)
        return latest
