"""The erasure records in the coordinator, and the list of erased accounts that is kept outside the cluster.

    erasures/<account>    `Erasure`; the key contains the account number, and no record contains a name

Once a gateway writes the record, the erasure continues automatically: the partition's leader logs it, every
store clears its files, and an alerts instance clears webhooks and senders. Records are never deleted, so a
store that was offline still sees them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec

from tallymark_protocol.errors import InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.values.account_names import plain_number
from tallymark_runtime.auth.access import KeyRecord
from tallymark_runtime.cluster.catalog import Catalog, readable
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, KeyValue, Put, unchanged
from tallymark_runtime.object_stores.targets import Target, write_object

ERASURES: Final = b"erasures/"
# Where alerts instances keep names and customers of accounts. A cluster without such keys needs no instance
# for an erasure.
OF_ALERTS: Final = (b"webhooks/", b"senders/", b"sender_customers/")
ATTEMPTS_MAX: Final = 16  # at a change with which other changes interfere
_LISTED: Final = "erased"  # the folder of the list, which has an object for each account


class Erasure(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far the erasure of an account is."""

    requested_ns: int
    # The partition's leader has committed the erasure: no answer has the name any more.
    is_logged: bool = False
    is_cleared: bool = False  # an alerts instance has cleared webhooks and senders since
    finished_ns: int = 0  # when a gateway found that nothing is left; 0: no gateway has found that


def erasure_key(account_id: int) -> bytes:
    """Return the key of an account's erasure."""
    return ERASURES + b"%d" % account_id


def account_in(key: bytes) -> int | None:
    """Return the account in the key of an erasure; None for any other key."""
    return plain_number(key[len(ERASURES) :].decode("ascii", "replace")) if key.startswith(ERASURES) else None


def erased_error(account_id: int) -> InvalidRequestError:
    """Return the error of a call that would store an erased account's name, or its customer, again."""
    return InvalidRequestError(f"account {account_id} was erased: no key, webhook or sender can name it")


async def advance(coordinator: Coordinator, account_id: int, **changes: bool | int) -> Erasure:
    """Set those of some fields of an erasure that aren't set yet, and return the erasure.

    Raises:
        NotFoundError: nobody has asked for the account's erasure.
        UnavailableError: the coordinator can't be reached, or other calls keep changing the record.
    """
    for _ in range(ATTEMPTS_MAX):
        item = await coordinator.get(erasure_key(account_id))
        if item is None:
            raise NotFoundError(f"account {account_id} has no erasure")
        known = decode_value(Erasure, item)
        unset = {name: value for name, value in changes.items() if not getattr(known, name)}
        if not unset:
            return known
        changed = msgspec.structs.replace(known, **unset)
        if (
            await coordinator.txn([unchanged(item)], [Put(item.key, msgspec.msgpack.encode(changed))])
        ).succeeded:
            return changed
    raise UnavailableError(f"other calls keep changing the erasure of account {account_id}")


def key_without(key: KeyRecord, erased: Collection[int]) -> KeyRecord | None:
    """Return a key that covers no erased account.

    None for a key of erased accounts only, because a key without accounts would cover all accounts.
    """
    accounts = {number: name for number, name in key.accounts.items() if number not in erased}
    return None if key.accounts and not accounts else msgspec.structs.replace(key, accounts=accounts)


class ErasureCatalog(Catalog):
    """Follows the erasures. `on_change` is called with each record that is new or changed.

    Attributes:
        found: the erasures by account.
    """

    def __init__(
        self, coordinator: Coordinator, on_change: Callable[[int, Erasure], None] = lambda *_: None
    ) -> None:
        super().__init__(coordinator, ERASURES)
        self.found: dict[int, Erasure] = {}
        self._on_change = on_change

    def on_put(self, item: KeyValue) -> None:
        """Take a new or changed erasure. A record that can't be read erases nothing."""
        account_id, erasure = account_in(item.key), readable(Erasure, item)
        if account_id is not None and erasure is not None:
            self.found[account_id] = erasure
            self._on_change(account_id, erasure)


# ---------------------------------------------------------------- the list outside of the cluster


def add_to_list(target: Target, account_ids: Iterable[int]) -> None:
    """Add accounts to a list of erased accounts, durably. Raises OSError."""
    listed = set(target.names(_LISTED))
    for name in map(str, account_ids):
        if name not in listed:
            write_object(target, f"{_LISTED}/{name}", name.encode() + b"\n")


def read_list(target: Target) -> list[int]:
    """Return the accounts of a list.

    Objects with other names are those of writers that died. Raises OSError.
    """
    return sorted(number for name in target.names(_LISTED) if (number := plain_number(name)) is not None)
