"""Measures how long a wait for a server would take on the reference machine: an idle AMD EPYC.

A wait has three parts, which Linux counts for each thread:

- The server computes. That time is divided by the machine's slowdown, which a fixed loop shows meanwhile.
- The machine is busy: the server or the calling thread waits for a processor, or the disk holds up a small
  sync of the clock's own. That time is left out.
- The rest counts in full: the server sleeps on a timer or a lock.

For example, a request takes 3 s while the loop takes three times as long as on the reference machine. The
server computes for 0.9 s, and waits 2 s for a processor. The clock shows 0.9 / 3 + 0.1 = 0.4 s.

Threads can wait at the same time, so a busy machine shortens the rest. A timer also passes for computing
while the server works for another caller. On an idle reference machine, the clock is the wall clock.
"""

import contextlib
import math
import os
import socket
import statistics
import struct
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

_LOOP_STEPS = 20_000
_LOOP_SECONDS = 0.0017  # of processor time, on the reference machine
_SAMPLE_PAUSE_SECONDS = 0.1
_SYNC_SECONDS = 0.05  # beyond which a sync is held up
_EARLIER_SAMPLES = 5  # that count for a wait, besides those during it
_TCP_INFO = struct.Struct("100xI")  # `tcpi_total_retrans` of Linux's `struct tcp_info`


class ReferenceClock:
    """The clock for the server with a process id, whose data is on the disk of `folder`."""

    def __init__(self, pid: int, folder: Path) -> None:
        self._pid = pid
        self._loop_seconds = [_time_loop()]
        # For how long finished syncs were held up, and from when on the sync in progress is.
        self._syncs = 0.0, math.inf
        self._is_closed = threading.Event()
        self._sampler = threading.Thread(target=self._sample, args=(folder,), daemon=True)
        self._sampler.start()

    def start(self) -> Callable[[], float]:
        """Return a function that returns the reference machine's seconds since this call, in this thread."""
        first_sample = max(0, len(self._loop_seconds) - _EARLIER_SAMPLES)
        server, held_up = _thread_times(self._pid), self._held_up()
        began = time.perf_counter()

        def elapsed() -> float:
            wall = time.perf_counter() - began
            computed, queued = _growth(server, _thread_times(self._pid))
            rest = wall - computed - queued - (self._held_up() - held_up)
            slowdown = statistics.fmean(self._loop_seconds[first_sample:]) / _LOOP_SECONDS
            return min(computed, wall) / max(1.0, slowdown) + max(0.0, rest)

        return elapsed

    def close(self) -> None:
        """Stop measuring the machine."""
        self._is_closed.set()
        self._sampler.join()

    def _sample(self, folder: Path) -> None:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            while not self._is_closed.wait(_SAMPLE_PAUSE_SECONDS):
                self._loop_seconds.append(_time_loop())
                self._syncs = self._syncs[0], time.perf_counter() + _SYNC_SECONDS
                file.write(b".")
                os.fsync(file.fileno())
                self._syncs = self._disk_held_up(), math.inf

    def _disk_held_up(self) -> float:
        seconds, due = self._syncs
        return seconds + max(0.0, time.perf_counter() - due)

    def _held_up(self) -> float:
        """Return the seconds lost so far to the disk, a hypervisor, and this thread's competitors."""
        queued = int(_read("/proc/thread-self/schedstat").split()[1]) / 1e9
        stolen = int(_read("/proc/stat").split()[8]) / os.sysconf("SC_CLK_TCK")
        return self._disk_held_up() + stolen + queued


def met_full_accept_queue(connection: socket.socket) -> bool:
    """Return whether a new connection had to repeat its SYN.

    That takes a second on any machine, which the clock would shorten if the server computed meanwhile.
    """
    return _TCP_INFO.unpack(connection.getsockopt(socket.SOL_TCP, socket.TCP_INFO, _TCP_INFO.size))[0] > 0


def _time_loop() -> float:
    began, total = time.thread_time(), 0
    for number in range(_LOOP_STEPS):
        total += number * number % 7
    return time.thread_time() - began


def _read(path: str) -> bytes:
    """Return the beginning of a file. This is several times quicker than `Path.read_bytes`."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 256)
    finally:
        os.close(descriptor)


def _thread_times(pid: int) -> dict[str, tuple[int, int]]:
    """Return by thread for how many nanoseconds it has run, and has waited for a processor."""
    times = {}
    with contextlib.suppress(FileNotFoundError):  # the process has ended
        for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                ran_ns, queued_ns, _ = _read(f"/proc/{pid}/task/{thread}/schedstat").split()
                times[thread] = int(ran_ns), int(queued_ns)
    return times


def _growth(before: dict[str, tuple[int, int]], after: dict[str, tuple[int, int]]) -> tuple[float, float]:
    """Return for how many seconds all threads have run between two readings, and have waited."""
    ran, queued = (
        sum(times[part] - before.get(thread, (0, 0))[part] for thread, times in after.items()) / 1e9
        for part in (0, 1)
    )
    return ran, queued
