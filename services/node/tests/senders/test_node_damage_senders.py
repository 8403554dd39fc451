"""Stories of senders, and of lists of grants, on a server with a damaged file."""

from collections import Counter

import pytest

from tallymark import Event
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_protocol.errors import ErrorCode, UnavailableError

from ..storage import test_node_damage_stories as stories
from ..storage.test_node_damage_stories import calls, prepaid, refused, until
from ..storage.test_node_move import command
from ..storage.test_node_retention import at

pytestmark = pytest.mark.long

shop, billing_system = stories.shop, stories.billing_system


class Billing:
    """A sender of calls, and what its endpoint has got."""

    def __init__(self, shop, events):
        self._shop, self._events = shop, events

    async def reported(self):
        """Return the sums by account. A repeated request counts twice."""
        found = Counter()
        for event in self._events:
            found[event["subject"]] += int(event["data"]["value"])
        del found["filler"]  # the account with which `file_away` fills the log
        return dict(found)

    async def sender(self):
        (found,) = await self._shop.client.senders.list()
        return found

    async def run(self):
        """Let the present hour end, and return the sender after its run."""
        await self._shop.client.advance_clock(hours=2)
        return await self.sender()


@pytest.fixture
async def billing(shop, billing_system):
    """Acme's 300 calls of September are reported, and lie in files. Only the test clock starts runs."""
    url, events = billing_system
    billing = Billing(shop, events)
    await shop.stop()
    await shop.start(webhook_allow_private=True)
    await shop.send(calls("acme", 300, 9, 25))
    await shop.client.senders.create("calls", url=url, start=at(2027, 9, 20))
    await until(billing.reported, {"acme": 300})
    await shop.client.close_bills("2027-09")
    await shop.file_away()
    return billing


async def test_days_without_totals_wait_and_later_days_are_reported(shop, billing):
    (sender,) = await shop.client.senders.list()
    await shop.client.senders.pause(sender.id)
    await shop.send(calls("acme", 42, 9, 28), calls("globex", 8, 10, 4))
    await shop.file_away()
    checked_at = (await billing.sender()).checked_at
    await shop.lose(*shop.cells(9))
    await shop.client.senders.resume(sender.id)
    await shop.send(Event("initech", "calls", 5))
    sender = await billing.run()
    assert "cells-" in sender.last_error
    assert sender.checked_at == checked_at
    assert await billing.reported() == {"acme": 300, "globex": 8, "initech": 5}
    await shop.put_back()
    await shop.stop()
    await shop.start()
    sender = await billing.run()
    assert await billing.reported() == {"acme": 342, "globex": 8, "initech": 5}
    assert (sender.last_error, sender.checked_at > checked_at) == ("", True)


@pytest.mark.parametrize("others", [1, 60])
async def test_a_day_without_raw_events_waits_and_other_usage_is_reported(shop, billing, others):
    await shop.lose("events-*")
    names = [f"account-{number}" for number in range(others)]
    await shop.send(calls("acme", 40, 9, 27), *(calls(name, 5, 10, 12) for name in names))
    await shop.send(Event("acme", "calls", 3))
    await shop.client.advance_clock(days=1)
    sender = await billing.run()
    assert await billing.reported() == {"acme": 303} | dict.fromkeys(names, 5)
    assert "events-" in sender.last_error
    assert (sender.behind.amount, sender.refused.amount) == (40, 40)
    await shop.put_back()
    sender = await billing.run()
    assert await billing.reported() == {"acme": 343} | dict.fromkeys(names, 5)
    assert (sender.last_error, sender.behind.amount, sender.refused.amount) == ("", 0, 0)


async def test_only_the_days_of_a_gap_in_the_archive_wait(shop, billing):
    """The lost file has events up to the present hour."""
    await shop.lose("events-*")
    await shop.stop()
    await command("check", "data", "--data-dir", shop.data, "--repair", "--accept-loss", status=0)
    await shop.start()
    await shop.send(Event("initech", "calls", 5))
    await shop.client.advance_clock(days=1)
    await shop.send(Event("globex", "calls", 6))
    sender = await billing.run()
    assert "neither in the archive" in sender.last_error
    assert "initech" in sender.behind.examples
    assert await billing.reported() == {"acme": 300, "globex": 6}


async def test_a_failed_first_run_shows_its_error_and_keeps_the_figures(shop, billing, monkeypatch):
    async def fail(_usage):
        raise UnavailableError("the file month-2027-09 is damaged", code=ErrorCode.PARTITION_DAMAGED)

    checked_at = (await billing.sender()).checked_at
    await shop.stop()
    with monkeypatch.context() as patch:
        patch.setattr(ClusterUsage, "take_corrections", fail)
        await shop.start()
        sender = await billing.run()
    assert (sender.last_error, sender.checked_at) == ("the file month-2027-09 is damaged", checked_at)
    assert (await billing.run()).last_error == ""


async def test_grants_are_listed_without_the_raw_events_before_them(shop):
    await prepaid(shop)
    await shop.file_away()
    await shop.lose("events-*")
    assert await shop.client.grants("initech", "api") == []
    await shop.client.grant("initech", "api", 50, id="first")
    await shop.client.grant("initech", "api", 60, id="backdated", starts_at=at(2027, 10, 12))
    assert [one.id for one in await shop.client.grants("initech", "api")] == ["first", "backdated"]
    with refused():
        await shop.client.grants("acme", "api")
    await shop.put_back()
    assert [one.id for one in await shop.client.grants("acme", "api")] == ["bought"]
