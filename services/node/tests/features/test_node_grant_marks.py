"""Paid grants and labels, on a server with a test clock."""

import pytest

from tallymark import Allowance, AlreadyExistsError, Feature, InvalidRequestError, Plan
from tallymark_api.stripe import packs, records
from tallymark_protocol.definitions.features import grant_event
from tallymark_store.ledger.storage.marks import GrantMarks, MarkChange
from tallymark_store.partition import takes

from ..stripe.stripe_site import running
from .test_node_draws import site  # noqa: F401 - a fixture

pytestmark = pytest.mark.ci


async def listed(client, account="acme", feature="api"):
    return [(one.left, one.paid, one.label) for one in await client.grants(account, feature)]


async def test_marks_are_terms_that_can_change_and_outlast_a_restart(site):  # noqa: F811
    client = site.client
    await client.features.create(Feature("sso"))
    await client.ingest(
        [
            grant_event("acme", "api", 5, id="gift"),
            grant_event("acme", "api", 10, id="payment", limit="soft", paid=True, label="Top-up"),
            grant_event("acme", "sso", None, id="deal", label='Für "Acme"'),
        ]
    )
    assert await listed(client) == [(5, False, ""), (10, True, "Top-up")]
    await client.change_grant("acme", "api", "gift", paid=True)
    await client.change_grant("acme", "api", "payment", amount=7, label="")
    assert not await client.grant("acme", "api", 10, id="payment", limit="soft", paid=True, label="Top-up")
    with pytest.raises(AlreadyExistsError):
        await client.grant("acme", "api", 5, id="gift", label="Gift")
    for wrong in ({"label": "a\nb"}, {"label": "a" * 101}, {"label": 0}, {"paid": "no"}):
        with pytest.raises(InvalidRequestError, match=next(iter(wrong))):
            await client.grant("acme", "api", 1, **wrong)
    await site.stop()
    await site.start()
    assert await listed(site.client) == [(5, True, ""), (7, True, "")]
    assert await listed(site.client, feature="sso") == [(None, False, 'Für "Acme"')]


async def test_marks_follow_the_credits_through_a_join_and_back(site):  # noqa: F811
    client = site.client
    await client.grant("acme", "api", 10, id="payment", paid=True, label="Top-up")
    await client.grant("payer", "api", 1)
    await site.use(3)
    await client.accounts.join("acme", into="payer")
    assert (await listed(client, "payer"))[-1] == (7, True, "Top-up")
    await client.change_grant("acme", "api", "payment", label="Order 7")
    assert (await listed(client, "payer"))[-1] == (7, True, "Order 7")
    await client.accounts.separate("acme")
    await client.change_grant("acme", "api", "payment", paid=False)
    assert await listed(client) == [(0, False, "Order 7"), (7, False, "Order 7")]


@pytest.mark.long
async def test_packs_are_paid_also_if_they_were_granted_before_or_during_an_upgrade(tmp_path, monkeypatch):
    async with running(tmp_path, monkeypatch) as shop:
        minutes = {"phone": Allowance(1_000, every=None)}
        await shop.client.plans.create(
            Plan("min", minutes, "More\nminutes", kind="pack", stripe_prices=["p"])
        )

        async def buy():
            shop.stripe.buy(shop.stripe.customer(), {"p": 1}, reference="acme")
            assert await shop.deliver() == []

        with monkeypatch.context() as older:
            older.setattr(takes, "V14_GRANT_MARKS", 99)
            with pytest.raises(InvalidRequestError, match="isn't upgraded"):
                await shop.client.grant("acme", "phone", 1, paid=True)
            await buy()
            older.setattr(packs, "Credit", lambda *fields: records.Credit(*fields[:4]))
            await buy()
        await buy()
        paid = 1_000, True, "More minutes"
        assert await listed(shop.client, feature="phone") == [(1_000, False, "")] * 2 + [paid]
        for _ in range(2):
            assert (await shop.compare(), await listed(shop.client, feature="phone")) == ([], [paid] * 3)


def test_uncommitted_marks_are_in_no_checkpoint_and_are_rolled_back():
    marks = GrantMarks()
    marks.add(1, MarkChange(3, 0, None, "Gift"), 3)
    marks.add(1, MarkChange(3, 50, True, None), 4)
    committed = marks.encode(5), marks.memory_bytes
    marks.commit(5)
    marks.add(2, MarkChange(5, 0, True, None), 5)
    marks.add(2, MarkChange(6, 0, True, None), 5)
    marks.erase_labels(1, 7)
    assert (marks.of(1), marks.encode(5)) == ({3: (True, "", False)}, committed[0])
    marks.roll_back(5)
    assert (marks.encode(9), marks.memory_bytes) == committed
    assert [GrantMarks(committed[0]).of(1, ns) for ns in (50, 51)] == [
        {3: (False, "Gift", False)},
        {3: (True, "Gift", False)},
    ]
