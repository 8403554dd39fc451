"""Runs of a sender to Stripe while a day can't be read."""

from __future__ import annotations

from tallymark_protocol.errors import ErrorCode, UnavailableError

from .senders_scene import START_NS, Scene, virtual
from .stripe_account import DAY, HOUR


def damage_first_day(scene, method):
    """Make a method of the usage fail for the sender's first day. Deleting the attribute repairs it."""
    read = getattr(scene.usage, method)

    async def refuse(*arguments):
        span = arguments[method == "parts"]
        if span.start_ns < START_NS + DAY and arguments[-1] != "day":
            raise UnavailableError("the file is damaged", code=ErrorCode.PARTITION_DAMAGED)
        return await read(*arguments)

    setattr(scene.usage, method, refuse)


async def check_move_within_a_damaged_day(method):
    """A move leaves all sums equal, so only a comparison of hours after the repair finds it."""
    scene = Scene()
    scene.customers[1] = "cus_1"
    scene.usage.use(1, START_NS + HOUR)
    await scene.reporter.run(scene.usage.corrections)
    scene.usage.move(1, START_NS + HOUR, START_NS + 5 * HOUR)
    scene.usage.use(1, START_NS + DAY, 7)
    damage_first_day(scene, method)
    for _ in range(2):
        tally = await scene.reporter.run(scene.usage.corrections)
        assert (tally.unreadable.error, scene.reporter.reports) == ("the file is damaged", 2)
    delattr(scene.usage, method)
    tally = await scene.reporter.run(scene.usage.corrections)
    assert (tally.unreadable.error, scene.reporter.reports, scene.total("cus_1")) == ("", 4, 8)


@virtual
async def test_a_move_within_a_day_without_totals_is_reported_after_the_repair():
    await check_move_within_a_damaged_day("totals")


@virtual
async def test_a_move_within_a_day_without_hours_is_reported_after_the_repair():
    await check_move_within_a_damaged_day("parts")


@virtual
async def test_a_run_halts_if_an_outcome_cannot_be_recorded():
    scene = Scene()
    for account_id in range(1, 40):
        scene.usage.use(account_id, START_NS)
    write = scene.usage.write

    async def refuse_outcomes(steps):
        if any(step == "sent" for _, step in steps):
            raise UnavailableError("the file is damaged", code=ErrorCode.PARTITION_DAMAGED)
        return await write(steps)

    scene.usage.write = refuse_outcomes
    tally = await scene.reporter.run()
    assert tally.unreadable.error
    assert 0 < scene.reporter.reports < 10
    del scene.usage.write
    await scene.reporter.run()
    assert {scene.total(f"cus_{account_id}") for account_id in range(1, 40)} == {1}
