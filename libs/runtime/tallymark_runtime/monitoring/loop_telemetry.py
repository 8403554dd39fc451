"""The telemetry of a process's event loop, which every request passes through."""

from __future__ import annotations

from typing import Final

from tallymark_runtime.monitoring.stalls import STALL_NS, StallWatch
from tallymark_runtime.monitoring.telemetry import NS, Scrape, counter, histogram

LAG: Final = histogram("tallymark_loop_lag_seconds", "How late the event loop ran a periodic timer.")
STALLS: Final = counter(
    "tallymark_loop_stalls_total",
    f"Times that the event loop was {STALL_NS // 10**6} ms late or more, with the module responsible. The "
    "causes are `computing`, `system_call`, `interpreter_lock`, `garbage_collection` and `no_processor`.",
    "cause",
    "module",
)
STALLED: Final = counter(
    "tallymark_loop_stalled_seconds_total", "The duration of these stalls.", "cause", "module", scale=NS
)


def add_loop(watch: StallWatch, scrape: Scrape) -> None:
    """Add the loop's series to a scrape."""
    scrape.add_histogram(LAG, watch.lag_ns)
    for key, count in watch.stalls.items():
        scrape.add(STALLS, count, *key)
        scrape.add(STALLED, watch.stalled_ns[key], *key)
