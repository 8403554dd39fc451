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

    def __init__(self, most: int = _REMEMBERED_MAX) -> None:
        self._most = most
        # By the hash of a client and a subject: the latest call's sequence number, and the log's end when
        # that call first arrived.
        self._latest: OrderedDict[int, tuple[int, int]] = OrderedDict()

    def note(self, order: CallOrder, subject: Hashable, log_end: int) -> tuple[int, int]:
        """Record a call. Return the sequence number and log end of the client's latest on that subject."""
        if not order.client:
            return order.sequence, log_end
        key = hash((order.client, subject))
        latest = self._latest.get(key)
        if latest is None or latest[0] < order.sequence:
            latest = self._latest[key] = order.sequence, log_end
            if len(self._latest) > self._most:
                self._latest.popitem(last=False)
        return latest

    def change(self, order: CallOrder, subject: Hashable, what: str, write: Callable[[], bool]) -> bool:
        """Run the idempotent function `write`, unless a later call of the same client superseded this call.

        Returns whether this attempt at the call, or an earlier attempt, changed anything.

        Raises:
            UnavailableError: with the code CHANGED, if the call is superseded. `what` names the subject in
                the message.
        """
        if self.note(order, subject, 0)[0] > order.sequence:
            raise changed(what, "was changed by a later call of this client")
        is_new, key = write(), hash((order.client, subject))
        if order.client:  # here the second number says whether any attempt changed something
            is_new |= bool(self._latest[key][1])
            self._latest[key] = order.sequence, is_new
        return is_new
