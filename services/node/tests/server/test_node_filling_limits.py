"""The status warns of each limit that only fills, when 80 % of it are used."""

import pytest

from tallymark import Allowance, Event, Plan
from tallymark_ingest.cluster import filling_limits
from tallymark_protocol import limits

from . import test_node_capacity

pytestmark = pytest.mark.ci

site = test_node_capacity.site


async def test_the_status_names_each_limit_that_is_nearly_reached(site, monkeypatch):
    client = site.client
    monkeypatch.setattr(filling_limits, "JOINED_MAX", 5)
    monkeypatch.setattr(limits, "SENDER_CUSTOMERS_MAX", 10)
    monkeypatch.setattr(limits, "PLANS_MAX", 3)
    monkeypatch.setattr(site.watch, "_names_max", 15)
    names = [f"team-{number}" for number in range(11)]
    await client.ingest([Event(name, "tokens", 1) for name in names[:10]])
    for name in names[:3]:
        await client.accounts.join(name, into="acme")
    await client.senders.set_customers({name: f"cus_{name[-1]}" for name in names[3:10]})
    await client.plans.create(Plan("team", {"ai": Allowance(9)}))
    await client.plans.update(Plan("team", {"ai": Allowance(10)}, version=1))
    assert (await site.command("status")).exit_code == 0

    await client.accounts.join(names[3], into="acme")
    await client.senders.set_customers({names[10]: "cus_last"})
    await client.plans.create(Plan("enterprise", {"ai": Allowance(99)}))
    warnings = [
        "accounts that have been joined: 4 of at most 5",
        "accounts that are mapped to Stripe customers: 8 of at most 10; unmap or erase former customers",
        "plans: 3 of at most 3; delete those that you don't need",
    ]
    assert (await site.http("/v1/cluster"))["warnings"] == warnings
    status = " ".join((await site.command("status")).output.split())
    for warning in (*warnings, "account names in partition 0: 12 of at most 15; raise account_names_max"):
        assert warning in status
