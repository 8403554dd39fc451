"""Usage before the end of a billing period is on another invoice than usage after it."""

from __future__ import annotations

import asyncio

import pytest

from ..alerts_virtual import BASE_NS, run_virtual
from .senders_scene import Scene, virtual
from .stripe_account import HOUR, SECOND

HOUR_NS = BASE_NS // HOUR * HOUR + HOUR  # the hour in which a period ends at half past
HALF_NS = HOUR_NS + HOUR // 2
MINUTE = 60 * SECOND


async def at(scene: Scene, time_ns: int) -> None:
    """Wait for a time."""
    await asyncio.sleep((time_ns - scene.clock.now_ns()) / SECOND)


def scene_of(**changes: str) -> Scene:
    """Return a scene with usage on both sides of half past."""
    scene = Scene(**changes)
    for minute, value in ((5, 5), (29, 3), (30, 7), (59, 11)):
        scene.usage.use(1, HOUR_NS + minute * MINUTE, value)
    return scene


@pytest.mark.parametrize("renews", [True, False])
def test_usage_before_the_end_of_a_period_is_reported_at_once(renews: bool) -> None:
    """Stripe makes the invoice final an hour after the end, which may be soon after the end of the hour."""

    async def run() -> None:
        scene = scene_of()
        scene.account.end_period("cus_1", HALF_NS, renews=renews)
        await at(scene, HALF_NS + MINUTE)
        await scene.reporter.run()
        assert not scene.account.times
        await at(scene, HALF_NS + 3 * MINUTE)
        tally = await scene.reporter.run()
        assert (scene.account.times["cus_1"], tally.left) == ([(HALF_NS // SECOND - 1, 8)], {1: 0})
        scene.usage.use(1, HOUR_NS + MINUTE, 2)  # late
        await scene.reporter.run()
        await at(scene, HOUR_NS + HOUR + 3 * MINUTE)
        for _ in range(2):
            await scene.reporter.run()
        assert scene.account.times["cus_1"][1:] == [
            (HALF_NS // SECOND - 1, 2),
            ((HOUR_NS + HOUR) // SECOND - 1, 18),
        ]

    run_virtual(run())


@pytest.mark.parametrize(
    ("report_time", "times"),
    [("end", (HALF_NS - SECOND, HOUR_NS + HOUR - SECOND)), ("start", (HOUR_NS, HALF_NS))],
)
def test_an_hour_that_is_reported_late_has_two_parts_as_well(
    report_time: str, times: tuple[int, int]
) -> None:
    """As where no sender ran at half past.

    Each part has a time within its own period, whichever people chose.
    """

    async def run() -> None:
        scene = scene_of(report_time=report_time)
        scene.account.end_period("cus_1", HALF_NS)
        await at(scene, HOUR_NS + HOUR + 3 * MINUTE)
        await scene.reporter.run()
        expected = [(time_ns // SECOND, amount) for time_ns, amount in zip(times, (8, 18), strict=True)]
        assert scene.account.times["cus_1"] == expected

    run_virtual(run())


@virtual
async def test_only_the_customers_concerned_are_reported_early() -> None:
    """Others' hours are reported whole, and so is an hour that nobody may ask about."""
    scene = scene_of()
    scene.usage.use(2, HOUR_NS + MINUTE, 1)
    for customer, time_ns in (("cus_1", HALF_NS), ("cus_3", HALF_NS), ("cus_2", HOUR_NS)):
        scene.account.end_period(customer, time_ns)
    scene.account.allowed = ("/v2/core/events",)
    await at(scene, HALF_NS + 3 * MINUTE)
    await scene.reporter.run()
    assert not scene.account.times
    assert "reported whole" in scene.reporter.notes[0]
    scene.account.allowed = ("/v",)
    await scene.instance().run()
    assert list(scene.account.times) == ["cus_1"]


@virtual
async def test_a_lost_answer_about_a_part_is_asked_for_again() -> None:
    """The report keeps its time, and the rest of the hour waits for it."""
    scene = scene_of()
    scene.account.end_period("cus_1", HALF_NS)
    await at(scene, HALF_NS + 3 * MINUTE)
    scene.faults = ["after"] + ["before"] * 20
    await scene.reporter.run()
    await at(scene, HOUR_NS + HOUR + 3 * MINUTE)
    scene.faults = []
    await scene.instance().run()
    await scene.instance().run()
    assert scene.account.times["cus_1"] == [(HALF_NS // SECOND - 1, 8), ((HOUR_NS + HOUR) // SECOND - 1, 18)]
    assert len({report.time_ns for report in scene.outlet.sent}) == 2


@pytest.mark.parametrize(("sender_count", "allowed"), [(1, ("/v",)), (100, ("/v",)), (1, ())])
@pytest.mark.long
def test_idle_senders_together_read_under_a_thousand_times_a_month(
    sender_count: int, allowed: tuple[str, ...]
) -> None:
    """Also with a key that may read nothing. A sender that never had usage doesn't read at all."""

    async def run() -> None:
        scene, reads = scene_of(), []
        scene.account.allowed, ask = allowed, scene.outlet.ask
        scene.outlet.ask = lambda path: reads.append(path) or ask(path)
        unused = Scene()
        unused.outlet.ask = scene.outlet.ask
        for minutes in range(0, 32 * 24 * 60, 10):
            if minutes == 24 * 60:
                reads.clear()
            for one in (scene, unused):
                await one.reporter.run(sender_count=sender_count)
                await one.reporter.follow()
            await asyncio.sleep(600)
        assert scene.total("cus_1") == 26
        assert 0 < len(reads) * sender_count < 1_000
        print("READS", len(reads))

    run_virtual(run())
