"""A quiet store with many partitions looks for work rarely, and a busy one as often as a store with few."""

from types import SimpleNamespace

import pytest

from tallymark_store.engine import poll_interval


@pytest.fixture
def steps(monkeypatch):
    """Return the list of the steps that were waited."""
    waited = []

    async def sleep(seconds):
        waited.append(seconds)

    monkeypatch.setattr(poll_interval, "asyncio", SimpleNamespace(sleep=sleep))
    return waited


@pytest.mark.parametrize(
    ("partitions", "work", "events", "is_full", "wanted"),
    [
        (4, 0, 0, False, 1),
        (256, 0, 0, False, 32),
        (256, 0, 999, False, 32),
        (256, 0, 1_000, False, 1),
        (256, 1, 0, False, 1),
        (256, 0, 0, True, 1),
    ],
)
async def test_work_events_or_a_full_log_end_a_pause(steps, partitions, work, events, is_full, wanted):
    store = SimpleNamespace(partitions=range(partitions), events_folded=0, wal=SimpleNamespace(full=False))
    pace = poll_interval.PollInterval(store)
    await pace.pause(0.25, 0)
    assert steps == [0.25], "the first look comes soon"
    store.events_folded, store.wal.full = events, is_full
    await pace.pause(0.25, work)
    assert len(steps) == 1 + wanted
