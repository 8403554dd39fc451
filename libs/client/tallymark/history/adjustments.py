"""`client.adjustments`: listing and settling changes to the lines of closed bills."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from tallymark.answers.corrections import Adjustment, adjustment_of
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.connections.amounts import note_decimals
from tallymark.connections.calls import some_at_once
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import (
    AdjustmentLine,
    AdjustmentList,
    AdjustmentsPage,
    Settlement,
    SettleRequest,
    UnsentList,
    UnsentReopen,
)
from tallymark_protocol.rules.corrections import check_settlement
from tallymark_protocol.wire.codec import checked

SETTLED_MAX: Final = 10_000  # adjustments in one operation


class SettledAdjustments(list[Adjustment]):
    """A list of adjustments. `lacks_backup`: the continuous backup didn't get their settlement in time."""

    lacks_backup: bool = False


class AsyncAdjustments:
    """Changes to closed bills: `client.adjustments`.

    A closed line never changes. Anything that would change it creates an adjustment instead. Each part of it
    is settled once: by a sender that reports it, by a credit note or an invoice recorded with `settle`, or by
    closing the next bill.

    Every call is safe to retry, and takes `timeout`, in seconds per step.
    """

    def __init__(self, client: AsyncClusterCalls) -> None:
        self._client = client

    async def list(
        self,
        metric_code: str,
        *,
        account: Account | None = None,
        settled: bool = False,
        timeout: float | None = None,
    ) -> Sequence[Adjustment]:
        """Return a metric's open adjustments, oldest first.

        `account` restricts the list to one account. `settled=True` also includes settled adjustments.
        """
        found = await self._lines(metric_code, account, timeout, only_open=not settled)
        adjustments = [adjustment_of(one) for one in found if settled or one.settlement is None]
        await note_decimals(self._client, [one.change for one in adjustments], timeout)
        return adjustments

    async def _lines(
        self,
        metric_code: str,
        account: Account | None,
        timeout: float | None,
        *,
        only_open: bool = False,
        needed_since_ns: int = 0,
    ) -> Sequence[AdjustmentLine]:
        number = None if account is None else await self._client._number_to_read(account, timeout)

        async def read(partition: int) -> Sequence[AdjustmentLine]:
            call, found = (
                AdjustmentList(
                    partition, metric_code, number, only_open=only_open, needed_since_ns=needed_since_ns
                ),
                [],
            )
            while True:
                page = await self._client._call(call, AdjustmentsPage, timeout)
                found += page.adjustments
                if not page.cursor:
                    return found
                call = msgspec.structs.replace(call, cursor=page.cursor)

        partitions = await self._client._partitions(number, timeout)
        pages = await some_at_once(map(read, partitions))
        await self._client._check_unmoved(partitions, number, timeout)
        return sorted((one for page in pages for one in page), key=lambda one: one.created_ns)

    async def settle(
        self,
        metric_code: str,
        ids: Iterable[str] | str | None = None,
        *,
        credit_note: str | None = None,
        invoice: str | None = None,
        account: Account | None = None,
        timeout: float | None = None,
    ) -> SettledAdjustments:
        """Record that a credit note or an invoice settles some adjustments, and return those adjustments.

        Issue the document only after this call returns. Pass exactly one of `credit_note` and `invoice`.

        Args:
            metric_code: the adjustments' metric.
            ids: the adjustments' ids. None settles all open adjustments, and returns all that this document
                settles.
            credit_note: the credit note's number.
            invoice: the invoice's number.
            account: the account that the adjustments belong to. Required if the key is restricted to
                accounts.
            timeout: in seconds, for each step.

        Raises:
            AlreadyExistsError: another document settled one of the adjustments. Adjustments of other accounts
                may still have been settled.
            NotFoundError: the metric has no such adjustment, or `ids` is None and there is nothing to settle.
            InvalidRequestError: both or neither of `credit_note` and `invoice` are given.
        """
        if (credit_note is None) == (invoice is None):
            raise InvalidRequestError("name a credit note or an invoice that settles the adjustments")
        settlement = (
            Settlement("invoice", invoice or "")
            if credit_note is None
            else Settlement("credit_note", credit_note)
        )
        check_settlement(settlement)
        if ids is None:
            known = await self.list(metric_code, account=account, settled=True, timeout=timeout)
            ids = [
                one.id
                for one in known
                if one.settled_by is None or Settlement(one.settled_by, one.reference) == settlement
            ]
            if not ids:
                whose = "" if account is None else f" of {account!r:.80}"
                raise NotFoundError(
                    f"{metric_code!r} has no open adjustment{whose}: the document settles nothing"
                )
        number = None if account is None else await self._client._number_of(account, timeout)
        names = [ids] if isinstance(ids, str) else [*map(str, ids)]
        settled = SettledAdjustments()
        for first in range(0, len(names), SETTLED_MAX):
            request = SettleRequest({metric_code: names[first : first + SETTLED_MAX]}, number, settlement)
            status = await self._client.operations._run(checked(request, "a settlement"), timeout)
            settled.lacks_backup = status.lacks_backup
        known = await self.list(metric_code, account=account, settled=True, timeout=timeout)
        wanted = set(names)
        settled.extend(one for one in known if one.id in wanted)
        return settled

    async def unsent(
        self, metric_code: str, *, account: Account | None = None, timeout: float | None = None
    ) -> Sequence[Adjustment]:
        """Return the adjustments that a sender has settled and not reported, oldest first.

        They are on no bill until you `reopen` them. Of an adjustment that is reported in part, the result has
        the other part.
        """
        number = None if account is None else await self._client._number_to_read(account, timeout)
        return await self._call(UnsentList(metric_code, number), timeout)

    async def reopen(
        self,
        metric_code: str,
        ids: Iterable[str] | str | None = None,
        *,
        account: Account | None = None,
        timeout: float | None = None,
    ) -> Sequence[Adjustment]:
        """Reopen `unsent` adjustments, and return them. They go on the next bill, unless you `settle` them.

        Args:
            metric_code: the adjustments' metric.
            ids: the adjustments' ids. None reopens all unsent adjustments.
            account: the account that the adjustments belong to. Required if the key is restricted to
                accounts.
            timeout: in seconds.

        Raises:
            NotFoundError: one of `ids` is neither unsent nor open. Nothing is reopened then.
        """
        number = None if account is None else await self._client._number_of(account, timeout)
        names = None if ids is None else [ids] if isinstance(ids, str) else [*map(str, ids)]
        return await self._call(checked(UnsentReopen(metric_code, number, names), "a reopening"), timeout)

    async def _call(self, call: UnsentList, timeout: float | None) -> Sequence[Adjustment]:
        page = await self._client._call_new(call, AdjustmentsPage, timeout)
        adjustments = [*map(adjustment_of, page.adjustments)]
        await note_decimals(self._client, [one.change for one in adjustments], timeout)
        return adjustments
