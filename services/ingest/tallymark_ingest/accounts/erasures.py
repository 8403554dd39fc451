"""Answers the calls about erasures: records an erasure, and says how far erasures are.

Writing the request's record is the point of no return: stores and alerts instances finish the erasure without
the gateway (`tallymark_runtime.catalogs.erasures`), and an operation or `erasure_keeper` waits for them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark_ingest.accounts.erasure_list import KeptErasureList
from tallymark_ingest.accounts.erasure_progress import ErasureProgress
from tallymark_ingest.accounts.names import Ask
from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_protocol import limits
from tallymark_protocol.errors import BackpressureError, ErrorCode, InvalidRequestError, NotFoundError
from tallymark_protocol.messages import (
    AccountErase,
    AccountsResult,
    ErasureGet,
    ErasureInfo,
    ErasureList,
    ErasuresResult,
    LeftResult,
    StoreErasable,
    StoreErase,
)
from tallymark_protocol.rules.audit import NO_ACCOUNT
from tallymark_protocol.values.account_names import account_of, partition_of_text, plain_number
from tallymark_protocol.values.identifiers import check_account_id
from tallymark_runtime.catalogs.erasures import Erasure, erasure_key
from tallymark_runtime.catalogs.joins import JOINS, join_records
from tallymark_runtime.cluster.gate_flushes import FlushRequests
from tallymark_runtime.coordinator import Coordinator, Put, absent
from tallymark_runtime.server.audited_changes import Actor
from tallymark_runtime.server.handlers import Origin, handles
from tallymark_runtime.stores.erased_accounts import ErasedAccounts, info_of
from tallymark_runtime.system.clock import Clock

# Waits for an account's operations, and returns the changes that submit the operation of its erasure.
OperationFor = Callable[[Actor, int], Awaitable[list[Put]]]
_OLDER: Final = "can't erase accounts"
_RETRY_MS: Final = 1_000


class ErasureAdmin:
    """Answers the calls about erasures. Close it at the end.

    Args:
        coordinator: keeps the erasures.
        clock: stamps erasures.
        partition_count: of the cluster.
        erased: says which accounts are erased.
        progress: finds out what is left of an erased account.
        listed: the list of erased accounts that is kept outside the cluster.
        ask_leader: asks a partition's leader.
        operation_for: submits the operation that finishes an erasure.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        partition_count: int,
        *,
        erased: ErasedAccounts,
        progress: ErasureProgress,
        listed: KeptErasureList,
        ask_leader: Ask,
        operation_for: OperationFor,
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._partition_count = partition_count
        self._erased = erased
        self._flushes = FlushRequests(coordinator)
        self._progress = progress
        self._listed = listed
        self._ask_leader = ask_leader
        self._operation_for = operation_for

    async def close(self) -> None:
        """Stop the work that calls have left."""
        await self._flushes.close()

    @handles
    async def _get(self, call: ErasureGet) -> ErasuresResult:
        number = plain_number(call.account)
        return ErasuresResult(
            [await self._status(await self._find(call.account) if number is None else number)]
        )

    @handles
    async def _list(self, call: ErasureList) -> ErasuresResult:
        if call.account_ids is not None:
            if call.limit or call.after:
                raise InvalidRequestError("the erasures of given accounts have no pages")
            found = (await self._erased.among([*map(check_account_id, call.account_ids)])).values()
            return ErasuresResult(sorted(found, key=lambda one: (one.requested_ns, one.account_id)))
        if not 0 <= call.limit <= limits.ERASURES_PAGE_MAX:
            raise InvalidRequestError(f"limit must be 1 to {limits.ERASURES_PAGE_MAX}, not {call.limit}")
        if call.after and not (0 <= call.after[0] < 2**63 and 0 <= call.after[1] <= limits.ACCOUNT_ID_MAX):
            raise InvalidRequestError(f"no page of erasures ends at {call.after}")
        erasures, following = await self._erased.page(call.after, call.limit or limits.ERASURES_PAGE_MAX)
        while following and not call.limit:
            page, following = await self._erased.page(following, limits.ERASURES_PAGE_MAX)
            erasures += page
            if len(erasures) > limits.ERASURES_UNPAGED_MAX:
                raise InvalidRequestError(
                    f"more than {limits.ERASURES_UNPAGED_MAX} accounts are erased, which don't fit one "
                    "answer: give a limit to get pages, or upgrade the client",
                    code=ErrorCode.TOO_LARGE,
                )
        return ErasuresResult(erasures, following=following)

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
        number = await self._find(call.account)
        known = (await self._erased.among([number])).get(number)
        operation: list[Put] = []
        if known is None:
            await self._check_erasable(number)
            operation = await self._operation_for(actor, number)
        async with contextlib.nullcontext() if known else self._flushes.flushed(number):
            # The list is written first, so that it never lacks an erasure that has begun.
            await self._listed.add_with_earlier(number)
            # The keys are cleared before the erasure is stored, so that no key remains if the gateway dies in
            # between.
            await self._progress.clear_keys({number})
            if known is None:
                key, erasure = erasure_key(number), Erasure(self._clock.now_ns())
                await self._coordinator.txn(
                    [absent(key)], [Put(key, msgspec.msgpack.encode(erasure)), *operation]
                )
            if known is None or not known.finished_ns:
                partition = partition_of_text(str(number), self._partition_count)
                await self._ask_leader(partition, StoreErase(number), LeftResult)
        await self._progress.clear_keys({number})  # a key may have been created meanwhile
        return ErasuresResult([await self._status(number)])

    async def _check_erasable(self, number: int) -> None:
        if number == NO_ACCOUNT:
            raise InvalidRequestError(
                f"the account {number} holds the audit log's own entries, and can't be erased"
            )
        await self._check_joined_are_erased(number)
        if len(self._erased.catalog.records) >= limits.ERASURES_MAX:
            raise BackpressureError(
                f"{limits.ERASURES_MAX} erasures wait to be finished and filed: try again later. If this "
                "lasts, `tallymark accounts erasures` and `tallymark status` show what they wait for",
                details={"retry_after_ms": _RETRY_MS},
            )

    async def _check_joined_are_erased(self, number: int) -> None:
        """Refuse to erase only a part of a customer who has several accounts."""
        records = join_records((await self._coordinator.range(JOINS)).items).values()
        joined = [one.account_id for one in records if one.is_joined and one.into_id == number]
        erased = await self._erased.among(joined)
        if left := [str(account) for account in joined if account not in erased]:
            raise InvalidRequestError(
                "other accounts are joined into the account, and would keep the customer's data: erase or "
                "separate "
                f"{', '.join(left[:10])} first. `tallymark accounts joins` lists their names"
            )

    # ------------------------------------------------------------ what is left

    async def _status(self, number: int) -> ErasureInfo:
        record = await self._erased.catalog.fetch(number)
        if record is not None and not record.erasure.finished_ns:
            in_stores = await self._progress.left_in_stores([record])
            for checked, left in await self._progress.finish([record], in_stores):
                return info_of(checked, number, left)
        if (found := (await self._erased.among([number])).get(number)) is None:
            raise NotFoundError(f"account {number} has no erasure")
        return found
