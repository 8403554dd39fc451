"""Forwards calls about billing months, monthly feature usage and refusals to the partitions' leaders."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from tallymark_ingest.audit.passed_changes import PassedChanges
from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.messages import (
    AuditEntry,
    BillingGet,
    BillingMonths,
    BillingResult,
    BillingSet,
    BillingZone,
    BillingZoneGet,
    FeatureMonths,
    FeatureMonthsList,
    FeatureUsageCall,
    Message,
    MonthsPage,
    RefusalList,
    RefusalsResult,
    StoreFeatureUsage,
    UnpaidList,
    UnpaidPage,
)
from tallymark_protocol.permissions import covers_feature
from tallymark_runtime.coordinator.port import Coordinator
from tallymark_runtime.server.handlers import Origin, handles
from tallymark_runtime.system.clock import Clock

_CHECKED_NS: Final = 5 * 10**9  # for which the releases of the nodes aren't read again


class FeatureUsageCalls:
    """Answers each `FeatureUsageCall`.

    The handlers raise InvalidRequestError if there is no such account or partition, and UnavailableError if
    the partition has no leader, or some node would ignore a billing day.
    """

    def __init__(
        self, coordinator: Coordinator, clock: Clock, leaders: Leaders, passed: PassedChanges
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._leaders = leaders
        self._passed = passed
        self._checked_until_ns = 0

    @handles
    async def _set_billing(self, call: BillingSet, origin: Origin) -> BillingResult:
        async def ask(entry: AuditEntry | None) -> BillingResult:
            partition = self._leaders.partition_of(call.account_id)
            if self._clock.monotonic_ns() >= self._checked_until_ns:
                await check_nodes(
                    self._coordinator,
                    lambda node: node.knows_plans,
                    "doesn't support billing days",
                    ALL_ROLES,
                )
                self._checked_until_ns = self._clock.monotonic_ns() + _CHECKED_NS
            return await self._leaders.ask(
                partition, StoreFeatureUsage(partition, call, entry), BillingResult
            )

        return await self._passed.with_entry(call, origin, ask)

    @handles
    async def _billing(self, call: BillingGet, origin: Origin) -> BillingResult:
        return await self._ask(self._leaders.partition_of(call.account_id), call, origin, BillingResult)

    @handles
    async def _billing_zone(self, call: BillingZoneGet, origin: Origin) -> BillingZone:
        found = await self._billing(BillingGet(call.account_id), origin)
        return BillingZone(found.zone if found.day else "")

    @handles
    async def _months(self, call: FeatureMonths, origin: Origin) -> MonthsPage:
        return await self._ask(self._leaders.partition_of(call.account_id), call, origin, MonthsPage)

    @handles
    async def _page(self, call: BillingMonths | FeatureMonthsList, origin: Origin) -> MonthsPage:
        partition = self._leaders.partition_of_page(call.partition, call.cursor)
        return await self._ask(partition, call, origin, MonthsPage)

    @handles
    async def _unpaid(self, call: UnpaidList, origin: Origin) -> UnpaidPage:
        partition = self._leaders.partition_of_page(call.partition, call.cursor)
        return await self._ask(partition, call, origin, UnpaidPage)

    @handles
    async def _refusals(self, call: RefusalList, origin: Origin) -> RefusalsResult:
        found = await self._ask(self._leaders.partition_of(call.account_id), call, origin, RefusalsResult)
        return found if covers_feature(origin.permissions, found.feature) else RefusalsResult()

    async def _ask[A: Message](
        self, partition: int, call: FeatureUsageCall, origin: Origin, kind: type[A]
    ) -> A:
        def ask(entry: AuditEntry | None) -> Awaitable[A]:
            return self._leaders.ask(partition, StoreFeatureUsage(partition, call, entry), kind)

        return await self._passed.with_entry(call, origin, ask)
