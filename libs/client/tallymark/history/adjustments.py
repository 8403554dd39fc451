"""Adjustments, the changes of closed lines: `client.adjustments`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from tallymark.answers.corrections import Adjustment, adjustment_of
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import some_at_once
from tallymark.history.named_corrections import checked
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import (
    AdjustmentLine,
    AdjustmentList,
    AdjustmentsPage,
    Settlement,
    SettleRequest,
)
from tallymark_protocol.rules.corrections import check_settlement

SETTLED_MAX: Final = 10_000  # adjustments in one operation


class AsyncAdjustments:
    """The adjustments of metrics: `client.adjustments`.

    Whatever reaches into a closed line leaves it as it is, and makes an adjustment. An adjustment never changes, and is settled once: by
    the closing of the next bill, or here by a credit note or an invoice. Every call can be repeated, and takes `timeout`, in seconds for each step.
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
        """Return a metric's open adjustments, of one account or of all, the oldest first; with `settled`, the settled ones as well."""
        found = await self._lines(metric_code, account, timeout)
        return [adjustment_of(one) for one in found if settled or one.settlement is None]

    async def _lines(
        self, metric_code: str, account: Account | None, timeout: float | None
    ) -> Sequence[AdjustmentLine]:
        number = None if account is None else await self._client._number_of(account, timeout)

        async def read(partition: int) -> Sequence[AdjustmentLine]:
            call, found = AdjustmentList(partition, metric_code, number), []
            while True:
                page: AdjustmentsPage = await self._client._call(call, AdjustmentsPage, timeout)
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
    ) -> Sequence[Adjustment]:
        """Note that a credit note or an invoice has some adjustments, and return them. Write the document once this call has returned.

        Args:
            metric_code: the metric.
            ids: of the adjustments. None: all open ones; the call then returns all that the document has.
            credit_note: the number of the credit note; or
            invoice: that of the invoice.
            account: whose adjustments these are. A key that is bound to accounts names it.
            timeout: seconds for each step.

        Raises:
            AlreadyExistsError: another document has settled one of them. Adjustments of other accounts may be settled all the same.
            NotFoundError: the metric has no such adjustment; or, without `ids`, the document would have none.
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
        for first in range(0, len(names), SETTLED_MAX):
            request = SettleRequest({metric_code: names[first : first + SETTLED_MAX]}, number, settlement)
            await self._client.operations._run(checked(request, "a settlement"), timeout)
        known, wanted = (
            await self.list(metric_code, account=account, settled=True, timeout=timeout),
            set(names),
        )
        return [one for one in known if one.id in wanted]
