"""Closed bills and settled adjustments lie in files, and work on them doesn't grow with their number."""

import asyncio
import contextlib
import datetime as dt

import msgspec
import pytest

from tallymark import (
    AggType,
    Allowance,
    AlreadyExistsError,
    AsyncClient,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    PeriodType,
    Plan,
)
from tallymark_ingest.audit.log import AuditLog
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.messages import AdjustmentList, AdjustmentsPage, View
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_store.calls.bills import legacy_shedding as shedding
from tallymark_store.calls.bills.pages import BillsPage
from tallymark_store.corrections import adjustment_lists
from tallymark_store.fold import rules
from tallymark_store.fold.billing.correction_steps import ShedBills
from tallymark_store.fold.files.month_files import MonthFile
from tallymark_store.replication import fitness

pytestmark = pytest.mark.ci


def at(month, day=5):
    return dt.datetime(2027, month, day, tzinfo=dt.UTC)


class Site:
    """A server on 10 October 2027, with the metric `calls`."""

    def __init__(self, node, client):
        self.client, self._parts = client, node._store

    @property
    def fold(self):
        return self._parts.store.partitions[0].fold

    async def use(self, account, value, month, metric="calls"):
        assert (await self.client.ingest(Event(account, metric, value, at(month), {"user": "ann"}))).ok

    async def close(self, *months, account=None):
        for month in months:
            await self.client.close_bills(f"2027-{month:02}", account=account)

    async def bills(self, *months):
        found = [self.client.bills(f"2027-{month:02}", group_by="user") for month in months]
        return [bill for bills in found async for bill in bills]

    async def adjustments(self, metric="calls", **options):
        return await self.client.adjustments.list(metric, settled=True, **options)

    async def checkpoint(self):
        await self._parts.checkpointer.take()
        assert not self.fold.month_records.pending_bytes


@contextlib.asynccontextmanager
async def running(folder):
    settings = Settings(port=0, data_dir=str(folder), partition_count=1, test_clock="2027-10-10")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        if not await client.metrics.list():
            await client.metrics.create(metric("calls", AggType.SUM))
        yield Site(node, client)


def metric(code, aggregation, **more):
    filters = [DimensionFilter(key="user")]
    return MetricSchema(
        code=code, agg_type=aggregation, period_type=PeriodType.CALENDAR, filters=filters, **more
    )


@pytest.fixture
async def site(tmp_path):
    async with running(tmp_path) as found:
        yield found


@pytest.fixture
def visits(monkeypatch):
    """Return the list that gets the view, the month and the account of each bill that a store builds."""
    found, original = [], BillsPage._read_bill

    async def bill(self, account, layout, **options):
        found.append((self._read.view, layout.bill.month % 12 + 1, account))
        return await original(self, account, layout, **options)

    monkeypatch.setattr(BillsPage, "_read_bill", bill)
    return found


async def correct_and_settle(site):
    """Give the accounts 1 to 3 closed bills, and adjustments that are settled by a bill, by a credit note,
    and not at all.
    """
    client = site.client
    for account in (1, 2, 3):
        await site.use(account, 10, 1)
    await site.close(1, account=3)
    await site.close(1)
    for account in (1, 2, 3):
        preview = await client.corrections.preview("calls", (at(1, 1), at(2, 1)), account=account, factor=2)
        await client.corrections.apply(preview, f"for ann {account}")
        await site.adjustments()
    await client.adjustments.settle("calls", account=2, credit_note="CN-1")
    await site.close(2)
    await site.use(3, 1, 1)
    assert [one.settled_by for one in await site.adjustments()] == ["bill", "credit_note", "bill", None]


async def test_what_rules_12_kept_in_memory_is_shed_and_answered_alike(tmp_path, monkeypatch):
    monkeypatch.setattr(shedding, "STEP", ShedBills(pages=1, adjustments=1))
    with monkeypatch.context() as earlier:
        earlier.setattr(fitness, "RULES_VERSION", rules.V13_MONTH_RECORDS - 1)
        async with running(tmp_path) as site:
            await correct_and_settle(site)
            before = await site.bills(1, 2, 3), await site.adjustments()
            assert (len(site.fold.bills.closed.pages), site.fold.month_records.pending_bytes) == (3, 0)
            # A replica of the earlier release has these fields in its digest.
            fields = msgspec.msgpack.decode(site.fold.bills.encoded())
            assert [[*fields], [*fields["closed"]], [*fields["marks"]]] == [
                ["closed", "marks", "details", "settled", "levels"],
                ["pages", "entries", "closings"],
                ["until_ns", "accounts", "of_all", "loads"],
            ]
    for _ in range(2):
        async with running(tmp_path) as site:
            while True:
                assert (await site.bills(1, 2, 3), await site.adjustments()) == before
                if not site.fold.bills.closed.pages and len(site.fold.corrections.adjustments) == 1:
                    break
                await asyncio.sleep(0)
            await site.checkpoint()
            assert (site.fold.bills.closed.entries, site.fold.bills.closed.spans) == ({}, b"")


@pytest.mark.long
async def test_an_erasure_leaves_the_same_in_files_as_in_memory(tmp_path, monkeypatch):
    async def erased(folder):
        async with running(folder) as site:
            await correct_and_settle(site)
            await site.checkpoint()
            await site.client.accounts.erase(1, wait=60)
            bills = [bill for bill in await site.bills(1, 2) if bill.account_id < 3]
            return (
                [row.group for bill in bills for line in bill.usage for row in line.groups],
                [
                    (one.correction, one.change.after, one.details.groups)
                    for one in await site.client.adjustments._lines("calls", None, None)
                ],
            )

    groups, adjustments = await erased(tmp_path / "files")
    assert groups == [{"user": "tallymark.erased.0"}, {"user": "ann"}]
    assert [(name, own[0].group[0].value) for name, _, own in adjustments[:2]] == [
        ("tallymark.erased.0", "tallymark.erased.0"),
        ("for ann 2", "ann"),
    ]
    monkeypatch.setattr(fitness, "RULES_VERSION", rules.V13_MONTH_RECORDS - 1)
    assert await erased(tmp_path / "memory") == (groups, adjustments)


async def test_an_adjustment_in_a_file_is_settled_once_and_counts_in_later_reviews(site, monkeypatch):
    client = site.client
    await correct_and_settle(site)
    by_bill, by_note, _, still_open = await site.adjustments()
    await site.checkpoint()
    with monkeypatch.context() as patch:
        patch.setattr(MonthFile, "read", None)
        assert await client.adjustments.list("calls") == [still_open]
        assert len(await client.corrections.list("calls")) == 3
        assert (await client.bill(3)).state == "running"
    assert await client.adjustments.settle("calls", by_note.id, credit_note="CN-1") == [by_note]
    for one in (by_bill, by_note):
        with pytest.raises(AlreadyExistsError, match="settled already"):
            await client.adjustments.settle("calls", [still_open.id, one.id], credit_note="CN-2")
    for name, account in ((by_note.id, 1), ("0-1-0", None), ("0-x", None)):
        with pytest.raises(NotFoundError):
            await client.adjustments.settle("calls", name, credit_note="CN-1", account=account)
    await client.corrections.revert("calls", "for ann 2", account=2)
    assert [(one.change.before, one.change.after) for one in await site.adjustments(account=2)] == [
        (10, 20),
        (20, 10),
    ]


@pytest.mark.parametrize("only_open", [False, True])
async def test_a_list_misses_no_adjustment_while_others_are_settled(site, monkeypatch, only_open):
    monkeypatch.setattr(adjustment_lists, "PAGE_ADJUSTMENTS", 2)
    await site.close(1)
    for accounts in ((9,), (8, 7), (6,), (5,), (4,), (3,)):
        for account in accounts:
            await site.use(account, 1, 1)
        ids = [one.id for one in await site.adjustments()]
        await site.client.advance_clock(days=12)
    found, cursor = [], 0
    while cursor or not found:
        page = await site.client._call(
            AdjustmentList(0, "calls", None, cursor, only_open), AdjustmentsPage, 9
        )
        found, cursor = found + [one.id for one in page.adjustments], page.cursor
        settled = [found[-1], *([] if only_open else ids[-2:])]
        await site.client.adjustments.settle("calls", settled, invoice="run")
    assert (found, len(ids)) == (ids, 7)
    # A store of an earlier release has answered the first page.
    page = await site.client._call(AdjustmentList(0, "calls", None, 2), AdjustmentsPage, 9)
    assert ([one.id for one in page.adjustments], page.cursor) == (ids[2:4], 4)


async def test_a_review_stops_after_the_change_unless_the_metric_carries_over(site, visits):
    await site.client.metrics.create(metric("stored", AggType.TIME_SUM, time_unit="day"))
    await site.close(*range(1, 10))

    async def reviewed(code):
        changed = [one.change.period.start.month for one in await site.adjustments(code)]
        months = sorted({month for view, month, _ in visits if view is View.REVIEW})
        visits.clear()
        return months, changed

    await site.use(1, 5, 3)
    assert await reviewed("calls") == ([3, 4], [3])
    await site.client.corrections.apply(
        await site.client.corrections.preview("calls", (at(3), at(3, 6))), "wrong"
    )
    assert await reviewed("calls") == ([3, 4], [3, 3])
    await site.use(1, 5, 6, "stored")
    await site.use(1, 5, 5)
    assert await reviewed("stored") == ([5, 6, 7, 8, 9], [6, 7, 8, 9])


async def test_recounts_of_an_open_month_make_no_review(site, visits):
    client = site.client
    await client.features.create(Feature("api", [Draw("calls")]))
    await client.plans.create(Plan("pro", {"api": Allowance(100)}))
    await client.subscribe(1, "pro", when=at(7, 1))
    for month in (7, 8):
        await site.use(1, 5, month)
    await site.close(7, 8)
    for day in (20, 12, 8):
        await client.grant(1, "api", 1, id=f"from {day}", starts_at=at(9, day))
        await client.ingest(Event(1, "calls", 150, at(9, day)))
        await client.entitlement(1, "api")
    await site.close(9)
    assert {view for view, *_ in visits} == {View.CLOSING}


async def test_an_event_of_a_months_first_days_has_the_month_before_not_compared(site, visits):
    await site.use(1, 5, 8)
    await site.close(8)
    await site.client.ingest(Event(1, "calls", 1, at(9, 2)))
    await site.close(9)
    assert {view for view, *_ in visits} == {View.CLOSING}


async def test_accounts_that_have_left_are_not_visited(site, visits):
    client = site.client
    await client.features.create(Feature("api", [Draw("calls")]))
    await client.plans.create(Plan("pro", {"api": Allowance(100)}))
    await client.subscribe(1, "pro", when=at(1, 20), ends_at=at(2, 20))
    await client.subscribe(2, "pro", when=at(1, 20))
    for account in (3, 4):
        await client.accounts.set_billing(account, day=3, time_zone="UTC", since="2027-01-03")
    await site.use(1, 5, 2)
    await site.use(3, 5, 7)
    await site.close(8)
    assert [bill.account_id for bill in await site.bills(8)] == [2, 3]
    assert {account for *_, account in visits} == {2, 3}


async def test_memory_stays_the_same_while_single_accounts_are_closed(site):
    sizes = []
    for month in range(1, 7):
        await site.use(1, month, month)
        await site.close(month, account=1)
        sizes.append(len(site.fold.bills.encoded()))
    await site.checkpoint()
    assert len(set(sizes)) == 1
    assert [(one.state, one.usage[0].total) for one in await site.bills(1, 6)] == [
        ("closed", 1),
        ("closed", 6),
    ]
    assert (await site.client.close_bills("2027-03", account=1)).closed_before == 1
    with pytest.raises(InvalidRequestError, match="closed bill until 2027-07-01"):
        await site.client.accounts.set_billing(1, day=9, time_zone="UTC", since="2027-02-09")


async def test_an_accounts_audit_entries_are_sought_only_in_their_own_times(site, monkeypatch):
    client, ranges, original = site.client, [], AuditLog._read

    async def read(self, where, start_ns, end_ns, from_offset):
        ranges.append((where[1], end_ns - start_ns))
        return await original(self, where, start_ns, end_ns, from_offset)

    for account, day in ((1, 3), (2, 3), (2, 4)):
        await client.accounts.set_billing(account, day=day, time_zone="UTC")
        await client.advance_clock(months=6)
    monkeypatch.setattr(AuditLog, "_read", read)
    assert [len([one async for one in client.operations.list(account=own)]) for own in (1, 2, 3)] == [1, 2, 0]
    assert {account for account, _ in ranges} == {1, 2}
    assert sum(length_ns for account, length_ns in ranges if account == 1) < DAY_NS


@pytest.mark.long
async def test_a_list_that_finds_a_damaged_file_has_it_written_again(site, monkeypatch):
    def read(file, _position, _length):
        raise file.damage()

    await correct_and_settle(site)
    before, fold = await site.adjustments(), site.fold
    await site.checkpoint()
    monkeypatch.setattr(MonthFile, "read", read)
    assert await site.adjustments() == before
    assert site.fold is not fold
