"""Nothing is reported to a meter that would lose it, and other programs' errors hide none of a sender's."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from ..alerts_virtual import run_virtual
from .senders_scene import START_NS, Scene, virtual
from .stripe_account import METER, SAMPLES, meter


def scene_of(customer: str, *meters: dict[str, Any]) -> Scene:
    """Return a scene with some usage of one account, which another program's errors hide where Stripe rejects
    it later.
    """
    scene = Scene()
    scene.account.looks_later = True
    scene.account.customers = {"cus_right"}
    scene.account.meters = list(meters)
    scene.customers[1] = customer
    scene.usage.use(1, START_NS, 7)
    return scene


def hide(scene: Scene, code: str) -> None:
    """Let another program have errors that Stripe names."""
    for number in range(SAMPLES):
        scene.account.rejected[f"other{number}"] = scene.clock.now_ns(), code


async def run_reporter(scene: Scene, instance: Any = None) -> None:
    """Do a run each minute."""
    for _ in range(3):
        await (instance or scene.reporter).run()
        await asyncio.sleep(60)
        await (instance or scene.reporter).follow()


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({"event_name": "misspelt"}, "has no meter with the event name"),
        ({"status": "inactive"}, "is deactivated"),
        ({"default_aggregation": {"formula": "count"}}, "aggregates by count"),
        ({"customer_mapping": {"event_payload_key": "who"}}, "looks for the customer under who"),
        ({"value_settings": {"event_payload_key": "size"}}, "looks for the value under size"),
    ],
)
def test_nothing_goes_to_a_meter_that_would_lose_it(changes: dict[str, Any], fault: str) -> None:
    """The sender is paused, and says why."""

    async def run() -> None:
        scene = scene_of("cus_right", {**meter("mtr_test_1", METER), **changes})
        await run_reporter(scene)
        assert fault in scene.reporter.stopped
        assert (scene.reporter.is_paused, scene.outlet.sent) == (True, [])

    run_virtual(run())


@virtual
async def test_a_meter_that_keeps_the_last_report_is_told() -> None:
    """Reports go on, as most hours have one."""
    scene = scene_of("cus_right", meter("mtr_test_1", METER, event_time_window="hour"))
    await run_reporter(scene)
    assert "only the last report of each hour" in scene.reporter.notes[0]
    assert scene.total("cus_right") == 7


@virtual
async def test_a_rejection_is_found_behind_those_of_others() -> None:
    """Stripe names another program's reports, and counts the sender's."""
    scene = scene_of("cus_wrong", meter("mtr_test_1", METER))
    hide(scene, "meter_event_customer_not_found")
    await run_reporter(scene)
    assert len(scene.account.rejected) == SAMPLES + 1
    scene.customers[1] = "cus_right"
    await run_reporter(scene)
    assert scene.total("cus_right") == 7


@pytest.mark.parametrize(
    ("code", "wrong"),
    [
        ("no_meter", meter("mtr_test_1", "another")),
        (
            "meter_event_no_customer_defined",
            meter("mtr_test_1", METER, customer_mapping={"event_payload_key": "who"}),
        ),
    ],
)
def test_what_a_wrong_meter_rejected_is_found_behind_others(code: str, wrong: dict[str, Any]) -> None:
    """The key couldn't read meters at first, so that the reports went out."""

    async def run() -> None:
        scene = scene_of("cus_right", wrong)
        scene.account.allowed = ("/v2/core/events",)
        scene.account.meter_error = code
        hide(scene, code)
        await run_reporter(scene)
        assert len(scene.account.rejected) == SAMPLES + 1
        assert "which customers and meters" in scene.reporter.notes[0]
        scene.account.allowed = ("/v",)
        await asyncio.sleep(3_600)
        await run_reporter(scene)
        assert scene.reporter.stopped
        scene.account.meter_error = ""
        right = meter("mtr_test_2", METER, created=scene.clock.now_ns() // 10**9)
        scene.account.meters = [{**wrong, "status": "inactive"}, right]
        await run_reporter(scene, scene.instance(retried_ns=scene.clock.now_ns()))
        assert scene.total("cus_right") == 7

    run_virtual(run())


@virtual
async def test_errors_of_another_meter_are_none_of_the_sender() -> None:
    """No customer is looked up for them."""
    scene = scene_of("cus_right", meter("mtr_test_1", "another"), meter("mtr_test_2", METER))
    scene.account.allowed = ("/v2/core/events", "/v1/billing", "/v1/subscriptions", "/v1/events")
    hide(scene, "meter_event_customer_not_found")
    scene.account.rejected["other"] = scene.clock.now_ns(), "meter_event_customer_not_found"
    await run_reporter(scene)
    assert (scene.reporter.notes, scene.total("cus_right")) == ([], 7)
