"""The gateway's part of an erasure: records it, clears the account from keys, and asks stores what remains.

Writing the request's record is the point of no return: stores and alerts instances finish the erasure without
the gateway (`tallymark_runtime.catalogs.erasures`), and an operation waits for them. An erasure is finished
only when every store that is up, or holds a replica, confirms it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark_ingest.accounts.names import Ask
from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_protocol import limits
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    AccountErase,
    AccountsResult,
    EraseRequest,
    ErasureGet,
    ErasureInfo,
    ErasureList,
    ErasuresResult,
    LeftResult,
    StoreErasable,
    StoreErase,
    StoreLeft,
)
from tallymark_protocol.rules.audit import NO_ACCOUNT
from tallymark_protocol.values.account_names import account_of, partition_of_text, plain_number
from tallymark_runtime.auth.access import KEYS, KeyRecord
from tallymark_runtime.catalogs.erasures import (
    ATTEMPTS_MAX,
    ERASURES,
    OF_ALERTS,
    Erasure,
    account_in,
    add_to_list,
    advance,
    erased_error,
    erasure_key,
    key_without,
)
from tallymark_runtime.catalogs.joins import JOINS, join_records
from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord, put_record, without_erased
from tallymark_runtime.cluster.assignments import COPIES
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.gate_flushes import flushed_gates
from tallymark_runtime.cluster.records import Node, decode_value, node_key
from tallymark_runtime.coordinator import Coordinator, Delete, KeyValue, Put, absent, unchanged
from tallymark_runtime.object_stores.targets import without_secrets
from tallymark_runtime.object_stores.urls import open_target
from tallymark_runtime.server.audited_changes import Actor
from tallymark_runtime.server.handlers import Origin, handles
from tallymark_runtime.system.clock import Clock

AskStore = Callable[[str, StoreLeft], Awaitable[LeftResult]]  # asks the store at an address once
# Waits for an account's operations, and returns the changes that submit the operation of its erasure.
OperationFor = Callable[[Actor, int], Awaitable[list[Put]]]
# An erasure's status mentions the backup once it is this far behind, which is longer than a usual upload.
_BACKUP_NOTED_S: Final = 1.0
_OLDER: Final = "can't erase accounts"


class ErasureAdmin:
    """Answers the calls about erasures.

    Args:
        coordinator: keeps the erasures, and the keys.
        clock: stamps erasures.
        partition_count: of the cluster.
        ask_leader: asks a partition's leader.
        ask_store: asks any store.
        operation_for: submits the operation that finishes an erasure.
        list_url: the folder or bucket that has the list of erased accounts; "": no list is kept.
        backup: the continuous backup. It pins the part of the log that its bucket lacks, which delays
            erasures.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        partition_count: int,
        *,
        ask_leader: Ask,
        ask_store: AskStore,
        operation_for: OperationFor,
        list_url: str,
        backup: BackupPort = NO_BACKUP,
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._partition_count = partition_count
        self._ask_leader = ask_leader
        self._ask_store = ask_store
        self._operation_for = operation_for
        self._list_url = list_url
        self._backup = backup

    @handles
    async def _get(self, call: ErasureGet) -> ErasuresResult:
        number = plain_number(call.account)
        return ErasuresResult(
            [await self._status(await self._find(call.account) if number is None else number)]
        )

    @handles
    async def _list(self, _: ErasureList) -> ErasuresResult:
        found = [_info(number, erasure) for number, erasure in (await self._all()).items()]
        return ErasuresResult(sorted(found, key=lambda one: (one.requested_ns, one.account_id)))

    async def check_unerased(self, account_ids: list[int]) -> None:
        """Refuse accounts that were erased. Raises InvalidRequestError."""
        erased = await self._all() if account_ids else {}
        for account_id in account_ids:
            if account_id in erased:
                raise erased_error(account_id)

    async def _all(self) -> dict[int, Erasure]:
        items = (await self._coordinator.range(ERASURES)).items
        numbered = ((account_in(item.key), item) for item in items)
        return {number: decode_value(Erasure, item) for number, item in numbered if number is not None}

    async def _find(self, account: str) -> int:
        """Return the number of an account, whose partition can log erasures."""
        account_of(account)  # refuses texts such as "042"
        partition = partition_of_text(account, self._partition_count)
        found: AccountsResult = await self._ask_leader(
            partition, StoreErasable(partition, account), AccountsResult
        )
        if not found.accounts:
            raise NotFoundError(f"no account has or had the name {account!r:.80}")
        return found.accounts[0].account_id

    # ------------------------------------------------------------ beginning

    @handles
    async def _erase(self, call: AccountErase, origin: Origin) -> ErasuresResult:
        actor = origin.actor
        await check_nodes(self._coordinator, lambda node: node.knows_erasures, _OLDER, ALL_ROLES)
        number, known = await self._find(call.account), await self._all()
        if number not in known and len(known) >= limits.ERASURES_MAX:
            raise InvalidRequestError(
                f"a cluster erases at most {limits.ERASURES_MAX} accounts", code=ErrorCode.TOO_LARGE
            )
        operation: list[Put] = []
        if number not in known:
            if number == NO_ACCOUNT:
                raise InvalidRequestError(
                    f"the account {number} holds the audit log's own entries, and can't be erased"
                )
            await self._check_joined_are_erased(number, known)
            operation = await self._operation_for(actor, number)
        async with contextlib.nullcontext() if number in known else flushed_gates(self._coordinator, number):
            # The list is written first, so that it never lacks an erasure that has begun.
            await self._write_list([*known, number])
            # The keys are cleared before the erasure is stored, so that no key remains if the gateway dies in
            # between.
            await self._clear_keys(number)
            key, erasure = erasure_key(number), Erasure(self._clock.now_ns())
            await self._coordinator.txn(
                [absent(key)], [Put(key, msgspec.msgpack.encode(erasure)), *operation]
            )
            partition = partition_of_text(str(number), self._partition_count)
            await self._ask_leader(partition, StoreErase(number), LeftResult)
        await self._clear_keys(number)  # a key may have been created meanwhile
        return ErasuresResult([await self._status(number)])

    async def _check_joined_are_erased(self, number: int, erased: dict[int, Erasure]) -> None:
        """Refuse to erase only a part of a customer who has several accounts."""
        records = join_records((await self._coordinator.range(JOINS)).items).values()
        joined = [one.account_id for one in records if one.is_joined and one.into_id == number]
        if left := [str(account) for account in joined if account not in erased]:
            raise InvalidRequestError(
                "other accounts are joined into the account, and would keep the customer's data: erase or "
                "separate "
                f"{', '.join(left[:10])} first. `tallymark accounts joins` lists their names"
            )

    async def _write_list(self, account_ids: list[int]) -> None:
        if not self._list_url:
            return
        try:
            await asyncio.to_thread(lambda: add_to_list(open_target(self._list_url), account_ids))
        except OSError as error:
            raise UnavailableError(
                f"the list of erasures at {without_secrets(self._list_url)} can't be written: {error}"
            ) from error

    async def _keys_of(self, number: int) -> list[tuple[KeyValue, KeyRecord]]:
        keys = [(item, decode_value(KeyRecord, item)) for item in (await self._coordinator.range(KEYS)).items]
        return [(item, key) for item, key in keys if number in key.accounts]

    async def _clear_keys(self, number: int) -> None:
        """Take an account out of the keys that are bound to it; revoke keys without another account."""
        for _ in range(ATTEMPTS_MAX):
            found = await self._keys_of(number)
            if not found:
                return
            for item, key in found:
                left = key_without(key, [number])
                change = Delete(item.key) if left is None else Put(item.key, msgspec.msgpack.encode(left))
                await self._coordinator.txn([unchanged(item)], [change])
        raise UnavailableError(f"other calls keep changing the keys of account {number}")

    # ------------------------------------------------------------ what is left

    async def _status(self, number: int) -> ErasureInfo:
        erasure = await advance(self._coordinator, number)
        if erasure.finished_ns:
            return _info(number, erasure)
        left = await self._left_in_stores(number)
        if left and self._backup.overdue_s > _BACKUP_NOTED_S:
            left.append("the log is kept for the backup, which is behind: see `tallymark status`")
        if not erasure.is_logged:
            left.append("the leader of the account's partition has yet to confirm the erasure")
        if await self._keys_of(number):
            left.append("keys are bound to the account: erase it again")
        left += await self._clear_audit_log(number)
        if not erasure.is_cleared and any([(await self._coordinator.range(one)).items for one in OF_ALERTS]):
            left.append("webhooks and senders: an alerts instance has yet to clear them")
        if not left:
            # An embedded coordinator keeps its previous state in a second file. This further change
            # overwrites that state too, which may still have the account's data.
            erasure = await advance(self._coordinator, number, finished_ns=self._clock.now_ns())
        return _info(number, erasure, left)

    async def _clear_audit_log(self, number: int) -> list[str]:
        """Take the texts out of the coordinator's entries of an account, and return what is left.

        Its other entries are events.
        """
        left = []
        for item in (await self._coordinator.range(RECORDS)).items:
            record = decode_value(OperationRecord, item)
            if number not in record.entry.accounts or isinstance(record.request, EraseRequest):
                continue
            cleared = without_erased(record, [number])
            if record.request is not None:
                left.append(f"the operation {record.entry.name} has yet to end")
            elif (
                cleared != record
                and not (await self._coordinator.txn([unchanged(item)], [put_record(cleared)])).succeeded
            ):
                left.append("the audit log is being changed")
        return left

    async def _left_in_stores(self, number: int) -> list[str]:
        """Ask every store: one without a copy of the account's partition may have had a copy before."""
        copies = (await self._coordinator.range(COPIES)).items
        registered = (await self._coordinator.range(node_key("store", ""))).items
        addresses = {node.node_id: node.address for node in (decode_value(Node, item) for item in registered)}
        holders = {item.key.split(b"/", 2)[-1].decode(errors="replace") for item in copies}

        async def left_in(node_id: str) -> list[str]:
            if node_id not in addresses:
                return [f"store {node_id} is down: start it, or replace it"]
            try:
                found = await self._ask_store(addresses[node_id], StoreLeft(number))
            except TallymarkError as error:
                return [f"store {node_id} doesn't answer: {error.message}"]
            return [f"store {node_id}: its {location}" for location in found.locations]

        answers = await asyncio.gather(*map(left_in, sorted(holders | addresses.keys())))
        left = [sentence for answer in answers for sentence in answer]
        if (await self._coordinator.range(COPIES)).items != copies:
            left.append("replicas are moving between stores")
        return left


def _info(number: int, erasure: Erasure, left: list[str] | None = None) -> ErasureInfo:
    return ErasureInfo(number, erasure.requested_ns, erasure.finished_ns, left or [])
