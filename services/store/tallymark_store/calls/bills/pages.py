"""Reads the bills of given accounts, or of a partition's next page of accounts.

Closed bills come from their month records; other bills are computed from the current state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.errors import LOST_MONTH, InvalidRequestError
from tallymark_protocol.messages import (
    AdjustmentLine,
    BillInfo,
    BillsRead,
    BillState,
    FeatureLine,
    Lines,
    LineSource,
    PlanLine,
    StoredBills,
    Unanswered,
    UsageLine,
    View,
)
from tallymark_protocol.metric_kinds import PLANS_UID
from tallymark_protocol.periods.account_months import NO_BILLINGS, AccountMonths
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.totals.bill_lines import (
    has_usage,
    is_empty,
    is_used,
    is_whole,
    keys_for,
    regrouped,
    spans_periods,
    within_limit,
)
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.system.memory import size_by_memory
from tallymark_store.calls.bills.damaged_accounts import DamagedAccounts
from tallymark_store.calls.bills.histories import Histories
from tallymark_store.calls.bills.layouts import Layout, Layouts, LineSpec, Subject, is_wanted
from tallymark_store.calls.bills.page_accounts import PageAccounts, needs_fresh_lines
from tallymark_store.calls.bills.stored_bills import StoredBillReader, last_closed_bill
from tallymark_store.calls.bills.usage_lines import UsageLines
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.fold.billing.frozen_plan_lines import frozen_lines
from tallymark_store.fold.metrics.parts import loads_checksum
from tallymark_store.fold.rules import V13_TERMS, V14_BALANCE_HISTORIES, V14_DEBT
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger.reads.debts import paid_so_far
from tallymark_store.ledger.reads.plan_lines import plan_lines
from tallymark_store.ledger.reads.plan_usage import PlanUsage
from tallymark_store.ledger.recount.ended_months import EndedMonths, Month
from tallymark_store.partition.partition import Partition

# In all lines of one account that a call shows. No frame would hold more than the larger number.
GROUPS_MAX: Final = size_by_memory(100_000, 400_000)
_BILLS_TOGETHER: Final = 3  # an account with more bills takes a step for each
_PAGE_S: Final = 1.0  # a soft limit per page, checked between accounts
_PAGE_BYTES: Final = 3 * 1024 * 1024  # a soft limit on a page's usage lines and adjustments
# A soft limit on the lines of a page's layouts. An account with a billing day may have layouts of its own,
# and a garbage collection takes half a microsecond for each object.
_PAGE_SPECS: Final = 8_000
_ZERO: Final = int128.ZERO
_UNUSED: Final = Month(0, 0, 0, 0, 0)


class BillsPage:
    """Reads one page of bills for the requested `subjects`, at the partition's leader. Call `run` once."""

    def __init__(
        self,
        partition: Partition,
        reads: PartitionReads,
        read: BillsRead,
        subjects: Sequence[Subject],
        layouts: Layouts,
        damaged: DamagedAccounts,
    ) -> None:
        self._damaged = damaged
        self._partition = partition
        self._fold = partition.fold
        self._closed = partition.fold.bills.closed
        self._read = read
        self._subjects = subjects
        self._layouts = layouts
        self._usage = UsageLines(reads, partition, read, subjects)
        self._offload = reads.offload
        self._joined = frozenset(read.joined)
        self._sources = {subject.source.uid: subject.source for subject in subjects}
        self._stored = StoredBillReader(partition, reads.offload, read.view, layouts.ends)
        self._stored_sources = self._stored.sources
        self._accounts: list[int] = []
        self._months: dict[int, tuple[AccountMonths, list[Layout]]] = {}  # cached by account
        self._bytes = 0  # the page's size so far, for `_PAGE_BYTES`
        self._groups = 0  # in the present account's lines so far
        self._turns = Turns()
        ledger = partition.judged.ledger
        self._ended = EndedMonths(ledger, partition.fold.month_records)
        self._is_whole = is_whole(read.asked)
        self._has_terms = partition.judged.rules.version >= V13_TERMS
        self._has_plans = self._is_whole if read.view is View.SHOWN else self._has_terms
        if read.view is View.JOINED:
            self._has_plans &= read.has_plans
        self._is_any_plan = bool(ledger.subscriptions.accounts or ledger.versions.default_plans)
        self._feature_indexes = {one.source.uid: one.number for one in subjects if one.source.is_feature}
        has_histories = read.view is View.CLOSING and partition.judged.rules.version >= V14_BALANCE_HISTORIES
        self._histories = Histories(partition, reads.offload) if has_histories else None

    async def run(self, as_of: int) -> StoredBills:
        """Return the page. An account whose lines can't be read is listed as `Unanswered`.

        Otherwise raises as `PartitionReads.compute`.
        """
        read, fold, loop = self._read, self._fold, asyncio.get_running_loop()
        self._accounts, has_more = (
            (sorted(set(read.accounts)), False) if read.accounts is not None else await self._next_accounts()
        )
        if fold.billings.count and len(self._accounts) > 1 and not self._layouts.is_long:
            count = await self._usage.prefetch_raw_events(
                self._accounts, self._specs_needing_raw_events, lambda: self._layouts.spec_count > _PAGE_SPECS
            )
            self._accounts, has_more = self._accounts[:count], has_more or count < len(self._accounts)
        self._stored.accounts = self._accounts
        if self._histories is not None and self._accounts and self._feature_indexes:
            await self._histories.load(self._layouts.ends, self._accounts[0], self._accounts[-1])
        bills: list[BillInfo] = []
        adjustments: list[AdjustmentLine] = []
        unanswered, done, until_s = [], 0, loop.time() + _PAGE_S
        for done, account in enumerate(self._accounts, 1):
            try:
                await self._add_bills_of_account(account, bills, adjustments)
            except (InvalidRequestError, FileDamagedError) as error:
                if isinstance(error, FileDamagedError) and not self._damaged.leave_out(account, error):
                    raise
                name = self._partition.judged.names.name_of(account) or ""
                is_damaged, lost_month = isinstance(error, FileDamagedError), error.details.get(LOST_MONTH)
                unanswered.append(Unanswered(account, name, error.message, is_damaged, lost_month))
            if done < len(self._accounts):
                await self._turns.step()
            if done < len(self._accounts) and (self._bytes > _PAGE_BYTES or loop.time() > until_s):
                has_more = True
                break
        accounts, flags = self._accounts[:done], fold.bills.flags
        return StoredBills(
            self._shown_sources(),
            bills,
            adjustments,
            unanswered,
            accounts[-1] if has_more else None,
            as_of,
            [account for account in accounts if flags.due(account)] if flags.is_any_due() else [],
            all(layout.has_ended for layout in self._layouts.common),
            {
                one.source.uid: loads_checksum(fold.schemas.record(one.number).parts)
                for one in self._subjects
                if one.number >= 0 and not one.source.is_feature
            },
            [account for account in accounts if fold.erased.offset_of(account) >= 0]
            if fold.erased.end
            else [],
            read.after < 0
            and flags.is_any_due()
            and any(needs_fresh_lines(fold, read.view, one) for one in self._layouts.common),
            self._partition.judged.rules.terms_ns,
        )

    def _shown_sources(self) -> list[LineSource]:
        """Return the metrics and features of the page's lines, each with its group-by dimensions."""
        deleted = [
            msgspec.structs.replace(source, is_deleted=True)
            for uid, source in self._stored_sources.items()
            if uid not in self._sources and is_wanted(source, self._read)
        ]
        return [self._with_group_by(source) for source in (*self._sources.values(), *deleted)]

    def _with_group_by(self, source: LineSource) -> LineSource:
        keys = self._group_by(source)
        return msgspec.structs.replace(
            source, keys=keys, free=[source.free[source.keys.index(key)] for key in keys]
        )

    def _group_by(self, source: LineSource) -> list[str]:
        return keys_for(source, None if self._read.view else self._read.asked.group_by)

    async def _next_accounts(self) -> tuple[list[int], bool]:
        accounts = PageAccounts(self._partition, self._offload, self._read, self._layouts, self._usage)
        return await accounts.run(self._subjects, has_plans=self._has_plans)

    # ------------------------------------------------------------ one account

    async def _add_bills_of_account(
        self, account: int, bills: list[BillInfo], adjustments: list[AdjustmentLine]
    ) -> None:
        fold, read, self._groups = self._fold, self._read, 0
        months, layouts = self._months[account] if account in self._months else self._layouts_of(account)
        if read.view is View.REVIEW and self._ends_before_review_flag(account, layouts):
            return
        if read.view is View.JOINED and self._partition.damaged_files:
            layouts = [one for one in layouts if _last_end_ns(one) > read.needed_after_ns]
        await self._stored.load(account, [layout.bill for layout in layouts])
        own = self._adjustments_of(account, months, layouts)
        is_kept = bool(own) or read.accounts is not None
        found = []
        for outline in layouts:
            if len(layouts) > _BILLS_TOGETHER:
                await self._turns.step()
            layout = self._layouts.for_reading(outline)
            bill = await self._read_bill(
                account,
                layout,
                keeps_empty=account in self._joined or (bool(own) and read.view >= View.REVIEW),
            )
            if self._histories is not None and bill.state == "ended":
                bill = self._with_balances(bill, layout, self._histories)
            is_omitted = outline.is_before_signup and read.view is View.SHOWN and not _may_adjust(own, bill)
            is_omitted = is_omitted and bool(self._partition.judged.ledger.subscriptions.of(account))
            if read.asked.by_line and read.accounts is not None and not (is_omitted and is_empty(bill)):
                bill = self._with_empty_lines(bill, layout)
            if self._has_plans:
                usage = PlanUsage(self._ended, account)
                bill = self._with_plan_lines(bill, usage)
                if usage.has_replayed:
                    await self._turns.step()
            if (
                (is_kept and not is_omitted)
                or account in self._joined
                or not is_empty(bill)
                or bill.present is not None
                or bill.balances
                or (read.view is View.CLOSING and self._is_listed_in_closing(bill, layout))
            ):
                found.append(bill)
        if account in self._joined or any(one.settlement is None for one in own):
            last = last_closed_bill(fold, account, months)
            found = [
                msgspec.structs.replace(bill, open_ns=0 if last is None else last.end_ns) for bill in found
            ]
        bills += found
        if own:
            adjustments += own
            self._bytes += len(encode(own))

    def _ends_before_review_flag(self, account: int, layouts: list[Layout]) -> bool:
        """Return whether all lines of the bills end before the change that flagged the account for review.

        A query node doesn't know the account's time zone. For a change in a month's first days, it therefore
        also asks for the month before.
        """
        flag = self._fold.bills.flags.due(account)
        if flag is None or flag.is_sealed or account in self._joined:
            return False
        return all(layout.bill.end_ns <= flag.since_ns for layout in layouts) and all(
            spec.end_ns <= flag.since_ns for layout in layouts for spec in (*layout.usage, *layout.features)
        )

    def _with_balances(self, bill: BillInfo, layout: Layout, histories: Histories) -> BillInfo:
        """Return an ended bill with its histories. The ledger must be as it was for the bill's lines."""
        months = [(spec.subject.number, Period(spec.start_ns, spec.end_ns)) for spec in layout.features]
        balances = histories.to_store(bill.account_id, months, self._layouts.now_ns)
        self._bytes += len(balances)
        return msgspec.structs.replace(bill, balances=balances)

    def _with_plan_lines(self, bill: BillInfo, usage: PlanUsage) -> BillInfo:
        """Return a bill with its plan lines added, both to the bill itself and to its `present` lines."""
        account, view, present = bill.account_id, self._read.view, bill.present
        if (view is View.CLOSING and bill.state != "ended") or (bill.keeps_plans and present is None):
            return bill
        plans = []
        if self._is_any_plan:
            plans = plan_lines(self._partition.judged.ledger, account, Period(bill.start_ns, bill.end_ns))

        def with_features(features: list[FeatureLine]) -> list[PlanLine]:
            months = [(self._feature_indexes[line.uid], line) for line in features]
            return usage.lines(plans, months) if plans else []

        if bill.state != "closed":
            shown = with_features(bill.features)
        elif bill.keeps_plans:
            shown = bill.plans
        else:
            frozen = frozen_lines(self._fold.month_records, account, bill.end_ns)
            shown = plans if frozen is None else frozen
        if present is not None:
            is_same = bill.state != "closed" and present.features == bill.features
            present = Lines(
                present.usage, present.features, shown if is_same else with_features(present.features)
            )
        return msgspec.structs.replace(
            bill, plans=shown, present=present, keeps_plans=bill.keeps_plans or view is View.CLOSING
        )

    def _layouts_of(self, account: int) -> tuple[AccountMonths, list[Layout]]:
        months = self._fold.billings.months_of(account) if self._fold.billings.count else NO_BILLINGS
        return months, self._layouts.of(months)

    def _specs_needing_raw_events(self, account: int) -> list[LineSpec]:
        """Return the usage lines that `_read_bill` will read for an account and that need raw events."""
        view, found = self._read.view, list[LineSpec]()
        _, layouts = self._months[account] = self._layouts_of(account)
        for layout in layouts:
            if not layout.needing_raw_events:
                continue
            is_closed = (
                layout.bill.is_own
                and view is not View.JOINED
                and self._closed.is_closed(account, layout.bill)
            )
            if is_closed == (view is View.REVIEW) and (layout.has_ended or view is not View.CLOSING):
                found += layout.needing_raw_events
        return found

    def _padded_usage(self, lines: list[UsageLine], layout: Layout) -> list[UsageLine]:
        known = {(line.uid, line.start_ns): line for line in lines}
        return [
            known.get((spec.subject.source.uid, spec.start_ns)) or self._usage.empty_line(spec)
            for spec in layout.usage
        ]

    def _with_empty_lines(self, bill: BillInfo, layout: Layout) -> BillInfo:
        known = {(line.uid, line.start_ns): line for line in bill.features}
        features = [
            known.get((subject.source.uid, start_ns))
            or FeatureLine(subject.source.uid, start_ns, end_ns, _ZERO, _ZERO)
            for subject, start_ns, end_ns, *_ in layout.features
        ]
        return msgspec.structs.replace(bill, usage=self._padded_usage(bill.usage, layout), features=features)

    def _is_listed_in_closing(self, bill: BillInfo, layout: Layout) -> bool:
        """Return whether a read for a closing lists a bill even if empty: a running or a stored bill."""
        if bill.state != "closed":
            return bill.state == "running"
        return not bill.has_only_balances and self._stored.bill(bill.account_id, layout.bill) is not None

    def _adjustments_of(
        self, account: int, months: AccountMonths, layouts: list[Layout]
    ) -> list[AdjustmentLine]:
        needed = (
            _adjusted_times(layouts)
            if self._partition.damaged_files and self._read.view >= View.REVIEW
            else None
        )
        found = self._stored.adjustments(account, months, [layout.bill for layout in layouts], needed)
        if not found or self._read.view >= View.REVIEW:
            return found
        bills = {(account, layout.bill.end_ns) for layout in layouts if layout.has_adjustments}
        if not self._is_whole:
            found = [msgspec.structs.replace(one, plans=[]) for one in found if one.uid != PLANS_UID]
        return [
            one
            for one in found
            if (one.bill in bills or (one.settlement is None and not self._read.asked.by_line))
            and (
                one.uid in self._sources
                or (one.details is not None and is_wanted(one.details.source, self._read))
            )
        ]

    async def _read_bill(self, account: int, layout: Layout, *, keeps_empty: bool) -> BillInfo:
        view, period = self._read.view, layout.bill
        name = self._partition.judged.names.name_of(account) or ""
        closed = None if view is View.JOINED else self._closed_bill(account, layout, name)
        state: BillState = "ended" if layout.has_ended else "running"
        is_joined = account in self._joined
        if (closed is not None and view is not View.REVIEW) or (
            view is View.CLOSING and not layout.has_ended
        ):
            return closed or BillInfo(
                account, period.month, period.start_ns, period.end_ns, state, [], [], name
            )
        self._damaged.check(account)
        if layout.features and (
            shed := self._ended.shed_months(Period(layout.features[0].start_ns, period.end_ns))
        ):
            await self._ended.load(self._offload, shed, account, account)
        usage: list[UsageLine] = []
        corrected = self._corrected_lines(account, layout) if view is View.REVIEW else set()
        if view is not View.REVIEW or closed is not None or is_joined or corrected:
            if layout.spilled_ranges:
                await self._usage.load_spilled(layout.spilled_ranges, self._accounts, account)
            for line in [*map(self._counted, self._usage.lines_without_queries(layout.usage, account))]:
                if not isinstance(line, LineSpec):
                    usage.append(line)
                elif has_usage(queried := await self._usage.query_line(line, account)):
                    usage.append(self._counted(queried))
            # A line without events may be due an adjustment too: events that were voided before the seal stay
            # out of the cells after a revert.
            if keeps_empty or corrected:
                usage = self._padded_usage(usage, layout)
            if corrected:
                usage = [
                    msgspec.structs.replace(line, is_corrected=(line.uid, line.start_ns) in corrected)
                    for line in usage
                ]
            self._bytes += (size := len(encode(usage)))
            if size > limits.BILL_BYTES_MAX and view is not View.SHOWN:
                usage = within_limit(usage)
        features, present = self._feature_lines(account, layout.features, keeps_empty=keeps_empty)
        if closed is not None:
            first_ns = self._fold.rules.horizons.reviewed_ns  # the layout omits earlier lines
            compared = [line for line in closed.usage if not first_ns or line.start_ns >= first_ns]
            return msgspec.structs.replace(closed, usage=compared, present=Lines(usage, present))
        bill = BillInfo(account, period.month, period.start_ns, period.end_ns, state, usage, features, name)
        is_compared = view >= View.REVIEW and (
            is_joined or bool(corrected) or features != present or self._read.accounts is not None
        )
        return msgspec.structs.replace(bill, present=Lines(usage, present)) if is_compared else bill

    def _counted[Line: UsageLine | LineSpec](self, line: Line) -> Line:
        """Return a line. Raises InvalidRequestError once an account's bills have too many groups to show."""
        if self._read.view is View.SHOWN and isinstance(line, UsageLine) and line.groups:
            self._groups += len(line.groups)
            if self._groups > GROUPS_MAX:
                raise InvalidRequestError(
                    f"the account's bills have more than {GROUPS_MAX} groups: ask for fewer months, metrics "
                    "or dimensions"
                )
        return line

    def _corrected_lines(self, account: int, layout: Layout) -> set[tuple[int, int]]:
        """Return the uids and starts of the lines that may have a postponed adjustment from a correction."""
        terms_ns = self._fold.rules.terms_ns
        return {
            (spec.subject.source.uid, spec.start_ns)
            for spec in layout.usage
            if spans_periods(spec.subject.record.schema)
            for one in self._fold.corrections
            if account in one.accounts
            and max(one.created_ns, one.reverted_ns) >= terms_ns
            and one.times is not None
            and one.times[0] < spec.end_ns
            and spec.start_ns <= one.times[1]
        }

    def _closed_bill(self, account: int, layout: Layout, name: str) -> BillInfo | None:
        period, closed, read = layout.bill, self._closed, self._read
        stored = self._stored.bill(account, period)
        if stored is None:
            closed_ns = closed.covered_at_ns(account, period) if period.month in closed.closings else 0
            return (
                BillInfo(
                    account, period.month, period.start_ns, period.end_ns, "closed", [], [], name, closed_ns
                )
                if closed_ns
                else None
            )
        if read.view is View.CLOSING:
            return msgspec.structs.replace(stored, usage=[], features=[], plans=[], balances=None)
        # A query for one of a metric's own periods returns only that period's line.
        # In a billing month, all lines have the same range.
        is_partial = read.asked.by_line and not period.is_own
        only = {spec.start_ns for spec in (*layout.usage, *layout.features)} if is_partial else None
        usage = []
        for line in stored.usage:
            source = self._stored_sources[line.uid]
            if (line.uid in self._sources or is_wanted(source, read)) and (
                only is None or line.start_ns in only
            ):
                usage.append(regrouped(line, source.keys, self._group_by(source)) if line.groups else line)
                self._counted(usage[-1])
        self._bytes += len(encode(usage))
        features = [
            one
            for one in stored.features
            if one.uid in self._sources or is_wanted(self._stored_sources[one.uid], read)
        ]
        plans = stored.plans if self._has_plans else []
        return msgspec.structs.replace(
            stored, usage=usage, features=features, account=name, plans=plans, balances=None
        )

    def _feature_lines(
        self, account: int, specs: list[LineSpec], *, keeps_empty: bool
    ) -> tuple[list[FeatureLine], list[FeatureLine]]:
        """Return an account's feature lines as billed, and as they would be if no month were sealed."""
        shown, present = [], []
        for spec in specs:
            feature_index = spec.subject.number
            found = None if feature_index < 0 else self._ended.month_at(account, feature_index, spec.start_ns)
            month, sealed = found or (_UNUSED, _UNUSED)
            line = kept = self._feature_line(account, spec, month, is_sealed=spec.is_sealed)
            if sealed is not month:
                kept = self._feature_line(account, spec, sealed, is_sealed=True)
            if keeps_empty or is_used(kept):
                shown.append(kept)
            if keeps_empty or is_used(line):
                present.append(line)
        return shown, present

    def _feature_line(self, account: int, spec: LineSpec, month: Month, *, is_sealed: bool) -> FeatureLine:
        judged, subject = self._partition.judged, spec.subject
        fields = subject.source.uid, spec.start_ns, spec.end_ns, *month.figures, is_sealed
        if judged.rules.version < V14_DEBT:  # all replicas must store a closed line with the same fields
            return FeatureLine(*fields)
        paid = paid_so_far(judged.ledger, account, subject.number, month, judged.stamp(self._layouts.now_ns))
        return FeatureLine(*fields, debt_incurred=month.debt_incurred, debt_paid=paid)


def _last_end_ns(layout: Layout) -> int:
    """Return by when a bill and all its lines have ended."""
    return max([layout.bill.end_ns, *(spec.end_ns for spec in (*layout.usage, *layout.features))])


def _adjusted_times(layouts: Sequence[Layout]) -> Period:
    """Return the first and the last of the last instants of all adjustments of some bills' lines.

    A line of a metric with a grace period may have adjustments of its sealed parts.
    """
    lasts = [layout.bill.end_ns - 1 for layout in layouts]
    for spec in (spec for layout in layouts for spec in (*layout.usage, *layout.features)):
        source = spec.subject.source
        lasts += (
            spec.end_ns - 1,
            spec.start_ns if source.has_grace and not source.is_feature else spec.end_ns - 1,
        )
    return Period(min(lasts, default=0), max(lasts, default=0))


def _may_adjust(adjustments: list[AdjustmentLine], bill: BillInfo) -> bool:
    """Return whether a bill may show one of its account's adjustments. Open ones aren't on closed bills."""
    return any(
        one.bill == (bill.account_id, bill.end_ns) or (one.settlement is None and bill.state != "closed")
        for one in adjustments
    )
