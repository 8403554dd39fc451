"""Forwards calls about billing months, monthly feature usage and refusals to the leaders of their partitions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    AuditEntry,
    BillingGet,
    BillingMonths,
    BillingResult,
    BillingSet,
    Call,
    FeatureMonthsList,
    FeatureUsageCall,
    Message,
    MonthsPage,
    RefusalList,
    RefusalsResult,
    StoreFeatureUsage,
)
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_runtime.coordinator.port import Coordinator
from tallymark_runtime.system.clock import Clock

_ANSWERS: Final[dict[type, type[Message]]] = {
    BillingGet: BillingResult,
    BillingSet: BillingResult,
    RefusalList: RefusalsResult,
}
_CHECKED_NS: Final = 5 * 10**9  # for which the releases of the nodes aren't read again


class FeatureUsageCalls:
    """Answers each `FeatureUsageCall`. `ask_leader` asks a partition's leader for an answer of a type."""

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        partition_count: int,
        ask_leader: Callable[[int, Call, type[Any]], Awaitable[Any]],
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._partition_count = partition_count
        self._ask_leader = ask_leader
        self._checked_until_ns = 0

    async def answer(self, call: FeatureUsageCall, entry: AuditEntry | None = None) -> Message:
        """Return the leader's answer. The leader stores `entry` with the call's change.

        Raises:
            InvalidRequestError: there is no such account or partition.
            UnavailableError: the partition has no leader, or some node would ignore a billing day.
        """
        if isinstance(call, BillingMonths | FeatureMonthsList):
            partition = call.partition
            if not 0 <= partition < self._partition_count or call.cursor < 0:
                raise InvalidRequestError(f"there is no page {call.cursor} of partition {partition}")
        else:
            partition = partition_of(check_account_id(call.account_id), self._partition_count)
        if isinstance(call, BillingSet) and self._clock.monotonic_ns() >= self._checked_until_ns:
            await check_nodes(
                self._coordinator, lambda node: node.knows_plans, "doesn't support billing days", ALL_ROLES
            )
            self._checked_until_ns = self._clock.monotonic_ns() + _CHECKED_NS
        found: Message = await self._ask_leader(
            partition, StoreFeatureUsage(partition, call, entry), _ANSWERS.get(type(call), MonthsPage)
        )
        return found
