"""Write a small data directory, and the right answers about it, with the installed release, for
`test_released.py`.

usage: python tests/integration/write_released.py NAME

Run it once for each release that stores something in a new way, from a checkout of that release (copy this
file and `released_questions.py` there). It writes released/NAME.tar.xz and released/NAME.json beside itself.
With a NAME that ends in "-erased", an account is erased; such a store drops its log, so the test can't count
the log again. With "-moved", the server is moved to 8 partitions between its two runs (copy `moves.py` too).
"""

import asyncio
import datetime as dt
import json
import os
import random
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import msgspec
from moves import move
from released_questions import HAS_MARKUPS, ask, questions

from tallymark import (
    AggType,
    AlertThreshold,
    AsyncClient,
    DimensionFilter,
    Event,
    MetricSchema,
    OperationType,
    PeriodType,
    UniqueType,
)

FOLDER = Path(__file__).parent / "released"
FIRST = dt.datetime(2026, 10, 20, tzinfo=dt.UTC)
HOURS = 60 * 24
ENVIRONMENT = {"TALLYMARK_WAL_SEGMENT_BYTES": str(1024 * 1024)}
CHECKPOINTS = {"TALLYMARK_CHECKPOINT_INTERVAL_SECONDS": "0.1"}
SCHEMAS = [
    MetricSchema(
        code="seconds",
        agg_type=AggType.SUM,
        filters=[DimensionFilter(key="region", values=["eu", "us"])],
        thresholds=[
            AlertThreshold(code="free", value=300),
            AlertThreshold(code="each", value=500, recurring=True),
        ],
        period_type=PeriodType.CALENDAR,
        time_zone="America/Vancouver",
    ),
    MetricSchema(code="calls", filters=[DimensionFilter(key="route")], period_type=PeriodType.DAY),
    MetricSchema(code="peak", agg_type=AggType.MAX),
    MetricSchema(
        code="level", agg_type=AggType.LATEST, period_type=PeriodType.CALENDAR, billing_cycle_day=15
    ),
    MetricSchema(
        code="seats",
        agg_type=AggType.COUNT_UNIQUE,
        unique_type=UniqueType.STRING,
        period_type=PeriodType.LIFETIME,
    ),
]


def events() -> list[Event]:
    """Return the events of eight accounts in sixty days, unordered."""
    rng = random.Random(20)
    found = []
    for number in range(900):
        code = rng.choice(["seconds", "seconds", "calls", "calls", "peak", "level", "seats"])
        time = FIRST + dt.timedelta(minutes=rng.randrange(HOURS * 60))
        fields = {"id": f"event-{number}"} if number % 3 else {}
        operation = OperationType.NONE
        value: int | str = 1 if code == "calls" else rng.randrange(1, 100)
        if code == "seats":
            value = f"seat-{rng.randrange(12)}"
            operation = rng.choice([OperationType.ADD, OperationType.ADD, OperationType.REMOVE])
        properties = {
            "region": rng.choice(["eu", "us", "asia"]),
            "route": f"/{rng.randrange(4)}",
            "job": str(number),
        }
        found.append(Event(rng.randrange(1, 9), code, value, time, properties, operation, **fields))
    return found


async def grant(client: AsyncClient) -> None:
    """Let most accounts use some seconds, which their events and a few takes use up."""
    from tallymark import Draw, Feature

    await client.features.create(Feature("credits", draws=[Draw("seconds", 2)]))
    for account in range(1, 7):
        for number in range(account % 3 + 1):
            await client.grant(account, "credits", 1_500 * (number + 1), id=f"payment-{number}")
        await client.take(account, "seconds", 10 * account, id="taken")
    await client.change_grant(3, "credits", "payment-0", amount=400)
    if hasattr(Draw, "by"):
        draw = Draw("seconds", by="region", rates={"eu": 1, "us": 3}, otherwise=2)
        await client.features.update(Feature("credits", draws=[draw]))


async def resell(client: AsyncClient) -> None:
    """Sell tokens with a markup, at rates by two dimensions."""
    from tallymark import Draw, Feature, Unit

    keys = [DimensionFilter(key="model"), DimensionFilter(key="priced_as")]
    for code in ("llm_input_tokens", "llm_reported_cost"):
        await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, filters=keys))
    rates = {"(reported)": 0, "small": 2, "small priority": 3}
    draws = [Draw("llm_input_tokens", 1, "priced_as", rates, 50, "model"), Draw("llm_reported_cost")]
    await client.features.create(
        Feature("llm", draws, unit=Unit("USD", 9), markup=12.5, markup_in_rates=12.5)
    )
    await client.grant(13, "llm", 1_000, id="dollars")
    for properties in ({"model": "small"}, {"model": "small", "priced_as": "small priority"}):
        assert await client.take(13, "llm_input_tokens", 10, properties=properties)


async def commit(client: AsyncClient, account: int) -> None:
    """Sell a yearly allowance with rollover and paid credits, relabel the credits, and lower a past rate."""
    from tallymark import Allowance, Draw, Feature, Plan, Rollover

    code = f"scans{account}"
    await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    await client.features.create(Feature(code, [Draw(code, 10)]))
    await client.plans.create(Plan(code, {code: Allowance(100, "year", rollover=Rollover())}, term="year"))
    await client.subscribe(account, code, when=FIRST.replace(year=2025))
    await client.grant(account, code, 500, id="payment", starts_at=FIRST, paid=True, label="Top-up")
    await client.change_grant(account, code, "payment", label="Order 7")
    assert (
        await client.ingest([Event(account, code, 20, FIRST + dt.timedelta(days=day)) for day in (1, 5)])
    ).ok
    await client.features.update(Feature(code, [Draw(code, 3)]), since=FIRST + dt.timedelta(days=3))


async def recharge(client: AsyncClient, account: int) -> None:
    """Sell credits with a price, refund some as of an earlier time, and have a paid and an open recharge."""
    from tallymark import Draw, Feature
    from tallymark_protocol.definitions.features import change_event

    code = f"minutes{account}"
    await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    await client.features.create(Feature(code, [Draw(code)]))
    await client.grant(account, code, 100, id="first", price=3, currency="EUR", stripe_id=f"pi_{account}")
    await client.recharges.set(account, code, below=20, credits=100, price=2, currency="EUR", monthly_max=9)
    assert await client.take(account, code, 90)
    (state,) = await client.recharges.list(account, code)
    await client.recharges.paid(state.open.id, "second")
    assert not await client.take(account, code, 250)
    assert (await client.ingest(change_event(account, code, "first", amount=60, since_ns=1, id="refund"))).ok
    assert (await client.entitlement(account, code)).overage == 30


async def correct(client: AsyncClient) -> None:
    """Void and amend some events, and load others, of which one load counts and one waits."""
    known = client.list_events(2, 0, 2**63 - 1, metric_code="seconds")
    first, second, third = [event async for event in known if event.id][:3]
    await client.void(2, "seconds", id=first.id, reason="a test")
    await client.amend(2, "seconds", id=second.id, value=1)
    await client.amend(2, "seconds", id=third.id, value=200)
    for name in ("counts", "waits"):
        load = await client.loads.create("calls", name)
        day = FIRST + dt.timedelta(days=30)
        assert (await client.ingest([Event(account, load.code, 1, day) for account in range(1, 5)])).ok
    await client.loads.apply("calls", "counts")


async def sell(client: AsyncClient) -> None:
    """Sell a soft plan to an account with a billing day, and retire a threshold."""
    from tallymark import Draw, Feature

    cap = AlertThreshold(code="cap", value=1_000, retired=True)
    await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM, thresholds=[cap]))
    await client.features.create(Feature("jobs", [Draw("jobs")], alert_at_percent=[100], alert_below=[5]))
    await client.accounts.set_billing(9, day=17, time_zone="Pacific/Auckland", since="2026-01-17")
    await client.grant(9, "jobs", 1_000, every="month", limit="soft", starts_at=FIRST, id="plan")
    assert (await client.take(9, "jobs", 1_200)).over == 200


async def subscribe(client: AsyncClient) -> None:
    """Put an account on a plan with rollover and a cap, and schedule its downgrade.

    Windows end long after any test.
    """
    from tallymark import Allowance, Cap, Draw, Feature, Plan, Rollover, Unit

    await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM))
    await client.features.create(Feature("ai", [Draw("tokens")], unit=Unit("credits")))
    pro = Allowance(500, limit="soft", rollover=Rollover(max=700, months=2), caps=[Cap("daily", 900, "day")])
    await client.plans.create(Plan("pro", {"ai": pro}))
    await client.plans.create(Plan("basic", {"ai": Allowance(50)}))
    await client.subscribe(12, "pro", when=FIRST, quantity=2)
    await client.subscribe(12, "basic", when="2126-01-01T00:00:00Z")
    await client.caps.set(12, "ai", Cap("member", 40, "week", per="member"))
    await client.caps.set(12, "ai", Cap("mine", 30, "week", alert_at_percent=[100]), by_customer=True)
    sent = [
        Event(12, "tokens", value, FIRST + dt.timedelta(days=day)) for value, day in ((300, 1), (800, 32))
    ]
    assert (await client.ingest(sent)).ok
    assert await client.take(12, "tokens", 30, properties={"member": "ann"})
    if hasattr(client, "pause"):
        day = dt.timedelta(days=1)
        await client.subscribe(12, "pro", when=FIRST + 5 * day, anchor=FIRST + dt.timedelta(hours=14))
        await client.subscribe(12, "basic", when=FIRST + 7 * day, trial_days=3)
        await client.pause(12, when=FIRST + 20 * day)
        await client.resume(12, when=FIRST + 22 * day)
        await client.change_subscription(12, "pro", quantity=3, when=FIRST + 40 * day)


async def refuse(client: AsyncClient) -> None:
    """Have a take refused, of a feature with names and an alert on the pace."""
    from tallymark import Allowance, Cap, Draw, Feature

    if all(one.code != "exports" for one in await client.features.list()):
        await client.metrics.create(MetricSchema(code="exports", agg_type=AggType.SUM, name="Rows"))
        cap = Cap("daily", 5, "day", name="Daily limit")
        await client.features.create(
            Feature(
                "exports", [Draw("exports")], Allowance(9), caps=[cap], name="Exports", alert_on_pace=True
            )
        )
    assert not await client.take(13, "exports", 6)


async def put_right(client: AsyncClient, name: str, account: int) -> None:
    """Void a day of everybody's peaks, amend an account's seconds, and adjust a sealed total."""
    day = (FIRST + dt.timedelta(days=account), FIRST + dt.timedelta(days=account + 3))
    await client.corrections.apply(await client.corrections.preview("peak", day), name, reason="a probe")
    doubled = await client.corrections.preview(
        "seconds",
        (FIRST, FIRST + dt.timedelta(hours=HOURS)),
        account=account,
        where={"region": "eu"},
        factor=2,
    )
    await client.corrections.apply(doubled, name, author="ada")
    invoiced = await client.corrections.preview("invoiced", (FIRST, day[1]), account=account)
    await client.corrections.apply(invoiced, name)


async def change_accounts(client: AsyncClient) -> None:
    """Make corrections, of which one is reverted and one is settled; join two accounts."""
    schema = MetricSchema(code="invoiced", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
    await client.metrics.create(schema)
    assert (await client.ingest([Event(account, "invoiced", account, FIRST) for account in range(1, 9)])).ok
    await client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
    await put_right(client, "first", 4)
    await client.corrections.revert("peak", "first")
    await client.adjustments.settle("invoiced", credit_note="CN-1")
    await client.accounts.join(6, into=5)


async def hold(client: AsyncClient) -> None:
    """Store amounts over time, of which one has reached a threshold, and an average."""
    threshold = AlertThreshold(code="much", value=1_000)
    held = MetricSchema(
        code="held",
        agg_type=AggType.TIME_SUM,
        time_unit="calendar_day",
        period_type=PeriodType.LIFETIME,
        thresholds=[threshold],
    )
    for schema in (held, MetricSchema(code="mean", agg_type=AggType.AVERAGE)):
        await client.metrics.create(schema)
        changes = [(10, 2**62, 0), (10, -(2**62), 1), (11, 3, 0), (11, -3, 40)]
        sent = [
            Event(account, schema.code, value, FIRST + dt.timedelta(days=day))
            for account, value, day in changes
        ]
        assert (await client.ingest(sent)).ok
    while not await client.list_alerts(10):  # noqa: ASYNC110 - the server is another process
        await asyncio.sleep(0.1)


async def erase(client: AsyncClient) -> None:
    """Erase an account."""
    assert (await client.ingest([Event("leaver", "peak", 7, FIRST, {"job": "last"}, id="last")])).ok
    assert (await client.accounts.erase("leaver", wait=60)).is_finished


class Server:
    """`tallymark dev` on a data directory."""

    def __init__(self, data: str, *, checkpoints: bool) -> None:
        command = [str(Path(sys.executable).with_name("tallymark")), "dev", "--port", "0", "--data-dir", data]
        environment = os.environ | ENVIRONMENT | (CHECKPOINTS if checkpoints else {})
        self.process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, text=True, stdin=subprocess.DEVNULL
        )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        self.address = dict(word.split("=", 1) for word in line.split()[1:])["gateway"]

    def end(self, how: signal.Signals) -> None:
        self.process.send_signal(how)
        self.process.wait()


def has_checkpoints(data: str) -> bool:
    """Say whether a data directory has a checkpoint."""
    return any(Path(data).glob("store/checkpoints/*/state-*"))


async def main(name: str) -> None:
    """Write the data.

    The first server leaves checkpoints, and the second, which is killed, a log behind them.
    """
    with tempfile.TemporaryDirectory() as folder:
        data = f"{folder}/first"
        all_events = events()
        for part, how in ((all_events[:600], signal.SIGTERM), (all_events[600:], signal.SIGKILL)):
            server = Server(data, checkpoints=how is signal.SIGTERM)
            async with AsyncClient([server.address]) as client:
                if how is signal.SIGTERM:
                    for schema in SCHEMAS:
                        await client.metrics.create(schema)
                    if hasattr(client, "features"):
                        await grant(client)
                    if hasattr(client, "set_level"):
                        await hold(client)
                for start in range(0, len(part), 50):
                    receipt = await client.ingest(part[start : start + 50])
                    assert receipt.ok, receipt
                # From format 15 on, the second is a repeat: its renewal is in a checkpoint, and in the log.
                await client.ingest([Event(1, "calls", 1, FIRST, id=form(how.value)) for form in (int, str)])
                if how is signal.SIGTERM and hasattr(client, "loads"):
                    await correct(client)
                if how is signal.SIGTERM and hasattr(client, "refusals"):
                    await sell(client)
                if how is signal.SIGTERM and hasattr(client, "plans"):
                    await subscribe(client)
                if how is signal.SIGKILL and HAS_MARKUPS:
                    await resell(client)
                if how is signal.SIGTERM and hasattr(client, "corrections"):
                    await change_accounts(client)
                if how is signal.SIGTERM and name.endswith("-erased"):
                    await erase(client)
                if how is signal.SIGKILL and hasattr(client, "corrections"):
                    await put_right(client, "second", 7)
                if how is signal.SIGKILL and hasattr(client, "refusals"):
                    await client.take(9, "jobs", 7)
                if hasattr(client, "customers"):
                    await refuse(client)
                if hasattr(client, "balance_history"):
                    await commit(client, 14 if how is signal.SIGTERM else 15)
                if hasattr(client, "recharges"):
                    await recharge(client, 16 if how is signal.SIGTERM else 17)
                if hasattr(client, "close_bills"):
                    await client.close_bills("2026-10" if how is signal.SIGTERM else "2026-11")
                if how is signal.SIGKILL:
                    answers = [
                        [question, await ask(client, *question)] for question in questions(FIRST, HOURS)
                    ]
            if how is signal.SIGTERM:
                await asyncio.sleep(3)  # many intervals of checkpoints
                assert has_checkpoints(data)
                if name.endswith("-moved"):
                    data = f"{folder}/moved"
                    await move(Path(data), 8, "--server", server.address)
            server.end(how)
        FOLDER.mkdir(exist_ok=True)
        with tarfile.open(FOLDER / f"{name}.tar.xz", "w:xz") as stored:
            stored.add(data, ".")
    (FOLDER / f"{name}.json").write_text("".join(json.dumps(pair) + "\n" for pair in answers))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
