"""Forwards calls about recharges, and about the grants of payments, to the partitions' leaders."""

from __future__ import annotations

from msgspec.structs import replace

from tallymark_ingest.audit.passed_changes import PassedChanges
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.definitions.recharges import check_rule
from tallymark_protocol.messages import (
    GrantReturnNote,
    MovedGrants,
    MovedGrantsRead,
    PaidGrants,
    PaidGrantsFind,
    RechargeCall,
    RechargeList,
    RechargeRuleSet,
    RechargesResult,
    StoreRecharges,
)
from tallymark_protocol.permissions import Right, covers_feature
from tallymark_runtime.server.handlers import Origin, handles


class RechargeCalls:
    """Answers the calls about recharges. An answer has only the features that the caller's key covers."""

    def __init__(self, leaders: Leaders, passed: PassedChanges) -> None:
        self._leaders = leaders
        self._passed = passed

    @handles
    async def _recharges(self, call: RechargeCall, origin: Origin) -> RechargesResult:
        leaders, permissions = self._leaders, origin.permissions
        if isinstance(call, RechargeRuleSet) and call.terms is not None:
            check_rule(call.terms)
        if call.account_id is not None:
            partition = leaders.partition_of(call.account_id)
        else:
            assert isinstance(call, RechargeList), "only a list names no account"
            partition = leaders.partition_of_page(call.partition, call.cursor)
        found = await self._passed.with_entry(
            call,
            origin,
            lambda entry: leaders.ask(partition, StoreRecharges(partition, call, entry), RechargesResult),
        )
        may_read = Right.READ in permissions.rights
        return replace(
            found, rows=[one for one in found.rows if may_read and covers_feature(permissions, one.feature)]
        )

    @handles
    async def _find_paid_grants(self, call: PaidGrantsFind) -> PaidGrants:
        return await self._leaders.ask(self._leaders.partition_of_page(call.partition, 0), call, PaidGrants)

    @handles
    async def _note_return(self, call: GrantReturnNote) -> PaidGrants:
        return await self._leaders.ask(self._leaders.partition_of(call.account_id), call, PaidGrants)

    @handles
    async def _read_moved_grants(self, call: MovedGrantsRead) -> MovedGrants:
        return await self._leaders.ask(self._leaders.partition_of(call.account_id), call, MovedGrants)
