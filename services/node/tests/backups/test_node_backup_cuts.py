"""A backup is of one moment: metrics, loads, features and all partitions fit together, whatever changes
meanwhile.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Period, PeriodType
from tallymark_node import dev
from tallymark_node.backup import cuts, layout, writer
from tallymark_node.backup.restore import Restorer
from tallymark_node.backup.writer import BackupWriter, Summary
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.errors import ServerError, UnavailableError
from tallymark_protocol.messages import BackupPiece, BackupPlan, StoreBackup, StoreBackupRead
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.coordinator.port import RangeResult
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.object_stores.targets import FolderTarget, Writer
from tallymark_runtime.system.randomness import new_random
from tallymark_store.replicas import backups
from tallymark_store.replicas.pin_sets import PinLimits
from tallymark_store.replication import waiting_times

pytestmark = pytest.mark.ci

NOW = 1_800_000_000 * 10**9
EVER = Period(0, 2**63 - 1)
ACCOUNTS = range(12)  # some in each partition
Change = Callable[[], Awaitable[None]]


def settings_of(folder: Path, **others: object) -> Settings:
    return Settings(
        port=0,
        data_dir=str(folder),
        wal_segment_bytes=1024 * 1024,
        **{"partition_count": 2, **others},  # type: ignore[arg-type]
    )


class Interrupted(BackupWriter):
    """Has something happen right before the second partition is read: its log, or its files."""

    before = ""
    change: Change | None = None

    async def _log(self, pin_set: cuts.PinSet, *rest: Any) -> Any:
        await self._meet("log", pin_set)
        return await super()._log(pin_set, *rest)

    async def _partition(self, cut: cuts.Cut, pin_set: cuts.PinSet) -> Any:
        await self._meet("files", pin_set)
        return await super()._partition(cut, pin_set)

    async def _meet(self, what: str, pin_set: cuts.PinSet) -> None:
        if (what, pin_set.number) == (self.before, 1) and self.change is not None:
            change, self.change = self.change, None
            await change()


class Busy(RemoteCoordinator):
    """Has something happen right after all keys were read."""

    changes: list[Change]

    async def range(self, prefix: bytes) -> RangeResult:
        read = await super().range(prefix)
        if not prefix and self.changes:
            await self.changes.pop(0)()
        return read


class Counting(FolderTarget):
    """Notes which objects are written."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.written: list[str] = []

    def create(self, name: str) -> Writer:
        self.written.append(name)
        return super().create(name)


async def take(
    node: dev.Node,
    target: Path | Counting,
    *,
    before: str = "",
    change: Change | None = None,
    changes: list[Change] | None = None,
    now_ns: int = NOW,
) -> Summary:
    """Take a backup; `change` happens before a partition's "log" or "files", `changes` after the keys were
    read.
    """
    coordinator = Busy(node.store_address, rng=random.Random(1))
    coordinator.changes = [] if changes is None else changes
    place = FolderTarget(target) if isinstance(target, Path) else target
    backup_writer = Interrupted(place, coordinator, new_random(), digests=True)
    backup_writer.before, backup_writer.change = before, change
    try:
        return await backup_writer.run(now_ns)
    finally:
        await coordinator.close()


def restored(target: Path, folder: Path) -> Settings:
    place = FolderTarget(target)
    backup = layout.load_newest(place, layout.numbers(place))
    restorer = Restorer(
        place, backup, folder, node_id="node-1", rng=random.Random(3), segment_bytes=1024 * 1024
    )
    restorer.restore()
    assert set(restorer.digests) == {part.partition for part in backup.partitions}
    return settings_of(folder)


def feature(rate: int) -> Feature:
    return Feature(code="credits", draws=[Draw("calls", rate)], default=Allowance(1_000))


BONUS = Feature(code="bonus", draws=[Draw("jobs")])


class Bills:
    """A load that is replaced, a feature that gets another rate, and a feature that is new."""

    def __init__(self, node: dev.Node, client: AsyncClient, folder: Path) -> None:
        self.node = node
        self.client = client
        self.folder = folder

    async def begin(self) -> None:
        """Create everything as it is before the change."""
        cost = MetricSchema(code="cost", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        for schema in (cost, MetricSchema(code="calls"), MetricSchema(code="jobs")):
            await self.client.metrics.create(schema)
        await self.load(10)
        await self.client.features.create(feature(1))

    async def change(self) -> None:
        """Change all of it."""
        await self.load(11, "--replace")
        await self.client.features.update(feature(7))
        await self.client.features.create(BONUS)
        for account in ACCOUNTS:
            assert await self.client.grant(account, "bonus", 50, id="paid")

    async def load(self, cost: int, *options: str) -> None:
        """Load a file with a row of this cost for each account, and apply it."""
        path = self.folder / f"{cost}.csv"
        rows = [f"{account},{cost}" for account in ACCOUNTS]
        path.write_text("\n".join(["account,cost", *rows, ""]), encoding="utf-8")
        words = [
            "ingest",
            str(path),
            "--metric",
            "cost",
            "--value",
            "cost",
            "--at",
            "2026-12-01",
            "--source",
            "aws",
        ]
        words += ["--load", "aws", "--apply", *options, "--server", self.node.address]
        result = await asyncio.to_thread(CliRunner().invoke, cli, words)
        assert result.exit_code == 0, result.output

    async def costs(self) -> set[int]:
        """Return the total cost of each account."""
        return {(await self.client.query(account, "cost", EVER)).total for account in ACCOUNTS}

    async def rates(self) -> set[int]:
        """Return what a call uses up, by account."""
        found = set()
        for account in ACCOUNTS:
            first, second = [(await self.client.take(account, "calls")).left for _ in range(2)]
            assert first is not None
            assert second is not None
            found.add(first - second)
        return found

    async def check_old(self) -> None:
        """See that everything is as it was before the change."""
        assert await self.costs() == {10}
        assert await self.rates() == {1}
        assert [found.code for found in await self.client.features.list()] == ["credits"]

    async def check_new(self) -> None:
        """See that everything is as it is after the change."""
        assert await self.costs() == {11}
        assert await self.rates() == {7}
        assert [found.code for found in await self.client.features.list()] == ["bonus", "credits"]
        for account in ACCOUNTS:
            assert (await self.client.entitlement(account, "bonus")).left == 50


@pytest.mark.parametrize("before", ["log", "files"])
async def test_changes_between_two_partitions_are_in_no_partition(tmp_path: Path, before: str) -> None:
    """The restored server has everything as it was, and takes the changes when they are made again."""
    target = tmp_path / "target"
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        bills = Bills(node, client, tmp_path)
        await bills.begin()
        await take(node, target, before=before, change=bills.change)
        await bills.check_new()
    settings = restored(target, tmp_path / "second")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        bills = Bills(node, client, tmp_path)
        await bills.check_old()
        await bills.change()
        await bills.check_new()


async def test_a_change_while_partitions_are_lent_is_in_all_of_them(tmp_path: Path) -> None:
    """Some partitions may have been pinned before the change, and some after it.

    So all of them are pinned again.
    """
    target = tmp_path / "target"
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        bills = Bills(node, client, tmp_path)
        await bills.begin()
        await take(node, target, changes=[bills.change])
        assert not node._store.backups._pin_sets._pin_sets
    settings = restored(target, tmp_path / "second")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await Bills(node, client, tmp_path).check_new()


async def test_metrics_that_never_stop_changing_fail_the_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names what has changed. No store keeps anything for the backup."""
    monkeypatch.setattr(writer, "RETRY_S", 0)
    target = tmp_path / "target"
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:

        def create(number: int) -> Change:
            async def change() -> None:
                await client.metrics.create(MetricSchema(code=f"metric-{number}"))

            return change

        # The keys are read twice for each cut. Only what changes between the two matters.
        changes = [create(number) for number in range(2 * writer.CUTS_MAX)]
        with pytest.raises(ServerError, match=r"no backup was made: .* the key 'metrics/metric-14'"):
            await take(node, target, changes=changes)
        assert layout.numbers(FolderTarget(target)) == []
        assert not node._store.backups._pin_sets._pin_sets
        assert (await take(node, target)).number == 1


async def test_a_partition_that_gets_another_leader_is_lent_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store that has pinned the partition might lack events that another one has acknowledged."""
    monkeypatch.setattr(writer, "RETRY_S", 0.05)
    target = tmp_path / "target"
    monkeypatch.setattr(waiting_times, "resigned_backoff_ns", lambda _: 0)
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        store = node._store.store
        await client.metrics.create(MetricSchema(code="calls"))

        async def resign() -> None:
            epoch = store.partitions[1].epoch
            store.replicating.call(1, store.replicas[1].resign, "the test says so")
            await client.ingest(
                [Event(account, "calls") for account in ACCOUNTS]
            )  # waits for the next leader
            assert store.partitions[1].epoch > epoch

        async def read() -> None:
            reads.append(1)

        reads: list[int] = []
        await take(node, target, changes=[resign, read, read, read, read])
        assert len(reads) == 3  # after four reads of the keys there were two cuts
    async with (
        dev.running(restored(target, tmp_path / "second")) as node,
        AsyncClient([node.address]) as client,
    ):
        assert {(await client.query_realtime(account, "calls")).total for account in ACCOUNTS} == {1}


@pytest.mark.parametrize("before", ["log", "files"])
async def test_a_store_that_is_lost_on_the_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    """All partitions are pinned again, as they are by then.

    Objects that the target has are not written again.
    """
    monkeypatch.setattr(writer, "RETRY_S", 0)
    target = Counting(tmp_path / "target")
    async with dev.running(settings_of(tmp_path / "first")) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest([Event(account, "calls") for account in ACCOUNTS])
        await node._store.checkpointer.take()

        async def lose() -> None:
            node._store.backups._pin_sets.forget(1)
            await client.ingest([Event(account, "calls") for account in ACCOUNTS])

        await take(node, target, before=before, change=lose)
        assert not node._store.backups._pin_sets._pin_sets
    assert len(target.written) == len(set(target.written))
    async with (
        dev.running(restored(tmp_path / "target", tmp_path / "second")) as node,
        AsyncClient([node.address]) as client,
    ):
        assert {(await client.query_realtime(account, "calls")).total for account in ACCOUNTS} == {2}


async def test_two_backups_of_many_partitions_at_a_time(tmp_path: Path) -> None:
    """One store leads all of them, and pins each twice."""
    settings = settings_of(tmp_path / "first", partition_count=64)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        both = asyncio.Barrier(2)

        async def meet() -> None:
            await both.wait()

        found = await asyncio.gather(
            *(take(node, tmp_path / "target", before="log", change=meet, now_ns=NOW + n) for n in range(2))
        )
    assert sorted(summary.number for summary in found) == [1, 2]


def as_before(node: dev.Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Have a store answer backups as earlier releases do, which know no tokens, and pin 16 partitions at a
    time.
    """
    kept = node._store.backups
    begin, read = kept.begin, kept.read

    async def old_begin(call: StoreBackup) -> BackupPlan:
        return await begin(StoreBackup(call.partition, call.digest, data_format=call.data_format))

    async def old_read(call: StoreBackupRead) -> BackupPiece:
        return await read(msgspec.structs.replace(call, has_log=False))

    monkeypatch.setattr(backups, "PIN_LIMITS", PinLimits(16, backups.PIN_LIMITS.idle_ns))
    monkeypatch.setattr(kept, "begin", old_begin)
    monkeypatch.setattr(kept, "read", old_read)


@pytest.mark.parametrize("partition_count", [4, 17])
async def test_a_store_of_an_earlier_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, partition_count: int
) -> None:
    """During an upgrade such a store is backed up, or refused with a sentence that says what to do."""
    target = tmp_path / "target"
    settings = settings_of(tmp_path / "first", partition_count=partition_count)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        as_before(node, monkeypatch)
        await client.metrics.create(MetricSchema(code="calls"))
        await client.ingest([Event(account, "calls") for account in ACCOUNTS])
        await node._store.checkpointer.take()
        if partition_count > 16:
            with pytest.raises(ServerError, match=r"can't pin all 17 partitions .* finish the upgrade"):
                await take(node, target)
            return
        await take(node, target)
    settings = restored(target, tmp_path / "second")
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        assert {(await client.query_realtime(account, "calls")).total for account in ACCOUNTS} == {1}


class Silent:
    """A store that answers nothing, or that has ended a pin set."""

    def __init__(self) -> None:
        self.calls: list[StoreBackupRead] = []
        self.error: UnavailableError | None = None

    async def call(self, question: StoreBackupRead, *_: object, **__: object) -> BackupPiece:
        self.calls.append(question)
        if self.error is not None:
            raise self.error
        return BackupPiece(b"x")


async def test_a_lost_pin_set_ends_the_cut_before_its_turn_comes() -> None:
    """A store that was restarted says so at once.

    One that is silent has ended the pin set after four questions.
    """
    store = Silent()
    plan = BackupPlan(token="t", log_start=3, log_end=9, checkpoint=b"", archive=b"", files=[])

    def pinned() -> tuple[cuts.PinSet, cuts.Cut]:
        pin_set = cuts.PinSet(0, store, plan, is_listed=False, timeout_s=1)  # type: ignore[arg-type]
        return pin_set, cuts.Cut([], 1, [pin_set])

    pin_set, cut = pinned()
    await pin_set.release_log()
    assert [(call.position, call.length, call.has_log) for call in store.calls] == [(3, 1, True)]
    store.error = UnavailableError("timed out")
    for _ in range(3):
        assert not await pin_set.keep_alive()
        cut.check()
    store.error = None
    assert await pin_set.keep_alive()
    store.error = UnavailableError("timed out")
    for _ in range(4):
        cut.check()
        await pin_set.keep_alive()
    with pytest.raises(UnavailableError, match="timed out"):
        cut.check()
    pin_set, cut = pinned()
    store.error = UnavailableError("not kept any more", retriable=False)
    await pin_set.keep_alive()
    with pytest.raises(UnavailableError, match="not kept"):
        cut.check()


def key(name: str, *, created: int = 1, changed: int = 1) -> KeyValue:
    return KeyValue(name.encode(), b"", created, changed, 1)


@pytest.mark.parametrize(
    ("after", "found"),
    [
        (
            [
                key("loads/cost/aws"),
                key("leaders/0", changed=2),
                key("webhooks/1", changed=2),
                key("nodes/a"),
            ],
            "",
        ),
        ([key("loads/cost/aws", changed=2), key("leaders/0"), key("webhooks/1")], "loads/cost/aws"),
        ([key("leaders/0"), key("webhooks/1")], "loads/cost/aws"),
        ([key("loads/cost/aws"), key("leaders/0", created=2, changed=2), key("webhooks/1")], "leaders/0"),
        ([key("loads/cost/aws"), key("leaders/0"), key("features/a"), key("webhooks/1")], "features/a"),
        ([key("loads/cost/aws"), key("leaders/0"), key("webhooks/1"), key("zone_data")], "zone_data"),
    ],
)
def test_which_changes_matter(after: list[KeyValue], found: str) -> None:
    """Those of what counts, and of who leads. A leader may renew its key; webhooks go on all the time."""
    before = [key("loads/cost/aws"), key("leaders/0"), key("webhooks/1")]
    assert cuts.first_change(before, after) == found
