"""Each part of an adjustment has one carrier: a sender that reports it, a document, or the next bill.

March is closed with 100 calls of overage from 31 March. Then 80 more arrive late, or 60 are voided.
"""

import asyncio
import csv
import io

import aiohttp
import pytest
from tests.plugins.tiers import rest_for_release

from tallymark import Allowance, AlreadyExistsError, Event, NotFoundError
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_node.stand_in.server import KEY
from tallymark_protocol.errors import UnavailableError

from .test_node_invoiced_overage import OVERAGE, defer, moment, shop

__all__ = ["shop"]

pytestmark = pytest.mark.long

LAST_DAY = "03-31T09:00"


async def use_march(shop, *accounts):
    """Let accounts go 100 over in March. Those with a customer are reported."""
    await shop.at("03-20T00:00")
    for account in accounts:
        await shop.client.grant(account, "api", 0, limit="soft", id="agreed")
    await shop.at(LAST_DAY)
    await shop.client.ingest(
        [Event(account, "calls", 140, moment(LAST_DAY)) for account in accounts]
        + [Event(account, "calls", 60, moment(LAST_DAY), id=f"wrong of {account}") for account in accounts]
    )
    await shop.at("04-02T09:00")
    await shop.client.close_bills("2027-03")


async def change_march(shop, account, change):
    if change > 0:
        await shop.use(change, account, LAST_DAY)
    else:
        await shop.client.void(account, "calls", id=f"wrong of {account}")


async def close_april(shop):
    await shop.at("05-02T09:00")
    await shop.client.close_bills("2027-04")
    await shop.at("05-02T11:00")


async def map_customer(shop, *accounts, customer=None):
    customer = customer or shop.stripe.customer(f"cus_{accounts[0]}")
    await shop.client.senders.set_customers(dict.fromkeys(accounts, customer))


def at_stripe(shop, account="acme", event_name="overage"):
    return shop.stripe.meters.total(f"cus_{account}", shop.stripe.meters.create(event_name)["id"], 0, 2**40)


async def exported(shop, month, column="over", **options):
    """Return a column's sums by account, without those that are 0."""
    url, found = shop.stand_in.webhook_url.replace("stripe/webhook", "export"), {}
    params = {"period": f"2027-{month}", "feature": "api", **options}
    async with aiohttp.request("GET", url, params=params, raise_for_status=True) as response:
        for row in csv.DictReader(io.StringIO(await response.text())):
            found[row["account"]] = found.get(row["account"], 0) + int(row[column])
    return {account: total for account, total in found.items() if total}


async def carriers(shop):
    """Return the adjustments of the overage by their carriers."""
    found = {}
    for one in await shop.client.adjustments.list(OVERAGE, settled=True):
        found[one.settled_by] = found.get(one.settled_by, 0) + one.change.difference
    return {way: total for way, total in found.items() if total}


@pytest.mark.ci
async def test_customers_who_are_invoiced_by_hand_have_their_adjustments_in_the_next_export(shop):
    await use_march(shop, "owes", "owed")
    await change_march(shop, "owes", 80)
    await change_march(shop, "owed", -60)
    await close_april(shop)
    assert await exported(shop, "03") == {"owes": 100, "owed": 100}
    assert (
        await exported(shop, "04") == await exported(shop, "04", reported="true") == {"owes": 80, "owed": -60}
    )
    assert (await shop.sender()).unreported.amount == 200  # what the bill has carried isn't listed again
    assert await shop.client.adjustments.unsent(OVERAGE) == []


@pytest.mark.parametrize("change", rest_for_release([80, -60], 1))
@pytest.mark.parametrize("carrier", ["sender", "credit_note", "bill"])
async def test_an_account_that_is_mapped_later_gets_only_what_nothing_else_has_carried(shop, change, carrier):
    await use_march(shop, "acme")
    await change_march(shop, "acme", change)
    if carrier == "credit_note":
        await shop.client.adjustments.settle(OVERAGE, account="acme", credit_note="CN-1")
    await (close_april(shop) if carrier == "bill" else shop.at("05-02T11:00"))
    await map_customer(shop, "acme")
    await shop.at("05-02T13:00")
    assert await carriers(shop) == {carrier: change}
    assert at_stripe(shop) == 100 + change * (carrier == "sender")
    assert (await shop.sender()).behind.amount == 0


async def pause(shop):
    await shop.client.senders.pause((await shop.sender()).id)
    return lambda: shop.client.senders.resume(shop.sender_id)


async def delete(shop):
    await shop.client.senders.delete(shop.sender_id)
    url = f"{shop.stand_in.url}/v1/billing/meter_events"
    options = {
        "event_name": "overage",
        "kind": "stripe",
        "url": url,
        "secret": KEY,
        "start": moment("03-31T00:00"),
    }
    return lambda: shop.client.senders.create(OVERAGE, **options)


async def lose_customer(shop):
    """Stripe accepts the report, and rejects it later."""
    await map_customer(shop, "acme", customer="cus_unknown")
    return lambda: map_customer(shop, "acme", customer="cus_acme")


async def share_customer(shop):
    await map_customer(shop, "acme", "labs", customer="cus_acme")
    for _ in range(2):
        shop.stripe.subscribe("cus_acme", {"base": 1, "calls": 1})
    await shop.client.grant("labs", "api", 0, limit="soft", id="agreed")
    await shop.use(101, "labs")
    await shop.at("04-02T12:00")
    return lambda: map_customer(shop, "labs")


@pytest.mark.parametrize("change", rest_for_release([80, -60], 1))
@pytest.mark.parametrize("hinder", [pause, delete, lose_customer, share_customer])
async def test_a_bill_carries_what_a_sender_cannot_report_and_the_sender_never_repeats_it(
    shop, hinder, change
):
    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    shop.sender_id = (await shop.sender()).id
    mend = await hinder(shop)
    await change_march(shop, "acme", change)
    await shop.at("04-02T15:00")
    await close_april(shop)
    await mend()
    await shop.use(5, when=LAST_DAY)
    await shop.at("05-02T14:00")
    assert ((await exported(shop, "04"))["acme"], at_stripe(shop)) == (change, 100 + 5)
    assert await carriers(shop) == {"bill": change, "sender": 5}
    assert await exported(shop, "05", reported="true") == {"acme": 5}


async def test_a_sender_of_some_accounts_leaves_a_joined_accounts_part_to_the_bill(shop):
    await shop.client.senders.delete((await shop.sender()).id)
    url = f"{shop.stand_in.url}/v1/billing/meter_events"
    await shop.client.senders.create(
        OVERAGE, event_name="overage", kind="stripe", url=url, secret=KEY, account_ids=["acme"]
    )
    await map_customer(shop, "acme")
    await shop.use(1, "labs")
    await shop.client.accounts.join("labs", into="acme", move_credits=False)
    await use_march(shop, "acme", "labs")
    before = at_stripe(shop)
    await shop.client.ingest(
        [Event("acme", "calls", 30, moment(LAST_DAY)), Event("labs", "calls", 7, moment(LAST_DAY))]
    )
    await close_april(shop)
    assert (at_stripe(shop) - before, await exported(shop, "04")) == (30, {"acme": 7})


async def test_an_erased_accounts_adjustment_stays_on_its_bill(shop):
    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await shop.client.senders.pause(sender_id := (await shop.sender()).id)
    await change_march(shop, "acme", 80)
    await shop.client.accounts.erase("acme")
    await shop.client.senders.resume(sender_id)
    await close_april(shop)
    assert (await carriers(shop), at_stripe(shop)) == ({"bill": 80}, 100)
    assert (await shop.sender()).last_error == ""


async def test_a_bill_carries_the_rest_of_a_credit_that_still_waits(shop):
    await defer(shop)
    await shop.at("03-01T00:00")
    await map_customer(shop, "acme")
    shop.stripe.subscribe("cus_acme", {"base": 1, "calls": 1})
    await use_march(shop, "acme")
    await change_march(shop, "acme", -60)
    await shop.use(25)
    await close_april(shop)
    assert (await carriers(shop), (await shop.sender()).waiting_credit.amount) == (
        {"sender": -25, "bill": -35},
        0,
    )
    await shop.use(40)
    await shop.at("06-01T03:00")
    assert (shop.invoiced(), await shop.listed()) == ([100, 0, 40], {})


async def test_a_report_that_misses_its_invoice_is_listed_and_on_no_bill(shop):
    await shop.at("03-01T00:00")
    await map_customer(shop, "acme")
    shop.stripe.subscribe("cus_acme", {"base": 1, "calls": 1})
    await use_march(shop, "acme")
    await change_march(shop, "acme", 80)
    await close_april(shop)
    assert (await shop.listed(), await exported(shop, "04")) == ({"late": 80}, {})


async def test_usage_that_is_too_old_is_no_longer_listed_once_a_bill_has_carried_it(shop):
    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await shop.at("05-10T00:00")
    await change_march(shop, "acme", 80)
    await shop.at("05-10T02:00")
    assert (await shop.sender()).expired.amount == 80
    await shop.client.close_bills("2027-04")
    await shop.at("05-10T04:00")
    assert ((await shop.sender()).expired.amount, await exported(shop, "04")) == (0, {"acme": 80})


async def test_withheld_overage_and_debt_stay_for_the_bill_and_exports_add_up(shop):
    """Acme's limit is hard until 20 March."""
    feature = await shop.client.features.get("api")
    await shop.client.features.update(
        type(feature)("api", feature.draws, default=Allowance(100, every=None), carry_debt=True)
    )
    await map_customer(shop, "acme")
    await shop.at("03-10T00:00")
    await shop.use(100)
    await shop.at("03-20T00:00")
    await shop.client.grant("acme", "api", 0, limit="soft", id="agreed")
    await shop.at("04-02T09:00")
    await shop.client.close_bills("2027-03")
    await shop.client.ingest(
        [Event("acme", "calls", 7, moment("03-15T00:00")), Event("acme", "calls", 30, moment(LAST_DAY))]
    )
    await close_april(shop)
    assert at_stripe(shop) == 30
    for reported, over in (("false", 7), ("true", 37)):
        options = {"reported": reported, "hard_limit": "true", "debt": "true"}
        columns = ("used", "over", "over_hard_limit", "debt_incurred")
        assert [(await exported(shop, "04", one, **options))["acme"] for one in columns] == [over, over, 7, 7]
        for option in ({"plans": "true"}, {"group_by": "metric"}):
            assert await exported(shop, "04", "used", reported=reported, **option) == {"acme": over}


async def test_a_closing_and_a_document_leave_a_report_on_its_way_to_its_sender(shop):
    arrived, may_answer = asyncio.Event(), asyncio.Event()

    async def hold(request):
        if request.method == "POST":
            arrived.set()
            await may_answer.wait()

    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await shop.at("05-02T09:00")
    await change_march(shop, "acme", 80)
    (adjustment,) = await shop.client.adjustments.list(OVERAGE)
    shop.stand_in.on_response = hold
    moving = asyncio.create_task(shop.at("05-02T09:01"))
    await arrived.wait()
    await shop.client.close_bills("2027-04")
    with pytest.raises(AlreadyExistsError, match="by the sender"):
        await shop.client.adjustments.settle(OVERAGE, adjustment.id, credit_note="CN-1")
    with pytest.raises(NotFoundError, match="no unsent adjustment"):
        await shop.client.adjustments.reopen(OVERAGE, adjustment.id)
    may_answer.set()
    await moving
    assert (await exported(shop, "04"), at_stripe(shop)) == ({}, 180)


async def test_a_closing_between_a_senders_read_and_its_claim_wins(shop, monkeypatch):
    restate = ClusterUsage.restate

    async def close_first(usage, call):
        await shop.client.close_bills("2027-04")
        return await restate(usage, call)

    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await shop.at("05-02T09:00")
    monkeypatch.setattr(ClusterUsage, "restate", close_first)
    await change_march(shop, "acme", 80)
    await shop.at("05-02T11:00")
    assert (await exported(shop, "04"), at_stripe(shop), (await shop.sender()).behind.amount) == (
        {"acme": 80},
        100,
        0,
    )


@pytest.mark.parametrize("is_mapped", [True, False])
async def test_a_restart_finishes_or_reopens_a_claim_whose_report_was_cut_off(shop, monkeypatch, is_mapped):
    async def fail(*_):
        raise UnavailableError("the process dies")

    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    with monkeypatch.context() as patches:
        patches.setattr(ClusterUsage, "write", fail)
        await change_march(shop, "acme", 80)
        await shop.at("04-02T09:01")
        assert [one.change.difference for one in await shop.client.adjustments.unsent(OVERAGE)] == [80]
        if not is_mapped:
            await shop.client.senders.set_customers({"acme": ""})
        await shop.restart()
    await close_april(shop)
    assert (await carriers(shop), at_stripe(shop)) == (
        ({"sender": 80}, 180) if is_mapped else ({"bill": 80}, 100)
    )


async def send_adjustments(shop):
    shop.stripe.meters.create("late")
    return await shop.send(f"tallymark.adjustments.{OVERAGE}", "late")


@pytest.mark.parametrize("customer", ["cus_acme", "cus_unknown", None])
async def test_a_sender_of_adjustments_keeps_only_those_that_it_reports(shop, customer):
    await shop.client.senders.delete((await shop.sender()).id)
    await send_adjustments(shop)
    shop.stripe.customer("cus_acme")
    if customer:
        await map_customer(shop, "acme", customer=customer)
    await use_march(shop, "acme")
    await change_march(shop, "acme", 80)
    await shop.at("04-02T12:00")
    await close_april(shop)
    sent = 80 * (customer == "cus_acme")
    assert (at_stripe(shop, event_name="late"), (await exported(shop, "04")).get("acme", 0)) == (
        sent,
        80 - sent,
    )
    assert await exported(shop, "04", reported="true") == {"acme": 80}
    assert await shop.client.adjustments.unsent(OVERAGE) == []


@pytest.mark.parametrize("end", ["pause", "delete"])
async def test_a_sender_of_adjustments_that_ends_before_its_report_reopens_them(shop, end):
    await shop.client.senders.delete((await shop.sender()).id)
    sender = await send_adjustments(shop)
    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await change_march(shop, "acme", 80)
    await shop.at("04-02T09:10")
    assert await carriers(shop) == {"invoice": 80}
    await getattr(shop.client.senders, end)(sender.id)
    async with asyncio.timeout(30):
        while await carriers(shop) != {None: 80}:
            await shop.client.advance_clock(seconds=1)


async def test_a_sender_of_adjustments_gets_only_what_the_sender_of_usage_cannot_report(shop):
    await send_adjustments(shop)
    await map_customer(shop, "acme")
    await shop.client.grant("acme", "api", 0, id="divides the month", starts_at=moment("03-25T00:00"))
    await use_march(shop, "acme")
    await shop.at("05-01T00:00")
    await shop.client.ingest(
        [Event("acme", "calls", 30, moment(LAST_DAY)), Event("acme", "calls", 200, moment("03-21T00:00"))]
    )
    await shop.at("05-01T01:30")
    await close_april(shop)
    # The 200 use up what is free, so the 100 of the last day that were free become overage.
    assert (at_stripe(shop), at_stripe(shop, event_name="late")) == (100 + 30 + 100, 100)
    assert await exported(shop, "04") == {}
