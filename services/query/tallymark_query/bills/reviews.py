"""Reviews: compare flagged accounts' closed lines with their totals, and store differences as adjustments.

A store refuses adjustments that were computed before another review of the account, and keeps an account
flagged if it changed after the review read it. Any number of query nodes can therefore review concurrently,
and may crash at any step.

If a store refuses the adjustments of a page, the review retries only that page. Restarting the whole review
could livelock two concurrent reviews of several months.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from tallymark_framing.shields import shield
from tallymark_framing.turns import Turns
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.limits import MONTH_NS_MAX
from tallymark_protocol.messages import (
    AdjustmentLine,
    BillInfo,
    BillsAdjust,
    BillsChange,
    BillsChanged,
    BillsRead,
    QueryBills,
    ReviewFlag,
    ReviewFlagsClear,
    ReviewFlagsGet,
    ReviewFlagsResult,
    StoreBills,
    UnadjustedChanges,
    Unanswered,
    View,
)
from tallymark_protocol.periods.account_months import MARGIN_NS, MONTH_REACH_NS
from tallymark_protocol.periods.bill_periods import month_bounds, month_number, month_spec
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.totals.bill_lines import joint_flag
from tallymark_query.bills.call_parts import parts_of_adjustments
from tallymark_query.bills.dependencies import Surroundings
from tallymark_query.bills.differences import due_adjustments
from tallymark_query.bills.reader import BillReader, Page
from tallymark_runtime.server.connection import with_deadline
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)


_ATTEMPTS_MAX: Final = 20  # at one page; each concurrent review may cause a refusal
_READ_S: Final = 30.0  # for each page of a review that no caller's time bounds


class Reviews:
    """Reviews accounts. Methods raise TallymarkError.

    If an account's review needs a damaged file, the account keeps its review flag, and the method returns the
    error's message. Otherwise methods return "". A bill that needs a lost file is skipped, and the store
    notes its account.
    """

    def __init__(self, around: Surroundings, reader: BillReader) -> None:
        self._around = around
        self._reader = reader
        self._running: dict[tuple[int, str], asyncio.Task[str]] = {}  # by partition and operation

    async def close(self) -> None:
        """Stop the reviews of whole partitions."""
        await stop_tasks(*self._running.values())

    async def of_accounts(self, accounts: Iterable[int], operation: str = "") -> str:
        """Make the adjustments of some accounts, and of the accounts that are joined into them."""
        joins = await self._around.final_joins()
        by_partition: dict[int, list[int]] = {}
        for account in sorted({one for payer in accounts for one in (payer, *joins.joined_into(payer))}):
            by_partition.setdefault(self._reader.partition_of(account), []).append(account)
        damage = ""
        for partition, own in by_partition.items():
            review = _Review(self._around, self._reader, operation)
            await review.of_flags(partition, await self._flags(partition, ReviewFlagsGet(own)))
            damage = damage or review.damage
        return damage

    async def of_partition(self, partition: int, operation: str = "") -> str:
        """Make the adjustments that a partition's review flags call for.

        The review continues even if the caller is cancelled.
        """
        key = partition, operation
        # A review that is already running may have missed a flag that was set after it began. Wait for that
        # review, and then for a second review.
        for is_last in (key not in self._running, True):
            if key not in self._running:
                task = asyncio.get_running_loop().create_task(
                    self._all(partition, operation), context=contextvars.Context()
                )
                self._running[key] = task
                task.add_done_callback(lambda done: self._ended(key, done))
            damage = await shield(self._running[key])
            if is_last:
                break
        return damage

    def _ended(self, key: tuple[int, str], task: asyncio.Task[str]) -> None:
        del self._running[key]
        if not task.cancelled() and task.exception() is not None:
            _log.info("partition %d: a review of closed bills has failed: %s", key[0], task.exception())

    async def _all(self, partition: int, operation: str) -> str:
        after, damage = -1, ""
        while True:
            with with_deadline(_READ_S):
                found = await self._flags(partition, ReviewFlagsGet(None, after))
            review = _Review(self._around, self._reader, operation, seconds=_READ_S)
            if not found.flags:
                break
            await review.of_flags(partition, found)
            after, damage = max(found.flags), damage or review.damage
        if found.of_all is not None:
            await review.of_all(partition, found)
        return damage or review.damage

    async def _flags(self, partition: int, call: ReviewFlagsGet) -> ReviewFlagsResult:
        return await self._around.asking.ask(partition, StoreBills(partition, call), ReviewFlagsResult)


class _Review:
    """Reviews the flagged accounts that one answer of a store lists.

    Args:
        around: the cluster.
        reader: of bills.
        operation: as in `BillsReview`.
        seconds: the timeout of each step; None: the deadline of the present call applies.

    Attributes:
        damage: the error's message if an account's review needs a damaged file; else "".
    """

    def __init__(
        self, around: Surroundings, reader: BillReader, operation: str, seconds: float | None = None
    ) -> None:
        self._around = around
        self._reader = reader
        self._operation = operation
        self._seconds = seconds
        self.damage = ""
        self._joins = Joins()
        self._left: set[int] = set()  # accounts whose bills can't be reviewed at present
        self._recorded: set[int] = set()  # joined accounts that this review has named in a `BillsAdjust`

    async def of_flags(self, partition: int, found: ReviewFlagsResult) -> None:
        """Review the bills of the flagged accounts, and the bills of the accounts that pay for them."""
        if not found.flags:
            return
        with with_deadline(self._seconds):
            joins = self._joins = await self._around.final_joins()
        targets: dict[int, dict[int, ReviewFlag]] = {}  # by partition and account
        ends: dict[int, int] = {}  # by account, as in ReviewFlagsResult
        turns = Turns()
        for account, flag in found.flags.items():
            await turns.step()
            for payer in (account, *joins.payers(account)):
                own = targets.setdefault(self._reader.partition_of(payer), {})
                own[payer] = joint_flag(own[payer], flag) if payer in own else flag
                ends[payer] = max(ends.get(payer, 0), found.ends.get(account, TIME_END_NS))
        for number, flags in sorted(targets.items()):
            closed = (
                found.months
                if number == partition
                else (await self._ask(number, ReviewFlagsGet([]), ReviewFlagsResult)).months
            )
            for month, accounts in sorted((await self._months(flags, ends, closed)).items()):
                while accounts:
                    after = await self._compare(
                        number, BillsRead(QueryBills(month_spec(month)), View.REVIEW, accounts), flags
                    )
                    accounts = [one for one in accounts if after is not None and one > after]
        done = [one for one in found.flags if self._left.isdisjoint((one, *joins.payers(one)))]
        if done:
            await self._change(partition, ReviewFlagsClear(found.as_of, done))

    async def _months(
        self, flags: Mapping[int, ReviewFlag], ends: Mapping[int, int], closed: Sequence[int]
    ) -> dict[int, list[int]]:
        """Return by month the accounts whose bills a review flag may concern."""
        found: dict[int, list[int]] = {}
        next_month = month_number(self._around.clock.now_ns()) + 1
        turns = Turns()
        for account, flag in sorted(flags.items()):
            await turns.step()
            first, last = _first_month(flag), month_number(ends[account] + MONTH_REACH_NS)
            for month in (
                range(first, min(last, next_month) + 1)
                if flag.is_sealed
                else [one for one in closed if first <= one <= last]
            ):
                found.setdefault(month, []).append(account)
        return found

    async def of_all(self, partition: int, found: ReviewFlagsResult) -> None:
        """Review a partition's closed bills from the time of its review flag on.

        Also review the bills of other partitions in which its accounts count.
        """
        flag = found.of_all
        assert flag is not None, "a load has flagged all accounts"
        with with_deadline(self._seconds):
            joins = self._joins = await self._around.final_joins()
        joined = {
            account: flag for account in joins.accounts if self._reader.partition_of(account) == partition
        }
        await self.of_flags(partition, msgspec.structs.replace(found, flags=joined, ends={}))
        for month in [one for one in found.months if one >= _first_month(flag)]:
            after: int | None = -1
            while after is not None:
                after = await self._compare(
                    partition, BillsRead(QueryBills(month_spec(month)), View.REVIEW, None, after), flag
                )
        await self._change(partition, ReviewFlagsClear(found.as_of, None, sorted(self._left)))

    async def _compare(
        self, partition: int, read: BillsRead, flags: ReviewFlag | Mapping[int, ReviewFlag]
    ) -> int | None:
        """Read bills, and store their adjustments. Return after which account the next page begins."""
        for _ in range(_ATTEMPTS_MAX):
            page, lines = await self._read(partition, read, flags)
            # The store of a payer doesn't see the review flags of joined accounts go, so it needs a record
            # even without adjustments. One is enough, stored or refused: from then on, the store refuses all
            # reviews that have read before this one.
            joined = self._joins.accounts.intersection(bill.account_id for bill in page.bills)
            accounts = {line.change.account_id for line in lines} | (joined - self._recorded)
            self._recorded |= joined
            parts = parts_of_adjustments(BillsAdjust(page.stored.as_of, sorted(accounts), lines))
            if not accounts or not any([(await self._change(partition, one)).refused for one in parts]):
                return page.stored.after
        raise UnavailableError("other nodes keep reviewing the same bills: call again")

    async def _read(
        self, partition: int, read: BillsRead, flags: ReviewFlag | Mapping[int, ReviewFlag]
    ) -> tuple[Page, list[AdjustmentLine]]:
        """Return a page of bills, and the adjustments that are due for them."""
        with with_deadline(self._seconds):
            revision = await self._around.operations_revision()
            page = await self._reader.read(partition, read, self._joins)
            is_busy = await self._around.busy_since(revision, self._joins, self._operation)
            unanswered = await self._without_lost(partition, page.unanswered, flags)
            self._left |= {one.account_id for one in unanswered}
            self.damage = next((one.reason for one in unanswered if one.is_damaged), self.damage)
            self._left |= {
                bill.account_id for bill in page.bills if bill.is_changing or is_busy(bill.account_id)
            }
            self._left |= {account for account in read.accounts or () if is_busy(account)}
            lines = await self._adjustments(
                page, flags, [bill for bill in page.bills if not is_busy(bill.account_id)]
            )
        return page, lines

    async def _without_lost(
        self, partition: int, unanswered: list[Unanswered], flags: ReviewFlag | Mapping[int, ReviewFlag]
    ) -> list[Unanswered]:
        """Have the store note the accounts whose bills need a lost month. Return the other accounts."""
        by_month: dict[int, list[int]] = {}
        for one in unanswered:
            flag = flags if isinstance(flags, ReviewFlag) else flags[one.account_id]
            if one.lost_month is not None and _may_have_changed(
                flag, one.lost_month, is_joined=one.account_id in self._joins.accounts
            ):
                by_month.setdefault(one.lost_month, []).append(one.account_id)
        refused = set[int]()
        for month, accounts in sorted(by_month.items()):
            refused.update((await self._change(partition, UnadjustedChanges(month, accounts))).refused)
        return [one for one in unanswered if one.lost_month is None or one.account_id in refused]

    async def _adjustments(
        self, page: Page, flags: ReviewFlag | Mapping[int, ReviewFlag], bills: list[BillInfo]
    ) -> list[AdjustmentLine]:
        sources, erased = {source.uid: source for source in page.stored.sources}, set(page.stored.erased)
        found, turns = [], Turns()
        for bill in bills:
            has_groups = bill.account_id not in erased
            for line in due_adjustments(bill, sources, has_groups=has_groups, terms_ns=page.stored.terms_ns):
                flag = flags if isinstance(flags, ReviewFlag) else flags[bill.account_id]
                # Only the store has the flag that covers all changes, and only for an account without joins.
                is_joined = bill.account_id in self._joins.accounts
                changed = None if is_joined else (line.change.start_ns, line.change.end_ns)
                found.append(
                    msgspec.structs.replace(
                        line, correction=flag.correction, is_revert=flag.is_revert, changed=changed
                    )
                )
            await turns.step()
        return found

    async def _change(self, partition: int, call: BillsChange) -> BillsChanged:
        return await self._ask(partition, call, BillsChanged)

    async def _ask[T](self, partition: int, call: BillsChange | ReviewFlagsGet, kind: type[T]) -> T:
        with with_deadline(self._seconds):
            return await self._around.asking.ask(partition, StoreBills(partition, call), kind)


def _may_have_changed(flag: ReviewFlag, month: int, *, is_joined: bool) -> bool:
    """Return False for a flag that reaches a month only because each closing flags the joined accounts."""
    closed_ns = flag.since_ns + MONTH_NS_MAX
    is_of_closing = is_joined and month_bounds(month_number(closed_ns)).start_ns == closed_ns
    return not is_of_closing or flag.changed_ns < month_bounds(month).end_ns


def _first_month(flag: ReviewFlag) -> int:
    """Return the first month whose bills a review flag may concern.

    A bill is named by the clocks of its own zone.
    """
    return month_number(flag.since_ns - MARGIN_NS)
