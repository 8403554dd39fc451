"""Says which accounts are erased, from the coordinator's records and the partitions' filed erasures (ADR 79).

The coordinator is asked first. A record is deleted only after its times are committed, so an erasure that is
being filed is found in one place or in both.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.messages import ErasureInfo, ErasureTimes, StoreFiledErasures
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.catalogs.erasures import ErasureCatalog, ErasureRecord, erased_error

Position = tuple[int, int]  # in the list of erasures: a requested time, and an account
AskLeader = Callable[[int, StoreFiledErasures, type[ErasureTimes]], Awaitable[ErasureTimes]]

_FETCHED_MAX: Final = 8  # for more accounts, all records are read at once
_PARTITIONS_AT_ONCE: Final = 8  # whose pages are in memory together


class ErasedAccounts:
    """Answers questions about erasures. Its methods raise TallymarkError.

    Args:
        catalog: has the records; its owner starts and closes it.
        partition_count: of the cluster.
        ask_leader: asks a partition's leader once.
    """

    def __init__(self, catalog: ErasureCatalog, partition_count: int, ask_leader: AskLeader) -> None:
        self.catalog = catalog
        self._partition_count = partition_count
        self._ask_leader = ask_leader

    async def among(self, accounts: Collection[int]) -> dict[int, ErasureInfo]:
        """Return the erasures of some accounts, with every one that was requested before this call."""
        catalog, found = self.catalog, {}
        if len(accounts) > _FETCHED_MAX:
            await catalog.renew()
        for account in accounts:
            record = (
                catalog.record_of(account) if len(accounts) > _FETCHED_MAX else await catalog.fetch(account)
            )
            if record is not None:
                found[account] = info_of(record, account)
        if catalog.filed_revision:
            found |= await self._filed_among(account for account in accounts if account not in found)
        return found

    async def check_unerased(self, accounts: Collection[int]) -> None:
        """Refuse accounts that were erased. Raises InvalidRequestError."""
        erased = await self.among(accounts)
        for account in accounts:
            if account in erased:
                raise erased_error(account)

    async def _filed_among(self, accounts: Iterable[int]) -> dict[int, ErasureInfo]:
        by_partition = defaultdict[int, list[int]](list)
        for account in accounts:
            if 0 <= account <= limits.ACCOUNT_ID_MAX:  # the caller refuses other numbers, in its own words
                by_partition[partition_of(account, self._partition_count)].append(account)
        step = limits.ERASURES_PAGE_MAX
        pages = await self._ask(
            StoreFiledErasures(partition, account_ids=own[first : first + step])
            for partition, own in by_partition.items()
            for first in range(0, len(own), step)
        )
        return {
            account: ErasureInfo(account, requested_ns, finished_ns)
            for page in pages
            for requested_ns, account, finished_ns in _rows_of(page)
        }

    async def _ask(self, questions: Iterable[StoreFiledErasures]) -> list[ErasureTimes]:
        return await asyncio.gather(
            *(self._ask_leader(one.partition, one, ErasureTimes) for one in questions)
        )

    async def page(self, after: Position | None, limit: int) -> tuple[list[ErasureInfo], Position | None]:
        """Return at most `limit` erasures, the oldest first, and the position for the next page, or None."""
        catalog = self.catalog
        await catalog.renew()
        rows = heapq.nsmallest(limit, _recorded(catalog.records.values(), after))
        for first in range(0, self._partition_count if catalog.filed_revision else 0, _PARTITIONS_AT_ONCE):
            partitions = range(first, min(first + _PARTITIONS_AT_ONCE, self._partition_count))
            pages = await self._ask(StoreFiledErasures(one, after, limit) for one in partitions)
            # Of equal rows, the merge yields the record's first.
            equals = itertools.groupby(heapq.merge(rows, *map(_rows_of, pages), key=_position), _position)
            rows = [next(group) for _, group in itertools.islice(equals, limit)]
        found = [
            ErasureInfo(account, requested_ns, finished_ns)
            for requested_ns, account, finished_ns in rows
            # A filed erasure that is being repeated is listed at its record's time.
            if (record := catalog.record_of(account)) is None or record.requested_of(account) == requested_ns
        ]
        return found, _position(rows[-1]) if len(rows) == limit else None


def info_of(record: ErasureRecord, account: int, left: list[str] | None = None) -> ErasureInfo:
    """Return the erasure of one of a record's accounts."""
    requested_ns = record.requested_of(account)
    assert requested_ns is not None, "the record has the account"
    return ErasureInfo(account, requested_ns, record.erasure.finished_ns, left or [])


def _rows_of(times: ErasureTimes) -> Iterator[tuple[int, int, int]]:
    return zip(times.requested_ns, times.account_ids, times.finished_ns, strict=True)


def _position(row: tuple[int, int, int]) -> Position:
    return row[:2]


def _recorded(records: Iterable[ErasureRecord], after: Position | None) -> Iterator[tuple[int, int, int]]:
    """Yield the requested time, the account and the finished time of the erasures after a position."""
    for record in records:
        for position in zip(record.requested_ns, record.accounts, strict=True):
            if after is None or position > after:
                yield *position, record.erasure.finished_ns
