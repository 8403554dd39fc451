"""Stories in which adjustments of closed bills meet other features. Each unit is invoiced exactly once.

Unless a story says otherwise, March is closed with 200 calls from 31 March, of which 100 are overage.
"""

import asyncio
import contextlib
import csv

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from click.testing import CliRunner
from tests.plugins.tiers import rest_for_release

from tallymark import (
    Allowance,
    AlreadyExistsError,
    AsyncClient,
    Draw,
    Feature,
    NotAllowedError,
    NotFoundError,
    Plan,
)
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_node import dev
from tallymark_node.main import cli
from tallymark_protocol.errors import UnavailableError

from .test_node_carriers import (
    LAST_DAY,
    at_stripe,
    carriers,
    change_march,
    close_april,
    delete,
    exported,
    map_customer,
    use_march,
)
from .test_node_invoiced_overage import OVERAGE, moment, shop

__all__ = ["shop"]

pytestmark = pytest.mark.long

ADMIN = "the-admin-key-of-these-stories-0123456789"


@pytest.fixture
async def address(shop, monkeypatch):
    """Restart the server, and return its address."""
    nodes, running = [], dev.running

    @contextlib.asynccontextmanager
    async def noted(settings):
        async with running(settings) as node:
            nodes.append(node)
            yield node

    monkeypatch.setattr(dev, "running", noted)
    await shop.restart(admin_key=ADMIN)
    return lambda: nodes[-1].address


async def bills(address, *words):
    result = await asyncio.to_thread(CliRunner().invoke, cli, ["--server", address(), "bills", *words])
    assert result.exit_code == 0, result.output
    return result.stdout


async def by_command(address, month, *words):
    text = await bills(address, "export", f"2027-{month}", "--feature", "api", *words)
    return sum(int(row["over"]) for row in csv.DictReader(text.splitlines()))


class Receiver:
    """The business's own billing system, which a sender reports to."""

    def __init__(self):
        self.status, self.values, self.url = 204, {}, ""

    async def take(self, request):
        report = await request.json()
        if self.status == 204:
            self.values[report["source"], report["id"]] = int(report["data"]["value"])
        return web.Response(status=self.status)

    @property
    def total(self):
        return sum(self.values.values())


@pytest.fixture
async def receiver(shop):
    found, app = Receiver(), web.Application()
    app.router.add_post("/", found.take)
    async with TestServer(app, host="127.0.0.1") as server:
        found.url = str(server.make_url("/"))
        yield found


async def send_only_to(shop, receiver):
    await shop.client.senders.delete((await shop.sender()).id)
    return await shop.client.senders.create(OVERAGE, url=receiver.url)


async def set_mapped(shop, is_mapped):
    await shop.client.senders.set_customers({"acme": "cus_acme" if is_mapped else ""})


async def close_may(shop):
    await shop.at("06-02T09:00")
    await shop.client.close_bills("2027-05")
    await shop.at("06-02T11:00")


async def correct_march(shop):
    """Void Acme's 60 wrong calls."""
    march = moment("03-01T00:00"), moment("04-01T00:00")
    preview = await shop.client.corrections.preview("calls", march, account="acme", id_prefix="wrong")
    await shop.client.corrections.apply(preview, "load test")


async def revert(shop):
    await shop.client.corrections.revert("calls", "load test", account="acme")


async def test_a_customer_leaves_stripe_and_returns_under_another_id(shop):
    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await change_march(shop, "acme", 30)
    await shop.at("04-02T11:00")
    await set_mapped(shop, False)
    await change_march(shop, "acme", 7)
    await close_april(shop)
    await shop.restart()
    await map_customer(shop, "acme", customer=shop.stripe.customer("cus_new"))
    await change_march(shop, "acme", 5)
    await shop.at("05-02T13:00")
    await close_may(shop)
    assert (at_stripe(shop), at_stripe(shop, "new")) == (130, 5)
    assert [await exported(shop, month) for month in ("04", "05")] == [{"acme": 7}, {}]
    assert [await exported(shop, month, reported="true") for month in ("03", "04", "05")] == [
        {"acme": 100},
        {"acme": 37},
        {"acme": 5},
    ]


@pytest.mark.parametrize("second", rest_for_release(["sender", "bill"], 1))
@pytest.mark.parametrize("first", rest_for_release(["sender", "bill", "credit_note"], 2))
async def test_a_correction_and_its_revert_have_a_carrier_each(shop, first, second):
    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await set_mapped(shop, first == "sender")
    await correct_march(shop)
    await shop.at("04-02T11:00")
    if first == "credit_note":
        await shop.client.adjustments.settle(OVERAGE, account="acme", credit_note="CN-1")
    await close_april(shop)
    await set_mapped(shop, second == "sender")
    await revert(shop)
    await shop.at("05-02T13:00")
    await close_may(shop)
    assert at_stripe(shop) == 100 - 60 * (first == "sender") + 60 * (second == "sender")
    assert await exported(shop, "04") == ({"acme": -60} if first == "bill" else {})
    assert await exported(shop, "05") == ({"acme": 60} if second == "bill" else {})
    assert await exported(shop, "05", reported="true") == {"acme": 60}
    assert await shop.client.adjustments.unsent(OVERAGE) == []


@pytest.mark.parametrize("is_credited", rest_for_release([False, True], 1))
async def test_a_correction_is_reverted_before_the_customer_gets_its_stripe_id(shop, is_credited):
    await use_march(shop, "acme")
    await correct_march(shop)
    if is_credited:
        await shop.client.adjustments.settle(OVERAGE, account="acme", credit_note="CN-1")
    await revert(shop)
    await map_customer(shop, "acme")
    await shop.at("04-02T11:00")
    await close_april(shop)
    assert (at_stripe(shop), await exported(shop, "04")) == (100 + 60 * is_credited, {})


async def test_a_join_after_the_closing_leaves_the_old_month_off_the_payers_stripe_invoice(shop):
    await map_customer(shop, "acme")
    await use_march(shop, "acme", "labs")
    await change_march(shop, "labs", 30)
    await shop.client.accounts.join("labs", into="acme", move_credits=False)
    await change_march(shop, "labs", 7)
    await shop.use(20, "labs")
    await shop.at("04-02T11:00")
    await close_april(shop)
    assert at_stripe(shop) == 100 + 20
    assert await exported(shop, "04") == {"acme": 20, "labs": 37}


@pytest.mark.parametrize("change", rest_for_release([30, -60], 1))
@pytest.mark.parametrize("is_mapped", rest_for_release([True, False], 1))
async def test_the_former_payer_has_the_adjustment_after_a_separation(shop, is_mapped, change):
    await map_customer(shop, "acme")
    await map_customer(shop, "labs")
    await shop.use(0, "labs")
    await shop.client.accounts.join("labs", into="acme", move_credits=False)
    await use_march(shop, "acme", "labs")
    await shop.client.accounts.separate("labs")
    await set_mapped(shop, is_mapped)
    await change_march(shop, "labs", change)
    await shop.use(20, "labs")
    await shop.at("04-02T11:00")
    await close_april(shop)
    assert (at_stripe(shop), at_stripe(shop, "labs")) == (200 + change * is_mapped, 20)
    assert await exported(shop, "04") == {"labs": 20} | ({} if is_mapped else {"acme": change})
    assert await exported(shop, "04", reported="true") == {"labs": 20, "acme": change}


async def test_what_a_payers_bill_has_carried_reaches_no_stripe_customer_after_a_separation(shop):
    await map_customer(shop, "acme")
    await map_customer(shop, "labs")
    await shop.use(0, "labs")
    await shop.client.accounts.join("labs", into="acme", move_credits=False)
    await use_march(shop, "acme", "labs")
    await set_mapped(shop, False)
    await change_march(shop, "labs", 30)
    await close_april(shop)
    await shop.client.accounts.separate("labs")
    await set_mapped(shop, True)
    await shop.at("05-02T13:00")
    assert (at_stripe(shop), at_stripe(shop, "labs"), await exported(shop, "04")) == (200, 0, {"acme": 30})


async def test_an_erasure_does_not_make_a_reported_adjustment_unsent(shop):
    await map_customer(shop, "acme")
    await map_customer(shop, "globex")
    await use_march(shop, "acme", "globex")
    await change_march(shop, "acme", 80)
    await shop.at("04-02T11:00")
    await shop.client.accounts.erase("acme")
    await change_march(shop, "globex", 5)
    await shop.at("04-02T13:00")
    await shop.restart()
    assert await shop.client.adjustments.reopen(OVERAGE) == []
    await close_april(shop)
    assert (at_stripe(shop), at_stripe(shop, "globex"), await exported(shop, "04")) == (180, 105, {})
    assert sorted((await exported(shop, "04", reported="true")).values()) == [5, 80]


@pytest.mark.parametrize("is_joined", [False, True])
async def test_late_usage_of_an_account_that_is_erased_at_once_is_invoiced_once(shop, receiver, is_joined):
    sender = await send_only_to(shop, receiver)
    if is_joined:
        for account in ("acme", "labs"):
            await shop.use(0, account)
        await shop.client.accounts.join("labs", into="acme", move_credits=False)
    await use_march(shop, "acme", "labs")
    await shop.client.senders.pause(sender.id)
    await change_march(shop, "labs", 80)
    await shop.client.accounts.erase("labs")
    await shop.client.senders.resume(sender.id)
    await shop.at("04-02T11:00")
    await close_april(shop)
    assert receiver.total + sum((await exported(shop, "04")).values()) == 280
    assert sum((await exported(shop, "04", reported="true")).values()) == 80


@pytest.mark.parametrize("is_mapped", rest_for_release([True, False], 1))
async def test_late_usage_crosses_a_plans_allowance_and_the_billing_day_changes(shop, is_mapped):
    """The plan includes 100 calls. Two bills are named 2027-05: they end on 15 and on 25 May."""
    await shop.client.plans.create(Plan("pro", {"api": Allowance(100, limit="soft")}))
    shop.stripe.customer("cus_acme")
    await set_mapped(shop, is_mapped)
    await shop.at("03-15T00:00")
    await shop.client.subscribe("acme", "pro")
    await shop.at("04-10T09:00")
    await shop.use(90)
    await shop.at("04-16T09:00")
    await shop.client.close_bills("2027-04")
    await shop.client.accounts.set_billing("acme", day=25, time_zone="UTC")
    await shop.use(30, when="04-10T09:00")
    await shop.at("04-16T11:00")
    await close_may(shop)
    assert len([one async for one in shop.client.bills("2027-05") if one.account == "acme"]) == 2
    assert (at_stripe(shop), await exported(shop, "05")) == ((20, {}) if is_mapped else (0, {"acme": 20}))
    for column, amount in (("used", 30), ("included", 10), ("over", 20)):
        assert await exported(shop, "05", column, reported="true") == {"acme": amount}
        assert await exported(shop, "05", column, reported="true", plans="true") == {"acme": amount}
        assert await exported(shop, "06", column, reported="true") == {}


@pytest.mark.parametrize("is_mapped", rest_for_release([True, False], 1))
async def test_late_usage_of_march_turns_free_calls_of_april_into_overage(shop, is_mapped):
    """Of the 100 free calls, March has used 60, and April the other 40."""
    shop.stripe.customer("cus_acme")
    await set_mapped(shop, is_mapped)
    await shop.client.grant("acme", "api", 0, limit="soft", id="agreed")
    for day in (LAST_DAY, "04-25T09:00"):
        await shop.at(day)
        await shop.use(60)
    await shop.client.close_bills("2027-03")
    await close_april(shop)
    await change_march(shop, "acme", 30)
    await shop.at("05-02T13:00")
    await close_may(shop)
    assert (at_stripe(shop), await exported(shop, "05")) == ((50, {}) if is_mapped else (0, {"acme": 30}))
    for column, amounts in (("used", [60, 60, 30]), ("over", [0, 20, 30])):
        found = [await exported(shop, month, column, reported="true") for month in ("03", "04", "05")]
        assert [one.get("acme", 0) for one in found] == amounts


async def test_late_usage_that_becomes_debt_is_paid_by_a_top_up_and_never_reaches_stripe(shop):
    await shop.client.features.update(
        Feature("api", [Draw("calls")], default=Allowance(100, every=None), carry_debt=True)
    )
    await map_customer(shop, "acme")
    await shop.at(LAST_DAY)
    await shop.use(90)
    await shop.at("04-02T09:00")
    await shop.client.close_bills("2027-03")
    await shop.client.grant("acme", "api", 50, id="top-up")
    await close_april(shop)
    await change_march(shop, "acme", 30)
    await shop.at("05-02T13:00")
    await close_may(shop)
    assert (at_stripe(shop), (await shop.client.entitlement("acme", "api")).left) == (0, 30)
    options = {"reported": "true", "debt": "true", "hard_limit": "true"}
    due = {"used": 120, "over": 20, "over_hard_limit": 20, "debt_incurred": 20, "debt_paid": 20}
    for column, amount in due.items():
        found = [await exported(shop, month, column, **options) for month in ("03", "04", "05")]
        assert sum(one.get("acme", 0) for one in found) == amount, column


async def test_a_backdated_gift_takes_back_at_stripe_what_a_bill_has_charged(shop):
    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await set_mapped(shop, False)
    await change_march(shop, "acme", 80)
    await close_april(shop)
    await set_mapped(shop, True)
    await shop.client.grant("acme", "api", 50, id="apology", starts_at=moment("03-01T00:00"))
    await shop.at("05-02T13:00")
    await close_may(shop)
    assert (at_stripe(shop), await exported(shop, "04"), await exported(shop, "05")) == (50, {"acme": 80}, {})
    found = [await exported(shop, "05", column, reported="true") for column in ("used", "included", "over")]
    assert found == [{}, {"acme": 50}, {"acme": -50}]


async def test_an_invoice_and_an_invoice_run_keep_their_parts_from_a_later_stripe_id(shop, address):
    await use_march(shop, "acme")
    await change_march(shop, "acme", 80)
    await bills(address, "settle", OVERAGE, "--account", "acme", "--invoice", "INV-1")
    await change_march(shop, "acme", 7)
    assert await by_command(address, "03", "--adjustments", "first") == 100 + 7
    await change_march(shop, "acme", 5)
    await shop.restart()
    await map_customer(shop, "acme")
    await shop.at("04-02T11:00")
    await bills(address, "reopen")
    await bills(address, "settle", OVERAGE, "--account", "acme", "--invoice", "INV-1")
    assert await by_command(address, "03", "--adjustments", "first") == 100 + 7
    await close_april(shop)
    assert (at_stripe(shop), await carriers(shop)) == (105, {"invoice": 87, "sender": 5})
    assert (await by_command(address, "04"), await by_command(address, "04", "--reported")) == (0, 5)


@pytest.mark.parametrize("carrier", rest_for_release(["invoice", "bill", "sender"], 1))
async def test_an_adjustment_that_is_reopened_twice_gets_one_new_carrier(shop, address, monkeypatch, carrier):
    """A sender has reported 30, and is deleted between its claim of another 80 and their report."""

    async def fail(*_):
        raise UnavailableError("the process dies")

    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    shop.sender_id = (await shop.sender()).id
    await change_march(shop, "acme", 30)
    await shop.at("04-02T10:00")
    with monkeypatch.context() as patches:
        patches.setattr(ClusterUsage, "write", fail)
        await change_march(shop, "acme", 80)
        await shop.at("04-02T10:01")
        create_again = await delete(shop)
        await shop.restart()
    await close_april(shop)
    assert [one.change.difference for one in await shop.client.adjustments.unsent(OVERAGE)] == [80]
    for _ in range(2):
        await bills(address, "reopen", "--account", "acme")
    if carrier == "invoice":
        await bills(address, "settle", OVERAGE, "--account", "acme", "--invoice", "INV-1")
    if carrier != "bill":
        await create_again()
        await shop.at("05-02T13:00")
    await close_may(shop)
    assert at_stripe(shop) == 130 + 80 * (carrier == "sender")
    assert [await by_command(address, month) for month in ("04", "05")] == [0, 80 * (carrier == "bill")]
    reported = [await by_command(address, month, "--reported") for month in ("03", "04", "05")]
    assert sum(reported) == 210 - 80 * (carrier == "invoice")


@pytest.mark.parametrize("status", rest_for_release([401, 422], 1))
async def test_an_address_that_refuses_until_april_is_closed_gets_no_part_twice(shop, receiver, status):
    sender = await send_only_to(shop, receiver)
    await use_march(shop, "acme")
    receiver.status = status
    await change_march(shop, "acme", 80)
    await shop.at("04-02T11:00")
    await shop.restart()
    await close_april(shop)
    by_hand = (await exported(shop, "04")).get("acme", 0)
    receiver.status = 204
    await shop.client.senders.resume(sender.id)
    await change_march(shop, "acme", 5)
    await shop.at("05-02T14:00")
    await close_may(shop)
    assert (receiver.total, by_hand, await exported(shop, "05")) == (105, 80, {})


async def lose_a_report(shop, receiver, change=80):
    """The address answers 503 to the report of a change until April is closed: the report is unclear."""
    await send_only_to(shop, receiver)
    await use_march(shop, "acme")
    receiver.status = 503
    await change_march(shop, "acme", change)
    await shop.at("04-02T11:00")
    await close_april(shop)
    receiver.status = 204


async def declare_missing(shop):
    sender = await shop.sender()
    (report,) = sender.unclear
    await shop.client.senders.settle(sender.id, report.identifier, taken=False)


async def test_an_unclear_report_that_is_missing_is_sent_again_and_is_on_no_bill(shop, receiver):
    await lose_a_report(shop, receiver)
    await change_march(shop, "acme", 5)
    await declare_missing(shop)
    await shop.at("05-02T14:00")
    await close_may(shop)
    assert (receiver.total, await exported(shop, "04"), await exported(shop, "05")) == (185, {}, {})
    reported = [await exported(shop, month, reported="true") for month in ("04", "05")]
    assert sum(one.get("acme", 0) for one in reported) == 85


@pytest.mark.parametrize(("change", "more", "restarts"), [(80, 5, False), (80, 0, True), (-60, 0, False)])
async def test_a_report_that_is_missing_and_too_old_to_repeat_goes_on_the_next_bill(
    shop, receiver, change, more, restarts
):
    await lose_a_report(shop, receiver, change)
    if more:
        await change_march(shop, "acme", more)
    await shop.at("05-10T09:00")
    await declare_missing(shop)
    if restarts:
        await shop.restart()
    await shop.at("05-10T11:00")
    await close_may(shop)
    assert receiver.total == 100
    assert [await exported(shop, month) for month in ("04", "05")] == [{}, {"acme": change + more}]
    sender = await shop.sender()
    assert (sender.expired.amount, sender.unreported.amount) == (0, 0)
    assert await shop.client.adjustments.unsent(OVERAGE) == []


async def test_a_missing_report_of_the_closed_month_itself_stays_listed_and_reopens_no_claim(shop, receiver):
    await send_only_to(shop, receiver)
    receiver.status = 503
    await use_march(shop, "acme")
    receiver.status = 204
    await shop.use(30, "acme", "03-31T15:00")
    await shop.at("04-02T11:00")
    await close_april(shop)
    await shop.at("05-10T09:00")
    await declare_missing(shop)
    await shop.at("05-10T11:00")
    await close_may(shop)
    assert (receiver.total, (await shop.sender()).expired.amount) == (30, 100)
    assert [await exported(shop, month) for month in ("04", "05")] == [{}, {}]


@pytest.mark.parametrize("late", rest_for_release(["next_invoice", "list"], 1))
async def test_a_customer_that_moves_to_stripe_is_not_invoiced_there_for_earlier_months(shop, late):
    await shop.client.senders.update((await shop.sender()).id, late=late)
    await use_march(shop, "acme")
    assert await exported(shop, "03") == {"acme": 100}
    await shop.at("04-10T09:00")
    shop.stripe.subscribe(shop.stripe.customer("cus_acme"), {"base": 1, "calls": 1})
    await set_mapped(shop, True)
    await shop.at("04-11T09:00")
    await shop.use(7)
    for time in ("04-11T12:00", "05-10T12:00", "06-10T12:00"):
        await shop.at(time)
    assert (sum(shop.invoiced()), await shop.listed()) == (7, {"no_price": 100})


@pytest.mark.parametrize("is_mapped_first", rest_for_release([True, False], 1))
async def test_two_senders_get_an_adjustment_each_and_the_export_has_it_once(shop, receiver, is_mapped_first):
    await shop.client.senders.create(OVERAGE, url=receiver.url)
    shop.stripe.customer("cus_acme")
    await set_mapped(shop, is_mapped_first)
    await use_march(shop, "acme")
    await change_march(shop, "acme", 80)
    await shop.at("04-02T11:00")
    await set_mapped(shop, True)
    await shop.at("04-02T13:00")
    assert await shop.client.adjustments.reopen(OVERAGE) == []
    await close_april(shop)
    assert (receiver.total, at_stripe(shop), await exported(shop, "04")) == (180, 180, {})
    assert await exported(shop, "04", reported="true") == {"acme": 80}


async def test_keys_that_may_not_manage_an_account_cannot_take_its_adjustment_off_the_bill(shop, address):
    await use_march(shop, "acme", "globex")
    await change_march(shop, "acme", 80)
    (adjustment,) = await shop.client.adjustments.list(OVERAGE)
    url = shop.stand_in.webhook_url.replace("stripe/webhook", "export")
    async with AsyncClient(address(), key=ADMIN) as admin:
        keys = [
            (await admin.keys.create("application", ["read", "ingest", "credit"])).secret,
            (await admin.keys.create("reseller", ["read", "manage"], accounts=["globex"])).secret,
        ]
        await admin.keys.require()
        for key in keys:
            async with AsyncClient(address(), key=key) as client:
                for account in ("acme", None):
                    with pytest.raises(NotAllowedError):
                        await client.adjustments.settle(OVERAGE, adjustment.id, account=account, invoice="1")
                    with pytest.raises(NotAllowedError):
                        await client.adjustments.reopen(OVERAGE, account=account)
                with pytest.raises((NotAllowedError, NotFoundError)):
                    await client.adjustments.settle(OVERAGE, adjustment.id, account="globex", invoice="1")
        params = {"period": "2027-04", "feature": "api", "reported": "true"}
        for key in (keys[1], await admin.keys.token("acme")):
            headers = {"Authorization": f"Bearer {key}"}
            async with aiohttp.request("GET", url, params=params, headers=headers) as response:
                assert response.status == 403
        await admin.keys.require(False)
    await close_april(shop)
    assert await exported(shop, "04") == {"acme": 80}


@pytest.mark.release
async def test_a_job_that_settles_and_reopens_all_the_time_shares_late_usage_with_a_sender(shop):
    """Late events of 1 to 40 calls add up to 820."""
    documents = []

    async def settle(number):
        for _ in range(number % 4):
            await shop.client.adjustments.reopen(OVERAGE)
        with contextlib.suppress(AlreadyExistsError, NotFoundError):
            documents.extend(await shop.client.adjustments.settle(OVERAGE, invoice=f"INV-{number}"))

    await map_customer(shop, "acme")
    await use_march(shop, "acme")
    await shop.at("05-02T09:00")
    for number in range(1, 41):
        await change_march(shop, "acme", number)
        calls = [shop.at(f"05-02T09:{number:02}"), shop.client.adjustments.reopen(OVERAGE)]
        if number % 3:
            calls += [settle(number), settle(number + 101)]
        if number % 10 == 0:
            calls.append(shop.client.close_bills("2027-04"))
        await asyncio.gather(*calls)
    await shop.at("05-02T12:00")
    await close_may(shop)
    named = sum(one.change.difference for one in documents)
    by_hand = sum([(await exported(shop, month)).get("acme", 0) for month in ("04", "05")])
    assert at_stripe(shop) + named + by_hand == 100 + 820
    assert (await carriers(shop)).get("invoice", 0) == named
    assert await shop.client.adjustments.unsent(OVERAGE) == []
