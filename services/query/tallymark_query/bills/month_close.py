"""The steps that close a month. An operation runs them in this order, and may retry each step.

begin   the partitions start to flag changes that affect the month
page    the next bills of a partition are read and stored unchanged, with the adjustments that appear on them
end     all remaining bills of the partition are closed without lines
"""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    BillInfo,
    BillsChange,
    BillsChanged,
    BillsRead,
    BillsStore,
    BillsWatch,
    ClosingResult,
    ClosingStep,
    QueryBills,
    StoreBills,
    View,
)
from tallymark_protocol.periods.account_months import MARGIN_NS
from tallymark_protocol.periods.bill_periods import month_bounds, month_spec
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.totals.bill_lines import is_empty
from tallymark_query.bills.call_parts import parts_of_bills
from tallymark_query.bills.dependencies import Surroundings
from tallymark_query.bills.reader import BillReader, Page

_PAGE_ACCOUNTS: Final = 2_000


class Closing:
    """Runs the steps of a closing. Methods raise TallymarkError."""

    def __init__(self, around: Surroundings, reader: BillReader) -> None:
        self._around = around
        self._reader = reader

    async def step(self, call: ClosingStep) -> ClosingResult:
        """Make a step."""
        if not 0 <= call.partition < self._reader.partition_count:
            raise InvalidRequestError(f"there is no partition {call.partition}")
        joins = await self._around.final_joins()
        if call.step == "begin":
            return await self._begin(call, joins)
        if call.step == "page":
            return await self._page(call, joins)
        if call.end is None:
            raise InvalidRequestError("the last step of closing a month must state what was closed")
        joined = sorted(
            account for account in joins.accounts if self._reader.partition_of(account) == call.partition
        )
        changed = await self._change(call.partition, msgspec.structs.replace(call.end, joined=joined))
        return ClosingResult(is_new=changed.is_new)

    async def _begin(self, call: ClosingStep, joins: Joins) -> ClosingResult:
        watch = BillsWatch(min(call.ended_ns, month_bounds(call.month).end_ns + MARGIN_NS))
        partitions = set(range(self._reader.partition_count))
        if call.account_id is not None:
            partitions = set(
                map(self._reader.partition_of, (call.account_id, *joins.joined_into(call.account_id)))
            )
        begun = {one: await self._change(one, watch) for one in sorted(partitions)}
        return ClosingResult(
            offsets={one: changed.as_of for one, changed in begun.items()},
            began_ns={one: changed.log_ns for one, changed in begun.items() if changed.log_ns},
        )

    async def _page(self, call: ClosingStep, joins: Joins) -> ClosingResult:
        account = call.account_id
        partition = call.partition if account is None else self._reader.partition_of(account)
        asked = QueryBills(month_spec(call.month), limit=_PAGE_ACCOUNTS)
        read = BillsRead(
            asked, View.CLOSING, None if account is None else [account], call.after, ended_ns=call.ended_ns
        )
        revision = await self._around.operations_revision()
        page = await self._reader.read(partition, read, joins)
        if account is not None and (await self._around.busy_since(revision, joins, call.operation))(account):
            raise UnavailableError("an operation is changing an account that is joined into this one")
        # An empty bill is stored only if nothing else would record that it is closed (a closing of one
        # account), or whose lines it had (a joined account), or if it has balance histories.
        bills = []
        for bill in (one for one in page.bills if one.state == "ended"):
            if account is not None or bill.account_id in joins.accounts or not is_empty(bill):
                bills.append(bill)
            elif bill.balances:
                bills.append(msgspec.structs.replace(bill, has_only_balances=True))
        if bills:
            await self._store(partition, call.month, page, bills, joins)
        states = [bill.state for bill in page.bills]
        began_ns = call.began_ns.get(partition, TIME_END_NS)
        # An earlier attempt at this step has closed these bills.
        earlier = [bill for bill in page.bills if bill.closed_ns > began_ns]
        return ClosingResult(
            sum(account is not None or not is_empty(bill) for bill in bills)
            + len(earlier)
            - (await self._empty_among(partition, read, earlier, joins) if account is None else 0),
            states.count("closed") - len(earlier),
            states.count("running"),
            page.unanswered,
            page.stored.after,
            page.stored.has_calendar,
            is_new=bool(bills or earlier),
        )

    async def _empty_among(
        self, partition: int, read: BillsRead, closed: list[BillInfo], joins: Joins
    ) -> int:
        """Return how many of some closed bills are empty. Only those of joined accounts are stored empty."""
        wanted = {(bill.account_id, bill.end_ns) for bill in closed if bill.account_id in joins.accounts}
        if not wanted:
            return 0
        read = BillsRead(read.asked, View.SHOWN, sorted({account for account, _ in wanted}))
        shown = (await self._reader.read(partition, read, joins)).bills
        return len(wanted - {(bill.account_id, bill.end_ns) for bill in shown if not is_empty(bill)})

    async def _store(
        self, partition: int, month: int, page: Page, bills: list[BillInfo], joins: Joins
    ) -> None:
        settled: dict[int, list[tuple[str, int, int]]] = {}  # by partition
        for bill in bills:
            for one in bill.adjustments:
                settled.setdefault(self._reader.partition_of(one.change.account_id), []).append(
                    (one.id, bill.account_id, bill.end_ns)
                )
        for other in sorted(settled.keys() - {partition}):
            await self._change(other, BillsStore(month, 2**63 - 1, [], [], settled[other]))
        plain = [
            msgspec.structs.replace(bill, adjustments=[]) if bill.adjustments else bill for bill in bills
        ]
        joined = sorted(joins.accounts.intersection(bill.account_id for bill in bills))
        call = BillsStore(
            month, page.stored.as_of, page.stored.sources, plain, settled.get(partition, []), joined
        )
        for part in parts_of_bills(call):
            if (await self._change(partition, part)).refused:
                raise UnavailableError(
                    "some of the bills were closed, or their period changed, after they were read"
                )

    async def _change(self, partition: int, call: BillsStore | BillsChange) -> BillsChanged:
        return await self._around.asking.ask(partition, StoreBills(partition, call), BillsChanged)
