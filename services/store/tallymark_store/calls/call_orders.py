"""Remembers each client's latest call about a subject, so that a delayed retry can't undo a later call."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final

from tallymark_protocol.messages import CallOrder
from tallymark_runtime.cluster.late_changes import changed

_REMEMBERED_MAX: Final = 16_384


class LatestCalls:
    """A bounded table of the latest calls that this store has seen."""

    def __init__(self, size_max: int = _REMEMBERED_MAX) -> None:
        self._size_max = size_max
        # By the hash of a client and a subject: the latest call's sequence number, and the log's end when
        # that call first arrived.
        self._latest: OrderedDict[int, tuple[int, int]] = OrderedDict()

    def record_call(self, order: CallOrder, subject: Hashable, log_end: int) -> tuple[int, int]:
        """Record a call. Return the `_latest` entry of the client's latest call about the same subject."""
        if not order.client:
            return order.sequence, log_end
        key = hash((order.client, subject))
        latest = self._latest.get(key)
        if latest is None or latest[0] < order.sequence:
            latest = self._latest[key] = order.sequence, log_end
            if len(self._latest) > self._size_max:
                self._latest.popitem(last=False)
        return latest

    def write_unless_superseded(
        self, order: CallOrder, subject: Hashable, label: str, write: Callable[[], bool]
    ) -> bool:
        """Run the idempotent function `write`, unless a later call of the same client superseded this call.

        Returns whether this attempt at the call, or an earlier attempt, changed anything.

        Raises:
            UnavailableError: with the code CHANGED, if the call is superseded. The message names the subject
                by `label`.
        """
        if self.record_call(order, subject, 0)[0] > order.sequence:
            raise changed(label, "was changed by a later call of this client")
        is_new, key = write(), hash((order.client, subject))
        if order.client:  # for `write_unless_superseded`, the entry's second number is `is_new`
            is_new |= bool(self._latest[key][1])
            self._latest[key] = order.sequence, is_new
        return is_new
