"""The histories of `test_exact_history` are counted exactly without memory for cells, while everything
spills.

This tests invariant FOLD-1 across spills, from the outside.
"""

import asyncio
import random

import pytest
import test_exact_history as history

from tallymark_store.checkpoints import spiller

pytestmark = pytest.mark.long


class SpillingScene(history.Scene):
    """A server without memory for cells and ids, which takes checkpoints all the time."""

    def __init__(self, folder, seed, partition_count, *, archive="off", spills=True):
        super().__init__(folder, seed, partition_count, archive=archive, spills=spills)


@pytest.fixture(autouse=True)
def spilling_all_the_time(monkeypatch):
    """Spill as often as the loop has time, and count the spilled cell groups.

    A spill writes a file for each month, and can outlast all sending. So each sender waits for a few spills.
    """
    spilled, has_polled = [], asyncio.Event()
    monkeypatch.setattr(spiller, "POLL_S", 0.002)
    monkeypatch.setattr(history, "Scene", SpillingScene)
    enforce_budget, send = spiller.Spilling.enforce_budget, history.Meter.send

    async def counted(self):
        before = self.spilled_groups
        await enforce_budget(self)
        spilled.append(self.spilled_groups - before)
        has_polled.set()

    async def send_in_thirds(self, client, batches, rng, **options):
        for third in range(3):
            part = batches[len(batches) * third // 3 : len(batches) * (third + 1) // 3]
            await send(self, client, part, rng, **options)
            for _ in range(2):  # the first poll may have begun before these events
                has_polled.clear()
                await has_polled.wait()

    monkeypatch.setattr(history.Meter, "send", send_in_thirds)
    monkeypatch.setattr(spiller.Spilling, "enforce_budget", counted)
    yield
    assert sum(spilled) > 100
    assert sum(groups > 0 for groups in spilled) > 4


@pytest.mark.parametrize("archive", [pytest.param("off", marks=pytest.mark.release), "on"])
async def test_history_is_counted_exactly_from_files(tmp_path, archive):
    """Every answer about the real history equals the oracle's, in random order, with repeats, cuts and
    restarts.
    """
    rng = random.Random("spilled")
    facts = history.history_facts()
    numbers = list(range(0, len(facts), 2))
    rng.shuffle(numbers)
    scene = SpillingScene(tmp_path, seed=4, partition_count=2, archive=archive)
    meter, n_compared, log_starts = await history.run(
        scene,
        history.HISTORY_METRICS,
        facts,
        numbers,
        "large",
        rng,
        questions=40,
        numeric=frozenset({"files_touched"}),
    )
    assert meter.n_duplicates >= len(numbers) // 5
    assert n_compared > 400
    assert (min(log_starts) > 0) == (archive == "on")


@pytest.mark.release
@pytest.mark.parametrize("archive", ["off", "on"])
async def test_zones_and_periods_are_counted_exactly_from_files(tmp_path, archive):
    """Every period type and zone, with extreme values on the bounds."""
    await history.test_zones_and_periods_are_counted_exactly(tmp_path, archive)


@pytest.mark.parametrize("archive", [pytest.param("off", marks=pytest.mark.release), "on"])
async def test_very_many_combinations_are_counted_exactly_from_files(tmp_path, archive):
    """A day with more combinations than cells moves to a file and comes back complete."""
    await history.test_days_of_very_many_combinations_are_counted_exactly(tmp_path, archive)
