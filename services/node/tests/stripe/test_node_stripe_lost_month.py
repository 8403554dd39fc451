"""The server hears of Stripe's changes of March only after it has lost March's file.

Acme is on Pro, has used the month's $20, and buys $10 of credits on 11 March. Amounts are cents.
"""

import pytest

from ..storage.test_node_repair import drop_log, repair
from .shop_site import running
from .stripe_site import at

pytestmark = pytest.mark.long


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    """Acme uses $3 of its credits, and the server stops following Stripe."""
    async with running(tmp_path, monkeypatch, follows=True) as shop:
        shop.made = await shop.subscribe({"price_pro": 1})
        await shop.use(2_000)
        await shop.move("03-11")
        shop.bought = shop.stripe.buy(shop.made["customer"], {"price_top_up": 1}, reference="acme")
        await shop.deliver()
        await shop.move("03-12")
        await shop.use(300)
        await shop.restart(follows=False)
        await shop.move("03-20")
        yield shop


async def lose_march(shop, day, *, accepts_loss=True):
    """Close Acme's months up to a day, lose the file of March, and follow Stripe again."""
    shop.stripe.events.clear()
    await shop.move(day)
    for number in range(3, int(day[:2]) + 1):
        await shop.client.close_bills(f"2027-{number:02}")
    await drop_log(shop.node, shop.client)
    await shop.stop()
    files = [*shop.folder.glob("store/checkpoints/*/month-2027-0[34]-*")]
    assert files
    for file in files:
        file.unlink()
    if accepts_loss:
        await repair(shop.folder, "--accept-loss", status=1)
    await shop.restart()


async def credits_left(shop):
    return (await shop.balance())[0] - 2_000


@pytest.mark.parametrize("accepts_loss", [True, False])
@pytest.mark.parametrize("way", ["refund", "dispute"])
async def test_money_that_went_back_takes_the_credits_now(shop, way, accepts_loss):
    if way == "refund":
        shop.stripe.refund(shop.bought, 50)
    else:
        shop.stripe.close_dispute(shop.stripe.dispute(shop.bought, 50), is_won=False)
    await lose_march(shop, "04-12", accepts_loss=accepts_loss)
    assert (await shop.listed(), await credits_left(shop)) == (["late_change"], 200)
    await shop.move("05-12")
    assert (await shop.client.close_bills("2027-05", account="acme")).closed == 1


async def test_a_pack_and_a_cancellation_apply_from_when_they_can(shop):
    shop.stripe.buy(shop.made["customer"], {"price_top_up": 1}, reference="acme")
    shop.stripe.cancel(shop.made)
    await lose_march(shop, "04-12")
    assert await shop.listed() == ["late_change", "late_change"]
    assert (await shop.plans(), (await shop.balance())[0]) == (["free"], 500 + 700 + 1_000)
    (line,) = (await shop.client.bill("acme")).plans
    assert (line.plan, line.period.start) == ("free", at("04-10 14:00"))


async def test_a_cancellation_that_waits_for_a_repair_holds_up_no_refund(shop):
    shop.stripe.cancel(shop.made)
    shop.stripe.refund(shop.bought, 50)
    await lose_march(shop, "04-12", accepts_loss=False)
    assert (await shop.listed(), await credits_left(shop)) == (["late_change", "refused"], 200)


async def test_a_recharge_is_paid_as_before(shop):
    await lose_march(shop, "04-12")
    await shop.agree()
    assert await shop.take(2_600)
    assert await shop.open_price() == 10
