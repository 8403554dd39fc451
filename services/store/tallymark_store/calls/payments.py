"""Finds the grants that a payment at Stripe has bought, at the leader.

Refunds are rare, so no index takes memory for them: a search reads all payments and grants, in steps.
"""

from __future__ import annotations

from itertools import batched
from typing import Final

from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.messages import (
    GrantReturnNote,
    MovedGrants,
    MovedGrantsRead,
    PaidGrant,
    PaidGrants,
    PaidGrantsFind,
)
from tallymark_protocol.values.identifiers import encode_event_id, partition_of
from tallymark_runtime.server.handlers import handles
from tallymark_store.calls.checks import check_still_leading, find_feature_index, require_rules
from tallymark_store.engine.store import Store
from tallymark_store.fold.rules import V15_PAYMENTS
from tallymark_store.ledger.reads.moved_grants import moved_grants
from tallymark_store.ledger.records import SetReturned
from tallymark_store.partition.partition import Partition

_STEP: Final = 4_096  # accounts or grants


class PaymentCalls:
    """Answers the calls about grants whose events may be erased or gone. They raise UnavailableError."""

    def __init__(self, store: Store, partition_count: int) -> None:
        self._store = store
        self._partition_count = partition_count

    @handles
    async def find(self, call: PaidGrantsFind) -> PaidGrants:
        """Return a partition's grants of a payment, once the log is committed."""
        partition, generation = self._serving(call.partition)
        found = await _find(partition, call.stripe_id)
        await self._wait_committed(partition, generation)
        return PaidGrants(found)

    @handles
    async def note_return(self, call: GrantReturnNote) -> PaidGrants:
        """Log what went back of the payment for a grant that can't change, and wait for the commit."""
        partition, generation = self._serving(partition_of(call.account_id, self._partition_count))
        change = SetReturned(call.account_id, call.offset, call.returned, call.since_ns)
        self._store.control_records.append_ledger_change(self._store.leading(partition.partition), change)
        await self._wait_committed(partition, generation)
        return PaidGrants([])

    @handles
    async def read_moved(self, call: MovedGrantsRead) -> MovedGrants:
        """Return an account's moved grants, once the log is committed. Raises NotFoundError too."""
        account = call.account_id
        partition, generation = self._serving(partition_of(account, self._partition_count))
        feature_index = await find_feature_index(self._store, partition, call.feature)
        await self._store.ledger_keeper.wait_recounted(partition, [(account, feature_index)])
        is_erased = partition.judged.erased.offset_of(account) >= 0
        found = moved_grants(partition.judged.ledger, account, feature_index, call.ids)
        await self._wait_committed(partition, generation)
        return MovedGrants(found, is_erased)

    def _serving(self, number: int) -> tuple[Partition, int]:
        store = self._store
        partition, generation = store.serving(number), store.generation(number)
        if partition.judged.ledger.features:
            require_rules(store, partition, V15_PAYMENTS, "a store in the cluster doesn't know payments yet")
        return partition, generation

    async def _wait_committed(self, partition: Partition, generation: int) -> None:
        await self._store.wait_committed(partition, partition.judged.end, generation)
        check_still_leading(self._store, partition.partition, generation)


async def _find(partition: Partition, stripe_id: str) -> list[PaidGrant]:
    ledger, turns, found = partition.judged.ledger, Turns(), set[tuple[int, int]]()
    for accounts in batched(list(ledger.payments.accounts), _STEP, strict=False):
        found.update(ledger.payments.find(stripe_id, accounts))
        await turns.step()
    for first in range(0, len(ledger.tables.grants), _STEP):
        found.update(ledger.grants_with_id(encode_event_id(stripe_id), first, first + _STEP))
        await turns.step()
    grants = []
    for account, offset in sorted(found):
        payment = ledger.payments.of(account).get(offset, Payment())
        is_erased = partition.judged.erased.offset_of(account) >= 0
        returned_ns = max((one for one, _ in ledger.payments.returns(account).get(offset, ())), default=0)
        grants += [
            PaidGrant(account, record.feature.code, offset, payment, is_erased, returned_ns, record.deleted)
            for feature_index, record in enumerate(ledger.features)
            if ledger.is_priceable(account, feature_index, offset)
        ]
    return grants
