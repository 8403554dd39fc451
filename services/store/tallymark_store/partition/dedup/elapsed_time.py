"""A lower bound on the real time since a record was appended, even if log time has jumped ahead.

Log time jumps when a store starts with a clock that is ahead, and the log of an idle partition looks the
same. Each step in log time between two records therefore counts as at most `STEP_NS_MAX`. With this measure,
a partition remembers chunks for at least the required time. A partition with few records remembers them
longer, which costs little there.
"""

from __future__ import annotations

from collections import deque

STEP_NS_MAX = 10 * 10**9


class ElapsedTime:
    """A lower bound on elapsed time, computed from the append times of a partition's records."""

    def __init__(self) -> None:
        self.total_ns = 0  # the lower bound on the time since the first record
        self._last_ns = 0  # append time of the last record
        # (append time, `total_ns` at that time) of the first record, and of each record after a step above
        # STEP_NS_MAX. Both values ascend.
        self._jumps: deque[tuple[int, int]] = deque()

    def advance_to(self, append_ns: int) -> None:
        """Advance the elapsed time to the append time of the log's next record."""
        step = append_ns - self._last_ns
        if not self._jumps:
            self._jumps.append((append_ns, 0))
        elif step > STEP_NS_MAX:
            self.total_ns += STEP_NS_MAX
            self._jumps.append((append_ns, self.total_ns))
        else:
            self.total_ns += step
        self._last_ns = append_ns

    def log_time_ago(self, span_ns: int) -> int:
        """Return the latest log time that is certainly at least `span_ns` old, or 0.

        Older jumps are forgotten, so later calls must not ask about an earlier point in time.
        """
        then = self.total_ns - span_ns
        while len(self._jumps) > 1 and self._jumps[1][1] <= then:
            self._jumps.popleft()
        if not self._jumps or then < self._jumps[0][1]:
            return 0
        append_ns, total_ns = self._jumps[0]
        return append_ns + then - total_ns
