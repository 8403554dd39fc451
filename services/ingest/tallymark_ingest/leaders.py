"""Asks the leaders of partitions, and all stores, on behalf of a gateway's calls."""

from __future__ import annotations

import asyncio

from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.messages import Call, LeftResult, SourcesKnown, StoreLeft, StoreMetric, StoreSources
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_runtime.server.connection import call_deadline
from tallymark_runtime.stores.connections import ASK_S, CATCH_UP_S, StoreConnections
from tallymark_runtime.stores.requests import less_margin


def seconds_left() -> float:
    """Return the time that the running call has left for a question of its own; at least a millisecond."""
    return max(less_margin(call_deadline() - asyncio.get_running_loop().time()), 0.001)


class Leaders:
    """A gateway's questions to stores."""

    def __init__(self, stores: StoreConnections, partition_count: int) -> None:
        self.partition_count = partition_count
        self._stores = stores

    def partition_of(self, account: int) -> int:
        """Return an account's partition. Raises InvalidRequestError if the number is no account's."""
        return partition_of(check_account_id(account), self.partition_count)

    def partition_of_page(self, partition: int, cursor: int) -> int:
        """Return the partition of a page that a caller asks for. Raises InvalidRequestError."""
        if not 0 <= partition < self.partition_count or cursor < 0:
            raise InvalidRequestError(f"there is no page {cursor} of partition {partition}")
        return partition

    async def ask[T](self, partition: int, question: Call, kind: type[T]) -> T:
        """Ask a partition's leader once, within the time of the running call. Raises TallymarkError."""
        return await self.ask_within(partition, question, kind, seconds_left())

    async def ask_within[T](self, partition: int, question: Call, kind: type[T], left_s: float = ASK_S) -> T:
        """Ask a partition's leader once, also where no call is running. Raises TallymarkError."""
        return await self._stores.ask_leader(partition, question, kind, max(min(left_s, ASK_S), 0.001))

    async def tell_stores(self, question: StoreSources) -> None:
        """Wait until every store knows the sources of metrics, or the features, as of a revision.

        Stores follow the coordinator by themselves, so one that doesn't answer here may know them all the
        same. A store that can't reach the coordinator loses its leaderships with its lease.
        """
        peers = [self._stores.get(address) for address in self._stores.nodes.addresses("store")]
        calls = [peer.call(question, SourcesKnown, timeout_s=ASK_S) for peer in peers if peer is not None]
        await asyncio.gather(*calls, return_exceptions=True)

    async def ask_left(self, address: str, question: StoreLeft) -> LeftResult:
        """Ask a store what it still has of an erased account. Raises TallymarkError."""
        peer = self._stores.get(address)
        if peer is None:
            raise UnavailableError("this gateway has no connection to the store yet")
        return await peer.call(question, LeftResult, timeout_s=ASK_S)

    async def commit_metrics(self, revision: int, code: str = "", source: int = 0) -> dict[int, SourcesKnown]:
        """Wait until every partition's log has the metrics as of a revision, so that reads go by them.

        Return by partition what its leader says of the metric with this code, if one is named, and of its
        source with this revision.

        Raises:
            UnavailableError: a partition can't say so in time. Its leader follows the coordinator by itself.
        """

        async def commit(partition: int) -> SourcesKnown:
            while True:
                try:
                    question = StoreMetric(partition, revision, code, source)
                    return await self.ask(partition, question, SourcesKnown)
                except TallymarkError as error:
                    if not error.retriable or call_deadline() - asyncio.get_running_loop().time() < ASK_S:
                        raise UnavailableError(
                            f"the change is made, but partition {partition} hasn't applied it yet: "
                            f"{error.message}. Call again "
                            "to wait for it"
                        ) from error
                    await asyncio.sleep(CATCH_UP_S)

        return dict(enumerate(await asyncio.gather(*map(commit, range(self.partition_count)))))
