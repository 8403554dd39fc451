"""Handles calls about bills at the partition's leader."""

from __future__ import annotations

import contextlib
import heapq
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    AdjustmentLine,
    AdjustmentsRestate,
    BalancesRead,
    BillInfo,
    BillsAdjust,
    BillsChange,
    BillsChanged,
    BillsRead,
    BillsStore,
    BillsWatch,
    ClosingEnd,
    Consistency,
    CreditsRead,
    Message,
    OpenSince,
    OpenSinceResult,
    ReviewFlagsGet,
    ReviewFlagsResult,
    RollForwardsEnd,
    RollForwardsStore,
    StoreBills,
    StoredBills,
    UnadjustedChanges,
    View,
)
from tallymark_protocol.metric_kinds import PLANS_UID
from tallymark_protocol.periods.bill_periods import bill_at, line_ranges
from tallymark_runtime.server.handlers import handles
from tallymark_store.calls.bills.balance_pages import BalancePages
from tallymark_store.calls.bills.credit_pages import read_credits
from tallymark_store.calls.bills.damaged_accounts import DamagedAccounts
from tallymark_store.calls.bills.layouts import Layouts, all_subjects, check_tracks_usage, wanted_subjects
from tallymark_store.calls.bills.legacy_shedding import BillShedding
from tallymark_store.calls.bills.pages import BillsPage
from tallymark_store.calls.bills.stored_bills import last_closed_bill
from tallymark_store.calls.checks import check_still_leading, find_feature_index
from tallymark_store.calls.leader_parts import LeaderParts
from tallymark_store.calls.reads import ReadCalls
from tallymark_store.calls.single_changes.shifted_levels import ShiftedLevels
from tallymark_store.corrections.adjustment_lists import AdjustmentLists
from tallymark_store.corrections.leadership import check_generation
from tallymark_store.corrections.postponed_adjustments import final_lines_record
from tallymark_store.engine.store import Store
from tallymark_store.fold.billing.adjustments import without_free_values
from tallymark_store.fold.billing.bill_pages import encode_page
from tallymark_store.fold.billing.correction_steps import ClosedPage, Restated
from tallymark_store.fold.billing.roll_forwards import last_final_month, record_among, with_closing
from tallymark_store.fold.month_records import RecordKind
from tallymark_store.fold.rules import V12_PLANS_AND_BILLS, V15_CARRIERS, V15_LOST_MONTHS, V15_ROLL_FORWARDS
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.damage import refuse_damaged
from tallymark_store.wal import DamagedError

_PAGE_BILLS: Final = 200  # closed bills per log record; the fold applies a record without yielding
_PAGE_GROUPS: Final = 10_000  # a soft limit on the dimension groups in such a record
_FLAGS_MAX: Final = 1_000  # review flags per response, which one record clears


class BillCalls:
    """Answers each `StoreBills`.

    Args:
        parts: the store, and the objects that its handlers share.
        read_calls: confirms the leadership for quorum reads.
        levels: restores levels that a backdated change has shifted.
    """

    def __init__(self, parts: LeaderParts, read_calls: ReadCalls, levels: ShiftedLevels) -> None:
        self._parts = parts
        self._store = parts.store
        self._read_calls = read_calls
        self._levels = levels
        self._shedding = BillShedding(parts.store, parts.corrections)
        self._unreviewed = defaultdict[int, dict[int, FileDamagedError]](dict)  # by partition and account

    @handles
    async def answer(self, asked: StoreBills) -> Message:
        """Answer a call about bills.

        Raises:
            NotFoundError, InvalidRequestError: a read names a metric or a feature that bills don't have.
            UnavailableError: this store doesn't lead the partition, or some store of the cluster runs an
                older release.
        """
        store, number, call = self._store, asked.partition, asked.call
        partition, generation = store.serving(number), store.generation(number)
        if asked.consistency is Consistency.QUORUM:
            await self._sync_definitions(partition)
            await self._read_calls.confirm_leadership(partition, generation)
        found: Message
        try:
            if isinstance(call, BillsRead):
                found = await self._read_bills(partition, call)
            elif isinstance(call, BalancesRead | CreditsRead):
                found = await self._read_balances(partition, call)
            elif isinstance(call, ReviewFlagsGet):
                found = await self._review_flags(partition, call)
            elif isinstance(call, OpenSince):
                await store.wait_applied(partition)
                found = self._open_period_starts(partition, call.account_id)
            elif isinstance(call, AdjustmentsRestate):
                async with self._parts.corrections.locked(partition):
                    found = await self._restate(partition, call)
            else:
                async with self._parts.corrections.locked(partition):
                    found = await self._change_bills(partition, call)
        except DamagedError as error:
            refuse_damaged(store, partition, error)
            raise
        # The ledger may reflect uncommitted records.
        await store.wait_committed(partition, partition.judged.end, generation)
        is_valid = store.serving(number) is partition and self._parts.lease.is_valid
        check_still_leading(store, number, generation, is_valid=is_valid)
        self._shedding.start(partition)
        return found

    async def _sync_definitions(self, partition: Partition) -> None:
        """Write the coordinator's current metrics and features to the partition's log, if they changed."""
        await self._store.catalog.renew()
        await self._store.features.renew()
        if partition.schemas_stale:
            self._store.control_records.refresh_schemas(self._store.leading(partition.partition))

    async def _recount_and_fold(
        self, partition: Partition, accounts: list[int] | None
    ) -> dict[int, FileDamagedError]:
        """Run due recounts, log which lines with postponed adjustments are final, and wait for the fold.

        `accounts` limits the work; None means all accounts. Returns the accounts whose recounts need a
        damaged file.
        """
        ledger = partition.judged.ledger
        chains = ledger.stale_chains() if accounts is None else ledger.stale_chains_of(accounts)
        end, generation = partition.log_end, self._store.generation(partition.partition)
        damaged = await self._parts.recounts.catch_up_undamaged(partition, chains)
        records = self._store.control_records
        if (final := final_lines_record(partition.fold, accounts, records.sealing_ns(partition))) is not None:
            records.append_correction(self._store.leading(partition.partition), final)
        if ledger.features or partition.log_end > end:
            await self._store.wait_committed(partition, partition.log_end, generation)
        await self._store.wait_applied(partition)
        return damaged

    # ------------------------------------------------------------ reading

    async def _read_bills(self, partition: Partition, read: BillsRead) -> StoredBills:
        store = self._store
        if not 1 <= read.asked.limit <= limits.PAGE_EVENTS_MAX:
            raise InvalidRequestError(f"limit must be 1 to {limits.PAGE_EVENTS_MAX}, not {read.asked.limit}")
        unrecounted = {}
        if read.asked.features != [] or read.view is not View.SHOWN:
            unrecounted = await self._recount_and_fold(partition, read.accounts)
        await store.wait_applied(partition)
        await self._levels.catch_up(partition)
        subjects = await wanted_subjects(store, partition, read)
        as_of, fold, schemas = partition.applied, partition.fold, partition.fold.schemas.changes
        layouts = Layouts(
            partition,
            read,
            subjects,
            self._parts.reads.now_ns(partition),
            store.control_records.sealing_ns(partition),
        )
        with contextlib.closing(layouts):
            layouts.check_kept(read.accounts)
            horizons, unreviewed = fold.rules.horizons, self._unreviewed[partition.partition]
            damaged = DamagedAccounts(store, partition, read, unrecounted, unreviewed)
            found = await BillsPage(partition, self._parts.reads, read, subjects[0], layouts, damaged).run(
                as_of
            )
        store.folding.check_not_discarded(partition)
        if fold.rules.horizons != horizons:
            raise UnavailableError("retention deleted months while the bills were being read: try again")
        if partition.fold is not fold or fold.schemas.changes != schemas:
            raise UnavailableError("a metric or a load changed while the bills were being read: try again")
        if min(partition.frozen_end, partition.log_end) > as_of:  # the ledger was ahead of the fold
            raise UnavailableError("a subscription changed while closed bills were being read: try again")
        return found

    async def _read_balances(self, partition: Partition, read: BalancesRead | CreditsRead) -> Message:
        store, feature_index = self._store, -1
        if isinstance(read, BalancesRead):
            feature_index = await find_feature_index(store, partition, read.asked.feature)
            check_tracks_usage(partition.judged.ledger.features[feature_index], read.asked.feature)
        else:
            _require_roll_forwards(store, partition)
        await store.wait_applied(partition)
        fold, horizons = partition.fold, partition.fold.rules.horizons
        ports = (
            self._parts.reads.offload,
            lambda: partition.judged.stamp(store.clock.now_ns()),
            partial(self._parts.recounts.catch_up, partition),
        )
        found = await (
            BalancePages(partition, feature_index, *ports).answer(read)
            if isinstance(read, BalancesRead)
            else read_credits(partition, read, *ports)
        )
        store.folding.check_not_discarded(partition)
        if partition.fold is not fold or fold.rules.horizons != horizons:
            raise UnavailableError(
                "months were deleted or reloaded while balances were being read: try again"
            )
        return found

    async def _review_flags(self, partition: Partition, call: ReviewFlagsGet) -> ReviewFlagsResult:
        await self._recount_and_fold(partition, call.accounts)
        fold, accounts, of_all = partition.fold, call.accounts, None
        flags, months = fold.bills.flags, fold.bills.closed.months(fold.month_records)
        # Older months can't change.
        months = [month for month in months if month > fold.rules.horizons.daily_month]
        if accounts is None:
            accounts = heapq.nsmallest(_FLAGS_MAX, (one for one in flags.due_accounts if one > call.after))
            of_all = flags.of_all.flag if flags.of_all.is_due else None
        due = {account: flag for account in accounts if (flag := flags.due(account)) is not None}
        return ReviewFlagsResult(due, of_all, months, partition.applied, flags.flag_end_times(due))

    def _open_period_starts(self, partition: Partition, account: int) -> OpenSinceResult:
        months, sealing_ns = (
            partition.fold.billings.months_of(account),
            self._store.control_records.sealing_ns(partition),
        )
        closed, times = last_closed_bill(partition.fold, account, months), {}
        for subject in all_subjects(self._store, partition):
            if not subject.source.is_feature:
                open_ns = months.open_since(subject.record.schema, subject.zone, sealing_ns)
            else:
                open_ns = (
                    months.month_at(subject.sealed_ns - 1, subject.base).start_ns
                    if subject.sealed_ns > 0
                    else 0
                )
            if closed is not None:
                ranges = line_ranges(months, closed, subject.base, subject.zone)
                open_ns = max(
                    open_ns, ranges[-1].end_ns if ranges else subject.base(closed.start_ns).start_ns
                )
            times[subject.source.uid] = max(open_ns, partition.judged.rules.announced.sealed_ns)
        if closed is not None:
            times[PLANS_UID] = closed.end_ns
        return OpenSinceResult(times)

    # ------------------------------------------------------------ changing

    async def _change_bills(self, partition: Partition, call: BillsStore | BillsChange) -> BillsChanged:
        """Append a change to bills. The caller holds the lock, so the fold has all earlier changes."""
        self._store.raise_rules(partition)
        if partition.judged.rules.version < V12_PLANS_AND_BILLS:
            raise UnavailableError("a store in the cluster doesn't support bills yet: finish the upgrade")
        bills, append = partition.fold.bills, self._store.control_records.append_correction
        refused, is_new, horizons = [], True, partition.fold.rules.horizons
        if isinstance(call, BillsStore | ClosingEnd) and call.month < horizons.month:
            raise horizons.deleted_error()
        if isinstance(call, BillsStore):
            refused = self._store_bills(partition, call)
        elif isinstance(call, BillsAdjust):
            refused = [account for account in call.accounts if bills.flags.was_reviewed(account, call.as_of)]
            append(partition, _review_record(partition, call, set(refused)))
        elif isinstance(call, BillsWatch):
            if is_new := call.until_ns > bills.flags.until_ns:
                append(partition, call)
        elif isinstance(call, ClosingEnd):
            closings = bills.closed.closings.get(call.month, ())
            if is_new := not any(one.includes(call) for one in closings):
                append(partition, call)
            is_new |= any(
                (one.end.began, one.end.ended_ns) == (call.began, call.ended_ns) for one in closings
            )
        elif isinstance(call, RollForwardsStore | RollForwardsEnd):
            _require_roll_forwards(self._store, partition)
            if is_new := await self._is_new_roll_forward(partition, call):
                append(partition, call)
        elif isinstance(call, UnadjustedChanges):
            if partition.judged.rules.version < V15_LOST_MONTHS:
                refused = call.accounts
            else:
                self._store.control_records.append_unadjusted(partition, call)
        else:
            append(partition, call)
        await self._parts.corrections.wait_folded(partition)
        return BillsChanged(partition.applied, refused, is_new, partition.judged.last_append_ns)

    async def _is_new_roll_forward(
        self, partition: Partition, call: RollForwardsStore | RollForwardsEnd
    ) -> bool:
        """Return False if another closing has stored one of the roll-forwards, or has made one final."""
        closings, records = partition.fold.bills.roll_forwards, partition.fold.month_records
        if isinstance(call, RollForwardsEnd):
            return with_closing(closings, call) != closings
        ledger, kind = partition.judged.ledger, RecordKind.ROLL_FORWARD
        accounts, months = [one[0] for one in call.records], {one[1] for one in call.records}
        if not accounts or (feature_index := ledger.feature_index_of(call.uid)) < 0:
            return False
        await records.load(self._parts.reads.offload, kind, months, min(accounts), max(accounts))
        return min(months) > last_final_month(closings, ledger.features[feature_index].zone) and not any(
            record_among(records.of(kind, month, account), call.uid) for account, month, _ in call.records
        )

    async def _restate(self, partition: Partition, call: AdjustmentsRestate) -> BillsChanged:
        """Append a change of carriers, unless the caller's read is out of date. The caller holds the lock."""
        store, account = self._store, call.account_id
        store.raise_rules(partition)
        if partition.judged.rules.version < V15_CARRIERS:
            raise InvalidRequestError(
                "a store in the cluster can't divide or reopen adjustments yet: finish the upgrade",
                code=ErrorCode.UNSUPPORTED_VERSION,
            )
        generation = store.generation(partition.partition)
        lists = AdjustmentLists(partition, self._parts.reads.offload, call.adjustments[0].uid, account)
        present = await lists.by_id([one.id for one in call.read])
        check_generation(store, partition, generation)
        if any(_version_of(present.get(one.id)) != _version_of(one) for one in call.read) or (
            call.as_of is not None and partition.fold.bills.flags.was_reviewed(account, call.as_of)
        ):
            return BillsChanged(partition.applied, [account])
        lines = [_for_the_log(partition, one) for one in call.adjustments]
        store.control_records.append_correction(partition, Restated(account, lines))
        await self._parts.corrections.wait_folded(partition)
        return BillsChanged(partition.applied)

    def _store_bills(self, partition: Partition, call: BillsStore) -> list[int]:
        """Append the records that close the call's bills.

        Returns the skipped accounts: their billing day changed since the read, or their bill is already
        closed.
        """
        fold, judged = partition.fold, partition.judged
        rows = judged.ledger.billings.rows
        refused = set(rows["account"][rows["offset"] >= call.as_of].tolist())
        closed = fold.bills.closed
        refused |= {
            bill.account_id
            for bill in call.bills
            if closed.is_listed(bill.account_id, call.month, bill.end_ns)
            or (
                call.month in closed.closings
                and closed.covered_at_ns(
                    bill.account_id, bill_at(fold.billings.months_of(bill.account_id), bill.end_ns - 1)
                )
            )
        }
        for bills in _split_into_records([bill for bill in call.bills if bill.account_id not in refused]):
            own = {(bill.account_id, bill.end_ns) for bill in bills}
            page = ClosedPage(
                call.month,
                call.as_of,
                [(bill.account_id, bill.end_ns) for bill in bills],
                encode_page(call.sources, bills, lambda account: judged.erased.offset_of(account) >= 0),
                [one for one in call.settled if one[1:] in own or not call.bills],
                sorted({account for account, _ in own}.intersection(call.joined)),
            )
            if bills or page.settled:
                self._store.control_records.append_correction(partition, page)
        return sorted(refused.intersection(bill.account_id for bill in call.bills))


def _require_roll_forwards(store: Store, partition: Partition) -> None:
    """Raise InvalidRequestError while the partition's rules lack roll-forwards, as an older store does."""
    store.raise_rules(partition)
    if partition.judged.rules.version < V15_ROLL_FORWARDS:
        raise InvalidRequestError(
            "a store in the cluster doesn't know roll-forwards yet: finish the upgrade",
            code=ErrorCode.MALFORMED,
        )


def _split_into_records(bills: list[BillInfo]) -> Iterator[list[BillInfo]]:
    """Yield the bills of each log record. Yields at least one list, which may be empty."""
    page: list[BillInfo] = []
    groups = 0
    for bill in bills:
        if len(page) == _PAGE_BILLS or groups > _PAGE_GROUPS:
            yield page
            page, groups = [], 0
        page.append(bill)
        groups += sum(len(line.groups) for line in bill.usage if line.groups)
    yield page


def _review_record(partition: Partition, call: BillsAdjust, refused: set[int]) -> BillsAdjust:
    """Return a review's log record without the `refused` accounts."""
    lines = [
        _for_the_log(partition, msgspec.structs.replace(one, changed=_changed_range(partition, one)))
        for one in call.adjustments
        if one.change.account_id not in refused
    ]
    return BillsAdjust(call.as_of, [account for account in call.accounts if account not in refused], lines)


def _changed_range(partition: Partition, line: AdjustmentLine) -> tuple[int, int] | None:
    """Return a new adjustment's `changed`, without the time before the earliest change that was flagged."""
    flag = partition.fold.bills.flags.due(line.change.account_id)
    if line.changed is None or flag is None or partition.judged.rules.version < V15_CARRIERS:
        return None
    start_ns, end_ns = max(line.changed[0], flag.changed_ns), line.changed[1]
    # A correction of a sealed period changes no total, so its time doesn't say what a sender will see.
    is_hidden = flag.is_sealed and line.details is not None and not line.details.source.is_feature
    return None if is_hidden or start_ns >= end_ns else (start_ns, end_ns)


def _for_the_log(partition: Partition, line: AdjustmentLine) -> AdjustmentLine:
    """Return an adjustment without the account's name, and without free text if the account is erased."""
    line = msgspec.structs.replace(line, change=msgspec.structs.replace(line.change, account=""), payer=None)
    if partition.judged.erased.offset_of(line.change.account_id) < 0:
        return line
    return msgspec.structs.replace(
        line, correction="", details=line.details and without_free_values(line.details)
    )


def _version_of(line: AdjustmentLine | None) -> object:
    """Return the fields that a settlement or a division of an adjustment changes."""
    return line and (line.settlement, line.settled_ns, line.change.before, line.change.after, line.withheld)
