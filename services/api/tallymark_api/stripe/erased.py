"""Tells the follower of Stripe which accounts are erased, without reading all erasures each time."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable

from tallymark import AsyncClient, internal
from tallymark_protocol import limits
from tallymark_protocol.messages import ErasureList, ErasuresResult
from tallymark_runtime.catalogs.erasures import ERASURES, FILED, accounts_of, records_in
from tallymark_runtime.coordinator import Coordinator


class ErasedNumbers:
    """The numbers of the erased accounts, as they were last read."""

    def __init__(self, client: AsyncClient, coordinator: Coordinator) -> None:
        self._client = client
        self._coordinator = coordinator
        self._recorded = array("Q")  # of the erasures that have a record; sorted
        self._listed = array("Q")  # with all that were filed up to `_filed_revision`; sorted
        self._filed_revision = 0

    def __contains__(self, account: object) -> bool:
        return isinstance(account, int) and (_has(self._recorded, account) or _has(self._listed, account))

    async def refresh(self) -> None:
        """Read the records again, and the whole list only if erasures were filed. Raises TallymarkError."""
        items = (await self._coordinator.range(ERASURES)).items
        revision = next((item.mod_revision for item in items if item.key == FILED), 0)
        if revision != self._filed_revision:
            listed = array("Q")
            async for page in internal.erasure_pages(self._client.accounts):
                listed.extend(one.account_id for one in page.erasures)
            self._listed, self._filed_revision = array("Q", sorted(listed)), revision
        self._recorded = array("Q", sorted(accounts_of(records_in(items))))


async def erased_among(client: AsyncClient, accounts: Iterable[int]) -> set[int]:
    """Return which of some accounts are erased. Raises TallymarkError."""
    wanted, step, found = sorted(set(accounts)), limits.ERASURES_PAGE_MAX, set[int]()
    for first in range(0, len(wanted), step):
        question = ErasureList(account_ids=wanted[first : first + step])
        found.update(
            one.account_id for one in (await internal.call(client, question, ErasuresResult, None)).erasures
        )
    return found


def _has(numbers: array[int], account: int) -> bool:
    index = bisect_left(numbers, account)
    return index < len(numbers) and numbers[index] == account
