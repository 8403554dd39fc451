"""The clock from which a leader reads the append times of its records."""

from __future__ import annotations

from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_runtime.system.clock import Clock
from tallymark_store.replication.fitness import Fitness


class LeaderClock:
    """The wall clock, checked against the clocks of a partition's other members."""

    def __init__(self, clock: Clock, fitness: Fitness) -> None:
        self._clock = clock
        self._fitness = fitness

    def wall_ns(self, number: int) -> int:
        """Return the wall time for the next record of a partition.

        Raises:
            UnavailableError: this node's clock is too far from the clocks of a majority.
        """
        now_ns = self._clock.now_ns()
        peers = self._fitness.peers
        if not peers.low_ns <= now_ns - self._clock.monotonic_ns() <= peers.high_ns:
            # Some peer's clock is far from this node's, but a majority may still agree with this node.
            fault = self._fitness.clock_fault(number, now_ns)
            if fault:
                raise UnavailableError(fault, code=ErrorCode.NOT_LEADER)
        return now_ns
