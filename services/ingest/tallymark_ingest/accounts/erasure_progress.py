"""Clears erased accounts from the coordinator, asks the stores what remains, and finishes erasures.

An erasure is finished only when every store that is up, or holds a replica, confirms it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

import msgspec

from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_protocol.messages import EraseRequest, LeftResult, StoreLeft
from tallymark_runtime.auth.access import KEYS, KeyRecord
from tallymark_runtime.catalogs.erasures import (
    ATTEMPTS_MAX,
    OF_ALERTS,
    ErasureRecord,
    accounts_of,
    advance,
    key_without,
)
from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord, put_record, without_erased
from tallymark_runtime.cluster.assignments import COPIES
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.cluster.records import Node, decode_value, node_key
from tallymark_runtime.coordinator import Coordinator, Delete, KeyValue, Put, unchanged
from tallymark_runtime.system.clock import Clock

AskStore = Callable[[str, StoreLeft], Awaitable[LeftResult]]  # asks the store at an address once
# An erasure's status mentions the backup once it is this far behind, which is longer than a usual upload.
_BACKUP_NOTED_S: Final = 1.0


class ErasureProgress:
    """Finds out how far erasures are. Its methods raise TallymarkError.

    Args:
        coordinator: keeps the erasures, the keys and the latest entries of the audit log.
        clock: stamps finished erasures.
        ask_store: asks any store.
        backup: the continuous backup. It pins the part of the log that its bucket lacks, which delays
            erasures.
    """

    def __init__(
        self, coordinator: Coordinator, clock: Clock, ask_store: AskStore, backup: BackupPort
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._ask_store = ask_store
        self._backup = backup

    async def finish(
        self, records: Sequence[ErasureRecord], in_stores: list[str]
    ) -> list[tuple[ErasureRecord, list[str]]]:
        """Finish those of some unfinished erasures of which nothing is left.

        `in_stores` is the result of `left_in_stores`. Return each record as it is then, with sentences that
        say what is left. A record that has been filed meanwhile is missing.
        """
        accounts = set(accounts_of(records))
        with_keys = {account for _, key in await self._keys_of(accounts) for account in key.accounts}
        in_audit_log = await self._clear_audit_log(accounts)
        needs_alerts = not all(record.erasure.is_cleared for record in records) and any(
            [(await self._coordinator.range(prefix)).items for prefix in OF_ALERTS]
        )
        unfinished, finished = [], []
        for record in records:
            left = [*in_stores]
            if not record.erasure.is_logged:
                left.append("the leader of the account's partition has yet to confirm the erasure")
            if not with_keys.isdisjoint(record.accounts):
                left.append("keys are bound to the account: erase it again")
            left += [sentence for account in record.accounts for sentence in in_audit_log.get(account, ())]
            if needs_alerts and not record.erasure.is_cleared:
                left.append("webhooks and senders: an alerts instance has yet to clear them")
            if left:
                unfinished.append((record, left))
            else:
                finished.append(record)
        # An embedded coordinator keeps its previous state in a second file. This further change overwrites
        # that state too, which may still have the accounts' data.
        finished = await advance(self._coordinator, finished, finished_ns=self._clock.now_ns())
        return [*unfinished, *((record, []) for record in finished)]

    async def clear_keys(self, accounts: AbstractSet[int]) -> None:
        """Take accounts out of the keys that are bound to them; revoke keys without another account."""
        for _ in range(ATTEMPTS_MAX):
            found = await self._keys_of(accounts)
            if not found:
                return
            for item, key in found:
                left = key_without(key, accounts)
                change = Delete(item.key) if left is None else Put(item.key, msgspec.msgpack.encode(left))
                await self._coordinator.txn([unchanged(item)], [change])
        raise UnavailableError("other calls keep changing the keys of an erased account")

    async def _keys_of(self, accounts: AbstractSet[int]) -> list[tuple[KeyValue, KeyRecord]]:
        keys = [(item, decode_value(KeyRecord, item)) for item in await self._items_about(KEYS, accounts)]
        return [(item, key) for item, key in keys if not accounts.isdisjoint(key.accounts)]

    async def _items_about(self, prefix: bytes, accounts: AbstractSet[int]) -> list[KeyValue]:
        """Return the keys under a prefix that may have one of some accounts' numbers."""
        items = (await self._coordinator.range(prefix)).items
        if len(accounts) != 1:
            return items
        # Each call about an erasure comes here, and decoding all records would take most of its time.
        encoded = msgspec.msgpack.encode(next(iter(accounts)))
        return [item for item in items if item.value.partition(encoded)[1]]  # `in` is much slower

    async def _clear_audit_log(self, accounts: AbstractSet[int]) -> dict[int, list[str]]:
        """Take the texts out of the coordinator's entries of accounts, and return what is left of each.

        Their other entries are events.
        """
        left = defaultdict[int, list[str]](list)
        for item in await self._items_about(RECORDS, accounts):
            record = decode_value(OperationRecord, item)
            erased = [account for account in record.entry.accounts if account in accounts]
            if not erased or isinstance(record.request, EraseRequest):
                continue
            cleared = without_erased(record, erased)
            if record.request is not None:
                sentence = f"the operation {record.entry.name} has yet to end"
            elif (
                cleared != record
                and not (await self._coordinator.txn([unchanged(item)], [put_record(cleared)])).succeeded
            ):
                sentence = "the audit log is being changed"
            else:
                continue
            for account in erased:
                left[account].append(sentence)
        return left

    async def left_in_stores(self, records: Sequence[ErasureRecord]) -> list[str]:
        """Return where stores still have data of erased accounts of one partition.

        Every store is asked: one without a copy of the partition may have had a copy before.
        """
        last = max(records, key=lambda record: record.item.create_revision).accounts[0]
        question = StoreLeft(last, [account for account in accounts_of(records) if account != last])
        copies = (await self._coordinator.range(COPIES)).items
        registered = (await self._coordinator.range(node_key("store", ""))).items
        addresses = {node.node_id: node.address for node in (decode_value(Node, item) for item in registered)}
        holders = {item.key.split(b"/", 2)[-1].decode(errors="replace") for item in copies}

        async def left_in(node_id: str) -> list[str]:
            if node_id not in addresses:
                return [f"store {node_id} is down: start it, or replace it"]
            try:
                found = await self._ask_store(addresses[node_id], question)
            except TallymarkError as error:
                return [f"store {node_id} doesn't answer: {error.message}"]
            return [f"store {node_id}: its {location}" for location in found.locations]

        answers = await asyncio.gather(*map(left_in, sorted(holders | addresses.keys())))
        left = [sentence for answer in answers for sentence in answer]
        if (await self._coordinator.range(COPIES)).items != copies:
            left.append("replicas are moving between stores")
        if left and self._backup.overdue_s > _BACKUP_NOTED_S:
            left.append("the log is kept for the backup, which is behind: see `tallymark status`")
        return left
