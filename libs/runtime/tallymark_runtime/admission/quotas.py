"""Limits the requests in progress and their size, for all callers together and for each caller.

A caller may use a fraction of what the other callers leave. So one caller never takes everything, and callers that fill their
quotas one after another each leave a rest. This is the "dynamic threshold" of Choudhury and Hahne (1998), by which network
switches divide their buffers.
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
        self._used: dict[CallerId, tuple[int, int]] = {}  # count and size, of callers with a request

    def check(self, caller: CallerId, size: int) -> tuple[int, int]:
        """Return a caller's count and size with one more request. Raises BackpressureError if that is too much."""
        own_count, own_size = self._used.get(caller, _NOTHING)
        count_left = self._count_max - self.count + own_count  # by the other callers
        size_left = self._size_max - self.size + own_size
        count, size = own_count + 1, own_size + size
        if count > count_left or size > size_left:
            raise BackpressureError(f"the server has too many {self._subject}, or they are too large")
        if own_count:  # a caller's only request may be larger than its fraction
            fraction = FRACTIONS[caller.kind]
            if count > fraction * count_left or size > fraction * size_left:
                raise BackpressureError(f"this caller has too many {self._subject}, or they are too large")
        return count, size

    def take(self, caller: CallerId, size: int) -> None:
        """Count a request. Raises as `check` does."""
        self._used[caller] = self.check(caller, size)
        self.count += 1
        self.size += size

    def release(self, caller: CallerId, size: int) -> None:
        """Stop counting a request that `take` has counted."""
        own_count, own_size = self._used.pop(caller)
        if own_count > 1:
            self._used[caller] = own_count - 1, own_size - size
        self.count -= 1
        self.size -= size
