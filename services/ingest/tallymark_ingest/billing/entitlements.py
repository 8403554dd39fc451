"""Forwards calls about an account's entitlement and caps to the leader of its partition."""

from __future__ import annotations

import msgspec

from tallymark_ingest.audit.passed_changes import PassedChanges
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.messages import (
    CapCall,
    CapSet,
    CapsResult,
    Entitlement,
    EntitlementEach,
    EntitlementResult,
    EntitlementResults,
    StoreCaps,
    StoreEntitlement,
    StoreEntitlementEach,
)
from tallymark_protocol.permissions import Right, covers_feature
from tallymark_protocol.rules.caps import check_cap_call
from tallymark_protocol.values.identifiers import partition_of, partition_of_all
from tallymark_runtime.server.handlers import Origin, handles


class EntitlementCalls:
    """Answers the calls about entitlements. An answer has only the features that the caller's key covers."""

    def __init__(self, leaders: Leaders, passed: PassedChanges) -> None:
        self._leaders = leaders
        self._passed = passed

    @handles
    async def _entitlement(self, call: Entitlement) -> EntitlementResult:
        partition = partition_of(call.account_id, self._leaders.partition_count)
        question = StoreEntitlement(partition, call.account_id, call.feature)
        return await self._leaders.ask(partition, question, EntitlementResult)

    @handles
    async def _entitlement_of_each(self, call: EntitlementEach) -> EntitlementResults:
        partition = partition_of_all(call.account_ids, self._leaders.partition_count)
        question = StoreEntitlementEach(partition, call.account_ids, call.feature)
        return await self._leaders.ask(partition, question, EntitlementResults)

    @handles
    async def _caps(self, call: CapCall, origin: Origin) -> CapsResult:
        permissions, partition = origin.permissions, self._leaders.partition_of(call.account_id)
        check_cap_call(call)
        if isinstance(call, CapSet) and permissions.is_customer:
            call = msgspec.structs.replace(call, by_customer=True)
        found = await self._passed.with_entry(
            call,
            origin,
            lambda entry: self._leaders.ask(partition, StoreCaps(partition, call, entry), CapsResult),
        )
        if Right.READ not in permissions.rights:  # the answer has the account's usage
            return CapsResult([], found.is_new)
        covered = [info for info in found.caps if covers_feature(permissions, info.feature)]
        return CapsResult(covered, found.is_new)
