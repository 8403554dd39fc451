"""Forwards calls about subscriptions to the partitions' leaders, with the plan version that they name."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable

from tallymark_ingest.audit.passed_changes import PassedChanges
from tallymark_ingest.definitions.plan_drafts import draft_record
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.definitions.plans import PlanRecord, check_name
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    AuditEntry,
    EntitlementList,
    EntitlementsResult,
    Message,
    MigrationResult,
    MigrationStep,
    StoreSubscriptions,
    Subscribe,
    SubscriberCount,
    SubscriberCounts,
    SubscriberList,
    SubscriptionCall,
    SubscriptionChange,
    SubscriptionList,
    SubscriptionsResult,
    SubscriptionUpdate,
    WhatIfPage,
    WhatIfStep,
)
from tallymark_protocol.permissions import covers_feature
from tallymark_protocol.rules.subscriptions import check_change
from tallymark_runtime.catalogs.plans import read_plans, unknown_plan
from tallymark_runtime.coordinator.port import Coordinator
from tallymark_runtime.server.handlers import Origin, handles


class SubscriptionCalls:
    """Answers each `SubscriptionCall`.

    The handlers raise InvalidRequestError for an invalid call, NotFoundError for an unknown plan, version or
    feature, and UnavailableError if the partition has no leader.
    """

    def __init__(self, coordinator: Coordinator, leaders: Leaders, passed: PassedChanges) -> None:
        self._coordinator = coordinator
        self._leaders = leaders
        self._passed = passed

    @handles
    async def _change(self, call: SubscriptionChange, origin: Origin) -> SubscriptionsResult:
        async def ask(entry: AuditEntry | None) -> SubscriptionsResult:
            check_change(call)
            partition = self._leaders.partition_of(call.account_id)
            question = StoreSubscriptions(partition, call, await self._plan_of(call), entry)
            return await self._leaders.ask(partition, question, SubscriptionsResult)

        return await self._passed.with_entry(call, origin, ask)

    @handles
    async def _list(self, call: SubscriptionList, origin: Origin) -> SubscriptionsResult:
        return await self._ask(self._leaders.partition_of(call.account_id), call, origin, SubscriptionsResult)

    @handles
    async def _entitlements(self, call: EntitlementList, origin: Origin) -> EntitlementsResult:
        found = await self._ask(self._leaders.partition_of(call.account_id), call, origin, EntitlementsResult)
        permissions = origin.permissions
        return EntitlementsResult(
            {code: one for code, one in found.features.items() if covers_feature(permissions, code)}
        )

    @handles
    async def _subscribers(self, call: SubscriberList, origin: Origin) -> SubscriptionsResult:
        partition = self._leaders.partition_of_page(call.partition, call.cursor)
        return await self._ask(partition, call, origin, SubscriptionsResult, await self._plan_of(call))

    @handles
    async def _migrate(self, call: MigrationStep, origin: Origin) -> MigrationResult:
        partition = self._leaders.partition_of_page(call.partition, call.cursor)
        return await self._ask(partition, call, origin, MigrationResult, await self._plan_of(call))

    @handles
    async def _what_if(self, call: WhatIfStep, origin: Origin) -> WhatIfPage:
        partition = self._leaders.partition_of_page(call.partition, call.cursor)
        return await self._ask(
            partition, call, origin, WhatIfPage, await draft_record(self._coordinator, call)
        )

    @handles
    async def _count(self, call: SubscriberCount, origin: Origin) -> SubscriberCounts:
        async def count(_: AuditEntry | None) -> SubscriberCounts:
            return SubscriberCounts(await self.counts())

        return await self._passed.with_entry(call, origin, count)

    async def _ask[A: Message](
        self,
        partition: int,
        call: SubscriptionCall,
        origin: Origin,
        kind: type[A],
        plan: PlanRecord | None = None,
    ) -> A:
        def ask(entry: AuditEntry | None) -> Awaitable[A]:
            return self._leaders.ask(partition, StoreSubscriptions(partition, call, plan, entry), kind)

        return await self._passed.with_entry(call, origin, ask)

    async def _plan_of(self, call: SubscriptionChange | SubscriberList | MigrationStep) -> PlanRecord | None:
        if not isinstance(call, Subscribe | MigrationStep) and not call.plan:
            return None
        check_name(call.plan, "the plan code")
        known = await read_plans(self._coordinator, call.plan)
        if not isinstance(call, Subscribe | MigrationStep):
            # A subscription may have outrun its plan's deletion, so deleted plans count.
            if not known.last_version(call.plan):
                raise unknown_plan(call.plan)
            is_dated = isinstance(getattr(call, "when", None), int)
            if not is_dated and not isinstance(call, SubscriptionUpdate):
                return None
            return known.current(call.plan)  # for its group: the subscription may arrive later
        record = known.find(call.plan, call.version)
        if isinstance(call, MigrationStep):
            known.find(call.plan, call.from_version)
        if record.plan.kind == "pack":
            raise InvalidRequestError(
                f"{call.plan!r} is a pack, which has no subscribers: grant its amounts instead"
            )
        return record

    async def counts(self) -> dict[str, dict[int, int]]:
        """Return by plan and version how many accounts are on it, or are scheduled to be.

        Raises UnavailableError.
        """
        asked = [
            StoreSubscriptions(partition, SubscriberCount())
            for partition in range(self._leaders.partition_count)
        ]
        found: dict[str, Counter[int]] = {}
        for answer in await asyncio.gather(
            *(self._leaders.ask(one.partition, one, SubscriberCounts) for one in asked)
        ):
            for plan, versions in answer.counts.items():
                found.setdefault(plan, Counter()).update(versions)
        return {plan: dict(sorted(versions.items())) for plan, versions in sorted(found.items())}
