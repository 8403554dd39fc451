"""Stories of a business whose file of March is lost. Their values were worked out by hand.

From January to September, Acme uses 300 a month of the 10,000 credits that it has bought for $100, and Globex
uses 150 of its plan's 100. Initech uses 20 in February and in April. A story begins on 12 October 2027.
"""

from unittest.mock import AsyncMock

import aiohttp
import pytest

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    Plan,
    Reason,
    Rollover,
    UnavailableError,
)
from tallymark_protocol.errors import ErrorCode
from tallymark_store.calls.single_changes.levels import Levels
from tallymark_store.partition import unreadable_months

from . import test_node_damage_stories as stories
from .test_node_damage_stories import attempt, calls, listed, refused, until
from .test_node_move import command
from .test_node_repair import back_up, repair
from .test_node_retention import CALENDAR, at, month

pytestmark = pytest.mark.long

shop, billing_system = stories.shop, stories.billing_system

MARCH = "month-2027-03-*"
ACCOUNTS = "acme", "globex", "initech"
FREE = Feature("api", [Draw("calls", by="model", rates={"large": 1}, otherwise=0)])


async def live(shop, closed=8):
    """Live through the months, close them up to a number, and move them to files."""
    client = shop.client
    await client.metrics.create(MetricSchema(code="peak", agg_type=AggType.MAX, **CALENDAR))
    await client.metrics.create(MetricSchema(code="seats", agg_type=AggType.TIME_AVERAGE, **CALENDAR))
    await client.features.create(Feature("api", [Draw("calls", 1)]))
    await client.plans.create(Plan("rolling", {"api": Allowance(100, limit="soft", rollover=Rollover())}))
    await client.plans.create(Plan("large", {"api": Allowance(500, limit="soft")}))
    await client.grant("acme", "api", 10_000, id="bought", starts_at=at(2027, 1), price=100, currency="USD")
    await client.subscribe("globex", "rolling", when=at(2027, 1))
    await client.grant("initech", "api", 100, id="trial", starts_at=at(2027, 1))
    await shop.send(
        *(calls(*own, number) for own in (("acme", 300), ("globex", 150)) for number in range(1, 10))
    )
    await shop.send(calls("initech", 20, 2), calls("initech", 20, 4))
    await shop.send(Event("acme", "peak", 9, at(2027, 3, 5), id="peak"))
    for name in "applied", "staged":
        load = await client.loads.create("calls", name)
        await shop.send(Event("globex", load.code, 10, at(2027, 3, 7)))
    await client.loads.apply("calls", "applied")
    preview = await client.corrections.preview("peak", month(2027, 3), account="acme")
    await client.corrections.apply(preview, "earlier")
    await shop.send(Event("acme", "peak", 8, at(2027, 3, 6), id="second peak"))
    for number in range(1, closed + 1):
        await client.close_bills(f"2027-{number:02}")
    await shop.file_away()


async def lose_march(shop):
    await shop.lose(MARCH)
    return await shop.repair("--accept-loss", status=1)


async def correct(client):
    preview = await client.corrections.preview("calls", month(2027, 3), account="acme")
    await client.corrections.apply(preview, "wrong March")


def changes(client):
    """Return each kind of change that reaches March, with the accounts that it concerns."""
    acme, globex, march = ["acme"], ["globex"], at(2027, 3, 2)
    return {
        "void": (lambda: client.void("acme", "calls", id="acme-3-5"), acme),
        "earlier void": (lambda: client.void("globex", "calls", id="globex-1-5"), globex),
        "void of a maximum": (lambda: client.void("acme", "peak", id="second peak"), acme),
        "amendment": (lambda: client.amend("acme", "calls", id="acme-3-5", value=1), acme),
        "amendment into it": (lambda: client.amend("acme", "calls", id="acme-9-5", timestamp=march), acme),
        "correction": (lambda: correct(client), acme),
        "reverted correction": (lambda: client.corrections.revert("peak", "earlier"), acme),
        "load": (lambda: client.loads.apply("calls", "staged"), ACCOUNTS),
        "reverted load": (lambda: client.loads.revert("calls", "applied"), ACCOUNTS),
        "grant": (
            lambda: client.grant("globex", "api", 30, id="sorry", starts_at=march, expires_at=at(2027, 4)),
            globex,
        ),
        "subscription": (lambda: client.subscribe("initech", "large", when=march), ["initech"]),
        "rate": (lambda: client.features.backdate(FREE, march), ACCOUNTS),
        "level": (lambda: client.set_level("acme", "seats", 4, timestamp=march), acme),
    }


async def september(shop):
    """Close September, and return each account's calls, overage and adjustments."""
    closing = await shop.client.close_bills("2027-09")
    assert closing.unanswered == {}
    return {
        bill.account: (
            sum(line.total for line in bill.usage if line.metric_code == "calls"),
            sum(line.over for line in bill.features),
            [line.change.difference for line in bill.adjustments],
        )
        for bill in await listed(shop.client.bills("2027-09"))
        if bill.state == "closed"
    }


UNCHANGED = {"acme": (300, 0, []), "globex": (150, 50, [])}


async def warning(shop):
    await shop.node._store.capacity.check()
    return " ".join((await command("status", "--server", shop.node.address, status=1)).split())


@pytest.mark.parametrize("is_lost", [True, False])
async def test_each_change_is_refused_before_it_is_logged(shop, is_lost):
    await live(shop)
    await (lose_march(shop) if is_lost else shop.lose(MARCH))
    for name, (change, _) in changes(shop.client).items():
        with pytest.raises(InvalidRequestError if is_lost else UnavailableError) as refusal:
            await change()
        assert ("is lost" if is_lost else "is damaged") in str(refusal.value).replace("a lost", "is lost"), (
            name
        )
    assert await september(shop) == UNCHANGED
    assert await shop.left("acme") == 7_300
    assert "changes of" not in await warning(shop)
    await shop.put_back()
    assert (await shop.client.query(None, "calls", month(2027, 3))).total == 460
    assert await shop.adjusted() == 0
    await shop.client.void("acme", "calls", id="acme-3-5")
    assert (await shop.adjusted(), await shop.left("acme")) == (-300, 7_600)


@pytest.mark.ci
async def test_a_void_a_credit_and_a_file_cost_no_later_bill(shop, tmp_path):
    await live(shop)
    (lost,) = await lose_march(shop)
    assert "The loss is accepted" in lost["sentence"]
    void = {"account": "acme", "metric": "calls", "id": "acme-3-5"}
    credit = {
        "account": "globex",
        "feature": "api",
        "amount": 50,
        "id": "sorry",
        "starts_at": "2027-03-05T00:00:00Z",
    }
    async with aiohttp.ClientSession(f"http://{shop.node.api_address}") as http:
        for path, body in ("events/void", void), ("grants", credit):
            async with http.post(f"/v1/{path}", json=body) as response:
                assert (response.status, (await response.json())["code"]) == (400, "month_lost")
    file = tmp_path / "old.csv"
    file.write_text("account,time,calls\ninitech,2027-03-12T00:00:00Z,5\ninitech,2027-09-12T00:00:00Z,5\n")
    options = "--metric", "calls", "--value", "calls", "--load", "old", "--apply", "--yes"
    assert "is lost" in await command("ingest", file, *options, "--server", shop.node.address, status=1)
    assert [(await shop.client.bill(one)).state for one in ACCOUNTS] == ["running"] * 3
    assert await september(shop) == UNCHANGED


@pytest.mark.parametrize("name", list(changes(None)))
async def test_bills_go_on_after_a_change_that_met_unnoticed_damage(shop, name):
    await live(shop)
    await shop.stop()
    await shop.start()
    for file in shop.data.glob(f"store/checkpoints/*/{MARCH}"):
        file.write_bytes(b"")
    change, accounts = changes(shop.client)[name]
    await attempt(change())
    await shop.repair("--accept-loss", status=1)

    # The other closed months are adjusted, but the balances at March's end stand.
    expected = UNCHANGED | {
        "earlier void": {"globex": (150, 50, [-150])},
        "subscription": {"initech": (0, 0, [0] * 6)},
        "rate": {"globex": (150, 0, [-50] * 5), "acme": (300, 0, [0] * 5), "initech": (0, 0, [0])},
        "level": {"acme": (300, 0, [4_000_000] * 5)},
    }.get(name, {})
    if name == "amendment into it":
        del expected["acme"]
    assert await september(shop) == expected
    assert await shop.left("acme") == {"amendment into it": 7_600, "rate": 9_100}.get(name, 7_300)
    assert await shop.client.take("acme", "calls", 1)
    await shop.file_away()
    await shop.stop()
    await shop.start()
    assert f"changes of {', '.join(accounts)} needed the lost month 2027-03" in await warning(shop)


@pytest.mark.parametrize("kind", ["month", "cells"])
async def test_an_outbox_keeps_a_late_event_aside_and_goes_on(shop, tmp_path, kind):
    await live(shop)
    await shop.lose(*([MARCH] if kind == "month" else [*shop.cells(3), "events-*"]))
    with refused():  # the file may still be repaired, so the event waits
        await shop.send(calls("acme", 1, 3, 28))
    await shop.repair("--accept-loss", status=1)
    refusals, outbox = [], tmp_path / "outbox"
    async with AsyncClient(shop.node.address, outbox=outbox, on_refused=refusals.append) as client:
        client.track(calls("acme", 1, 3, 28))
        for _ in range(100):
            client.track(Event("acme", "calls", 1))
        await client.flush()
    assert [(one.reason, one.is_kept) for one in refusals] == [(Reason.MONTH_LOST, True)]
    assert await shop.billed("acme", 10) == {"calls": 100}
    resend = "outbox", "resend", outbox, "--server", shop.node.address
    await command(*resend, status=1)
    if kind == "month":
        await shop.put_back()
        await command(*resend)
        assert await shop.adjusted() == 1


async def test_an_event_is_judged_alone_and_a_repeat_stays_a_repeat(shop):
    await live(shop)
    await lose_march(shop)
    client = shop.client
    receipt = await client.ingest(
        [calls("acme", 300, 3), *(calls("acme", 1, number, 9) for number in (1, 3, 4, 10))]
    )
    assert [one.index for one in receipt.duplicates] == [0]
    assert [(one.index, one.reason) for one in receipt.rejected] == [
        (1, Reason.MONTH_LOST),
        (2, Reason.MONTH_LOST),
    ]
    with pytest.raises(InvalidRequestError, match="is lost"):
        await client.take("acme", "calls", 1, timestamp=at(2027, 3, 9))
    assert not await client.grant("initech", "api", 100, id="trial", starts_at=at(2027, 1))
    assert await shop.left("acme") == 7_298


async def test_changes_after_the_lost_month_are_exact(shop):
    """March's file also has a settled adjustment, for which a review of April looks."""
    await live(shop)
    client = shop.client
    await shop.send(calls("acme", 7, 3, 9))
    assert await shop.adjusted() == 7
    await client.adjustments.settle("calls", invoice="7", account="acme")
    await shop.file_away()
    await lose_march(shop)
    client = shop.client
    await shop.send(calls("globex", 5, 4, 9), calls("initech", 6, 4, 9))
    await client.void("acme", "calls", id="acme-5-5")
    await client.grant("globex", "api", 20, id="sorry", starts_at=at(2027, 6), expires_at=at(2027, 7))
    load = await client.loads.create("calls", "later")
    await shop.send(Event("initech", load.code, 1, at(2027, 4, 20)))
    await client.loads.apply("calls", "later")
    assert (await shop.left("acme"), await shop.left("initech")) == (7_593, 53)
    found = await september(shop)
    assert {one: sum(own[2]) for one, own in found.items()} == {
        "acme": -300,
        "globex": 5 + 5 - 20,
        "initech": 7,
    }


async def test_a_yearly_plan_is_cancelled_and_an_account_erased(shop):
    """A cancellation reorders the draws of its whole year, but has no time in the past."""
    await live(shop, closed=0)
    client = shop.client
    await client.plans.create(Plan("yearly", {"api": Allowance(5_000, every="year")}))
    await client.subscribe("acme", "yearly", when=at(2027, 1))
    for number in range(1, 9):
        await client.close_bills(f"2027-{number:02}")
    await shop.file_away()
    await lose_march(shop)
    assert await shop.left("acme") == 12_300
    await shop.client.cancel("acme", when="now")
    assert await shop.left("acme") == 10_000
    assert (await shop.client.accounts.erase("globex", wait=60)).finished_ns
    assert (await shop.client.close_bills("2027-09")).unanswered == {}


async def test_the_months_after_it_are_closed_with_joined_accounts_and_roll_forwards(shop):
    await live(shop, closed=3)
    await lose_march(shop)
    client = shop.client
    await client.accounts.join("acme", into="initech")
    for number in range(4, 10):
        assert (await client.close_bills(f"2027-{number:02}")).unanswered == {}
    assert [line.used for line in (await client.bill("initech", "2027-04")).features] == [320]
    for name, opening in ("2027-04", 91), ("2027-09", 76):
        found = await client.roll_forward(name)
        (line,) = found.features[0].lines
        assert (found.is_final, line.opening, line.used, line.closing) == (True, opening, -3, opening - 3)
    assert "changes of" not in await warning(shop)


async def test_billing_months_from_the_15th_go_on(shop):
    """Umbrella's bill of March ends on the 15th, and its bill of April is still open."""
    await shop.client.accounts.set_billing("umbrella", day=15, time_zone="UTC", since="2027-01-15")
    await live(shop, closed=0)
    await shop.client.grant("umbrella", "api", 100, id="bought", starts_at=at(2027, 1, 15))
    await shop.send(calls("umbrella", 30, 3, 10), calls("umbrella", 40, 3, 20))
    await shop.client.close_bills("2027-03")
    await shop.file_away()
    await lose_march(shop)
    receipt = await shop.client.ingest([calls("umbrella", 1, 3, 14), calls("umbrella", 2, 3, 16)])
    assert [(one.index, one.reason) for one in receipt.rejected] == [(0, Reason.MONTH_LOST)]
    with pytest.raises(InvalidRequestError, match="lost month"):
        await shop.client.accounts.set_billing("hooli", day=20, time_zone="UTC", since="2027-02-20")
    assert (await shop.client.close_bills("2027-04")).unanswered == {}
    assert (await shop.billed("umbrella", 4), await shop.left("umbrella")) == ({"calls": 42}, 28)


async def test_a_level_in_the_lost_month_is_restored_after_an_earlier_void(shop, monkeypatch):
    """Acme has set 7 seats in March, so voiding an earlier change leaves the later months as they are."""
    await live(shop, closed=0)
    await shop.send(Event("acme", "seats", 3, at(2027, 1, 5), id="wrong"))
    await shop.client.set_level("acme", "seats", 7, timestamp=at(2027, 3, 5))
    await shop.client.close_bills("2027-03")
    await shop.file_away()
    await lose_march(shop)
    with monkeypatch.context() as patch:  # as if the void had been stored before the loss
        patch.setattr(unreadable_months._Needs, "of_usage", lambda *_: ())
        patch.setattr(Levels, "restore", AsyncMock(side_effect=UnavailableError("not yet")))
        await shop.client.void("acme", "seats", id="wrong")
    assert (await shop.billed("acme", 9))["seats"] == 7


async def test_a_subscription_says_from_when_it_can_change(shop):
    await live(shop)
    await lose_march(shop)
    with pytest.raises(InvalidRequestError) as refusal:
        await shop.client.subscribe("globex", "large", when=at(2027, 2, 2))
    assert refusal.value.details["earliest_ns"] == month(2027, 4).start_ns
    await shop.client.subscribe("globex", "large", when=at(2027, 4))
    assert (await september(shop))["globex"][:2] == (150, 0)


async def test_a_sender_goes_on_after_a_void_that_met_unnoticed_damage(shop, billing_system):
    url, events = billing_system
    await live(shop)
    await shop.send(calls("acme", 7, 3, 9))
    assert await shop.adjusted() == 7
    await shop.client.adjustments.settle("calls", invoice="7", account="acme")
    await shop.file_away()
    await shop.stop()
    await shop.start(webhook_allow_private=True)
    await shop.client.senders.create("calls", url=url, start=at(2027, 10))
    for file in shop.data.glob(f"store/checkpoints/*/{MARCH}"):
        file.write_bytes(b"")
    await attempt(shop.client.void("acme", "calls", id="acme-3-5"))
    await shop.repair("--accept-loss", status=1)
    await shop.send(Event("acme", "calls", 5))
    await shop.client.advance_clock(hours=2)

    async def reported():
        return [one["data"]["value"] for one in events if one["subject"] == "acme"]

    await until(reported, ["5"])
    assert (await shop.client.senders.list())[0].last_error == ""


async def test_a_sender_of_adjustments_goes_on_without_a_month_that_had_some(shop, billing_system):
    url, events = billing_system
    await live(shop)
    await shop.send(calls("acme", 7, 3, 9))
    assert await shop.adjusted() == 7
    await shop.client.adjustments.settle("calls", invoice="7", account="acme")
    await shop.file_away()
    await shop.lose(MARCH, webhook_allow_private=True)
    await shop.repair("--accept-loss", status=1)
    await shop.client.senders.create("tallymark.adjustments.calls", url=url)
    await shop.send(calls("acme", 5, 6, 9))
    assert await shop.adjusted() == 5
    for _ in range(3):
        await shop.client.advance_clock(hours=2)
    assert [(one["subject"], one["data"]["value"]) for one in events] == [("acme", "5")]
    assert (await shop.client.senders.list())[0].last_error == ""


async def test_the_loss_outlasts_a_move_and_a_restore(shop):
    await live(shop)
    await shop.lose(MARCH)

    def move(status=0):
        options = "--partitions", 2, "--data-dir", shop.data.with_name("moved"), "--server", shop.node.address
        return command("cluster", "move", *options, status=status)

    assert "repair it before the move" in await move(status=1)
    await shop.repair("--accept-loss", status=1)
    await move()
    await shop.stop()
    shop.data = shop.data.with_name("moved")
    await shop.start(partition_count=2)
    await back_up(shop.node, shop.backups, status=4)
    await shop.stop()
    shop.data = shop.data.with_name("restored")
    await command("cluster", "restore", shop.backups, "--data-dir", shop.data, status=4)
    await shop.start()
    for account in ACCOUNTS:
        with pytest.raises(UnavailableError, match="its loss was accepted") as refusal:
            await shop.client.bill(account, "2027-03")
        assert refusal.value.code == ErrorCode.PARTITION_DAMAGED
        assert (await shop.client.ingest(calls(account, 1, 3, 9))).rejected[0].reason is Reason.MONTH_LOST
    assert (await september(shop), await shop.left("acme")) == (UNCHANGED, 7_300)


async def test_a_file_that_came_back_is_not_given_up_again(shop):
    """The first damage is a changed bit, which a start doesn't see by itself."""
    await live(shop)
    await back_up(shop.node, shop.backups)
    await shop.stop()
    file = max(shop.data.glob(f"store/checkpoints/*/{MARCH}"))
    data = bytearray(file.read_bytes())
    data[80] ^= 1
    file.write_bytes(data)
    await repair(shop.data, "--accept-loss", status=1)
    await shop.start()
    assert (await shop.client.ingest(calls("acme", 1, 3, 9))).rejected[0].reason is Reason.MONTH_LOST
    await shop.repair(shop.backups)
    await shop.lose(MARCH)
    with refused():
        await shop.client.ingest(calls("acme", 1, 3, 9))
