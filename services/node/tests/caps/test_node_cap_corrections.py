"""Voids, corrections and loads change a cap's count by what the count has of their events."""

import pytest

from tallymark import Allowance, Cap, Event, Plan
from tallymark_store.fold import rules
from tallymark_store.ledger import ledger_parts, restored_ledger
from tallymark_store.replication import fitness

from .test_node_caps import DAILY, at, site

__all__ = ["site"]
pytestmark = pytest.mark.ci

MEMBER, MONTHLY = Cap("member", 100, "month", per="member"), Cap("monthly", 900, "month")
MARCH = at(3, 1), at(4, 1)


async def send(site, value, name, time=None, **properties):
    assert (await site.client.ingest(Event("acme", "calls", value, time, properties, id=name))).ok


async def correct(site, name, **choice):
    corrections = site.client.corrections
    await corrections.apply(await corrections.preview("calls", MARCH, account="acme", **choice), name)


async def used_by_members(site):
    found = await site.client.caps.list("acme")
    return {value.value: value.used for one in found for value in one.values}


async def test_a_correction_gives_room_back_and_its_revert_takes_it_again(site):
    await site.define(MEMBER, MONTHLY)
    for name, member in (("call", "ann"), ("replay", "ann"), ("other", "bob")):
        await send(site, 50, name, at(3, 12, 10, 19), member=member)
    assert (await site.take(1, member="ann")).cap == "member"
    await correct(site, "replayed", repeats=True)
    assert (await used_by_members(site), (await site.used())["monthly"]) == ({"ann": 50, "bob": 50}, 100)
    await correct(site, "renamed", where={"member": "bob"}, properties={"member": "cy"})
    await site.go_to(at(3, 12, 11))
    assert await used_by_members(site) == {"ann": 50, "bob": 0, "cy": 50}
    for name in ("replayed", "renamed"):
        await site.client.corrections.revert("calls", name)
    assert await used_by_members(site) == {"ann": 100, "bob": 50, "cy": 0}
    assert (await site.used())["monthly"] == 150


async def test_a_correction_changes_no_window_that_lacks_its_events(site):
    await send(site, 1, "before the cap", kind="wrong")
    await site.define(DAILY)
    await send(site, 2, "late", at(3, 11), kind="wrong")
    await send(site, 4, "counted", kind="wrong")
    await send(site, 8, "right")
    await correct(site, "wrong", where={"kind": "wrong"})
    assert await site.used() == {"daily": 8}
    await site.go_to(at(3, 13, 9))
    await send(site, 16, "next day")
    await site.client.corrections.revert("calls", "wrong")
    assert await site.used() == {"daily": 16}


@pytest.mark.parametrize("source", ["account", "feature", "plan"])
async def test_a_void_gives_back_what_was_counted_though_the_cap_was_away(site, source):
    async def switch(*caps):
        client = site.client
        if source == "feature":
            await site.define(*caps)
        elif source == "plan":
            await client.subscribe("acme", "capped" if caps else "open", when="now")
        else:
            await (
                client.caps.set("acme", "api", *caps) if caps else client.caps.remove("acme", "api", "daily")
            )

    for code, caps in (("capped", [DAILY]), ("open", [])):
        await site.client.plans.create(Plan(code, {"api": Allowance(1_000, caps=caps)}))
    await switch(DAILY)
    for value in (1, 2, 32):
        await send(site, value, f"counted {value}")
    await switch()
    await send(site, 8, "uncounted")
    await site.client.void("acme", "calls", id="counted 1")
    await switch(DAILY)
    judged = site.node._store.store.partitions[0].judged
    parts = ledger_parts(judged.ledger, judged.end, judged.last_append_ns)
    number, uid = await site.client.account_number("acme"), judged.ledger.features[0].uid
    restored = restored_ledger(parts, 0).account_caps
    assert all(
        restored.caps_at_offset(number, uid, one)
        == judged.ledger.account_caps.caps_at_offset(number, uid, one)
        for one in range(judged.end)
    )
    for name in ("uncounted", "counted 2"):
        await site.client.void("acme", "calls", id=name)
    assert await site.used() == {"daily": 32}


async def test_settled_usage_goes_back_to_the_member_of_its_reservation(site):
    client = site.client
    await site.define(MEMBER)
    await send(site, 64, "of nobody")
    for amount in (1, 2, 4):
        assert await client.hold("acme", "api", 9, id=f"job/{amount}", properties={"member": "ann"})
        await client.settle("acme", "api", f"job/{amount}", {"calls": amount})
    assert (await client.void("acme", "calls", id="api/job/1/settled")).event.properties == {}
    await correct(site, "failed job", id_prefix="api/job/2/")
    assert (await used_by_members(site), await site.used()) == ({"ann": 4}, {"member": 64})
    await client.corrections.revert("calls", "failed job")
    await client.amend("acme", "calls", id="api/job/4/settled", value=8)
    assert (await used_by_members(site), await site.used()) == ({"ann": 10}, {"member": 64})


async def test_a_monthly_cap_follows_a_load_out_of_the_month(site):
    client = site.client
    await site.define(DAILY, MONTHLY)
    load = await client.loads.create("calls", "import")
    await client.ingest([Event("acme", load.code, value, None, {"n": str(value)}) for value in (100, 200)])
    await client.loads.apply("calls", "import")
    await send(site, 5, "own")
    assert await site.used() == {"daily": 5, "monthly": 305}
    await correct(site, "too much", where={"n": "100"})
    assert await site.used() == {"daily": 5, "monthly": 205}
    await client.loads.revert("calls", "import")
    assert await site.used() == {"daily": 5, "monthly": 5}


@pytest.mark.long
async def test_the_revert_of_a_correction_from_earlier_rules_counts_no_event_twice(
    site, monkeypatch, tmp_path
):
    """Those rules gave no room back.

    Ann's event is out, the others are amended, and a later correction covers Cy's too.
    """
    await site.stop()
    site._folder = tmp_path / "earlier"
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V13_EXACT_CAPS - 1)
        await site.start()
        await site.create()
        await site.define(MEMBER, MONTHLY, DAILY)
        for member in ("ann", "bob", "cy"):
            await send(site, 10, member, member=member)
        await correct(site, "ann", where={"member": "ann"})
        await correct(site, "bob", where={"member": "bob"}, value=3)
        await correct(site, "cy", where={"member": "cy"}, value=4)
        assert await used_by_members(site) == {"ann": 10, "bob": 13, "cy": 14}
    await site.go_to(at(3, 12, 11))
    await site.client.caps.set("globex", "api", Cap("own", 1, "day"))  # raises the rules
    assert site.node._store.store.partitions[0].judged.rules.version == rules.VERSION
    for name in ("ann", "bob"):
        await site.client.corrections.revert("calls", name)
    assert await used_by_members(site) == {"ann": 10, "bob": 10, "cy": 14}
    await correct(site, "all")
    await site.client.corrections.revert("calls", "cy")
    assert await used_by_members(site) == {"ann": 0, "bob": 0, "cy": 0}
    await site.client.corrections.revert("calls", "all")
    assert await used_by_members(site) == {"ann": 10, "bob": 10, "cy": 10}
    assert await site.used() == {"member": 0, "monthly": 30, "daily": 30}
