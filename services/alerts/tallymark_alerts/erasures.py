"""Removes erased accounts from this role's memory, and from the stored records of webhooks and senders.

Once a partition's leader has logged an erasure, no store returns the account's name. Every instance then
removes the name from the alerts in its memory, and one instance clears the records. Dead letters need no
change: a dead letter contains only the place of its alert, and the alert is read again. A webhook or sender
that names the account continues with the account's number.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Collection
from typing import Final

import msgspec

from tallymark_alerts.senders.customers import set_customers
from tallymark_alerts.senders.records import Sender, State, state_in, state_key
from tallymark_alerts.webhooks.coordinator_records import TOTAL, WEBHOOKS, Total, Webhook
from tallymark_protocol import limits
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_protocol.messages import Call, SenderCreate, SenderCustomers, WebhookCreate
from tallymark_protocol.values.account_names import numbers_of, plain_number
from tallymark_runtime.catalogs.erasures import (
    ErasureCatalog,
    ErasureRecord,
    accounts_of,
    advance,
    in_batches,
)
from tallymark_runtime.cluster.records import SENDERS, decode_value
from tallymark_runtime.coordinator import Compare, Coordinator, Put, as_read, unchanged
from tallymark_runtime.stores.erased_accounts import AskLeader, ErasedAccounts
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

RETRY_S: Final = 1.0  # after the records couldn't be cleared
_CHOICES: Final = 8  # of a name's numbers, so many are compared with erased accounts


class Erasures:
    """An instance's part in erasures. `start` it, `close` it.

    Args:
        coordinator: the cluster's coordinator.
        partition_count: of the cluster.
        ask_leader: asks a partition's leader once.
        held_accounts: returns the accounts of the alerts in this instance's memory.
        forget_name: takes an account's name out of these alerts.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        partition_count: int,
        *,
        ask_leader: AskLeader,
        held_accounts: Callable[[], set[int]],
        forget_name: Callable[[int], None],
    ) -> None:
        self._coordinator = coordinator
        self._partition_count = partition_count
        self._held_accounts = held_accounts
        self._forget_name = forget_name
        self._changed = asyncio.Event()
        self._catalog = ErasureCatalog(coordinator, self._on_change, self._changed.set)
        self._erased = ErasedAccounts(self._catalog, partition_count, ask_leader)
        # The keys of the erasures that are logged, and whose accounts aren't cleared.
        self._due: set[bytes] = set()
        self._heeded_revision = 0  # the names of the erasures that were filed up to it are forgotten
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Learn the erasures, and begin to clear records."""
        await self._catalog.start()
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def close(self) -> None:
        """Stop. Another instance, or the next start, clears the records that are left."""
        await stop_tasks(self._task)
        await self._catalog.close()

    async def check(self, call: Call) -> None:
        """Refuse a call that would store the name or the customer of an erased account.

        Raises InvalidRequestError.
        """
        if isinstance(call, WebhookCreate | SenderCreate):
            await self._erased.check_unerased(call.account_ids)
        elif isinstance(call, SenderCustomers):
            await self._erased.check_unerased([one for one, customer in call.customers.items() if customer])

    def _on_change(self, record: ErasureRecord) -> None:
        erasure, accounts = record.erasure, record.accounts
        if erasure.is_logged:
            # At each later step again: an older answer of a store may have been on its way.
            for account in accounts if len(accounts) == 1 else self._held_accounts().intersection(accounts):
                self._forget_name(account)
        if erasure.is_logged and not erasure.is_cleared:
            self._due.add(record.item.key)
            self._changed.set()
        else:
            self._due.discard(record.item.key)

    async def _run(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            try:
                await self._clear()
                await self._forget_filed()
            except TallymarkError as error:
                _log.warning(
                    "erased accounts can't be removed from alerts, webhooks and senders yet: %s",
                    error.message,
                )
                await asyncio.sleep(RETRY_S)
                self._changed.set()
            if self._due:
                self._changed.set()

    async def _forget_filed(self) -> None:
        """Forget the names of filed erasures: an instance that was cut off has never seen their records."""
        revision = self._catalog.filed_revision
        if revision > self._heeded_revision:
            for account in await self._erased.among(sorted(self._held_accounts())):
                self._forget_name(account)
            self._heeded_revision = revision

    async def _clear(self) -> None:
        self._due &= self._catalog.records.keys()
        records = next(in_batches(self._catalog.records[key] for key in sorted(self._due)), None)
        if records is None:
            return
        accounts = accounts_of(records)
        stored = (await set_customers(self._coordinator, SenderCustomers({}))).customers
        gone, step = [account for account in accounts if account in stored], limits.SENDER_CUSTOMERS_CALL_MAX
        for first in range(0, len(gone), step):
            await set_customers(
                self._coordinator, SenderCustomers(dict.fromkeys(gone[first : first + step], ""))
            )
        await self._clear_webhooks(set(accounts))
        await self._clear_senders(set(accounts))
        await advance(self._coordinator, records, is_cleared=True)
        self._due.difference_update(record.item.key for record in records)

    async def _clear_webhooks(self, erased: set[int]) -> None:
        for item in (await self._coordinator.range(WEBHOOKS)).items:
            webhook = decode_value(Webhook, item)
            accounts = self._renamed(webhook.accounts, erased.intersection(webhook.account_ids))
            if accounts == webhook.accounts:
                continue
            value = msgspec.msgpack.encode(msgspec.structs.replace(webhook, accounts=accounts))
            counted = await self._coordinator.get(TOTAL)
            total = Total(1, len(item.value)) if counted is None else decode_value(Total, counted)
            total = Total(total.count, total.bytes + len(value) - len(item.value))
            await self._change(
                [unchanged(item), as_read(TOTAL, counted)],
                [Put(item.key, value), Put(TOTAL, msgspec.msgpack.encode(total))],
            )

    async def _clear_senders(self, erased: set[int]) -> None:
        """Rewrite every sender with an empty state: its reporter restarts, and forgets all customers.

        The reporter forgets the names of accounts as well.
        """
        for item in (await self._coordinator.range(SENDERS)).items:
            sender = decode_value(Sender, item)
            accounts = self._renamed(sender.accounts, erased.intersection(sender.account_ids))
            key = state_key(item.key[len(SENDERS) :].decode())
            known = state_in(await self._coordinator.get(key))
            state = State(heard_ns=known.heard_ns, invoices_ns=known.invoices_ns)
            value = msgspec.msgpack.encode(msgspec.structs.replace(sender, accounts=accounts))
            await self._change(
                [unchanged(item)], [Put(item.key, value), Put(key, msgspec.msgpack.encode(state))]
            )

    async def _change(self, conditions: list[Compare], changes: list[Put]) -> None:
        if not (await self._coordinator.txn(conditions, changes)).succeeded:
            raise UnavailableError("another call has changed a webhook or a sender at the same time")

    def _renamed(self, accounts: list[str], erased: Collection[int]) -> list[str]:
        """Return accounts as callers named them, with numbers in place of the names of erased ones."""

        def renamed(account: str) -> str:
            if not erased or plain_number(account) is not None:
                return account
            numbers = itertools.islice(numbers_of(account.encode(), self._partition_count), _CHOICES)
            return next((str(number) for number in numbers if number in erased), account)

        return [renamed(account) for account in accounts]
