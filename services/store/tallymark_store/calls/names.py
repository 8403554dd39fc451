"""Handles calls about account names at the leader of the partition that owns the names.

An account number is returned only after the record that registered its name is committed, because a client
caches the number and sends events under it indefinitely.

Strangers can cause takes under any number of names. Once a partition has 1 % of its limit of names, it
therefore **defers** the new name of a take: the client uses the number for that take alone, and registers the
name if the take is allowed. Below 1 %, a new account saves that round trip, and its refusals keep its name.
"""

from __future__ import annotations

from functools import partial

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, Reason
from tallymark_protocol.messages import (
    AccountInfo,
    AccountsResult,
    NamesResult,
    StoreForgetName,
    StoreNameList,
    StoreNames,
)
from tallymark_protocol.values.account_names import encode_name
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.server.handlers import handles
from tallymark_store.calls.checks import check_still_leading, require_rules
from tallymark_store.engine.store import Store
from tallymark_store.fold.rules import V3_ACCOUNT_NAMES
from tallymark_store.partition.account_names import NamesChange, page_of_names


class NameCalls:
    """Answers calls about account names. A partition registers at most `names_max` names."""

    def __init__(self, store: Store, lease: LeaseKeeper, *, partition_count: int, names_max: int) -> None:
        self._store = store
        self._lease = lease
        self._partition_count = partition_count
        self._names_max = names_max

    @handles
    async def numbers(self, call: StoreNames) -> NamesResult:
        """Return the account numbers for names, and register unknown names if the call asks for that.

        Raises:
            InvalidRequestError: a name is invalid, or belongs to another partition.
            UnavailableError: this store doesn't lead the partition, or some store doesn't support names yet.
            BackpressureError: the log is full.
        """
        if len(call.names) > limits.ACCOUNT_NAMES_CALL_MAX:
            raise InvalidRequestError(
                f"{len(call.names)} names in one call: at most {limits.ACCOUNT_NAMES_CALL_MAX}",
                code=ErrorCode.TOO_LARGE,
            )
        store, number = self._store, call.partition
        partition = store.serving(number)
        generation = store.generation(number)
        if call.registers:
            partition = store.leading(number)
        known = partition.judged.names
        numbers: list[int] = []
        refused: dict[int, int] = {}
        unregistered: list[int] = []
        fresh: dict[int, bytes] = {}
        for position, text in enumerate(call.names):
            if text.isdecimal() and text.isascii():
                # The number of an account without a name. It must not collide with the number of a name.
                found, is_known = int(text), True
                if known.name_of(found):
                    refused[position] = int(Reason.INVALID_ACCOUNT)
            else:
                name = encode_name(text)
                found, is_known = known.find(name, self._partition_count, fresh)
                if not is_known and not call.registers:
                    unregistered.append(position)
                # For an erased account, return the number without registering the name. The judge then
                # rejects the account's events.
                elif not is_known and partition.judged.erased.offset_of(found) < 0:
                    count = len(known) + len(fresh)
                    # A tombstone counts already. A deferred name was admitted, and may have usage by now.
                    if known.ever_had_name(found) or (not call.may_defer and known.name_of(found) == text):
                        fresh[found] = name
                    elif partition.restrictions is not None and not (
                        call.for_payers and partition.restrictions.admit_payers([found])
                    ):
                        refused[position] = int(Reason.MEMORY_FULL)
                    elif count >= self._names_max:
                        refused[position] = int(Reason.TOO_MANY_ACCOUNTS)
                    elif call.may_defer and count >= self._names_max // 100 and known.defer(found, name):
                        unregistered.append(position)
                    else:
                        fresh[found] = name
            numbers.append(found)
        if fresh:
            problem = "account names require all stores in the cluster to run a release that supports them"
            require_rules(store, partition, V3_ACCOUNT_NAMES, problem)
            store.control_records.append_names(partition, NamesChange(list(fresh.items())))
        await store.wait_committed(partition, known.end, generation)
        self._check_still_leading(number, generation)
        return NamesResult(numbers, refused, unregistered)

    @handles
    async def list(self, call: StoreNameList) -> AccountsResult:
        """Return registered names in order. Raises UnavailableError."""
        if not 1 <= call.limit <= limits.PAGE_EVENTS_MAX:
            raise InvalidRequestError(f"limit must be 1 to {limits.PAGE_EVENTS_MAX}, not {call.limit}")
        partition = self._store.serving(call.partition)
        generation = self._store.generation(call.partition)
        await self._store.wait_applied(partition)
        if call.numbers:
            self._check_still_leading(call.partition, generation)
            names = ((number, partition.judged.names.name_of(number)) for number in call.numbers)
            return AccountsResult([AccountInfo(number, name) for number, name in names if name])
        table = partition.judged.names.table()
        prefix, after = call.prefix.encode(), call.after.encode()
        found = await self._store.offload(partial(page_of_names, table, prefix, after, call.limit))
        self._check_still_leading(call.partition, generation)
        return AccountsResult([AccountInfo(number, name.decode()) for name, number in found])

    @handles
    async def forget(self, call: StoreForgetName) -> AccountsResult:
        """Forget a name, if it is registered. Raises as `numbers` does."""
        partition = self._store.leading(call.partition)
        generation = self._store.generation(call.partition)
        known = partition.judged.names
        number, is_known = known.find(encode_name(call.name), self._partition_count)
        known.drop_deferred(number)
        if is_known:
            self._store.control_records.append_names(partition, NamesChange(forgotten=[number]))
        await self._store.wait_committed(partition, known.end, generation)
        self._check_still_leading(call.partition, generation)
        return AccountsResult([AccountInfo(number, call.name)] if is_known else [])

    def _check_still_leading(self, number: int, generation: int) -> None:
        """Raise UnavailableError unless this store has led the partition ever since `generation` was read."""
        check_still_leading(self._store, number, generation, is_valid=self._lease.is_valid)
