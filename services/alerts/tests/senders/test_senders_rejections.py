"""Usage that Stripe rejects after it has taken it arrives once its cause is gone, each unit once."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tallymark_alerts.senders.report_log import Refusal, Step
from tallymark_alerts.senders.stripe.rejections import take_back
from tallymark_protocol.arithmetic import int128

from ..alerts_virtual import run_virtual
from .senders_fakes import SENDER_ID
from .senders_scene import START_NS, Scene, virtual
from .stripe_account import HOUR, SAMPLES


def scene_of(missing: int, hours: int, others: int = 0) -> Scene:
    """Return a scene in which some accounts have customers that Stripe doesn't know."""
    scene = Scene()
    scene.account.looks_later = True
    scene.account.customers = {f"cus_right{account}" for account in range(1, missing + others + 1)}
    for account in range(1, missing + others + 1):
        scene.customers[account] = f"cus_{'wrong' if account <= missing else 'right'}{account}"
        for hour in range(hours):
            scene.usage.use(account, START_NS + hour * HOUR, account, name=f"account {account}")
    return scene


async def run_reporter(scene: Scene, instance: Any = None, minutes: int = 3) -> Any:
    """Do a run each minute, and return the state after the last one."""
    for _ in range(minutes):
        await (instance or scene.reporter).follow()
        tally = await (instance or scene.reporter).run()
        await asyncio.sleep(60)
    return tally.state(SENDER_ID, 6, owner="")


def expected(scene: Scene, hours: int) -> dict[tuple[str, int], int]:
    """Return what customers have used in each hour."""
    return {
        (f"cus_right{account}", START_NS + hour * HOUR): account
        for account in scene.customers
        for hour in range(hours)
    }


@pytest.mark.parametrize(("missing", "hours", "others"), [(1, 1, 1), (1, 40, 1), (60, 3, 60)])
def test_usage_of_a_wrong_customer_is_shown_and_sent_again(missing: int, hours: int, others: int) -> None:
    """Stripe names few of the rejected reports.

    Nothing is sent again before the customer is another one, by no process.
    """

    async def run() -> None:
        scene = scene_of(missing, hours, others)
        state = await run_reporter(scene)
        assert (state.refused.accounts, state.behind.accounts) == (missing, missing)
        assert int128.from_bytes(state.refused.amount) == hours * missing * (missing + 1) // 2
        assert state.refused.examples[0].startswith("account 1: Stripe rejected it later: ")
        sent = len(scene.outlet.sent)
        assert len(scene.account.rejected) == hours * missing
        for instance in (scene.reporter, scene.instance()):
            assert (await run_reporter(scene, instance)).refused == state.refused
            assert len(scene.outlet.sent) == sent
        for account in range(1, missing + 1):
            scene.customers[account] = f"cus_right{account}"
        state = await run_reporter(scene)
        assert (state.refused.accounts, state.behind.accounts) == (0, 0)
        assert scene.account.sums() == expected(scene, hours)

    run_virtual(run())


@virtual
async def test_a_resumed_sender_tries_rejected_accounts_again() -> None:
    """A person may have changed something at Stripe."""
    scene = scene_of(1, 3)
    await run_reporter(scene)
    assert scene.account.customers is not None
    scene.account.customers.add("cus_wrong1")
    assert (await run_reporter(scene)).refused.accounts == 1
    again = scene.instance(retried_ns=scene.clock.now_ns())
    assert (await run_reporter(scene, again)).refused.accounts == 0
    assert scene.total("cus_wrong1") == 3


@virtual
async def test_a_report_that_a_person_misses_is_sent_again() -> None:
    """Once, however often the person says so, and though Stripe reports the rejection as well."""
    scene = scene_of(1, 1)
    await scene.reporter.run()
    scene.customers[1] = "cus_right1"
    hour = scene.outlet.sent[0].hour
    for _ in range(2):
        (filed,) = await scene.usage.filed(1, hour)
        await take_back(scene.usage, filed, Refusal())  # type: ignore[arg-type]
    await run_reporter(scene)
    assert scene.account.sums() == expected(scene, 1)
    assert scene.steps().count(Step.REJECTED) == 1


@pytest.mark.parametrize("code", ["no_meter", "meter_event_no_customer_defined"])
def test_a_wrong_meter_pauses_the_sender(code: str) -> None:
    """All reports were rejected, and all are sent again when the sender is resumed."""

    async def run() -> None:
        scene = scene_of(0, 5, 20)
        scene.account.meter_error = code
        state = await run_reporter(scene)
        assert scene.reporter.stopped == "Stripe rejects all reports after accepting them: it is wrong"
        assert state.behind.accounts == 20
        sent = len(scene.outlet.sent)
        await run_reporter(scene)
        assert len(scene.outlet.sent) == sent
        scene.account.meter_error = ""
        await run_reporter(scene, scene.instance(retried_ns=scene.clock.now_ns()))
        assert scene.account.sums() == expected(scene, 5)

    run_virtual(run())


@virtual
async def test_a_key_without_the_right_to_read_is_told() -> None:
    """Reports go on. With the right, what was rejected meanwhile is found."""
    scene = scene_of(SAMPLES + 2, 1, 2)
    scene.account.allowed = ()
    state = await run_reporter(scene)
    assert (state.refused.accounts, state.behind.accounts, len(scene.account.totals)) == (0, 0, 2)
    assert "does not have the required permissions" in scene.reporter.notes[0]
    scene.account.allowed = ("/v2/core/events",)
    await asyncio.sleep(3_600)
    state = await run_reporter(scene)
    assert state.refused.accounts == SAMPLES
    assert "which customers and meters it has" in scene.reporter.notes[0]
    heard_ns = scene.reporter.progress.heard_ns
    scene.account.allowed = ("/v",)
    await asyncio.sleep(3_600)
    state = await run_reporter(scene)
    assert (state.refused.accounts, scene.reporter.notes) == (SAMPLES + 2, [])
    assert scene.reporter.progress.heard_ns > heard_ns + HOUR


@virtual
async def test_what_a_customer_had_before_its_deletion_is_not_sent_again() -> None:
    """It may be on an invoice."""
    scene = scene_of(0, 2, SAMPLES + 3)
    await run_reporter(scene)
    await asyncio.sleep(2 * 3_600)
    assert scene.account.customers is not None
    scene.account.deleted = set(scene.account.customers)
    for account in scene.customers:
        scene.usage.use(account, START_NS + 5 * HOUR, 100)
    await run_reporter(scene)
    scene.account.customers |= {f"cus_new{account}" for account in scene.customers}
    scene.customers.update({account: f"cus_new{account}" for account in scene.customers})
    await run_reporter(scene)
    new = {(f"cus_new{account}", START_NS + 5 * HOUR): 100 for account in scene.customers}
    assert scene.account.sums() == {**expected(scene, 2), **new}


@pytest.mark.parametrize(
    "sample", [{"id": "", "idempotency_key": "k"}, {"identifier": ""}, {"identifier": None}, None]
)
def test_a_rejected_report_is_found_though_its_sample_has_no_identifier(sample: object) -> None:
    """The first sample is that of Stripe's guide. The other customer's usage isn't sent again."""

    async def run() -> None:
        scene = scene_of(1, 1, 1)
        scene.account.sample_request = lambda _: sample
        assert (await run_reporter(scene)).refused.accounts == 1
        scene.customers[1] = "cus_right1"
        await run_reporter(scene)
        assert scene.account.sums() == expected(scene, 1)

    run_virtual(run())


@virtual
async def test_a_wrong_meter_pauses_the_sender_though_no_sample_has_an_identifier() -> None:
    """The resumed sender reads the error report again, and goes on."""
    scene = scene_of(0, 1, 1)
    scene.account.sample_request = lambda _: {}
    scene.account.meter_error = "missing_dimension_payload_keys"
    await run_reporter(scene)
    assert scene.reporter.stopped.startswith("Stripe rejects all reports")
    scene.account.meter_error = ""
    resumed = scene.instance(retried_ns=scene.clock.now_ns())
    await run_reporter(scene, resumed)
    assert (resumed.stopped, scene.account.sums()) == ("", expected(scene, 1))


@virtual
async def test_another_error_without_an_identifier_pauses_the_sender_once() -> None:
    """Nothing is sent again, because nobody knows which reports Stripe lacks."""
    scene = scene_of(0, 1, 2)
    scene.account.sample_request = lambda _: {}
    scene.account.meter_error = "timestamp_in_future"
    await run_reporter(scene)
    assert "2 reports after accepting them (timestamp_in_future), and names none" in scene.reporter.stopped
    resumed = scene.instance(retried_ns=scene.clock.now_ns())
    await run_reporter(scene, resumed)
    assert (resumed.stopped, len(scene.outlet.sent)) == ("", 2)


@pytest.mark.parametrize(("accounts", "meter_id"), [(0, "mtr_test_1"), (1, "mtr_test_2")])
def test_another_programs_error_without_an_identifier_pauses_nothing(accounts: int, meter_id: str) -> None:
    """The sender has sent nothing at that time, or has another meter."""

    async def run() -> None:
        scene = scene_of(0, 1, accounts)
        scene.account.sample_request = lambda _: {}
        scene.account.meters[1]["id"] = meter_id
        scene.account.rejected["foreign"] = scene.clock.now_ns(), "timestamp_in_future"
        await run_reporter(scene)
        assert (scene.reporter.stopped, scene.account.sums()) == ("", expected(scene, 1))

    run_virtual(run())
