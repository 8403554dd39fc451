"""The records of joined accounts in the coordinator, and the catalog that watches them.

    joins/<account>   `JoinRecord` of an account that is or was joined into another account
    joins/version     no value; every join and separation writes this key
    earlier_joins/<account>/<changes>
                      `JoinRecord` of a join with credits, from the account's next join on
    joining           held under a lease while a gateway computes which periods a join or separation affects

The records contain account numbers, but no names.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tallymark_protocol.messages import KeyPrefix
from tallymark_protocol.rules.joins import JoinRecord, Joins
from tallymark_runtime.cluster.catalog import Catalog
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Get, KeyValue

JOINS: Final = b"joins/"
JOINS_VERSION: Final = KeyPrefix.JOINS_VERSION.value
EARLIER_JOINS: Final = b"earlier_joins/"
JOINING: Final = b"joining"


def join_key(account_id: int) -> bytes:
    """Return the key of an account's joins."""
    return JOINS + b"%d" % account_id


def earlier_joins_prefix(account_id: int) -> bytes:
    """Return what the keys of an account's earlier joins begin with."""
    return EARLIER_JOINS + b"%d/" % account_id


def join_records(items: Iterable[KeyValue]) -> dict[int, JoinRecord]:
    """Return the records among keys of `JOINS`, by account. Raises RemoteProtocolError."""
    records = (decode_value(JoinRecord, item) for item in items if item.key != JOINS_VERSION)
    return {record.account_id: record for record in records}


async def all_joins(coordinator: Coordinator) -> list[JoinRecord]:
    """Return the earlier joins, and then the last join of each account. Raises TallymarkError."""
    items = [one for prefix in (EARLIER_JOINS, JOINS) for one in (await coordinator.range(prefix)).items]
    return [decode_value(JoinRecord, one) for one in items if one.key != JOINS_VERSION]


class JoinCatalog(Catalog):
    """The joins.

    Attributes:
        joins: as they are known here. A change makes another object, so a question can keep to one state.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator, JOINS)
        self.joins = Joins()

    def _advance(self, revision: int) -> None:
        version = self.item(JOINS_VERSION)
        if version is not None and version.mod_revision != self.joins.version:
            self.joins = Joins(join_records(self.items()).values(), version.mod_revision)
        super()._advance(revision)

    async def is_final(self, joins: Joins) -> bool:
        """Return whether joins are the newest, and no change is under way.

        No change then concerns a period that is sealed by now.

        Raises:
            UnavailableError: the coordinator can't be reached.
        """
        versions, changes = (await self.coordinator.txn([], [Get(JOINS_VERSION), Get(JOINING)])).results
        version = versions[0].mod_revision if versions else 0
        await self.wait_revision(version)
        return version == joins.version and not changes
