"""The runs of a sender, one fault at a time: usage, report log and Stripe in memory, and hours in virtual
time.
"""

from __future__ import annotations

import asyncio
import itertools

import pytest

from tallymark_alerts.senders.ports import Answer, Report, Verdict
from tallymark_alerts.senders.report_log import Step, event_of
from tallymark_alerts.senders.stripe import meter_events
from tallymark_protocol.arithmetic import int128

from ..alerts_virtual import run_virtual
from .senders_fakes import SENDER_ID, MemoryOutlet
from .senders_scene import START_NS, Scene, virtual
from .stripe_account import HOUR, StripeAccount


@virtual
async def test_late_usage_is_sent_as_a_report_of_its_own() -> None:
    """Each report is new usage of one hour; a run without news sends nothing."""
    scene = Scene()
    scene.usage.use(1, START_NS, 5)
    await scene.reporter.run()
    await scene.reporter.run()
    scene.usage.use(1, START_NS + HOUR - 1, 2)
    await scene.reporter.run()
    assert [(one.amount, one.hour.start_ns) for one in scene.outlet.sent] == [(5, START_NS), (2, START_NS)]
    assert len({one.identifier for one in scene.outlet.sent}) == 2


@virtual
async def test_hours_that_are_not_over_wait() -> None:
    """An hour is reported two minutes after its end."""
    scene = Scene()
    scene.usage.use(1, scene.clock.now_ns())
    await scene.reporter.run()
    assert not scene.outlet.sent
    await asyncio.sleep(3_600 + 120)
    await scene.reporter.run()
    assert scene.total("cus_1") == 1


@virtual
async def test_hours_that_differ_below_equal_sums_are_found() -> None:
    """Usage moves from one hour to another, and the account's sum stays."""
    scene = Scene()
    scene.usage.use(1, START_NS, 5)
    await scene.reporter.run()
    scene.usage.use(1, START_NS, -5)
    scene.usage.use(1, START_NS + 2 * HOUR, 5)
    await scene.reporter.run()
    assert [one.amount for one in scene.outlet.sent] == [5, -5, 5]
    assert scene.account.totals["cus_1", START_NS] == 0


@pytest.mark.parametrize("fault", ["before", "after"])
def test_a_lost_answer_is_asked_for_again(fault: str) -> None:
    """The report goes out again under its identifier, and counts once."""

    async def run() -> None:
        scene = Scene()
        scene.usage.use(1, START_NS, 5)
        scene.faults = [fault] * 2
        await scene.reporter.run()
        assert len({one.identifier for one in scene.outlet.sent}) == 1
        assert (len(scene.outlet.sent), scene.total("cus_1")) == (3, 5)
        assert scene.steps() == [Step.PLANNED, Step.SENT]

    run_virtual(run())


@virtual
async def test_a_report_that_another_instance_sends_is_not_withdrawn() -> None:
    """The process that planned a report is told "no" all the time, while another one gets it through."""
    scene = Scene()
    scene.usage.use(1, START_NS, 5)
    cut_off = scene.instance(MemoryOutlet(scene.account, lambda: "refused"))
    first = asyncio.create_task(cut_off.run())
    await asyncio.sleep(0.5)  # it has planned the report, and waits for its second attempt
    await scene.reporter.run()
    await first
    await scene.reporter.run()
    assert scene.total("cus_1") == 5
    assert Step.WITHDRAWN not in scene.steps()


@virtual
async def test_an_endpoint_that_cannot_be_reached_for_days_leaves_nothing_unclear() -> None:
    """Reports that certainly didn't arrive are withdrawn, and made anew."""
    scene = Scene()
    for account in range(1, 30):
        scene.usage.use(account, START_NS, account)
    scene.faults = ["refused"] * 10_000
    for _ in range(72):
        tally = await scene.reporter.run()
        await asyncio.sleep(3_600)
    assert sum(tally.left.values()) == sum(range(1, 30))
    scene.faults = []
    tally = await scene.reporter.run()
    state = tally.state(SENDER_ID, 6, owner="")
    assert (state.unclear, state.behind.accounts, state.last_error) == ([], 0, "")
    assert sum(scene.account.totals.values()) == sum(range(1, 30))


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_report_without_an_answer_for_a_day_waits_for_a_person(is_taken: bool) -> None:
    """Stripe may have forgotten its identifier.

    Other accounts go on; and the account does, once a person has looked.
    """

    async def run() -> None:
        scene = Scene()
        scene.usage.use(1, START_NS, 5)
        scene.faults = ["before"] * 4 + ["after" if is_taken else "before"]
        await scene.reporter.run()
        await asyncio.sleep(25 * 3_600)
        scene.usage.use(1, START_NS, 2)
        scene.usage.use(2, START_NS, 3)
        tally = await scene.reporter.run()
        assert (scene.total("cus_1"), scene.total("cus_2")) == (5 if is_taken else 0, 3)
        (unclear,) = tally.state(SENDER_ID, 6, owner="").unclear
        assert (unclear.account, unclear.amount) == ("cus_1", 5)
        assert unclear.identifier == scene.outlet.sent[0].identifier
        ((plan, *_),) = await scene.usage.filed(1, scene.outlet.sent[0].hour)
        step = Step.SENT if is_taken else Step.WITHDRAWN
        scene.usage.record(event_of(SENDER_ID, plan, step, is_end=True))
        await scene.reporter.run()
        assert scene.total("cus_1") == 7

    run_virtual(run())


@virtual
async def test_what_people_see_is_whole_at_any_moment() -> None:
    """A run with much to report takes long, and its figures are written all the time."""
    scene = Scene()
    scene.usage.use(1, START_NS, 5)
    scene.faults = ["before"] * 5
    await scene.reporter.run()
    await asyncio.sleep(25 * 3_600)
    scene.usage.use(900, START_NS, 7, name="acme")
    for account in range(10, 300):
        scene.usage.use(account, START_NS)
    await scene.reporter.run()
    scene.usage.use(10, START_NS)
    for account in range(300, 600):
        scene.usage.use(account, START_NS)
    running = asyncio.create_task(scene.reporter.run())
    behind = set()
    while not running.done():
        state = scene.reporter.tally.state(SENDER_ID, 6, owner="")
        behind.add(state.behind.accounts)
        assert ([one.account for one in state.unclear], state.unknown.accounts) == (["cus_1"], 1)
        await asyncio.sleep(0.01)
    assert len(behind) > 10


@virtual
async def test_accounts_without_a_customer_wait() -> None:
    """The others go on; and the account does as soon as its customer is known."""
    scene = Scene()
    scene.usage.use(1, START_NS, 5, name="acme")
    scene.usage.use(2, START_NS, 3)
    state = (await scene.reporter.run()).state(SENDER_ID, 6, owner="")
    assert (state.unknown.examples, int128.from_bytes(state.unknown.amount)) == (["acme"], 5)
    assert scene.total("cus_2") == 3
    scene.customers[1] = "cus_acme"
    state = (await scene.reporter.run()).state(SENDER_ID, 6, owner="")
    assert (state.unknown.accounts, state.behind.accounts, scene.total("cus_acme")) == (0, 0, 5)


@virtual
async def test_a_refused_customer_holds_up_its_account_alone() -> None:
    """The refusal is shown, and not provoked anew before an hour has passed or the customer is another
    one.
    """
    scene = Scene()
    scene.account.customers = {"cus_2", "cus_right"}
    scene.usage.use(1, START_NS, 5, name="acme")
    scene.usage.use(2, START_NS, 3)
    scene.customers[1] = "cus_wrong"
    for _ in range(3):
        tally = await scene.reporter.run()
    assert [one.customer for one in scene.outlet.sent].count("cus_wrong") == 1
    state = tally.state(SENDER_ID, 6, owner="")
    assert state.refused.examples == ["acme: Stripe answered 400: No such customer: 'cus_wrong'"]
    assert scene.total("cus_2") == 3
    scene.customers[1] = "cus_right"
    await scene.reporter.run()
    assert scene.total("cus_right") == 5


@virtual
async def test_a_customer_whose_reports_fail_holds_up_nobody_else() -> None:
    """The account is left for a while, and reported once the endpoint takes it."""
    scene = Scene()
    send, is_broken = scene.outlet.send, True

    async def fail_one(report: Report) -> Answer:
        return meter_events.answer(500, b"") if report.account_id == 7 and is_broken else await send(report)

    scene.outlet.send = fail_one  # type: ignore[method-assign]
    for hour in range(3):
        for account in range(1, 200):
            scene.usage.use(account, START_NS + hour * HOUR)
        for _ in range(5):
            tally = await scene.reporter.run()
            await asyncio.sleep(60)
        assert sum(scene.account.totals.values()) == 198 * (hour + 1)
        assert tally.state(SENDER_ID, 6, owner="").refused.examples == ["cus_7: Stripe answered 500"]
    is_broken = False
    await asyncio.sleep(600)
    for _ in range(2):
        await scene.reporter.run()
    assert scene.total("cus_7") == 3


@pytest.mark.parametrize("lost", [1, 2])
def test_lost_answers_delay_an_account_for_seconds(lost: int) -> None:
    """Reports of other accounts get through meanwhile, as if the endpoint failed with this account alone."""

    async def run() -> None:
        scene = Scene()
        send, failures = scene.outlet.send, [meter_events.answer(500, b"")] * lost

        async def lose(report: Report) -> Answer:
            if report.account_id == 7 and failures:
                await asyncio.sleep(1)
                return failures.pop()
            return await send(report)

        scene.outlet.send = lose  # type: ignore[method-assign]
        for account in range(1, 20):
            for hour in range(4):
                scene.usage.use(account, START_NS + hour * HOUR)
        for _ in range(3):
            await scene.reporter.run()
            await asyncio.sleep(30)
        assert (failures, scene.total("cus_7"), sum(scene.account.totals.values())) == ([], 4, 76)

    run_virtual(run())


@pytest.mark.ci
@virtual
async def test_an_account_that_keeps_failing_is_tried_every_ten_minutes() -> None:
    """Each attempt slows all accounts down, so attempts get rare."""
    scene = Scene()
    send, tried_s = scene.outlet.send, []

    async def fail_one(report: Report) -> Answer:
        if report.account_id != 7:
            return await send(report)
        tried_s.append(scene.clock.now_ns() // 10**9)
        return meter_events.answer(500, b"")

    scene.outlet.send = fail_one  # type: ignore[method-assign]
    for _ in range(120):
        for account in range(1, 20):
            scene.usage.use(account, START_NS)
        await scene.reporter.run()
        await asyncio.sleep(30)
    pauses_s = [later - earlier for earlier, later in itertools.pairwise(tried_s) if later - earlier >= 30]
    assert pauses_s[0] < 60
    assert all(600 <= pause_s < 660 for pause_s in pauses_s[-3:])


@pytest.mark.ci
@virtual
async def test_an_endpoint_that_fails_for_all_gets_few_reports() -> None:
    """Each of them may have arrived, and would be unclear after a day."""
    scene = Scene()
    for account in range(1, 200):
        scene.usage.use(account, START_NS)
    scene.faults = ["before"] * 10_000
    for _ in range(60):
        await scene.reporter.run()
        await asyncio.sleep(60)
    assert len({report.identifier for report in scene.outlet.sent}) <= 3


@pytest.mark.parametrize(("verdict", "error"), [(Verdict.STOPPED, "Invalid API Key provided")])
def test_a_refused_key_stops_everything(verdict: Verdict, error: str) -> None:
    """One refusal is enough, and leaves no report open."""

    async def run() -> None:
        scene = Scene()
        for account in range(1, 50):
            scene.usage.use(account, START_NS)
        sent: list[Report] = []

        async def refuse(report: Report) -> Answer:
            sent.append(report)
            return Answer(verdict, error)

        scene.outlet.send = refuse  # type: ignore[method-assign]
        tally = await scene.reporter.run()
        assert (scene.reporter.stopped, tally.last_error, len(sent)) == (error, error, 1)
        assert scene.steps() == [Step.PLANNED, Step.WITHDRAWN]

    run_virtual(run())


@virtual
async def test_usage_that_comes_too_late_is_shown() -> None:
    """Stripe takes no events that are older than 35 days."""
    scene = Scene()
    scene.usage.use(1, START_NS, 5)
    await scene.reporter.run()
    await asyncio.sleep(40 * 86_400)
    scene.usage.use(1, START_NS + HOUR, 2)
    state = (await scene.reporter.run()).state(SENDER_ID, 6, owner="")
    assert (scene.total("cus_1"), int128.from_bytes(state.expired.amount)) == (5, 2)
    assert (state.expired.examples, state.behind.accounts) == (["cus_1"], 0)


@virtual
async def test_a_rate_limit_slows_the_sender_down() -> None:
    """Refused reports are sent again until all are there; none is left open."""
    scene = Scene()
    scene.account = StripeAccount(scene.clock.now_ns, calls_per_second=3)
    scene.outlet = MemoryOutlet(scene.account)
    scene.reporter = scene.instance()
    for account in range(1, 200):
        scene.usage.use(account, START_NS)
    for _ in range(20):
        await scene.reporter.run()
        await asyncio.sleep(60)
    assert len(scene.account.totals) == 199
    assert scene.account.limited > 10


@virtual
async def test_accounts_of_one_customer_take_turns() -> None:
    """Stripe takes one call at a time for a customer and meter; other customers' accounts needn't wait."""
    scene = Scene()
    for account in range(1, 100):
        scene.customers[account] = "cus_shared" if account % 2 else f"cus_{account}"
        for hour in range(3):
            scene.usage.use(account, START_NS + hour * HOUR, name=f"account {account}")
    await scene.reporter.run()
    assert (scene.total("cus_shared"), len(scene.account.totals)) == (150, 3 * 50)
    assert scene.account.busy == 0


@virtual
async def test_a_customer_that_others_keep_busy_holds_up_nobody_else() -> None:
    """Another program's call may concern a customer at any time. The sender keeps its pace."""
    scene = Scene()
    send, calls = scene.outlet.send, 0

    async def keep_busy(report: Report) -> Answer:
        nonlocal calls
        calls += report.account_id == 7
        is_busy = report.account_id == 7 and calls < 9
        return Answer(Verdict.LATER, "in use", is_busy=True) if is_busy else await send(report)

    scene.outlet.send = keep_busy  # type: ignore[method-assign]
    for account in range(1, 200):
        scene.usage.use(account, START_NS)
    await scene.reporter.run()
    assert sum(scene.account.totals.values()) == 198
    assert scene.steps().count(Step.WITHDRAWN) == 1
    await scene.reporter.run()
    assert scene.total("cus_7") == 1


@pytest.mark.parametrize("sign", [1, -1])
def test_amounts_beyond_15_digits_go_out_in_parts(sign: int) -> None:
    """Stripe takes no more. A metric with nine decimals has so many at a million units."""

    async def run() -> None:
        scene = Scene(decimals=9)
        amount = sign * 3_500_000_123_456_789
        scene.usage.use(1, START_NS, amount)
        scene.usage.use(1, START_NS + HOUR, 5)
        await scene.reporter.run()
        assert scene.account.totals["cus_1", START_NS] == amount
        assert scene.total("cus_1") == amount + 5
        assert len(scene.outlet.sent) == 5

    run_virtual(run())


@virtual
async def test_an_immense_amount_holds_up_nobody_for_long() -> None:
    """An account sends a limited number of reports in a run, and the rest in further ones."""
    scene = Scene()
    scene.usage.use(1, START_NS, 250 * 10**15)
    for _ in range(4):
        await scene.reporter.run()
    assert scene.total("cus_1") == 250 * 10**15


@virtual
async def test_a_paused_sender_scans_and_sends_nothing() -> None:
    """People see what is behind."""
    scene = Scene(paused="by a person")
    scene.usage.use(1, START_NS, 5)
    state = (await scene.reporter.run()).state(SENDER_ID, 6, owner="")
    assert (scene.outlet.sent, int128.from_bytes(state.behind.amount), scene.steps()) == ([], 5, [])


@virtual
async def test_a_sender_of_some_accounts_leaves_the_others_out() -> None:
    """Neither sent nor counted as behind."""
    scene = Scene(account_ids=[2])
    scene.usage.use(1, START_NS)
    scene.usage.use(2, START_NS)
    tally = await scene.reporter.run()
    assert ({one.account_id for one in scene.outlet.sent}, tally.left) == ({2}, {2: 0})


@virtual
async def test_a_sender_that_is_stopped_leaves_no_report_open() -> None:
    """Reports that are planned and not sent yet are taken back, and made anew later."""
    scene = Scene()
    for hour in range(60):
        scene.usage.use(1, START_NS + hour * HOUR)
    running = asyncio.create_task(scene.reporter.run())
    while len(scene.outlet.sent) < 20:  # noqa: ASYNC110 - time passes by that only
        await asyncio.sleep(0.01)
    scene.reporter.end()
    await scene.reporter.idle.wait()
    await running
    assert scene.total("cus_1") == len(scene.outlet.sent) < 30
    steps = scene.steps()
    assert steps.count(Step.PLANNED) == steps.count(Step.SENT) + steps.count(Step.WITHDRAWN)
    assert steps.count(Step.WITHDRAWN) > 0
    await scene.instance().run()
    assert scene.total("cus_1") == 60
