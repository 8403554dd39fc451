"""The contract of the coordinator's port for every implementation, and tests of each implementation."""

import asyncio
import errno
import os
import random
import time
from contextlib import asynccontextmanager

import google_crc32c
import msgspec
import pytest

from tallymark_protocol import limits
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    RemoteProtocolError,
    ServerError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import CoordinatorCall, Welcome
from tallymark_runtime.coordinator import (
    CompactedError,
    Compare,
    CoordinatorService,
    Delete,
    EventKind,
    FileCoordinator,
    Get,
    KeyValue,
    MemoryCoordinator,
    Put,
    RemoteCoordinator,
    Snapshot,
    Target,
    absent,
    follow,
    local,
    state_file,
    unchanged,
)
from tallymark_runtime.coordinator.etcd import EtcdCoordinator
from tallymark_runtime.coordinator.local import DamagedStateError
from tallymark_runtime.coordinator.state import CoordinatorState, Leases
from tallymark_runtime.server.frame_server import FrameServer, HandlerBase
from tallymark_runtime.system.clock import ManualClock


class Host(HandlerBase):
    """A node that serves a coordinator."""

    def __init__(self, coordinator):
        self.service = CoordinatorService(coordinator)

    async def on_call(self, connection, call):
        assert isinstance(call, CoordinatorCall)
        return await self.service.on_call(call)


class Subject:
    """A coordinator whose clock the test can move."""

    def __init__(self, coordinator, core, clock):
        self.coordinator = coordinator
        self.core = core
        self.clock = clock

    async def pass_time(self, seconds):
        """Move the clock, and end expired leases."""
        self.clock.advance(int(seconds * 1e9))
        await self.core.expire()


@asynccontextmanager
async def make(kind, folder, etcd=None):
    if kind == "etcd":
        coordinator = EtcdCoordinator(
            etcd.addresses, rng=random.Random(1), prefix=f"{folder}/".encode(), timeout_s=20.0
        )
        try:
            yield Subject(coordinator, None, None)
        finally:
            await coordinator.close()
        return
    clock = ManualClock()
    core = MemoryCoordinator(clock) if kind in ("memory", "remote") else FileCoordinator(folder, clock)
    if kind != "remote":
        try:
            yield Subject(core, core, clock)
        finally:
            await core.close()
        return
    server = FrameServer(Host(core), lambda: Welcome(1, "host", "dev", 0))
    remote = RemoteCoordinator(await server.start(), rng=random.Random(1))
    try:
        yield Subject(remote, core, clock)
    finally:
        await remote.close()
        await core.close()
        await server.close()


@pytest.fixture(params=["memory", "file", "remote", "etcd"])
async def coordinator(request, tmp_path):
    etcd = request.getfixturevalue("shared_etcd") if request.param == "etcd" else None
    async with make(request.param, tmp_path / "coordinator", etcd) as made:
        yield made.coordinator


@pytest.fixture(params=["memory", "file", "remote"])
async def subject(request, tmp_path):
    """Return a coordinator with a movable clock and a short history. etcd has its own tests of these
    cases.
    """
    async with make(request.param, tmp_path / "coordinator") as made:
        yield made


async def next_of(iterator):
    """Return the next item, within a time limit that only a defect reaches."""
    async with asyncio.timeout(10):
        return await anext(iterator)


# ---------------------------------------------------------------- contract


async def test_the_coordinators_size_is_reported_with_its_quota(coordinator):
    """The size grows with writes. Each may also fill space that earlier tests have left in etcd's file."""
    before = await coordinator.size()
    async with asyncio.timeout(10):
        while (await coordinator.size()).used_bytes < before.used_bytes + 100_000:
            await coordinator.put(b"large/%d" % time.monotonic_ns(), bytes(100_000))
            await asyncio.sleep(0.1)  # etcd tells nobody when it has counted
    after = await coordinator.size()
    assert after.used_bytes < after.quota_bytes
    assert after.quota_bytes >= 16 * 1024 * 1024
    assert not after.is_refusing


async def test_a_key_has_its_revisions_and_version(coordinator):
    """They say when it was created and last changed, and how often."""
    assert await coordinator.get(b"a") is None
    first = await coordinator.put(b"a", b"1")
    second = await coordinator.put(b"a", b"2")
    item = await coordinator.get(b"a")
    assert second == first + 1
    assert (item.value, item.create_revision, item.mod_revision, item.version) == (b"2", first, second, 2)


async def test_revisions_begin_as_in_etcd(subject):
    """An empty coordinator is at revision 1, and the first change is revision 2."""
    coordinator = subject.coordinator
    assert (await coordinator.range(b"")).revision == 1
    assert await coordinator.put(b"a", b"") == 2


async def test_a_key_that_is_created_again_has_a_new_create_revision(coordinator):
    """Epochs and uids rely on it."""
    await coordinator.put(b"a", b"1")
    before = await coordinator.get(b"a")
    assert await coordinator.delete(b"a") is True
    assert await coordinator.get(b"a") is None
    await coordinator.put(b"a", b"1")
    after = await coordinator.get(b"a")
    assert after.create_revision > before.create_revision
    assert after.version == 1


async def test_deleting_a_missing_key_is_no_change(coordinator):
    """The revision stays."""
    revision = await coordinator.put(b"a", b"")
    assert await coordinator.delete(b"b") is False
    assert (await coordinator.range(b"")).revision == revision


async def test_a_range_has_the_keys_of_its_prefix_in_order(coordinator):
    """A prefix may end with the highest byte."""
    for key in (b"b/2", b"b/1", b"b", b"b\xff", b"b\xff\xff", b"c", b"a"):
        await coordinator.put(key, b"v" + key)
    items = (await coordinator.range(b"b")).items
    assert [item.key for item in items] == [b"b", b"b/1", b"b/2", b"b\xff", b"b\xff\xff"]
    assert [item.key for item in (await coordinator.range(b"b\xff")).items] == [b"b\xff", b"b\xff\xff"]
    assert len((await coordinator.range(b"")).items) == 7
    assert (await coordinator.range(b"zz")).items == []


async def test_a_transaction_executes_one_branch(coordinator):
    """It is the first branch if all comparisons are true, and otherwise the second."""
    result = await coordinator.txn([absent(b"k")], [Put(b"k", b"1"), Put(b"l", b"2")], [Get(b"k")])
    assert result.succeeded
    again = await coordinator.txn([absent(b"k")], [Put(b"k", b"x")], [Get(b"k"), Get(b"", is_prefix=True)])
    assert not again.succeeded
    assert again.revision == result.revision
    assert again.results[0][0].value == b"1"
    assert [item.key for item in again.results[1]] == [b"k", b"l"]
    one = await coordinator.get(b"k")
    two = await coordinator.get(b"l")
    assert one.mod_revision == two.mod_revision == result.revision


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        (Compare(b"k", Target.VERSION, "=", 2), True),
        (Compare(b"k", Target.VERSION, "!=", 2), False),
        (Compare(b"k", Target.VERSION, "<", 2), False),
        (Compare(b"k", Target.VERSION, ">", 1), True),
        (Compare(b"k", Target.CREATE_REVISION, "=", 2), True),
        (Compare(b"k", Target.MOD_REVISION, "=", 3), True),
        (Compare(b"k", Target.MOD_REVISION, ">", 3), False),
        (Compare(b"k", Target.VALUE, "=", b"two"), True),
        (Compare(b"k", Target.VALUE, "<", b"two!"), True),
        (Compare(b"k", Target.VALUE, "!=", b"two"), False),
        (Compare(b"absent", Target.VERSION, "=", 0), True),
        (Compare(b"absent", Target.VERSION, "<", 1), True),
        (Compare(b"absent", Target.CREATE_REVISION, ">", 0), False),
        (Compare(b"absent", Target.VALUE, "=", b""), False),
        (Compare(b"absent", Target.VALUE, "!=", b"x"), False),
        (Compare(b"absent", Target.VALUE, "<", b"x"), False),
    ],
)
async def test_a_transaction_compares_as_in_etcd(coordinator, compare, holds):
    """The test has each target with each relation."""
    created = await coordinator.put(b"k", b"one")
    if compare.key == b"k" and compare.target in (
        Target.CREATE_REVISION,
        Target.MOD_REVISION,
    ):  # the cases are written for revisions that begin at 2
        compare = msgspec.structs.replace(compare, operand=compare.operand + created - 2)
    await coordinator.put(b"k", b"two")
    assert (await coordinator.txn([compare], [])).succeeded is holds


async def test_one_of_many_conditional_writes_succeeds(coordinator):
    """All of them have read the same version of the key."""
    await coordinator.put(b"k", b"0")
    item = await coordinator.get(b"k")
    results = await asyncio.gather(
        *(coordinator.txn([unchanged(item)], [Put(b"k", b"%d" % i)], [Get(b"k")]) for i in range(20))
    )
    winners = [i for i, result in enumerate(results) if result.succeeded]
    assert len(winners) == 1
    assert (await coordinator.get(b"k")).value == b"%d" % winners[0]


async def test_a_transaction_deletes_all_keys_of_a_prefix(coordinator):
    """The deletion is one revision and returns the deleted keys."""
    await coordinator.put(b"p/1", b"a")
    await coordinator.put(b"p/2", b"b")
    await coordinator.put(b"q", b"c")
    result = await coordinator.txn([], [Delete(b"p/", is_prefix=True)])
    assert [item.value for item in result.results[0]] == [b"a", b"b"]
    assert [item.key for item in (await coordinator.range(b"")).items] == [b"q"]


@pytest.mark.parametrize(
    ("success", "message"),
    [
        ([Put(b"k", b"1"), Put(b"k", b"2")], "more than once"),
        ([Put(b"k", b"1"), Delete(b"k")], "more than once"),
        ([Delete(b"", is_prefix=True), Put(b"k", b"1")], "more than once"),
        ([Put(b"", b"1")], "a key has 1 to"),
        ([Put(b"x" * (limits.COORDINATOR_KEY_BYTES_MAX + 1), b"1")], "a key has 1 to"),
        ([Put(b"k", bytes(limits.COORDINATOR_VALUE_BYTES_MAX + 1))], "at most"),
        ([Put(b"%d" % i, b"") for i in range(limits.COORDINATOR_OPERATIONS_MAX + 1)], "at most"),
    ],
)
async def test_a_transaction_beyond_the_limits_changes_nothing(coordinator, success, message):
    """The whole transaction is refused."""
    with pytest.raises(InvalidRequestError, match=message):
        await coordinator.txn([], success)
    assert await coordinator.range(b"") == await coordinator.range(b"nothing")


async def test_a_malformed_comparison_is_refused(coordinator):
    """The value has the wrong type, or the relation is unknown."""
    with pytest.raises(InvalidRequestError, match="compared with bytes"):
        await coordinator.txn([Compare(b"k", Target.VALUE, "=", 1)], [])
    with pytest.raises(InvalidRequestError, match="relation"):
        await coordinator.txn([Compare(b"k", Target.VERSION, "~", 1)], [])


async def test_a_watch_gives_all_changes_from_a_revision_on(coordinator):
    """Past changes come first. Each change comes once and in order."""
    await coordinator.put(b"w/a", b"1")
    start = (await coordinator.range(b"w/")).revision + 1
    await coordinator.put(b"w/b", b"2")
    await coordinator.put(b"x", b"elsewhere")
    watch = coordinator.watch(b"w/", start)
    events = await next_of(watch)
    assert [(e.kind, e.item.key, e.item.value) for e in events] == [(EventKind.PUT, b"w/b", b"2")]
    revision = (await coordinator.txn([], [Delete(b"w/a"), Put(b"w/c", b"3")])).revision
    events = await next_of(watch)
    assert [(e.kind, e.item.key, e.item.mod_revision) for e in events] == [
        (EventKind.DELETE, b"w/a", revision),
        (EventKind.PUT, b"w/c", revision),
    ]
    await watch.aclose()


async def test_a_watch_reports_a_change_at_once(coordinator):
    """The reader is waiting for it."""
    revision = (await coordinator.range(b"")).revision
    watch = coordinator.watch(b"k", revision + 1)
    waiting = asyncio.create_task(next_of(watch))
    await coordinator.put(b"k", b"1")
    assert (await waiting)[0].item.value == b"1"
    await watch.aclose()


async def test_a_watch_from_a_compacted_revision_is_an_error(subject, monkeypatch):
    """The watch never leaves out a change silently."""
    coordinator = subject.coordinator
    monkeypatch.setattr(limits, "COORDINATOR_HISTORY_EVENTS_MAX", 4)
    for i in range(10):
        await coordinator.put(b"k%d" % i, b"")
    watch = coordinator.watch(b"k", 2)
    with pytest.raises(CompactedError) as caught:
        await next_of(watch)
    assert caught.value.details["compact_revision"] == 7
    watch = coordinator.watch(b"k", 8)
    assert [e.item.key for e in await next_of(watch)] == [b"k6", b"k7", b"k8", b"k9"]
    await watch.aclose()


async def test_a_follower_behind_the_compaction_lists_the_keys_again(subject, monkeypatch):
    """It goes on from the new list."""
    coordinator = subject.coordinator
    monkeypatch.setattr(limits, "COORDINATOR_HISTORY_EVENTS_MAX", 4)
    await coordinator.put(b"f/0", b"")
    following = follow(coordinator, b"f/")
    first = await next_of(following)
    assert isinstance(first, Snapshot)
    assert [item.key for item in first.items] == [b"f/0"]
    for i in range(1, 10):
        await coordinator.put(b"f/%d" % i, b"")
    second = await next_of(following)
    assert isinstance(second, Snapshot)
    assert len(second.items) == 10
    await coordinator.put(b"f/x", b"")
    assert [e.item.key for e in await next_of(following)] == [b"f/x"]
    await following.aclose()


async def test_the_keys_of_a_lease_end_with_it(subject):
    """They stay while the lease is renewed, and are deleted in one revision."""
    coordinator = subject.coordinator
    lease = await coordinator.lease_grant(3)
    await coordinator.put(b"n/1", b"here", lease=lease)
    await coordinator.put(b"n/2", b"here", lease=lease)
    await coordinator.put(b"n/3", b"stays")
    await subject.pass_time(2.9)
    assert await coordinator.lease_keepalive(lease) == 3
    await subject.pass_time(2.9)
    assert await coordinator.get(b"n/1") is not None
    start = (await coordinator.range(b"n/")).revision + 1
    watch = coordinator.watch(b"n/", start)
    await subject.pass_time(0.2)
    events = await next_of(watch)
    await watch.aclose()
    assert [(e.kind, e.item.key, e.item.mod_revision) for e in events] == [
        (EventKind.DELETE, b"n/1", start),
        (EventKind.DELETE, b"n/2", start),
    ]
    assert [item.key for item in (await coordinator.range(b"n/")).items] == [b"n/3"]
    with pytest.raises(NotFoundError):
        await coordinator.lease_keepalive(lease)
    with pytest.raises(NotFoundError):
        await coordinator.put(b"n/1", b"late", lease=lease)


async def test_an_expired_lease_cannot_be_renewed(subject):
    """That is so even before its keys are deleted."""
    lease = await subject.coordinator.lease_grant(1)
    subject.clock.advance(1_000_000_000)
    with pytest.raises(NotFoundError):
        await subject.coordinator.lease_keepalive(lease)


async def test_revoking_a_lease_deletes_its_keys(coordinator):
    """They are deleted at once. A second revocation changes nothing."""
    lease = await coordinator.lease_grant(30)
    await coordinator.put(b"n", b"", lease=lease)
    await coordinator.lease_revoke(lease)
    assert await coordinator.get(b"n") is None
    with pytest.raises(NotFoundError):
        await coordinator.lease_revoke(lease)


async def test_the_last_put_decides_on_a_keys_lease(coordinator):
    """A put without a lease makes the key permanent."""
    lease = await coordinator.lease_grant(30)
    await coordinator.put(b"n", b"1", lease=lease)
    await coordinator.put(b"n", b"2")
    await coordinator.lease_revoke(lease)
    assert (await coordinator.get(b"n")).value == b"2"


async def test_a_lease_with_a_bad_time_is_refused(coordinator):
    """A put under an unknown lease is refused as well."""
    for ttl_s in (0, -1, limits.COORDINATOR_LEASE_SECONDS_MAX + 1):
        with pytest.raises(InvalidRequestError):
            await coordinator.lease_grant(ttl_s)
    with pytest.raises(NotFoundError):
        await coordinator.put(b"k", b"", lease=12345)
    assert await coordinator.get(b"k") is None


async def test_a_closed_coordinator_refuses_all_operations(coordinator):
    """Its watches end with an error."""
    watch = coordinator.watch(b"k", 2)
    waiting = asyncio.create_task(next_of(watch))
    await coordinator.range(b"")
    await coordinator.close()
    with pytest.raises(UnavailableError):
        await waiting
    with pytest.raises(UnavailableError):
        await coordinator.put(b"k", b"")


# ---------------------------------------------------------------- the core


def test_random_transactions_agree_with_a_plain_model():
    """The test compares contents, revisions, versions and the whole history with a dictionary."""
    rng = random.Random(7)
    state = CoordinatorState()
    model = {}
    history = []
    revision = 1
    for _ in range(2_000):
        keys = rng.sample([b"a", b"ab", b"b", b"b\xff", b"c"], k=rng.randint(1, 3))
        operations = [Put(key, rng.randbytes(2)) if rng.random() < 0.6 else Delete(key) for key in keys]
        changes = []
        for operation in operations:
            key = operation.key
            if isinstance(operation, Put):
                created, version = model[key][1:] if key in model else (revision + 1, 0)
                model[key] = (operation.value, created, version + 1)
                changes.append((EventKind.PUT, key, operation.value))
            elif model.pop(key, None) is not None:
                changes.append((EventKind.DELETE, key, b""))
        revision += bool(changes)
        history += [(*change, revision) for change in changes]
        state = state.clone()
        assert state.txn([], operations, [], leases=None).revision == revision
        found = {i.key: (i.value, i.create_revision, i.version) for i in state.range(b"").items}
        assert found == model
    since = revision - 100
    assert [(e.kind, e.item.key, e.item.value, e.item.mod_revision) for e in state.events(b"", since)] == [
        change for change in history if change[3] >= since
    ]
    assert [e.item.key for e in state.events(b"b", since)] == [
        key for _, key, _, at in history if at >= since and key.startswith(b"b")
    ]


def test_changes_of_a_clone_leave_the_original_as_it_is():
    """So readers don't see a change while it is being written."""
    state = CoordinatorState()
    state.txn([], [Put(b"a", b"1")], [], leases=None)
    other = state.clone()
    other.txn([], [Put(b"a", b"2"), Put(b"b", b"3")], [], leases=None)
    assert [item.value for item in state.range(b"").items] == [b"1"]
    assert state.revision == 2
    assert len(state.events(b"", 2)) == 1


def test_the_history_is_dropped_by_whole_revisions(monkeypatch):
    """A watch never gets a part of a revision."""
    monkeypatch.setattr(limits, "COORDINATOR_HISTORY_EVENTS_MAX", 5)
    state = CoordinatorState()
    state.txn([], [Put(b"%d" % i, b"") for i in range(4)], [], leases=None)
    state.txn([], [Put(b"%d" % i, b"") for i in range(3)], [], leases=None)
    assert state.compacted == 2
    assert len(state.events(b"", 3)) == 3
    state.txn([], [Put(b"%d" % i, b"") for i in range(9)], [], leases=None)
    assert state.compacted == 4, "one revision larger than the whole history is not kept at all"
    with pytest.raises(CompactedError):
        state.events(b"", 4)


def test_the_coordinators_state_is_bounded(monkeypatch):
    """A put beyond the bound is refused. A deletion makes space for it."""
    monkeypatch.setattr(limits, "COORDINATOR_STATE_BYTES_MAX", 1_000)
    state = CoordinatorState()
    state.txn([], [Put(b"a", bytes(500))], [], leases=None)
    with pytest.raises(TallymarkError, match="would exceed") as caught:
        state.txn([], [Put(b"b", bytes(500))], [], leases=None)
    assert caught.value.code == ErrorCode.TOO_LARGE
    assert state.revision == 2
    state.txn([], [Put(b"a", b"")], [], leases=None)
    state.txn([], [Put(b"b", bytes(500))], [], leases=None)
    state.txn([], [Delete(b"b")], [], leases=None)
    state.txn([], [Put(b"c", bytes(700))], [], leases=None)


def test_lease_ids_differ_from_one_start_to_the_next():
    """So an old process can't renew the lease of another one."""
    assert Leases(1).grant(1, 0) != Leases(2).grant(1, 0)


# ---------------------------------------------------------------- the file


async def test_the_coordinators_file_survives_a_restart(tmp_path):
    """Keys, revisions and versions stay. Keys with a lease are deleted, in a revision of their own."""
    first = FileCoordinator(tmp_path, ManualClock())
    lease = await first.lease_grant(1_000)
    await first.put(b"a", b"1")
    await first.put(b"a", b"2")
    before = await first.get(b"a")
    revision = await first.put(b"n/1", b"", lease=lease)
    await first.close()

    second = FileCoordinator(tmp_path, ManualClock())
    assert await second.get(b"a") == before
    assert await second.get(b"n/1") is None
    assert (await second.range(b"")).revision == revision + 1
    with pytest.raises(NotFoundError):
        await second.lease_keepalive(lease)
    assert await second.lease_grant(1_000) != lease
    with pytest.raises(CompactedError):
        await next_of(second.watch(b"", revision))
    assert await second.put(b"b", b"") == revision + 2
    await second.close()


async def test_a_written_state_that_nobody_may_see_is_not_replaced(tmp_path):
    """A backup may have that state, so the next start must find it too."""

    async def refuse(_):
        raise UnavailableError("the bucket doesn't answer")

    first = FileCoordinator(tmp_path, ManualClock())
    first.before_visible = refuse
    for key in (b"copied", b"later"):
        with pytest.raises(UnavailableError, match="the bucket doesn't answer"):
            await first.put(key, b"")
    assert (await first.range(b"")).items == []
    await first.close()

    second = FileCoordinator(tmp_path, ManualClock())
    assert [item.key for item in (await second.range(b"")).items] == [b"copied"]
    await second.close()


async def test_revisions_never_repeat_over_restarts(tmp_path):
    """Epochs are create revisions, and must not repeat either."""
    seen = []
    for _ in range(5):
        coordinator = FileCoordinator(tmp_path, ManualClock())
        lease = await coordinator.lease_grant(10)
        await coordinator.put(b"leader", b"", lease=lease)
        seen.append((await coordinator.get(b"leader")).create_revision)
        await coordinator.close()
    assert seen == sorted(set(seen))


async def test_any_damage_to_the_coordinators_file_is_found(tmp_path):
    """A bit is flipped, or bytes are missing or added. The error names the file."""
    coordinator = FileCoordinator(tmp_path, ManualClock())
    await coordinator.put(b"metrics/a", b"schema")
    await coordinator.close()
    path = tmp_path / "coordinator.state"
    whole = path.read_bytes()
    places = [*range(200), *range(200, len(whole), 1_000), len(whole) - 1]  # most of the file is padding
    damaged = [whole[:i] + bytes([whole[i] ^ 1]) + whole[i + 1 :] for i in places]
    damaged += [whole[:i] for i in places]
    damaged += [whole + b"\0", b"", bytes(len(whole))]
    for data in damaged:
        path.write_bytes(data)
        with pytest.raises(DamagedStateError, match=r"coordinator\.state"):
            FileCoordinator(tmp_path, ManualClock())
    path.write_bytes(whole)
    again = FileCoordinator(tmp_path, ManualClock())
    assert (await again.get(b"metrics/a")).value == b"schema"
    await again.close()


async def test_a_missing_coordinators_file_is_an_error(tmp_path):
    """The folder shows that there was one."""
    await FileCoordinator(tmp_path, ManualClock()).close()
    (tmp_path / "coordinator.state").unlink()
    with pytest.raises(DamagedStateError, match="missing"):
        FileCoordinator(tmp_path, ManualClock())


async def test_no_other_user_can_read_the_state(tmp_path):
    """It has the secrets of webhooks and senders."""
    coordinator = FileCoordinator(tmp_path, ManualClock())
    await coordinator.put(b"a", b"1")
    await coordinator.close()
    assert (tmp_path / "coordinator.state").stat().st_mode & 0o077 == 0


async def test_a_crash_during_a_write_leaves_the_old_state(tmp_path):
    """Half of a new file lies beside the old one."""
    coordinator = FileCoordinator(tmp_path, ManualClock())
    await coordinator.put(b"a", b"1")
    await coordinator.close()
    (tmp_path / "coordinator.state.new").write_bytes(b"TMCOORD1 half a st")
    (tmp_path / "coordinator.created").unlink()  # as after a crash during the very first start
    again = FileCoordinator(tmp_path, ManualClock())
    assert (await again.get(b"a")).value == b"1"
    await again.close()
    assert (tmp_path / "coordinator.created").exists()


class FullDisk:
    """A disk that other programs have filled: files can be written over, and don't grow."""

    def __init__(self, monkeypatch):
        write = state_file._write_file

        def write_over(path, data):
            if len(data) > (path.stat().st_size if path.exists() else 0):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            write(path, data)

        monkeypatch.setattr(state_file, "_write_file", write_over)


async def test_a_full_disk_has_space_for_every_start(tmp_path, monkeypatch):
    """Whatever callers have stored by then: the last space is kept for keys under leases."""
    nodes = [b"nodes/%d" % number for number in range(20)]

    async def start(address):
        coordinator = FileCoordinator(tmp_path, ManualClock())
        lease = await coordinator.lease_grant(10)
        for node in nodes:
            await coordinator.put(node, address, lease=lease)
        return coordinator

    coordinator = await start(bytes(100))
    await coordinator.put(b"lives", b"9")
    await coordinator.close()
    FullDisk(monkeypatch)
    coordinator = await start(bytes(110))
    stored, refusal = 0, None
    while refusal is None:
        try:
            await coordinator.put(b"metrics/%d" % stored, bytes(1_000))
            stored += 1
        except UnavailableError as error:
            refusal = error
    assert refusal.code == ErrorCode.DISK_FULL
    for number in range(10, 13):
        await coordinator.close()
        coordinator = await start(bytes(100 + number))
        await coordinator.put(b"lives", b"%d" % number)
        assert len((await coordinator.range(b"metrics/")).items) == stored
    await coordinator.close()


@pytest.mark.parametrize("done", range(4))
async def test_a_crash_between_two_names_leaves_one_state(tmp_path, done):
    """The new state, or the one before. The next one is never written over it."""
    coordinator = FileCoordinator(tmp_path, ManualClock())
    for value in (b"1", b"2"):
        await coordinator.put(b"a", value)
    await coordinator.close()
    state, new, old = (tmp_path / f"coordinator.state{end}" for end in ("", ".new", ".old"))
    # The steps of a change from "2" to "1", which the second file still has.
    if done > 0:
        os.link(state, old)
    if done > 1:
        new.rename(state)
    if done > 2:
        old.rename(new)
    again = FileCoordinator(tmp_path, ManualClock())
    assert (await again.get(b"a")).value == (b"1" if done > 1 else b"2")
    await again.put(b"b", b"")
    await again.close()
    assert not old.exists()
    assert not new.samefile(state)
    last = FileCoordinator(tmp_path, ManualClock())
    assert await last.get(b"b") is not None
    await last.close()


async def test_a_copy_by_a_link_stays_as_it_is(tmp_path):
    """So do backups that link unchanged files."""
    coordinator = FileCoordinator(tmp_path, ManualClock())
    copy = tmp_path / "copy"
    os.link(tmp_path / "coordinator.state", copy)
    before = copy.read_bytes()
    for value in range(4):
        await coordinator.put(b"a", b"%d" % value)
    await coordinator.close()
    assert copy.read_bytes() == before


async def test_the_file_of_early_releases_is_read_and_then_refused_by_them(tmp_path):
    """An upgrade, and no way back. Their file has neither a format nor padding."""

    class EarlyImage(msgspec.Struct, array_like=True):
        revision: int
        incarnation: int
        items: list[KeyValue]

    coordinator = FileCoordinator(tmp_path, ManualClock())
    await coordinator.put(b"a", b"1")
    await coordinator.close()
    path = tmp_path / "coordinator.state"
    image = msgspec.msgpack.decode(path.read_bytes()[19:], type=EarlyImage)
    assert [item.key for item in image.items] == [b"a"]
    body = msgspec.msgpack.encode(image)
    checked = len(body).to_bytes(4, "little") + body
    path.write_bytes(b"TMCOORD1" + google_crc32c.value(checked).to_bytes(4, "little") + checked)
    again = FileCoordinator(tmp_path, ManualClock())
    assert (await again.get(b"a")).value == b"1"
    await again.close()
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(path.read_bytes()[16:], type=EarlyImage)


async def test_a_folder_has_one_coordinator_at_a_time(tmp_path):
    """A second coordinator doesn't open."""
    first = FileCoordinator(tmp_path, ManualClock())
    with pytest.raises(UnavailableError, match="another process"):
        FileCoordinator(tmp_path, ManualClock())
    await first.close()
    await FileCoordinator(tmp_path, ManualClock()).close()


async def test_a_change_is_visible_once_it_is_on_disk(tmp_path, monkeypatch):
    """Readers see the old state until then. Changes that arrive meanwhile share the next write."""
    coordinator = FileCoordinator(tmp_path, ManualClock())
    loop = asyncio.get_running_loop()
    writing, go_on = asyncio.Event(), asyncio.Event()
    images = []

    async def persist(image):
        images.append(image)
        writing.set()
        await go_on.wait()

    monkeypatch.setattr(coordinator, "_persist", persist)
    tasks = [loop.create_task(coordinator.put(b"0", b""))]
    await writing.wait()
    tasks += [loop.create_task(coordinator.put(b"%d" % i, b"")) for i in range(1, 6)]
    watching = loop.create_task(anext(coordinator.watch(b"", 2)))
    assert (await coordinator.range(b"")).items == []
    assert not any(task.done() for task in [*tasks, watching])
    go_on.set()
    assert sorted(await asyncio.gather(*tasks)) == [2, 3, 4, 5, 6, 7]
    assert len(images) == 2
    assert [event.item.mod_revision for event in await watching][:1] == [2]
    await coordinator.close()


@pytest.mark.parametrize(
    ("refusal", "code"),
    [(errno.ENOSPC, ErrorCode.DISK_FULL), (errno.EMFILE, ErrorCode.PARTITION_UNAVAILABLE)],
)
async def test_a_change_that_cannot_be_written_is_refused(tmp_path, monkeypatch, refusal, code):
    """Nobody sees the refused change.

    The next change succeeds if there is space again, or files can be opened again.
    """
    coordinator = FileCoordinator(tmp_path, ManualClock())
    write = state_file._write_file

    def refuse(path, data):
        raise OSError(refusal, os.strerror(refusal))

    monkeypatch.setattr(state_file, "_write_file", refuse)
    with pytest.raises(UnavailableError) as caught:
        await coordinator.put(b"a", b"1")
    assert caught.value.code == code
    assert caught.value.retriable
    assert await coordinator.get(b"a") is None
    monkeypatch.setattr(state_file, "_write_file", write)
    assert await coordinator.put(b"a", b"1") == 2
    await coordinator.close()


async def test_a_full_disk_does_not_keep_a_server_from_stopping(tmp_path, monkeypatch):
    """The server gives its lease back and is refused at once.

    The lease's keys are deleted when there is space.
    """
    coordinator = FileCoordinator(tmp_path, ManualClock())
    lease = await coordinator.lease_grant(10)
    await coordinator.put(b"a", b"1", lease=lease)

    def full(path, data):
        raise OSError(28, "no space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(state_file, "_write_file", full)
        patch.setattr(local, "_RETRY_S", 0.01)
        async with asyncio.timeout(20):
            with pytest.raises(UnavailableError) as caught:
                await coordinator.lease_revoke(lease)
        assert caught.value.code == ErrorCode.DISK_FULL
        assert await coordinator.get(b"a") is not None
    async with asyncio.timeout(20):
        events = await next_of(coordinator.watch(b"a", coordinator.revision + 1))
    assert events[0].item.key == b"a"
    assert await coordinator.get(b"a") is None
    await coordinator.close()


async def test_a_failed_sync_ends_the_coordinator(tmp_path, monkeypatch):
    """The change may be on disk or not.

    The coordinator answers nothing more, and the next start reads the disk.
    """
    coordinator = FileCoordinator(tmp_path, ManualClock())

    def fail(descriptor):
        raise OSError(5, "input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(state_file, "_sync_folder", fail)
        with pytest.raises(ServerError, match="may or may not"):
            await coordinator.put(b"a", b"1")
    assert coordinator.failed.is_set()
    for operation in (coordinator.put(b"b", b""), coordinator.get(b"a"), coordinator.lease_grant(1)):
        with pytest.raises(ServerError):
            await operation
    await coordinator.close()
    again = FileCoordinator(tmp_path, ManualClock())
    assert (await again.get(b"a")).value == b"1"
    await again.close()
    assert not again.failed.is_set()


async def test_a_defect_ends_the_coordinator(tmp_path, monkeypatch):
    """Waiting callers and the server get the error."""
    coordinator = FileCoordinator(tmp_path, ManualClock())

    async def fail(image):
        raise ValueError("a defect")

    monkeypatch.setattr(coordinator, "_persist", fail)
    with pytest.raises(ServerError, match="a defect"):
        await coordinator.put(b"a", b"1")
    assert coordinator.failed.is_set()
    await coordinator.close()


async def test_a_cancelled_call_still_makes_its_change(tmp_path):
    """A change that has begun is completed."""
    coordinator = FileCoordinator(tmp_path, ManualClock())
    task = asyncio.create_task(coordinator.put(b"a", b"1"))
    watch = coordinator.watch(b"a", 2)
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (await next_of(watch))[0].item.value == b"1"
    await watch.aclose()
    await coordinator.close()


# ---------------------------------------------------------------- remote


async def test_a_remote_watch_survives_a_lost_connection(tmp_path):
    """The client asks again from the same revision."""
    core = MemoryCoordinator(ManualClock())
    server = FrameServer(Host(core), lambda: Welcome(1, "host", "dev", 0))
    remote = RemoteCoordinator(await server.start(), rng=random.Random(1))
    watch = remote.watch(b"k", 2)
    await core.put(b"k", b"1")
    assert (await next_of(watch))[0].item.value == b"1"
    waiting = asyncio.create_task(next_of(watch))
    while not any(connection.in_flight for connection in server.connections):  # noqa: ASYNC110
        await asyncio.sleep(0)
    for connection in server.connections:
        connection.abort_transport()
    await core.put(b"k", b"2")
    assert (await waiting)[0].item.value == b"2"
    await watch.aclose()
    await remote.close()
    await core.close()
    await server.close()


async def test_an_unreachable_coordinator_is_an_error_within_the_timeout():
    """The error names the address."""
    server = FrameServer(HandlerBase(), lambda: Welcome(1, "host", "dev", 0))
    address = await server.start()
    await server.close()
    remote = RemoteCoordinator(address, rng=random.Random(1), timeout_s=0.2)
    for operation in (remote.get(b"k"), remote.put(b"k", b""), anext(remote.watch(b"k", 1))):
        with pytest.raises(UnavailableError, match=address):
            await operation
    await remote.close()


@pytest.mark.ci
@pytest.mark.parametrize("operation", ["get", "range", "txn", "poll", "lease_grant", "lease_keepalive"])
async def test_the_coordinators_service_refuses_malformed_calls(operation):
    """Any bytes give an error of the protocol."""
    service = CoordinatorService(MemoryCoordinator(ManualClock()))
    rng = random.Random(3)
    for _ in range(200):
        body = rng.randbytes(rng.randint(0, 20))
        try:
            # Random bytes may be a valid poll, which waits as long as its random timeout says. That is rarely
            # long.
            async with asyncio.timeout(0.01):
                await service.on_call(CoordinatorCall(operation, body))
        except TallymarkError, TimeoutError:
            pass
    with pytest.raises(RemoteProtocolError):
        await service.on_call(CoordinatorCall(operation, b"\xc1"))
    with pytest.raises(InvalidRequestError, match="no operation"):
        await service.on_call(CoordinatorCall("format_disk", msgspec.msgpack.encode(None)))
