"""Maps accounts to Stripe customers, for accounts whose name isn't the customer id.

    sender_customers/<number>   customers by account; see `shelf_of`

These records are in the coordinator, whose capacity is small, so there are few of them and their number is
limited.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, RemoteProtocolError, UnavailableError
from tallymark_protocol.messages import CustomersResult, KeyPrefix, SenderCustomers
from tallymark_runtime.catalogs.reloaded_customers import reloaded_in, reloaded_key
from tallymark_runtime.cluster.catalog import Catalog
from tallymark_runtime.cluster.late_changes import check_unchanged
from tallymark_runtime.coordinator import Coordinator, KeyValue, Put, as_read

CUSTOMERS: Final = KeyPrefix.SENDER_CUSTOMERS.value
SHELVES: Final = 64  # records
_ATTEMPTS_MAX: Final = 16  # attempts at a change with which other changes interfere

Shelf = dict[int, str]  # customers by account


def shelf_of(account_id: int) -> int:
    """Return the number of the record with an account's customer."""
    return account_id % SHELVES


def shelf_key(number: int) -> bytes:
    """Return the key of a record with customers."""
    return CUSTOMERS + b"%d" % number


def decode_shelf(item: KeyValue) -> Shelf:
    """Return the customers of a record. Raises RemoteProtocolError."""
    try:
        return msgspec.msgpack.decode(item.value, type=Shelf)
    except (ValueError, RecursionError) as error:
        raise RemoteProtocolError(f"malformed value of {item.key!r}: {error}") from None


class CustomerCatalog(Catalog):
    """The stored customers of accounts. A record that can't be read counts as absent."""

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator, CUSTOMERS)
        self._shelves: dict[bytes, Shelf] = {}
        self._counts: Counter[str] = Counter()  # of accounts, by customer

    def on_put(self, item: KeyValue) -> None:
        """Take a new or changed record."""
        self.on_delete(item)
        with suppress(RemoteProtocolError):
            self._shelves[item.key] = decode_shelf(item)
            self._counts.update(self._shelves[item.key].values())

    def on_delete(self, item: KeyValue) -> None:
        """Drop a deleted record."""
        self._counts.subtract(self._shelves.pop(item.key, {}).values())

    def account_count(self, customer: str) -> int:
        """Return how many accounts have a customer."""
        return self._counts[customer]

    def get(self, account_id: int) -> str:
        """Return an account's customer; "" where it has none."""
        return self._shelves.get(shelf_key(shelf_of(account_id)), {}).get(account_id, "")


async def set_customers(coordinator: Coordinator, call: SenderCustomers) -> CustomersResult:
    """Set the customers of accounts, or return all.

    Raises:
        InvalidRequestError: a customer's id is invalid, or there are too many.
        UnavailableError: other calls keep changing them.
    """
    if len(call.customers) > limits.SENDER_CUSTOMERS_CALL_MAX:
        raise InvalidRequestError(f"a call sets at most {limits.SENDER_CUSTOMERS_CALL_MAX} customers")
    for customer in call.customers.values():
        if customer and not (
            len(customer) <= limits.CUSTOMER_BYTES_MAX and customer.isascii() and customer.isprintable()
        ):
            raise InvalidRequestError(f"{customer!r:.80} is not a customer id, such as cus_9s6XKzkNRiz8i3")
    shelves: dict[int, Shelf] = {}
    for account_id, customer in call.customers.items():
        shelves.setdefault(shelf_of(account_id), {})[account_id] = customer
    known = await _all(coordinator)
    if not call.customers:
        return CustomersResult(len(known), known)
    if sum(map(bool, {**known, **call.customers}.values())) > limits.SENDER_CUSTOMERS_MAX:
        raise InvalidRequestError(
            f"at most {limits.SENDER_CUSTOMERS_MAX} accounts have a stored customer: name others by their "
            "customers' ids"
        )
    for number, shelf in shelves.items():
        await _store(coordinator, number, shelf, call)
    return CustomersResult(len(await _all(coordinator)))


async def _all(coordinator: Coordinator) -> Shelf:
    found: Shelf = {}
    for item in (await coordinator.range(CUSTOMERS)).items:
        found |= decode_shelf(item)
    return found


async def _store(coordinator: Coordinator, number: int, changes: Shelf, call: SenderCustomers) -> None:
    assert 0 <= number < SHELVES, "`shelf_of` gives such numbers"
    key = shelf_key(number)
    for _ in range(_ATTEMPTS_MAX):
        item = await coordinator.get(key)
        check_unchanged(item, call.as_of, "the customers of accounts")
        known = {} if item is None else decode_shelf(item)
        shelf = known | changes
        value = msgspec.msgpack.encode({one: name for one, name in sorted(shelf.items()) if name})
        puts = [Put(key, value)]
        # The condition covers this record too, because it changes only together with the mapping.
        before = reloaded_in(await coordinator.get(reloaded_key(number)))
        reloaded = {one: name for one, name in before.items() if shelf.get(one) == name}
        if not call.is_followed:
            reloaded |= {one: name for one, name in changes.items() if known.get(one) == name}
        if reloaded != before:
            puts.append(Put(reloaded_key(number), msgspec.msgpack.encode(reloaded)))
        if (await coordinator.txn([as_read(key, item)], puts)).succeeded:
            return
    raise UnavailableError("other calls keep changing customers", code=ErrorCode.TIMEOUT)
