"""Scripts that make each kind of audited change, one after the other, on accounts and definitions of their
own.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    Draw,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    PeriodType,
    Plan,
    UnavailableError,
)
from tallymark_protocol.periods.boundaries import ALL_TIME, DAY_NS

from ..world.clock import EPOCH_NS
from ..world.loop import SimulationError

Entry = tuple[str, tuple[str, ...]]  # a kind and its accounts
SHARED = "shared"  # the code of a metric, a feature and a plan
ACCOUNTS = 3  # of a migration, a correction and a closing


class Script:
    """Makes changes with a client that waits for each answer, and notes the entries that they need."""

    def __init__(self, client: AsyncClient, rng: random.Random, first_account: int) -> None:
        self.entries = Counter[Entry]()
        self._client = client
        self._rng = rng
        self._account = first_account
        self._accounts = range(first_account, first_account + ACCOUNTS)
        self._code = f"code{first_account}"

    async def _change(
        self, kind: str, call: Callable[[], Awaitable[Any]], *accounts: int, may_repeat: bool = True
    ) -> Any:
        """Make a change, and return its answer. A second call, which changes nothing, may follow."""
        answer = await call()
        self.entries[kind, tuple(map(str, accounts))] += 1
        if may_repeat and not kind.endswith("_create") and self._rng.random() < 0.3:
            await call()
        return answer

    async def _create(self, code: str, **fields: Any) -> MetricSchema:
        schema = MetricSchema(**{"code": code, "agg_type": AggType.SUM} | fields)
        await self._change("metric_create", lambda: self._client.metrics.create(schema))
        return schema

    async def _sell(self, code: str) -> None:
        client = self._client
        await self._create(code)
        await self._change("feature_create", lambda: client.features.create(Feature(code, [Draw(code)])))
        await self._change("plan_create", lambda: client.plans.create(Plan(code, {code: Allowance(1)})))

    async def _use(self, code: str, days_ago: int = 0) -> None:
        events = [Event(one, code, 5, EPOCH_NS - days_ago * DAY_NS, id="used") for one in self._accounts]
        assert (await self._client.ingest(events)).ok

    async def prepare(self) -> None:
        """Make what the scripts share."""
        await self._sell(SHARED)

    # ------------------------------------------------------------ changes that a leader makes

    async def subscriptions(self) -> None:
        """Set a billing day, subscribe, and cancel."""
        client, account = self._client, self._account
        await self._change(
            "billing_set", lambda: client.accounts.set_billing(account, day=5, time_zone="UTC"), account
        )
        await self._change("subscribe", lambda: client.subscribe(account, SHARED), account)
        await self._change("cancel", lambda: client.cancel(account), account)
        await self._change("withdraw_change", lambda: client.withdraw_change(account), account)

    async def caps(self) -> None:
        """Set and remove caps."""
        caps, cap = self._client.caps, Cap("daily", 5, "day")
        for account in self._accounts:
            await self._change("cap_set", lambda one=account: caps.set(one, SHARED, cap), account)
        await self._change("cap_remove", lambda: caps.remove(account, SHARED, "daily"), account)

    async def grants(self) -> None:
        """Grant credits, also by a call that gives up early, and revoke them."""
        client = self._client
        for account in self._accounts:
            with contextlib.suppress(UnavailableError):
                await client.grant(
                    account, SHARED, 5, id="paid", timeout=self._rng.choice((0.005, 0.05, 0.3))
                )
            await self._change("grant", lambda one=account: client.grant(one, SHARED, 5, id="paid"), account)
        revoke = lambda: client.change_grant(account, SHARED, "paid", amount=0)  # noqa: E731
        await self._change("grant_change", revoke, account, may_repeat=False)

    async def voids(self) -> None:
        """Void an event, and amend another one."""
        client, (first, second, _) = self._client, self._accounts
        await self._use(SHARED)
        voided = await self._change("void", lambda: client.void(first, SHARED, id="used"), first)
        amended = await self._change(
            "amend", lambda: client.amend(second, SHARED, id="used", value=2), second
        )
        _check("whether a void and an amendment are new", (voided.is_new, amended.is_new), (True, True))

    # ------------------------------------------------------------ changes of the coordinator

    async def definitions(self) -> None:
        """Create, update and delete a metric, a feature and a plan."""
        client, code = self._client, self._code
        await self._sell(code)
        schema = MetricSchema(code=code, agg_type=AggType.SUM, retain_raw_days=400)
        await self._change("metric_update", lambda: client.metrics.update(schema))
        await self._change("feature_update", lambda: client.features.update(Feature(code, [Draw(code, 2)])))
        await self._change("plan_update", lambda: client.plans.update(Plan(code, {code: Allowance(2)})))
        for kind, calls in (("plan", client.plans), ("feature", client.features), ("metric", client.metrics)):
            await self._change(f"{kind}_delete", lambda calls=calls: calls.delete(code), may_repeat=False)

    async def loads(self) -> None:
        """Apply, revert and discard a load."""
        loads, code = self._client.loads, self._code
        await self._create(code)
        await self._use((await loads.create(code, "file")).code)
        await self._change("load_apply", lambda: loads.apply(code, "file"))
        await self._change("load_revert", lambda: loads.revert(code, "file"))
        await self._change("load_discard", lambda: loads.discard(code, "file"), may_repeat=False)

    async def keys(self) -> None:
        """Create and revoke a key, and renew the secret of tokens."""
        keys = self._client.keys
        await self._change("key_create", lambda: keys.create(self._code, "read"))
        await self._change("key_require", lambda: keys.require(False))
        await self._change("key_renew_tokens", keys.renew_tokens, may_repeat=False)
        await self._change("key_revoke", lambda: keys.revoke(self._code), may_repeat=False)

    # ------------------------------------------------------------ operations

    async def migration(self) -> None:
        """Migrate some subscribers."""
        client, code = self._client, self._code
        await self._change("plan_create", lambda: client.plans.create(Plan(code, {SHARED: Allowance(1)})))
        for account in self._accounts:
            await self._change("subscribe", lambda one=account: client.subscribe(one, code), account)
        await self._change("plan_update", lambda: client.plans.update(Plan(code, {SHARED: Allowance(2)})))
        migrated = await self._change("migrate", lambda: client.plans.migrate(code))
        _check("the migrated accounts", migrated.at_once, {1: ACCOUNTS})

    async def correction(self) -> None:
        """Apply a correction and revert it, and backfill a metric."""
        client, code = self._client, self._code
        await self._create(code)
        await self._use(code)
        preview = await client.corrections.preview(code, ALL_TIME)
        for kind, call in (
            ("correct", lambda: client.corrections.apply(preview, "wrong")),
            ("revert", lambda: client.corrections.revert(code, "wrong")),
        ):
            effect = await self._change(kind, call)
            _check(kind, (effect.is_new, effect.events, effect.change_count), (True, ACCOUNTS, ACCOUNTS))
        await self._create(f"{code}.copy", source=EventSource(metric=code))
        copied = await self._change("backfill", lambda: client.backfill(f"{code}.copy"), may_repeat=False)
        _check("the backfill", (copied.events, copied.accounts), (ACCOUNTS, ACCOUNTS))

    async def closing(self) -> None:
        """Close a month."""
        await self._create(self._code, period_type=PeriodType.CALENDAR)
        await self._use(self._code, days_ago=20)
        closed = await self._change("close", lambda: self._client.close_bills("last-month"))
        _check("the closed bills", (closed.closed, closed.closed_before), (ACCOUNTS, 0))

    async def settlement(self) -> None:
        """Settle the adjustments of a sealed day."""
        client, code = self._client, self._code
        schema = await self._create(code, period_type=PeriodType.DAY)
        await self._use(code, days_ago=2)
        await self._change(
            "metric_update", lambda: client.metrics.update(msgspec.structs.replace(schema, grace_seconds=0))
        )
        preview = await client.corrections.preview(code, ALL_TIME)
        await self._change("correct", lambda: client.corrections.apply(preview, "wrong"))
        settled = await self._change("settle", lambda: client.adjustments.settle(code, invoice="run"))
        _check("the settled adjustments", len(settled), ACCOUNTS)

    async def joins(self) -> None:
        """Join and separate two accounts, and erase a third one."""
        client, (old, new, erased) = self._client, self._accounts
        await self._change("grant", lambda: client.grant(old, SHARED, 5, id="paid"), old)
        joined = await self._change("join", lambda: client.accounts.join(old, into=new), old, new)
        separated = await self._change("separate", lambda: client.accounts.separate(old), old, new)
        _check("the moved credits", (joined.credits, separated.credits), ({SHARED: 5}, {SHARED: 5}))
        await self._use(SHARED)
        await self._change("erase", lambda: client.accounts.erase(erased), erased)


SCRIPTS = (
    Script.subscriptions, Script.caps, Script.grants, Script.voids, Script.definitions, Script.loads,
    Script.keys,
    Script.migration, Script.correction, Script.closing, Script.settlement, Script.joins,
)  # fmt: skip


def _check(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise SimulationError(f"AUDIT-2: {what}: {found}, not {wanted}")
