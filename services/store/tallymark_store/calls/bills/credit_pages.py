"""Answers a `CreditsRead`: the paid credits of a page of accounts, and their stored roll-forwards."""

from __future__ import annotations

import asyncio
import copy
import heapq
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.features import FeatureRecord
from tallymark_protocol.messages import (
    REVIEWED_MONTHS,
    AccountCredits,
    CreditsFeature,
    CreditsRead,
    StoredCredits,
)
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.bill_periods import FIRST_MONTH, month_number, month_spec
from tallymark_protocol.periods.boundaries import Period, resolve
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, ZoneTable
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.engine.ports import Offload
from tallymark_store.fold.billing.roll_forwards import (
    NO_MONTH,
    last_ended_month,
    last_final_month,
    record_among,
)
from tallymark_store.fold.month_records import RecordKind
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.ledger import key_of
from tallymark_store.ledger.features.versions import Versions
from tallymark_store.ledger.history.credits import MonthlyCredits, replayed_credits
from tallymark_store.ledger.notes import GrantMoved
from tallymark_store.ledger.reads.debts import debtors
from tallymark_store.ledger.recount.debt import ONE_TIME
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.marks import UNMARKED
from tallymark_store.ledger.updates.debts import has_had_debt
from tallymark_store.partition.partition import Partition

_PAGE_ACCOUNTS: Final = 1_000
_PAGE_STATES: Final = 10_000  # a soft limit on the credits times the months, as is the next one
_PAGE_S: Final = 1.0
_UNTRACKED: Final = "the feature was saved by a release that kept no history of balances: update it once"

Recount = Callable[[list[tuple[int, int]]], Awaitable[None]]


async def read_credits(
    partition: Partition, read: CreditsRead, offload: Offload, now_ns: Callable[[], int], recount: Recount
) -> StoredCredits:
    """Answer a read. The arguments are as for `BalancePages`, and so are the errors."""
    features = partition.judged.ledger.features
    uids = sorted(
        one.uid
        for one in features
        if one.uid >= read.uid
        and (one.tracking_uids or one.feature.draws)
        and read.code in {None, one.feature.code}
    )
    if not uids:
        month, final = _months_of(partition, read, UTC)
        return StoredCredits(month, (final.start, final.stop))
    page = _Page(partition, read, partition.judged.ledger.feature_index_of(uids[0]), offload, now_ns, recount)
    return await page.answer(uids[1] if len(uids) > 1 else None)


def _months_of(partition: Partition, read: CreditsRead, zone: ZoneTable) -> tuple[int, range]:
    """Return the last month of a read, and the final months that retention has kept."""
    month, horizons = read.month, partition.fold.rules.horizons
    if read.ended_ns:
        month = last_ended_month(month, read.ended_ns, zone)
    elif month < horizons.month:
        raise horizons.deleted_error()
    last = last_final_month(partition.fold.bills.roll_forwards, zone)
    return month, range(max(horizons.month, FIRST_MONTH), last + 1)


def _before_deletion(ledger: LedgerState, record: FeatureRecord) -> tuple[LedgerState, int]:
    """Return a view of a ledger in which a feature isn't deleted, and when it was, or TIME_END_NS."""
    if not record.deleted or record.uid not in ledger.recount_starts:
        return ledger, TIME_END_NS
    offset = next(at for at, one in ledger.feature_log if one.uid == record.uid and one.deleted)
    log, view = [one for one in ledger.feature_log if one[0] < offset], copy.copy(ledger)
    uids = {one.uid for _, one in log}
    starts = {uid: one for uid, one in ledger.recount_starts.items() if uid in uids and one.offset < offset}
    view.versions = Versions(log, ledger.feature_times, starts)
    return view, ledger.feature_times[offset]


class _Page:
    """One read of one feature."""

    def __init__(
        self,
        partition: Partition,
        read: CreditsRead,
        feature_index: int,
        offload: Offload,
        now_ns: Callable[[], int],
        recount: Recount,
    ) -> None:
        self._partition, self._read, self._feature_index = partition, read, feature_index
        self._offload, self._now_ns, self._recount = offload, now_ns, recount
        self._record = partition.judged.ledger.features[feature_index]
        self._ledger, self._deleted_ns = _before_deletion(partition.judged.ledger, self._record)
        self._records = partition.fold.month_records
        self._month, self._final = _months_of(partition, read, self._record.zone)
        self._periods: dict[int, Period] = {}  # by month
        self._after: int | None = None

    async def answer(self, next_uid: int | None) -> StoredCredits:
        """Return the answer."""
        read, record = self._read, self._record
        if read.accounts is not None:
            accounts = await self._replayed(sorted(read.accounts))
        elif self._month < max(self._final.stop, self._final.start):
            accounts = [] if read.ended_ns else await self._stored()
        elif self._period(self._month).start_ns > self._now_ns():
            accounts = []
        else:
            accounts = await self._replayed(self._candidates())
        period = self._period(max(self._month, FIRST_MONTH))
        feature = CreditsFeature(
            record.uid,
            record.feature.code,
            record.feature.unit.name if record.feature.unit else "",
            record.deleted,
            period.start_ns,
            period.end_ns,
            next_uid,
        )
        final = self._final.start, self._final.stop
        return StoredCredits(self._month, final, feature, accounts, self._after)

    def _period(self, month: int) -> Period:
        if month not in self._periods:
            self._periods[month] = resolve(month_spec(month), 0, PeriodType.CALENDAR, 1, self._record.zone)
        return self._periods[month]

    async def _stored(self) -> list[AccountCredits]:
        """Return a page of a final month."""
        kind, month, after, found = RecordKind.ROLL_FORWARD, self._month, self._read.after, []
        await self._records.load(self._offload, kind, [month], after + 1, count=_PAGE_ACCOUNTS)
        page = list(islice(self._records.scan(kind, month, after), _PAGE_ACCOUNTS))
        self._after, turns, size = page[-1][0] if len(page) == _PAGE_ACCOUNTS else None, Turns(), 0
        for account, stored in page:
            if (record := record_among(stored, self._record.uid)) is not None:
                found.append(self._answer_for(account, month + 1, MonthlyCredits(), {month: record}))
                size += len(record) // 64
                if size > _PAGE_STATES:
                    self._after = account
                    break
                await turns.step()
        return found

    def _candidates(self) -> list[int]:
        """Return the next accounts that may have paid credits or debt."""
        read, ledger = self._read, self._ledger
        accounts = {*ledger.marks.accounts, *read.joined}
        accounts.update(debtors(ledger, self._feature_index, read.after, _PAGE_ACCOUNTS))
        found = heapq.nsmallest(_PAGE_ACCOUNTS, (one for one in accounts if one > read.after))
        self._after = found[-1] if len(found) == _PAGE_ACCOUNTS else None
        return found

    async def _replayed(self, accounts: Sequence[int]) -> list[AccountCredits]:
        """Return the credits of ascending accounts, until the page is full."""
        loop, turns, found, size = asyncio.get_running_loop(), Turns(), [], 0
        until_s, asked = loop.time() + _PAGE_S, self._read.accounts
        if accounts:
            first = self._final.stop if self._read.ended_ns else self._month
            first = min((month for month, _ in asked.values()), default=first) if asked else first
            kinds = RecordKind.ROLL_FORWARD, RecordKind.LEDGER_MONTH
            months = {one for kind in kinds for one in self._records.months(kind)}
            near = [one for one in sorted(months) if first - 1 <= one <= self._month + 2]
            await self._records.load(self._offload, kinds, near, accounts[0], accounts[-1])
        for account in accounts:
            await turns.step()
            if not self._record.deleted and self._ledger.is_stale(account, self._feature_index):
                await self._recount([(account, self._feature_index)])
            if (one := self._account(account)) is not None:
                found.append(one)
                size += (len(one.credits) + 1) * (self._month + 1 - one.first_month)
            if account != accounts[-1] and (loop.time() > until_s or size > _PAGE_STATES):
                self._after = account
                break
        return found

    def _account(self, account: int) -> AccountCredits | None:
        """Return an account's credits; None if it adds nothing to a page."""
        ledger, feature_index, month = self._ledger, self._feature_index, self._month
        first, ids = (self._read.accounts or {}).get(account, (month, []))
        rows = list(ledger.tables.chain(account, feature_index))
        names = self._moved_in(account, ids) if ids else self._own_grants(account, rows)
        has_debt = not ids and has_had_debt(ledger, account, feature_index)
        if self._read.ended_ns:
            is_first = self._final.stop == NO_MONTH + 1
            first = self._first_month(account, rows, names) if is_first else self._final.stop
        first = max(first, self._final.start)
        stored, lost = (
            ({}, []) if ids or not rows else self._stored_months(account, range(first - 1, month + 1))
        )
        has_recurring = self._has_recurring(account, rows, first - REVIEWED_MONTHS)
        if self._read.accounts is None:
            first = max([first - 1, *stored]) + 1  # an unfinished closing has stored these months
            if not (names or has_debt or stored or has_recurring):
                return None
        found = MonthlyCredits()
        if first <= month and (names or has_debt):
            now_ns, months = self._now_ns(), range(first, month + 2)
            starts = {one: min(self._period(one).start_ns, now_ns + 1) for one in months}
            if ledger.is_recounted(feature_index):
                ended = EndedMonths(ledger, self._records)
                found = replayed_credits(ended, account, feature_index, names, starts, self._deleted_ns)
            elif not self._record.deleted:
                found = MonthlyCredits(unknown=dict.fromkeys(months, _UNTRACKED))
        return replace(
            self._answer_for(account, first, found, stored), has_recurring=has_recurring, lost=lost
        )

    def _has_recurring(self, account: int, rows: Sequence[int], month: int) -> bool:
        """Return whether a recurring grant that is or was paid has lasted into a month."""
        grants, start_ns = self._ledger.tables.grants, self._period(max(month, FIRST_MONTH)).start_ns
        paid = set(self._ledger.marks.paid(account, ever=True))
        return any(
            every not in ONE_TIME and offset in paid and expires_ns > start_ns
            for offset, every, expires_ns in grants[list(rows)][["offset", "every", "expires_ns"]].tolist()
        )

    def _answer_for(
        self, account: int, first: int, found: MonthlyCredits, stored: dict[int, bytes]
    ) -> AccountCredits:
        name, texts = "", {}
        if self._read.has_texts:
            name = self._partition.judged.names.name_of(account) or ""
            is_erased = self._partition.judged.erased.offset_of(account) >= 0
            payments = {} if is_erased else self._ledger.payments.of(account)
            texts = {
                grant: (mark.label, (payments[grant].stripe_id if grant in payments else None) or "")
                for grant, mark in self._ledger.marks.of(account).items()
            }
        return AccountCredits(account, name, first, *found, stored, texts)

    def _stored_months(self, account: int, months: range) -> tuple[dict[int, bytes], list[int]]:
        """Return an account's stored roll-forwards by month, and the months whose files are lost."""
        kind, stored, lost = RecordKind.ROLL_FORWARD, {}, []
        for month in (one for one in self._records.months(kind) if one in months):
            try:
                if record := record_among(self._records.of(kind, month, account), self._record.uid):
                    stored[month] = record
            except FileDamagedError as error:
                if not error.is_lost:
                    raise
                lost.append(month)
        return stored, lost

    def _own_grants(self, account: int, rows: Sequence[int]) -> dict[int, str]:
        """Return the grants that the account has bought, and those whose credits a join has moved."""
        ledger = self._ledger
        marks, offsets = ledger.marks.of(account) if rows else {}, ledger.tables.grants["offset"]
        moved = {one.grant for one in ledger.notes.of(account, self._feature_index, GrantMoved)}
        return {
            offset: ""
            for offset in map(offsets.item, rows)
            if not (mark := marks.get(offset, UNMARKED)).is_moved_in and (mark.is_paid or offset in moved)
        }

    def _moved_in(self, account: int, ids: Iterable[str]) -> dict[int, str]:
        """Return by offset the ids of those of some grants that an account has."""
        ledger, found = self._ledger, {}
        for name in ids:
            key = key_of(account, self._record.uid, encode_event_id(name))
            if (row := ledger.find_grant(account, self._feature_index, key)) >= 0:
                found[ledger.tables.grants["offset"].item(row)] = name
        return found

    def _first_month(self, account: int, rows: Sequence[int], grants: Iterable[int]) -> int:
        """Return a month before which the account had neither paid credits nor debt."""
        ledger, wanted, times = self._ledger, set(grants), list[int]()
        for offset, starts_ns in ledger.tables.grants[rows][["offset", "starts_ns"]].tolist() if rows else ():
            times += [starts_ns] if offset in wanted else []
        payments = ledger.payments.of(account)
        times += [
            one.paid_ns for grant, one in payments.items() if grant in wanted and one.paid_ns is not None
        ]
        if has_had_debt(ledger, account, self._feature_index):
            shed = ledger.shed.of(account, self._feature_index)
            times += [shed.first_ns] if shed.last_ns >= 0 else []
            times += [one[0] for one in ledger.months_of(rows[0])]
            times += [one.time_ns for one in ledger.notes.debt_moves(account, self._feature_index).values()]
        return month_number(min(times), self._record.zone) if times else self._month
