"""Expiry and verification over months of virtual time, with a stand-in for the store and the copier."""

import asyncio
import contextlib
import random
from collections import Counter

import google_crc32c
import msgspec
import pytest
from services.alerts.tests.alerts_virtual import LoopClock, run_virtual

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import copier, increments
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.increments import Base, Contents, Increment, Part, WriterState
from tallymark_node.backup.continuous.upkeep import Newest, Upkeep
from tallymark_node.backup.pruning import prune
from tallymark_node.backup.writer import BackupWriter
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.cluster.records import CLUSTER, Cluster
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_runtime.system.tasks import stop_tasks
from tallymark_store.replicas.log_feed import LogEnd

from .backup_stand_in import DAY_NS, StandIn, flip, read_back

DAY_S = 86_400


class Counted:
    """Counts the requests that S3 would get."""

    def __init__(self, bucket):
        self.requests = Counter()
        self._bucket = bucket

    def __getattr__(self, name):
        def request(*args):
            answer = getattr(self._bucket, name)(*args)
            self.requests[name] += 1 + (len(answer) // 1000 if name == "names" else 0)
            return answer

        return request


class Server(StandIn, LoopClock):
    """Writes claims, increments and full backups, and remembers every increment."""

    def __init__(self, keep_days=3):
        super().__init__(MemoryTarget())
        self.line = Counted(self.target)
        self.chain = Chain(self.line, self.offload)
        self.cluster = Cluster(1, cluster_id="ours")
        self.keep_days, self.data_format, self.skew_ns, self.delay_s = keep_days, DATA_FORMAT, 0, 0
        self.written, self.base = [], None
        self.start()

    async def offload(self, call, *args):
        if self.delay_s:
            await asyncio.sleep(self.delay_s)
        return call(*args)

    def now_ns(self):
        return super().now_ns() + self.skew_ns

    @contextlib.asynccontextmanager
    async def cut(self, count):
        async with super().cut(count) as cut:
            yield cut._replace(data_format=self.data_format)

    def _write(self, increment):
        self.written.append(increment)
        self.target.objects[increments.name_of(increment.number)] = increments.encode(increment)

    def start(self, *, is_scheduled=False):
        number = len(self.written) + 1
        before, contents = (self.written[-1].claim, self.written[-1].contents) if self.written else (0, None)
        self._write(
            Increment(
                number, f"w-{number}", WriterState.AHEAD, number, before, None if is_scheduled else contents
            )
        )
        self.upkeep = Upkeep(self.chain, self.keep_days, self, random.Random(number))

    def change(self):
        last = self.written[-1]
        contents = Contents(self.cluster, "node", b"", self.now_ns(), 1, (LogEnd(0, 0, 0),), self.base, 0)
        self.target.objects[increments.part_name(last.number + 1, last.writer, 0)] = b"part"
        part = Part(0, 0, 4, google_crc32c.value(b"part"))
        self._write(msgspec.structs.replace(last, number=last.number + 1, contents=contents, parts=(part,)))

    def newest(self):
        return self.base and Newest(self.written[-1], self.base.backup, self.base.taken_ns)

    async def take(self, *, is_base=True):
        coordinator = MemoryCoordinator(self)
        await coordinator.put(CLUSTER, msgspec.msgpack.encode(self.cluster))
        options = await self.upkeep.before_backup(self.newest(), is_base=is_base)
        writer = BackupWriter(self.line, coordinator, random.Random(1), server=options)
        writer._cutter = self
        backup = layout.load_manifest(self.line, (await writer.run(self.now_ns())).number)
        await coordinator.close()
        self.base = Base(backup.number, backup.taken_ns, backup.format_version, len(self.written))
        if is_base:
            self.change()
        self.upkeep.after_backup(backup)

    async def look(self):
        await self.upkeep.look(self.newest())
        return self.upkeep.problem

    async def live(self, days, *, is_base=True):
        for _ in range(days):
            await asyncio.sleep(DAY_S)
            await self.take(is_base=is_base)
            assert await self.look() == ""

    def has(self, increment):
        return increments.name_of(increment.number) in self.target.objects

    def holds(self, text):
        return any(text in data for data in self.target.objects.values())

    async def check_restorable(self, increment):
        read_back(self.target, increment.contents.base.backup)
        for number in range(increment.contents.base.after + 1, increment.number + 1):
            found = await self.chain.read(number)
            for part in found.parts:
                await self.chain.read_part(found, part)


def virtual(story):
    """Make a test of a story, which gets a server."""

    def test():
        run_virtual(story(Server()))

    return test


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_kept_moments_and_claims_stay_and_nothing_else(seed):
    async def story(server, rng):
        await server.take()
        for step in range(60):
            await asyncio.sleep(DAY_S / 4)
            if rng.random() < 0.3:
                lost = increments.part_name(len(server.written) + 1, server.written[-1].writer, 7)
                server.target.objects[lost] = b"orphan"
                server.start()
            for _ in range(rng.choice([0, 0, 1, 80])):
                server.change()
            if step % 4 == 0 or rng.random() < 0.2:
                server.have(f"month-{step}")
                await server.take()
            assert await server.look() == ""
            states, oldest_ns = server.written[1:], server.now_ns() - 3 * DAY_NS
            first = max(sum(one.contents.cut_ns <= oldest_ns for one in states) - 1, 0)
            assert all(map(server.has, states[first:]))
            await server.check_restorable(states[first])
            for number in {one.contents.base.backup for one in states[first:]}:
                read_back(server.target, number)
            for one in states[:first]:
                if one.contents.cut_ns < oldest_ns - 2 * DAY_NS:
                    assert server.has(one) == (one.claim == one.number)
        await server.live(6)
        assert not server.holds(b"orphan")
        assert not server.holds(b"month-52")

    run_virtual(story(Server(), random.Random(seed)))


@virtual
async def test_an_earlier_history_expires_but_no_other_cluster(server):
    for cluster, file in [
        (Cluster(1, cluster_id="theirs"), "month-theirs"),
        (Cluster(1, cluster_id="ours"), "month-erased"),
        (Cluster(1, cluster_id="restored", origin_id="ours"), "month-kept"),
    ]:
        server.target.objects[increments.replaced_name(server.written[-1].writer)] = b""
        server.start()
        server.cluster = cluster
        server.have(file)
        await server.take()
    await server.live(6)
    assert not server.holds(b"erased")
    assert "month-theirs" in read_back(server.target, 1)
    assert server.target.names("replaced") == []


@virtual
async def test_the_last_backup_of_the_earlier_format_stays_until_it_is_deleted(server):
    server.data_format = 13
    server.have("month-old")
    await server.live(2)
    server.data_format = DATA_FORMAT
    server.have()
    await server.live(8)
    assert layout.numbers(server.target) == [2, 7, 8, 9, 10]
    assert "month-old" in read_back(server.target, 2)
    server.target.delete(layout.manifest_name(2))
    await server.live(2)
    assert not server.holds(b"month-old")


@virtual
async def test_increments_expire_after_the_change_to_scheduled_backups(server):
    await server.live(2)
    server.start(is_scheduled=True)
    await server.live(2, is_base=False)
    await server.check_restorable(server.written[-2])
    await server.live(3, is_base=False)
    assert server.target.names("increments/000000/000") == ["001", "004"]
    assert layout.numbers(server.target) == [4, 5, 6, 7]


@virtual
async def test_a_clock_that_is_years_ahead_spares_the_newest_state(server):
    await server.live(2)
    server.change()
    for years in (1, 2, 3):
        server.skew_ns = years * 365 * DAY_NS
        assert await server.look() == ""
        await server.check_restorable(server.written[-1])
    server.have("month-erased")
    await server.live(5)
    server.skew_ns = 0
    server.have()
    await server.live(12)
    assert not server.holds(b"erased")


@virtual
async def test_a_clock_that_was_years_behind_costs_no_moment(server):
    await server.live(2)
    server.skew_ns = -3650 * DAY_NS
    for _ in range(9):
        await server.take()
    server.skew_ns = 0
    await server.live(1)
    for increment in server.written[1:]:
        await server.check_restorable(increment)


@virtual
async def test_a_replaced_server_deletes_nothing(server):
    await server.live(2)
    replaced, known = server.upkeep, server.newest()
    server.start()
    await asyncio.sleep(40 * DAY_S)
    before = set(server.target.objects)
    await replaced.look(known)
    assert "another server" in replaced.problem
    assert set(server.target.objects) == before


@virtual
async def test_the_command_s_keep_spares_the_bases(server):
    server.have("month-1")
    await server.live(2)
    server.have()
    for _ in range(3):
        await asyncio.sleep(2 * DAY_S)
        await server.take(is_base=False)
        await prune(
            server.target,
            server.base.backup,
            keep_ns=0,
            now_ns=server.now_ns(),
            rng=random.Random(1),
            offload=server.offload,
        )
    assert layout.numbers(server.target) == [1, 2, 5]
    await server.check_restorable(server.written[1])


@pytest.mark.ci
@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("end", ["01.json", "/002", "/003", "/003.w-1.0", "month-1"])
def test_damage_is_found_and_replaced_and_then_expires(end, is_lost):
    async def story(server):
        server.have("month-1")
        await server.take()
        server.change()
        (name,) = [name for name in server.target.objects if name.endswith(end)]
        (MemoryTarget.delete if is_lost else flip)(server.target, name)
        assert name in await server.look()
        await server.take()
        assert (await server.look(), server.upkeep.damage_count) == ("", 1)
        await server.check_restorable(server.written[-1])
        await server.live(4)
        assert list(map(server.has, server.written[:3])) == [True, False, False]

    run_virtual(story(Server()))


@pytest.mark.ci
@virtual
async def test_a_week_reads_every_object_despite_restarts(server):
    server.have(*(f"month-{number:03d}" for number in range(300)))
    await server.take()
    flip(server.target, max(map(server.object_of, server.files)))
    for _ in range(7):
        await asyncio.sleep(DAY_S)
        server.start()
        problem = await server.look()
    assert "is damaged" in problem


@virtual
async def test_a_full_backup_is_quick_and_asks_only_about_new_objects(server):
    server.delay_s = 0.05
    await server.take()
    assert server.monotonic_ns() < 10**9
    server.have(*(f"month-{number}" for number in range(100)))
    await server.take()
    assert server.monotonic_ns() < 5 * 10**9
    server.line.requests.clear()
    await server.take()
    assert server.line.requests.total() <= 10


@pytest.mark.ci
@virtual
async def test_a_thousand_increments_take_a_few_requests(server):
    await server.take()
    for _ in range(5_000):
        server.change()
    await server.live(3)
    server.line.requests.clear()
    await server.live(1)
    assert len(server.target.objects) < 30
    assert server.line.requests["delete_all"] == 6
    assert server.line.requests.total() < 150


@pytest.mark.long
def test_the_requests_of_an_idle_month_with_a_restart_every_hour():
    async def story(server):
        server.have(*(f"month-{number}" for number in range(900)))
        await server.live(32)
        server.line.requests.clear()
        for _ in range(30):
            await server.take()
            for _ in range(24):
                server.start()
                server.change()
                looking = asyncio.create_task(server.upkeep.run(server.newest))
                await asyncio.sleep(3_600)
                await stop_tasks(looking)
                assert server.upkeep.problem == ""
        assert len(layout.numbers(server.target)) <= 33
        assert server.line.requests.total() + 30 * DAY_S / copier.IDLE_LOOK_S < 70_000

    run_virtual(story(Server(keep_days=30)))
