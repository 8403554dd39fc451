"""Remembers each client's latest call about a subject, so that a delayed retry can't undo a later call."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final

from tallymark_protocol.messages import CallOrder
from tallymark_runtime.cluster.late_changes import changed

_REMEMBERED_MAX: Final = 16_384


class LatestCalls:
    """The latest calls that one store has seen, up to a number."""

    def __init__(self, most: int = _REMEMBERED_MAX) -> None:
        self._most = most
        # By the hash of a client and a subject: the sequence of its latest call, and the log's end when that
        # call came.
        self._latest: OrderedDict[int, tuple[int, int]] = OrderedDict()

    def note(self, order: CallOrder, subject: Hashable, log_end: int) -> tuple[int, int]:
        """Remember a call, and return what is known of its client's latest call about the same subject."""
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
        """Make an idempotent change.

        Return whether this attempt at the call, or an earlier one, has changed something.

        Raises:
            UnavailableError: with the code CHANGED, a later call of the client has changed the subject, which
                `what` names.
        """
        if self.note(order, subject, 0)[0] > order.sequence:
            raise changed(what, "was changed by a later call of this client")
        is_new, key = write(), hash((order.client, subject))
        if order.client:  # the second number says whether an attempt has changed something
            is_new |= bool(self._latest[key][1])
            self._latest[key] = order.sequence, is_new
        return is_new
