"""Forwards calls about subscriptions to the leaders of their partitions, with the version of the plan that they name."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

from tallymark_ingest.definitions.plan_drafts import draft_record
from tallymark_protocol.definitions.plans import PlanRecord, check_name
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    AuditEntry,
    Call,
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
from tallymark_protocol.rules.subscriptions import check_change
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_runtime.catalogs.plans import read_plans, unknown_plan
from tallymark_runtime.coordinator.port import Coordinator

_ANSWERS: Final[dict[type, type[Message]]] = {
    MigrationStep: MigrationResult,
    WhatIfStep: WhatIfPage,
    EntitlementList: EntitlementsResult,
}


class SubscriptionCalls:
    """Answers each `SubscriptionCall`. `ask_leader` asks a partition's leader for an answer of a type."""

    def __init__(
        self,
        coordinator: Coordinator,
        partition_count: int,
        ask_leader: Callable[[int, Call, type[Any]], Awaitable[Any]],
    ) -> None:
        self._coordinator = coordinator
        self._partition_count = partition_count
        self._ask_leader = ask_leader

    async def answer(self, call: SubscriptionCall, entry: AuditEntry | None = None) -> Message:
        """Return the leader's answer. The leader stores `entry` with the call's change.

        Raises:
            InvalidRequestError: the call is invalid; the message says why.
            NotFoundError: there is no such plan, version or feature.
            UnavailableError: the partition has no leader.
        """
        if isinstance(call, SubscriberCount):
            return SubscriberCounts(await self.counts())
        if isinstance(call, SubscriptionChange):
            check_change(call)
        if isinstance(call, SubscriberList | MigrationStep | WhatIfStep):
            partition = call.partition
            if not 0 <= partition < self._partition_count or call.cursor < 0:
                raise InvalidRequestError(f"there is no page {call.cursor} of partition {partition}")
        else:
            partition = partition_of(check_account_id(call.account_id), self._partition_count)
        asked = StoreSubscriptions(partition, call, await self._plan_of(call), entry)
        found: Message = await self._ask_leader(
            partition, asked, _ANSWERS.get(type(call), SubscriptionsResult)
        )
        return found

    async def _plan_of(self, call: SubscriptionCall) -> PlanRecord | None:
        if isinstance(call, SubscriptionList | EntitlementList | SubscriberCount):
            return None
        if isinstance(call, WhatIfStep):
            return await draft_record(self._coordinator, call)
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
            StoreSubscriptions(partition, SubscriberCount()) for partition in range(self._partition_count)
        ]
        found: dict[str, Counter[int]] = {}
        for answer in await asyncio.gather(
            *(self._ask_leader(one.partition, one, SubscriberCounts) for one in asked)
        ):
            for plan, versions in answer.counts.items():
                found.setdefault(plan, Counter()).update(versions)
        return {plan: dict(sorted(versions.items())) for plan, versions in sorted(found.items())}
