"""Stalls of the event loop: each is counted under its cause, and watching keeps no memory."""

import asyncio
import gc
import threading

import pytest

from tallymark_runtime.monitoring import stalls
from tallymark_runtime.monitoring.loop_telemetry import add_loop
from tallymark_runtime.monitoring.stalls import Sample, Spent, StallWatch, cause_of
from tallymark_runtime.monitoring.telemetry import Scrape
from tallymark_runtime.system.clock import ManualClock


@pytest.mark.parametrize(
    ("spent", "sample", "expected"),
    [
        (Spent(90, 0, 5), Sample("fold", "archive", False), ("computing", "fold")),
        (Spent(90, 80, 5), Sample("fold", "", True), ("garbage_collection", "")),
        (Spent(1, 80, 5), Sample("", "archive", True), ("garbage_collection", "")),
        (Spent(20, 0, 70), Sample("fold", "archive", True), ("no_processor", "")),
        (Spent(5, 0, 5), Sample("fold", "archive", True), ("interpreter_lock", "archive")),
        (Spent(5, 0, 5), Sample("disk", "archive", False), ("system_call", "disk")),
        (Spent(5, 0, 5), Sample("disk", "", True), ("system_call", "disk")),
    ],
)
def test_the_cause_is_what_took_most_of_a_stall(spent, sample, expected):
    assert cause_of(100, spent, sample) == expected


def test_a_stall_is_counted_with_the_module_that_held_the_loop():
    clock, module = ManualClock(), {"__name__": "tallymark_store.slow"}
    exec("def work(wait):\n    wait()", module)

    async def main():
        watch = StallWatch(clock)

        def block_until_sampled():
            clock.advance(10**12)
            while watch._sampled[0] != watch._due_ns:
                threading.Event().wait(0.001)

        with watch.watching():
            module["work"](block_until_sampled)
            await asyncio.sleep(2 * stalls.TICK_NS / 1e9)  # timers run in order: the tick comes first
        return watch

    watch, scrape = asyncio.run(main()), Scrape()
    add_loop(watch, scrape)
    found = {sample.name: sample for metric in scrape.metrics() for sample in metric.samples}
    assert found["tallymark_loop_stalls_total"][1:3] == (
        {"cause": "system_call", "module": module["__name__"]},
        1,
    )
    assert found["tallymark_loop_stalled_seconds_total"].value == pytest.approx(1_000 - stalls.TICK_NS / 1e9)
    assert "stalls" not in {thread.name for thread in threading.enumerate()}


@pytest.mark.ci
def test_a_sample_leaves_no_frames_for_the_garbage_collector():
    """Frames of other threads hold large arrays."""
    code = stalls._sample_of.__code__
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        stalls._sample_of(None, False)
        gc.collect()
        assert [one for one in gc.garbage if getattr(one, "f_code", None) is code] == []
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
