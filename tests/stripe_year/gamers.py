"""Customers who try to get more than they pay for. They see only Stripe and the product."""

from __future__ import annotations

from tallymark_node.stand_in.account import Object
from tallymark_node.stand_in.cycles import DAY_S, HOUR_S

from .customers import PERIOD_MIN_S, Customer, renewal_of
from .price_list import PACK_PRICE
from .product import Product


class Gamer(Customer):
    """Begins in the first days, and plays at some of the run's visits."""

    signs_up_within_s = 3 * DAY_S
    age_max_s = 50 * DAY_S  # of the events that it sends late or has voided

    async def play(self, product: Product) -> None:
        """Use the product, and then pay or dispute."""

    async def _drain(self, product: Product, feature: str) -> None:
        """Take all that is left, and try for more."""
        await product.take(feature, await product.left(feature))
        await product.take(feature, 1)

    def _begin(self, plan: str, *, trial_days: int = 0) -> Object:
        self._subscriptions["main"] = made = self._stripe.subscribe(
            self.id,
            self._prices(plan, 1, "month"),
            reference=self.account,
            trial_days=trial_days,
            mode=self._mode,
        )
        return made

    def _plan_within_life(self, time_s: int, action) -> None:
        if time_s < self._end_s:
            self._plan(time_s, action)


class TrialGamer(Gamer):
    """Adds 98 seats to each trial, takes what it can, and cancels before the first payment."""

    only_takes = True

    def _decide(self) -> None:
        if not self._live("main"):
            made = self._begin(self._rng.choice(["pro", "team"]), trial_days=self._rng.choice([14, 30]))
            plan, interval = self._rng.choice([("team", "month"), ("annual", "year")])
            seats_s = self._stripe.time_s + self._rng.randrange(1, 7 * DAY_S)
            self._plan_within_life(seats_s, lambda: self._change("gamed trials", made, plan, 99, interval))
            self._plan_within_life(made["trial_end"] - HOUR_S, lambda: self._stripe.cancel(made))

    async def play(self, product: Product) -> None:
        for feature in ("api", "exports"):
            await self._drain(product, feature)


class UpgradeGamer(Gamer):
    """Has the largest plan for the last hours of each period, and the smallest plan at each renewal."""

    only_takes = True

    def _decide(self) -> None:
        if not self._live("main"):
            self._begin("starter")
            self._plan_upgrade()

    def _plan_upgrade(self) -> None:
        renewal_s = renewal_of(self._live("main"))
        if renewal_s + DAY_S < self._end_s:
            upgrade_s = renewal_s - self._rng.randrange(HOUR_S, DAY_S)
            self._plan(upgrade_s, self._upgrade_briefly)
            self._plan(renewal_s + 1, self._plan_upgrade)
            self.play_times.append(upgrade_s + HOUR_S // 2)

    def _upgrade_briefly(self) -> None:
        main, prices = self._live("main"), self._prices(self._rng.choice(["pro", "team"]), 99, "month")
        self._stripe.release(main)
        self._stripe.update(main, prices, invoice_now=self._rng.random() < 0.5)
        self._stripe.schedule(main, self._prices("starter", 1, "month"))
        self._actions["upgrades on the last day"] += 1

    async def play(self, product: Product) -> None:
        for feature in ("api", "exports"):
            await self._drain(product, feature)


class Overdrawer(Gamer):
    """Starts jobs that cost more than is left, and tops up."""

    async def play(self, product: Product) -> None:
        if left := await product.left("exports"):
            await product.run_job("exports", quote=left, cost=left + self._rng.randint(1, 150))
            self._actions["jobs that cost more than was left"] += 1
        if self._rng.random() < 0.4:
            await self._buy(product)

    async def _buy(self, product: Product) -> Object:
        await product.visit_checkout()
        bought = self._stripe.buy(self.id, {PACK_PRICE: self._rng.randint(1, 2)}, reference=self.account)
        if self._rng.random() < 0.2:
            self._stripe.refund(bought, self._rng.randint(1, 60))
        self._actions["top-ups"] += 1
        return bought


class Disputer(Overdrawer):
    """Uses its packs, and disputes their payments."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._undisputed: list[Object] = []
        self._open: list[Object] = []

    async def play(self, product: Product) -> None:
        rng = self._rng
        if left := await product.left("exports"):
            await product.run_job("exports", quote=1, cost=rng.randint(1, left + 40))
            await product.visit_checkout()  # Stripe's clock may be a second behind, and dates a lost dispute
        if self._open and rng.random() < 0.5:
            is_won = rng.random() < 0.25
            self._stripe.close_dispute(self._open.pop(0), is_won=is_won)
            self._actions["disputes won" if is_won else "disputes lost"] += 1
        elif self._undisputed and rng.random() < 0.6:
            bought = self._undisputed.pop(rng.randrange(len(self._undisputed)))
            self._open.append(self._stripe.dispute(bought, rng.choice([100, 100, rng.randint(1, 99)])))
        else:
            self._undisputed.append(await self._buy(product))


class Flooder(Gamer):
    """Sends far more requests at once than it has left, also while the server doesn't answer."""

    async def play(self, product: Product) -> None:
        if left := await product.left("exports"):
            await product.serve_at_once("exports", left + 500)
            self._actions["floods"] += 1
        elif self._rng.random() < 0.3:
            await product.end_outage("exports", self._rng.randint(1, 30))


class Latecomer(Gamer):
    """Has overage that arrives days or weeks late, and has some of it voided."""

    def _decide(self) -> None:
        if not self._live("main"):
            self._begin("pro")
            self._appetite = 2.5
        elif self._rng.random() < 0.3:
            super()._decide()

    def _delay_s(self) -> int:
        delay_s = self._rng.randrange(self._rng.choice([1, 10 * DAY_S, self.age_max_s]))
        return min(delay_s, self._end_s - self._stripe.time_s)

    async def play(self, product: Product) -> None:
        tracked = [one for one in product.tracked() if one.time_s > self._stripe.time_s - self.age_max_s]
        if tracked and self._rng.random() < 0.2:
            await product.void(self._rng.choice(tracked))
            self._actions["voided events"] += 1


class Pauser(Gamer):
    """Pauses its subscription right after a burst of overage, and goes on using the product."""

    def _decide(self) -> None:
        if not self._live("main"):
            self._mode, self._appetite = "flexible", 2.5
            self._begin("pro")
            self._after_some_days(self._pause)

    def _after_some_days(self, action) -> None:
        time_s = self._stripe.time_s + self._rng.randrange(PERIOD_MIN_S, 30 * DAY_S)
        self._plan_within_life(time_s - 60, lambda: self._use_product("main"))
        self._plan_within_life(time_s, action)

    def _pause(self) -> None:
        bills_usage, invoice_now = self._rng.random() < 0.6, self._rng.random() < 0.5
        self._stripe.pause(self._live("main"), bills_usage=bills_usage, invoice_now=invoice_now)
        self._actions["pauses"] += 1
        self._after_some_days(self._resume)

    def _resume(self) -> None:
        self._stripe.resume(self._live("main"), restarts=self._rng.random() < 0.5)
        self._after_some_days(self._pause)


class Refunder(Disputer):
    """Uses its packs, and gets money back for them. Some refunds fail, and some payments are disputed too."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._refunds: list[Object] = []

    async def play(self, product: Product) -> None:
        rng = self._rng
        if not self._undisputed or rng.random() < 0.4:
            await super().play(product)
            return
        if left := await product.left("exports"):
            await product.run_job("exports", quote=1, cost=rng.randint(left // 2 + 1, left + 40))
        await product.visit_checkout()
        if self._refunds and rng.random() < 0.2:
            self._stripe.fail_refund(self._refunds.pop())
            self._actions["failed refunds"] += 1
            return
        bought = rng.choice(self._undisputed)
        charge = self._stripe.objects["charge"][
            self._stripe.objects["payment_intent"][bought["payment_intent"]]["latest_charge"]
        ]
        if (most := 100 - 100 * charge["amount_refunded"] // charge["amount"]) > 0:
            self._refunds.append(self._stripe.refund(bought, rng.choice([most, rng.randint(1, most)])))
            self._actions["refunds"] += 1


class Defaulter(Gamer):
    """Runs up overage on a card that fails. Its invoices stay open, are given up, or are paid later."""

    def _decide(self) -> None:
        if not self._live("main"):
            self._begin("pro")
            self._appetite = 2.5
            self._stripe.decline(self.id)
            for days in range(1, 20, 3):
                self._plan_within_life(self._stripe.time_s + days * DAY_S, lambda: self._use_product("main"))
            self._plan_within_life(self._stripe.time_s + self._rng.randrange(60, 400) * DAY_S, self._pay)

    async def play(self, product: Product) -> None:
        del product
        latest = {one["latest_invoice"] for one in self._subscriptions.values()}
        older = [
            one
            for one in self._stripe.invoices.of(self.id)
            if one["status"] == "open" and one["id"] not in latest
        ]
        if older and self._rng.random() < 0.1:
            self._stripe.invoices.give_up(older[0], "mark_uncollectible")
            self._actions["invoices given up"] += 1


GAMERS = (TrialGamer, UpgradeGamer, Overdrawer, Disputer, Flooder, Latecomer, Pauser, Refunder, Defaulter)
