"""Selects the adjustments that an export adds to those on its bills: a run's, or those of senders."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from tallymark import AlreadyExistsError, AsyncClient, Period, internal
from tallymark.answers.results import period_of_argument
from tallymark.history.adjustments import SETTLED_MAX
from tallymark.reading.bill_pages import bill_page
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import AdjustmentLine, QueryBills, Settlement, SettleRequest
from tallymark_protocol.periods.account_months import MONTH_REACH_NS
from tallymark_protocol.periods.bill_periods import month_bounds, named_month
from tallymark_protocol.rules.carriers import sender_of
from tallymark_protocol.rules.corrections import check_settlement

# Returns some adjustments for each of the given metric codes.
Selection = Callable[[Sequence[str]], Awaitable[dict[str, list[AdjustmentLine]]]]

_ATTEMPTS_MAX: Final = 4  # while senders settle the same adjustments


async def settled_by_run(
    client: AsyncClient, invoice: str, codes: Sequence[str]
) -> dict[str, list[AdjustmentLine]]:
    """Settle the open adjustments by the invoices of a run, and return all that the run has settled."""
    settlement = Settlement("invoice", invoice)
    check_settlement(settlement)
    for _ in range(_ATTEMPTS_MAX - 1):
        with suppress(AlreadyExistsError):
            await _settle_open(client, codes, settlement)
            break
    else:
        await _settle_open(client, codes, settlement)
    return {
        code: [one for one in await _all_of(client, code) if one.settlement == settlement] for code in codes
    }


async def _settle_open(client: AsyncClient, codes: Sequence[str], settlement: Settlement) -> None:
    due = [(code, one.id) for code in codes for one in await client.adjustments.list(code)]
    for first in range(0, len(due), SETTLED_MAX):
        ids: dict[str, list[str]] = {}
        for code, name in due[first : first + SETTLED_MAX]:
            ids.setdefault(code, []).append(name)
        await internal.run_operation(client.operations, SettleRequest(ids, None, settlement), None)


async def reported_by_senders(
    client: AsyncClient, period: Any, codes: Sequence[str]
) -> dict[str, list[AdjustmentLine]]:
    """Return the adjustments that senders have settled while their accounts' bills of a period were running.

    Each is therefore in the export of one month. Raises InvalidRequestError for all time, which no bill has.
    """
    if isinstance(period, Period):
        raise InvalidRequestError("the totals of all time have what senders have reported: name a month")
    spec = period_of_argument(period)
    month = named_month(spec, 0)
    by_account = defaultdict[int, list[tuple[str, AdjustmentLine]]](list)
    for code in codes:
        for one in await _all_of(client, code):
            is_near = month is None or abs(one.settled_ns - month_bounds(month).start_ns) < 2 * MONTH_REACH_NS
            if is_near and sender_of(one):
                by_account[payer_of(one)[1]].append((code, one))
    found: dict[str, list[AdjustmentLine]] = {code: [] for code in codes}
    for account, own in sorted(by_account.items()):
        page = await bill_page(client, QueryBills(spec, account, [], [], by_line=True), None)
        for code, one in own:
            if any(bill.start_ns <= one.settled_ns < bill.end_ns for bill in page.bills):
                found[code].append(one)
    return found


def payer_of(one: AdjustmentLine) -> tuple[str, int]:
    """Return the name and the number of the account that pays for an adjustment."""
    number, name = one.payer or (one.change.account_id, one.change.account)
    return name or str(number), number


async def _all_of(client: AsyncClient, code: str) -> Sequence[AdjustmentLine]:
    return await internal.adjustment_lines(client.adjustments, code, None, None)
