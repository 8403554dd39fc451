"""Adjustments that 0.2.0 has left to a sender are listed after the upgrade if it never reported them."""

import asyncio
import datetime as dt
import json
import sys
from pathlib import Path

import pytest
from releases import serving

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.stand_in.account import StripeAccount
from tallymark_node.stand_in.server import KEY, StandIn

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the release

OVERAGE = "tallymark.overage.api"
ACCOUNTS = "owes", "owed", "reported", "partly"
USED = dt.datetime(2027, 3, 31, 9, tzinfo=dt.UTC)


async def live_on_the_release(client, stand_in):
    """Close March with 100 of overage each, and change it. Two of the accounts have no customer."""

    async def at(time):
        await client.advance_clock(to=f"2027-{time}Z")

    await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
    await client.features.create(Feature("api", [Draw("calls")], default=Allowance(0)))
    stand_in.account.meters.create("overage")
    url = f"{stand_in.url}/v1/billing/meter_events"
    await client.senders.create(OVERAGE, event_name="overage", kind="stripe", url=url, secret=KEY)
    await client.senders.set_customers({one: stand_in.account.customer(f"cus_{one}") for one in ACCOUNTS[2:]})
    for account in ACCOUNTS:
        await client.grant(account, "api", 0, limit="soft", id="agreed")
    await at("03-31T09:30:00")
    await client.ingest(
        [Event(one, "calls", value, USED, id=f"{one} {value}") for one in ACCOUNTS for value in (40, 60)]
    )
    await at("04-02T09:00:00")
    await client.close_bills("2027-03")
    await client.ingest([Event(one, "calls", 80, USED) for one in ("owes", "reported", "partly")])
    await client.void("owed", "calls", id="owed 60")
    await at("04-02T12:00:00")
    await client.senders.set_customers({"partly": ""})
    await client.ingest(Event("partly", "calls", 7, USED))
    assert await client.adjustments.list(OVERAGE) == []
    await at("05-02T09:00:00")
    await client.close_bills("2027-04")
    assert [one async for one in client.bills("2027-04") if one.adjustments] == []


async def command(address, *words):
    process = await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name("tallymark"), "--server", address, "--json", "bills", *words,
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    found = json.loads((await process.communicate())[0])
    return sorted((one["account"], one["difference"], one["settled_by"]) for one in found)


async def test_unsent_adjustments_are_listed_and_one_command_reopens_them(tmp_path):
    stand_in = StandIn(StripeAccount(lambda: int(USED.timestamp()) + 3 * 86_400))
    await stand_in.start()
    settings = {"TALLYMARK_TEST_CLOCK": "2027-03-01", "TALLYMARK_WEBHOOK_ALLOW_PRIVATE": "true"}
    try:
        async with serving("d570e86", tmp_path, settings=settings) as address, AsyncClient(address) as client:
            await live_on_the_release(client, stand_in)
        upgraded = Settings(
            port=0, data_dir=str(tmp_path), test_clock="2027-03-01", webhook_allow_private=True
        )
        unsent = [("owed", "-60"), ("owes", "80"), ("partly", "7")]
        async with dev.running(upgraded) as node, AsyncClient(node.address) as client:
            await client.advance_clock(to="2027-05-02T12:00:00Z")  # the sender reopens nothing by itself
            assert await command(node.address, "adjustments", "--unsent") == [
                (*one, "sender") for one in unsent
            ]
            assert await command(node.address, "reopen") == [(*one, None) for one in unsent]
            assert await command(node.address, "reopen") == []
            await client.adjustments.settle(OVERAGE, account="owed", credit_note="CN-1")
        async with dev.running(upgraded) as node, AsyncClient(node.address) as client:
            await client.advance_clock(to="2027-06-02T00:00:00Z")
            await client.close_bills("2027-05")
            assert await command(node.address, "adjustments", "--all", "--metric", OVERAGE) == [
                ("owed", "-60", "credit_note"),
                ("owes", "80", "bill"),
                ("partly", "7", "bill"),
                ("partly", "80", "sender"),
                ("reported", "80", "sender"),
            ]
            assert await command(node.address, "adjustments", "--unsent") == []
            assert "reopen" in [one.kind async for one in client.operations.list()]
    finally:
        await stand_in.close()
