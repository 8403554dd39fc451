"""Limits the requests in progress and their size, for all callers together and for each caller.

A caller may use a fraction of what the other callers leave. So one caller never takes everything, and callers
that fill their quotas one after another each leave a rest. This is the "dynamic threshold" of Choudhury and
Hahne (1998), by which network switches divide their buffers.
"""

from __future__ import annotations

from typing import Final

from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.admission.callers import CallerId, CallerKind

FRACTIONS: Final = {
    CallerKind.NODE: 1.0,
    CallerKind.OPEN: 1.0,
    CallerKind.KEY: 3 / 4,
    CallerKind.TOKEN: 1 / 64,
    CallerKind.ANONYMOUS: 1 / 8,
}
_NOTHING: Final = (0, 0)


class Quota:
    """Counts requests from `take` to `release`.

    Args:
        subject: names the requests in errors, in the plural.
        count_max: of all callers' requests.
        size_max: of all callers' requests, in a unit that the user chooses.

    Attributes:
        count: of the requests in progress.
        size: of the requests in progress.
    """

    def __init__(self, subject: str, *, count_max: int, size_max: int) -> None:
        self.count = 0
        self.size = 0
        self._subject = subject
        self._count_max = count_max
        self._size_max = size_max
        # Up to these totals, no caller can exceed its fraction.
        self._count_safe, self._size_safe = (
            int(most * min(FRACTIONS.values())) for most in (count_max, size_max)
        )
        self._used: dict[CallerId, tuple[int, int]] = {}  # count and size, of callers with a request

    def take(self, caller: CallerId, size: int, count: int = 1) -> None:
        """Count requests of a total size. Raises BackpressureError if they exceed a limit."""
        own_count, own_size = self._used.get(caller, _NOTHING)
        total_count, total_size = self.count + count, self.size + size
        if total_count > self._count_safe or total_size > self._size_safe:
            self.check(caller, size, count)
        self._used[caller] = own_count + count, own_size + size
        self.count, self.size = total_count, total_size

    def check(self, caller: CallerId, size: int, count: int = 1) -> None:
        """Raise as `take` would."""
        own_count, own_size = self._used.get(caller, _NOTHING)
        count_left = self._count_max - self.count + own_count  # by the other callers
        size_left = self._size_max - self.size + own_size
        count, size = own_count + count, own_size + size
        if count > count_left or size > size_left:
            raise BackpressureError(f"the server has too many {self._subject}, or they are too large")
        if count > 1:  # a caller's only request may be larger than its fraction
            fraction = FRACTIONS[caller.kind]
            if count > fraction * count_left or size > fraction * size_left:
                raise BackpressureError(f"this caller has too many {self._subject}, or they are too large")

    def release(self, caller: CallerId, size: int, count: int = 1) -> None:
        """Stop counting requests that `take` has counted."""
        own_count, own_size = self._used.pop(caller)
        if own_count > count:
            self._used[caller] = own_count - count, own_size - size
        self.count -= count
        self.size -= size
