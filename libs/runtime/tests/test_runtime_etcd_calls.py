"""The calls to etcd: their number, the choice of members, and errors, with scripted members."""

import asyncio
import contextlib
import random

import pytest
from grpclib.const import Status
from grpclib.exceptions import GRPCError
from grpclib.server import Server

from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    RemoteProtocolError,
    ServerError,
    UnavailableError,
)
from tallymark_runtime.coordinator import (
    CompactedError,
    Delete,
    EventKind,
    Get,
    Put,
    RemoteCoordinator,
    Size,
    absent,
    open_remote,
)
from tallymark_runtime.coordinator.etcd import EtcdCoordinator
from tallymark_runtime.coordinator.etcd_translation import after_prefix, size_of
from tallymark_runtime.coordinator.etcd_versions import is_affected, warning_of
from tallymark_runtime.generated import etcdserverpb as etcd
from tallymark_runtime.generated import mvccpb

PATIENCE_S = 10.0  # only a defect takes this long
NO_LEADER = GRPCError(Status.UNAVAILABLE, "etcdserver: no leader")


def header(revision=5, term=2):
    return etcd.ResponseHeader(cluster_id=1, member_id=1, revision=revision, raft_term=term)


class Member(etcd.KvBase, etcd.LeaseBase, etcd.WatchBase, etcd.MaintenanceBase):
    """A scripted member that counts its calls.

    Each entry of `answers` is a response, an exception, or None for no answer at all; or a list of these,
    whose last item repeats.
    """

    def __init__(self):
        self.asked = {
            "range": 0,
            "pulse": 0,
            "txn": 0,
            "grant": 0,
            "revoke": 0,
            "keepalive": 0,
            "watch": 0,
            "status": 0,
        }
        self.answers = {
            "range": etcd.RangeResponse(header=header()),
            "pulse": etcd.RangeResponse(header=header()),
            "txn": etcd.TxnResponse(
                header=header(6), succeeded=True, responses=[etcd.ResponseOp(response_put=etcd.PutResponse())]
            ),
            "grant": etcd.LeaseGrantResponse(header=header(), id=7, ttl=2),
            "revoke": etcd.LeaseRevokeResponse(header=header()),
            "keepalive": etcd.LeaseKeepAliveResponse(header=header(), id=7, ttl=2),
        }
        self.watched = []  # the request of each watch
        self.told_progress = []  # whether each watch asked for progress notifications
        self.watches = []  # per watch: responses, events to wait for, or an exception; else it stays open

    async def _answer(self, what):
        self.asked[what] += 1
        answer = self.answers[what]
        if isinstance(answer, list):
            answer = answer.pop(0) if len(answer) > 1 else answer[0]
        if answer is None:
            await asyncio.Event().wait()
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def range(self, message):
        return await self._answer("pulse" if message.serializable else "range")

    async def txn(self, message):
        return await self._answer("txn")

    async def status(self, message):
        return await self._answer("status")

    async def lease_grant(self, message):
        return await self._answer("grant")

    async def lease_revoke(self, message):
        return await self._answer("revoke")

    async def lease_keep_alive(self, messages):
        async for _ in messages:
            yield await self._answer("keepalive")

    async def watch(self, messages):
        self.asked["watch"] += 1
        request = (await anext(messages)).create_request
        self.watched.append((request.key, request.range_end, request.start_revision, request.fragment))
        self.told_progress.append(request.progress_notify)
        for response in self.watches.pop(0):
            if isinstance(response, Exception):
                raise response
            if isinstance(response, asyncio.Event):
                await response.wait()
            else:
                yield response
        await asyncio.Event().wait()

    def __mapping__(self):
        return {
            **etcd.KvBase.__mapping__(self),
            **etcd.LeaseBase.__mapping__(self),
            **etcd.WatchBase.__mapping__(self),
            **etcd.MaintenanceBase.__mapping__(self),
        }


@contextlib.asynccontextmanager
async def playing(count=1, *, timeout_s=PATIENCE_S, first=0):
    """Start members, and a coordinator that begins with the first of them."""
    members = [Member() for _ in range(count)]
    servers = [Server([member]) for member in members]
    addresses = []
    for server in servers:
        await server.start("127.0.0.1", 0)
        addresses.append(f"127.0.0.1:{server._server.sockets[0].getsockname()[1]}")

    class First(random.Random):
        def randrange(self, *_):
            return first

    coordinator = EtcdCoordinator(addresses, rng=First(1), prefix=b"p/", timeout_s=timeout_s)
    try:
        yield coordinator, members
    finally:
        await coordinator.close()
        for server in servers:
            server.close()
            await server.wait_closed()


async def next_of(iterator):
    async with asyncio.timeout(PATIENCE_S):
        return await anext(iterator)


# ---------------------------------------------------------------- repetition, and the choice of members


@pytest.mark.ci
async def test_a_read_is_repeated_at_the_next_member():
    """The first member answers with a retriable error, and the second one doesn't answer."""
    async with playing(3) as (coordinator, members):
        members[0].answers["range"] = GRPCError(Status.UNAVAILABLE, "etcdserver: request timed out")
        members[1].answers["range"] = None
        assert await coordinator.get(b"k") is None
        assert [member.asked["range"] for member in members] == [1, 1, 1]
        assert await coordinator.get(b"k") is None
        assert [member.asked["range"] for member in members] == [1, 1, 2], (
            "it stays with the one that answers"
        )


@pytest.mark.ci
async def test_slow_members_get_more_time():
    """If no member answers in time, the next round takes twice as long."""
    async with playing(2) as (coordinator, members):

        async def answer_late(message):
            await asyncio.sleep(0.6)
            return etcd.RangeResponse(header=header(9))

        members[0].range = members[1].range = answer_late
        answer = await coordinator._endpoints.repeat(
            lambda channel: etcd.KvStub(channel).range(etcd.RangeRequest(key=b"k")), attempt_s=0.2
        )
        assert answer.header.revision == 9


async def test_a_transaction_of_reads_is_repeated():
    """It changes nothing, however often it runs."""
    async with playing(2) as (coordinator, members):
        members[0].answers["txn"] = GRPCError(Status.UNAVAILABLE, "")
        members[1].answers["txn"] = etcd.TxnResponse(header=header(9), succeeded=False)
        assert (await coordinator.txn([absent(b"k")], [Get(b"k")])).revision == 9
        assert [member.asked["txn"] for member in members] == [1, 1]


@pytest.mark.parametrize(
    "answer",
    [
        GRPCError(Status.UNAVAILABLE, "etcdserver: request timed out"),
        GRPCError(Status.UNAVAILABLE, "etcdserver: leader changed"),
        GRPCError(Status.UNKNOWN, "raft proposal dropped"),
        GRPCError(Status.DEADLINE_EXCEEDED, ""),
        GRPCError(Status.CANCELLED, ""),
        None,
    ],
)
async def test_a_change_without_a_clear_answer_is_not_repeated(answer):
    """The change may have taken effect."""
    async with playing(2, timeout_s=0.5) as (coordinator, members):
        members[0].answers["txn"] = answer
        with pytest.raises(UnavailableError) as caught:
            await coordinator.put(b"k", b"")
        assert caught.value.retriable
        assert [member.asked["txn"] for member in members] == [1, 0]
        members[0].answers["revoke"] = answer
        await coordinator.lease_revoke(7)
        assert [member.asked["revoke"] for member in members] == [0, 1], "the next call goes elsewhere"


async def test_a_change_that_was_refused_for_certain_is_repeated():
    """A member without a leader refuses a change before it does anything."""
    async with playing(2) as (coordinator, members):
        members[0].answers["txn"] = NO_LEADER
        assert await coordinator.put(b"k", b"") == 6
        assert [member.asked["txn"] for member in members] == [1, 1]


@pytest.mark.ci
async def test_a_silent_member_gets_no_changes():
    """The client first asks a member for a read that needs a quorum, once a second."""
    async with playing(2) as (coordinator, members):
        members[0].answers["range"] = None
        for _ in range(5):
            await coordinator.put(b"k", b"")
        assert [member.asked["txn"] for member in members] == [0, 5]
        assert members[1].asked["range"] < 5


async def test_a_change_without_any_leader_fails_in_time():
    """The client doesn't ask the members for ever."""
    async with playing(2, timeout_s=0.3) as (coordinator, members):
        for member in members:
            member.answers["txn"] = NO_LEADER
        with pytest.raises(UnavailableError):
            await coordinator.put(b"k", b"")


async def test_a_cancelled_caller_cancels_its_call():
    """It happens at once, and the client can still be used."""
    async with playing() as (coordinator, members):
        members[0].answers["range"] = [None, etcd.RangeResponse(header=header())]
        task = asyncio.create_task(coordinator.get(b"k"))
        while not members[0].asked["range"]:  # noqa: ASYNC110
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await coordinator.get(b"k") is None


async def test_a_member_is_left_when_the_callers_deadline_ends():
    """Renewals have a deadline that is shorter than an attempt.

    Otherwise all of them would go to the same silent member.
    """
    async with playing(2) as (coordinator, members):
        members[0].answers["keepalive"] = None
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3):
                await coordinator.lease_keepalive(7)
        assert await coordinator.lease_keepalive(7) == 2.0
        assert [member.asked["keepalive"] for member in members] == [1, 1]


async def test_a_closed_client_refuses_all_calls():
    """Open calls fail as well. The error is not retriable."""
    async with playing() as (coordinator, members):
        members[0].answers["range"] = None
        under_way = asyncio.create_task(coordinator.get(b"k"))
        while not members[0].asked["range"]:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await coordinator.close()
        for operation in (
            under_way,
            coordinator.get(b"k"),
            coordinator.put(b"k", b""),
            anext(coordinator.watch(b"")),
        ):
            with pytest.raises(UnavailableError) as caught:
                await operation
            assert caught.value.code == ErrorCode.CLOSED
            assert not caught.value.retriable
        await coordinator.close()


@pytest.mark.ci
async def test_closing_the_client_ends_its_watches():
    """A watch may just be opening a stream or a connection."""
    for turns in range(0, 90, 2):
        async with playing() as (coordinator, members):
            members[0].watches = [[created(5)], [created(5)]]
            waiting = asyncio.create_task(next_of(coordinator.watch(b"", 4)))
            for _ in range(turns):
                await asyncio.sleep(0)
            await coordinator.close()
            with pytest.raises(UnavailableError) as caught:
                await waiting
            assert caught.value.code == ErrorCode.CLOSED, turns


# ---------------------------------------------------------------- leases


async def test_a_renewal_counts_only_if_etcds_leader_stays():
    """A deposed leader may renew a lease that its successor lets run out.

    So the term must be the same before and after.
    """
    async with playing(2) as (coordinator, members):
        members[0].answers["keepalive"] = etcd.LeaseKeepAliveResponse(header=header(term=2), id=7, ttl=2)
        members[0].answers["range"] = etcd.RangeResponse(header=header(term=3))
        members[1].answers["keepalive"] = etcd.LeaseKeepAliveResponse(header=header(term=3), id=7, ttl=2)
        members[1].answers["range"] = etcd.RangeResponse(header=header(term=3))
        assert await coordinator.lease_keepalive(7) == 2.0
        assert [member.asked["keepalive"] for member in members] == [1, 1]


async def test_a_renewal_needs_a_quorum():
    """The answer of a single member isn't enough."""
    async with playing(timeout_s=0.3) as (coordinator, members):
        members[0].answers["range"] = None
        with pytest.raises(UnavailableError):
            await coordinator.lease_keepalive(7)


async def test_a_renewal_soon_tries_the_next_member():
    """Two attempts fit into a lease of two seconds."""
    async with playing(2, timeout_s=1.5) as (coordinator, members):
        members[0].answers["keepalive"] = None
        assert await coordinator.lease_keepalive(7) == 2.0
        assert [member.asked["keepalive"] for member in members] == [1, 1]


async def test_a_renewal_of_a_missing_lease_is_not_found():
    """etcd answers with a ttl of zero."""
    async with playing() as (coordinator, members):
        members[0].answers["keepalive"] = etcd.LeaseKeepAliveResponse(header=header(), id=7, ttl=0)
        with pytest.raises(NotFoundError):
            await coordinator.lease_keepalive(7)


# ---------------------------------------------------------------- watches


def created(revision):
    return etcd.WatchResponse(header=header(revision), created=True)


def put(key, revision):
    return mvccpb.Event(
        type=mvccpb.EventEventType.PUT,
        kv=mvccpb.KeyValue(key=key, create_revision=revision, mod_revision=revision, version=1),
    )


async def test_a_watch_of_future_revisions_asks_for_no_history():
    """It also asks etcd not to split revisions."""
    async with playing() as (coordinator, members):
        members[0].watches = [[created(5), etcd.WatchResponse(header=header(6), events=[put(b"p/k", 6)])]]
        watch = coordinator.watch(b"k", 6)
        assert [event.item.key for event in await next_of(watch)] == [b"k"]
        assert members[0].watched == [(b"p/k", b"p/l", 6, False)]
        await watch.aclose()


async def test_a_watch_of_past_revisions_begins_one_revision_earlier():
    """etcd then refuses if the first wanted revision was compacted. The client drops the extra events."""
    async with playing() as (coordinator, members):
        events = [put(b"p/k", 3), put(b"p/k", 4), put(b"p/l", 4)]
        members[0].watches = [[created(5)], [created(5), etcd.WatchResponse(header=header(5), events=events)]]
        watch = coordinator.watch(b"", 4)
        assert [event.item.key for event in await next_of(watch)] == [b"k", b"l"]
        assert [asked[2] for asked in members[0].watched] == [4, 3]
        await watch.aclose()


@pytest.mark.parametrize(
    "end",
    [
        etcd.WatchResponse(header=header(7), canceled=True, cancel_reason="etcdserver: no leader"),
        GRPCError(Status.UNAVAILABLE, "etcdserver: no leader"),
        GRPCError(Status.CANCELLED, ""),
    ],
)
async def test_a_watch_that_breaks_goes_on_at_the_next_member(end):
    """It begins after the last revision that the caller has."""
    async with playing(2) as (coordinator, members):
        seen = asyncio.Event()
        first = etcd.WatchResponse(header=header(7), events=[put(b"p/a", 6), put(b"p/a", 7)])
        members[1].answers["range"] = etcd.RangeResponse(header=header(7))
        members[0].watches = [[created(5), first, seen, end]]
        second = etcd.WatchResponse(header=header(8), events=[put(b"p/b", 8)])
        members[1].watches = [[created(7), second]]
        watch = coordinator.watch(b"", 6)
        assert [event.item.key for event in await next_of(watch)] == [b"a", b"a"]
        seen.set()
        assert [event.item.key for event in await next_of(watch)] == [b"b"]
        assert members[1].watched == [(b"p/", b"p0", 8, False)]
        await watch.aclose()


async def test_a_quiet_watch_goes_on_from_the_last_progress_notification():
    """The next member then needn't read the history since the last event, which may be compacted."""
    async with playing(2) as (coordinator, members):
        first = etcd.WatchResponse(header=header(6), events=[put(b"p/a", 6)])
        seen = asyncio.Event()
        members[0].watches = [[created(5), first, etcd.WatchResponse(header=header(900)), seen, NO_LEADER]]
        members[1].answers["range"] = etcd.RangeResponse(header=header(900))
        second = etcd.WatchResponse(header=header(901), events=[put(b"p/b", 901)])
        members[1].watches = [[created(900), second]]
        watch = coordinator.watch(b"", 6)
        assert [event.item.key for event in await next_of(watch)] == [b"a"]
        following = asyncio.ensure_future(next_of(watch))
        seen.set()
        assert [event.item.key for event in await following] == [b"b"]
        assert members[0].told_progress == [True]
        assert members[1].watched == [(b"p/", b"p0", 901, False)]
        await watch.aclose()


async def test_a_watch_notices_that_etcd_was_restored_from_a_backup():
    """etcd's revision is lower than the watch's.

    The watch would miss changes, and ends as after a compaction.
    """
    async with playing(2) as (coordinator, members):
        seen = asyncio.Event()
        first = etcd.WatchResponse(header=header(7), events=[put(b"p/a", 7)])
        members[0].watches = [[created(5), first, seen, NO_LEADER]]
        members[1].answers["range"] = etcd.RangeResponse(header=header(6))
        watch = coordinator.watch(b"", 6)
        await next_of(watch)
        seen.set()
        with pytest.raises(CompactedError, match="lost some of its history"):
            await next_of(watch)


async def test_a_watch_that_no_member_serves_fails_in_time():
    """All members refuse it."""
    async with playing(2, timeout_s=0.2) as (coordinator, members):
        for member in members:
            member.watches = [[GRPCError(Status.UNAVAILABLE, "etcdserver: no leader")] for _ in range(1_000)]
        with pytest.raises(UnavailableError, match="no leader"):
            await next_of(coordinator.watch(b"", 6))


async def test_a_watch_behind_a_compaction_is_an_error():
    """The error has the compacted revision."""
    async with playing() as (coordinator, members):
        members[0].watches = [
            [created(5), etcd.WatchResponse(header=header(9), canceled=True, compact_revision=8)]
        ]
        with pytest.raises(CompactedError) as caught:
            await next_of(coordinator.watch(b"", 6))
        assert caught.value.details == {"compact_revision": 8}


async def test_a_watch_without_a_revision_begins_at_the_quorums():
    """A member that is behind sends older events, and the client drops them."""
    async with playing() as (coordinator, members):
        members[0].answers["range"] = etcd.RangeResponse(header=header(9))
        late = [put(b"p/a", 8), put(b"p/b", 9)]
        members[0].watches = [
            [
                created(7),
                etcd.WatchResponse(header=header(9), events=late),
                etcd.WatchResponse(header=header(10), events=[put(b"p/c", 10)]),
            ]
        ]
        watch = coordinator.watch(b"")
        assert [event.item.key for event in await next_of(watch)] == [b"c"]
        assert members[0].watched[0][2] == 10
        await watch.aclose()


async def test_a_deletion_has_the_revision_and_no_value():
    """That is the form of the coordinator's port."""
    async with playing() as (coordinator, members):
        gone = mvccpb.Event(
            type=mvccpb.EventEventType.DELETE, kv=mvccpb.KeyValue(key=b"p/k", mod_revision=6, lease=3)
        )
        members[0].watches = [[created(5), etcd.WatchResponse(header=header(6), events=[gone])]]
        watch = coordinator.watch(b"", 6)
        (event,) = await next_of(watch)
        assert (event.kind, event.item.key, event.item.value) == (EventKind.DELETE, b"k", b"")
        assert (event.item.create_revision, event.item.mod_revision, event.item.version) == (0, 6, 0)
        assert event.item.lease == 0
        await watch.aclose()


# ---------------------------------------------------------------- errors and malformed answers


@pytest.mark.parametrize(
    ("status", "message", "kind", "code"),
    [
        (Status.NOT_FOUND, "etcdserver: requested lease not found", NotFoundError, ErrorCode.NOT_FOUND),
        (
            Status.INVALID_ARGUMENT,
            "etcdserver: duplicate key given in txn request",
            InvalidRequestError,
            ErrorCode.INVALID_ARGUMENT,
        ),
        (
            Status.INVALID_ARGUMENT,
            "etcdserver: request is too large",
            InvalidRequestError,
            ErrorCode.TOO_LARGE,
        ),
        (
            Status.RESOURCE_EXHAUSTED,
            "grpc: received message larger than max (2 vs. 1)",
            InvalidRequestError,
            ErrorCode.TOO_LARGE,
        ),
        (
            Status.RESOURCE_EXHAUSTED,
            "etcdserver: mvcc: database space exceeded",
            UnavailableError,
            ErrorCode.DISK_FULL,
        ),
        (Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests", UnavailableError, ErrorCode.OVERLOADED),
        (Status.PERMISSION_DENIED, "etcdserver: permission denied", UnavailableError, None),
        (Status.FAILED_PRECONDITION, "etcdserver: not leader", UnavailableError, None),
        (Status.DATA_LOSS, "etcdserver: corrupt cluster", ServerError, ErrorCode.INTERNAL),
        (Status.UNIMPLEMENTED, "", ServerError, ErrorCode.INTERNAL),
    ],
)
async def test_errors_of_etcd_become_errors_of_the_protocol(status, message, kind, code):
    """They keep etcd's text, and the call is not repeated."""
    async with playing(timeout_s=0.3) as (coordinator, members):
        members[0].answers["txn"] = GRPCError(status, message)
        with pytest.raises(kind) as caught:
            await coordinator.put(b"k", b"")
        assert message in caught.value.message
        assert code is None or caught.value.code == code
        assert members[0].asked["txn"] == 1
        if status is Status.PERMISSION_DENIED:
            assert not caught.value.retriable


@pytest.mark.parametrize(
    "response",
    [
        etcd.RangeResponse(),
        etcd.RangeResponse(header=etcd.ResponseHeader()),
        etcd.RangeResponse(header=header(), kvs=[mvccpb.KeyValue(key=b"other/k", mod_revision=1)]),
        etcd.RangeResponse(header=header(), more=True),
    ],
)
async def test_a_malformed_answer_is_a_protocol_error(response):
    """It has no header or revision, unwanted keys, or pages without end."""
    async with playing() as (coordinator, members):
        members[0].answers["range"] = response
        with pytest.raises(RemoteProtocolError):
            await coordinator.range(b"")


@pytest.mark.parametrize(
    ("operations", "responses"),
    [
        ([Put(b"k", b"")], []),
        ([Get(b"k"), Put(b"k", b"")], [etcd.ResponseOp(response_put=etcd.PutResponse())] * 2),
        ([Delete(b"k")], [etcd.ResponseOp(response_put=etcd.PutResponse())]),
    ],
)
async def test_a_transactions_answer_must_match_its_operations(operations, responses):
    """It has one answer of the right kind for each operation."""
    async with playing() as (coordinator, members):
        members[0].answers["txn"] = etcd.TxnResponse(header=header(6), succeeded=True, responses=responses)
        with pytest.raises(RemoteProtocolError):
            await coordinator.txn([], operations)


@pytest.mark.ci
@pytest.mark.parametrize(
    "greeting", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\0\0\0\4\0\0\0\0\0", bytes(range(256)) * 10]
)
async def test_a_server_that_is_no_etcd_is_unavailable(greeting):
    """It speaks another protocol, or closes the connection."""

    async def serve(reader, writer):
        writer.write(greeting)
        await reader.read(100)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    coordinator = EtcdCoordinator([address], rng=random.Random(1), timeout_s=0.2)
    for operation in (coordinator.get(b"k"), coordinator.put(b"k", b""), anext(coordinator.watch(b"k", 1))):
        with pytest.raises((UnavailableError, RemoteProtocolError), match=address):
            await operation
    await coordinator.close()
    server.close()
    await server.wait_closed()


# ---------------------------------------------------------------- prefixes and URLs


@pytest.mark.parametrize(
    ("prefix", "end"),
    [
        (b"a", b"b"),
        (b"a/", b"a0"),
        (b"a\xff", b"b"),
        (b"a\xff\xff", b"b"),
        (b"\xfe\xff", b"\xff"),
        (b"\xff", b"\0"),
        (b"", b"\0"),
    ],
)
def test_the_end_of_a_prefix_is_the_next_key(prefix, end):
    """A prefix of highest bytes has no end."""
    assert after_prefix(prefix) == end


async def test_a_url_opens_the_coordinator():
    """Its scheme decides which kind, with one address or several."""
    rng = random.Random(1)
    remote = open_remote("tcp://localhost:7001", rng)
    assert isinstance(remote, RemoteCoordinator)
    one = open_remote("etcd://[::1]:2379", rng)
    many = open_remote("etcd://a:1,b:2, c:3/", rng, prefix="x/")
    assert isinstance(one, EtcdCoordinator)
    assert one.endpoint == "[::1]:2379"
    assert isinstance(many, EtcdCoordinator)
    for coordinator in (remote, one, many):
        await coordinator.close()


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("embedded", "this role needs"),
        ("", "must be"),
        ("localhost:7001", "must be"),
        ("http://localhost:7001", "must be"),
        ("tcp://localhost", "host:port"),
        ("tcp://a:1,b:2", "too many"),
        ("etcd://", "host:port"),
        ("etcd://a:1,,b:2", "host:port"),
        ("etcd://a:1,a:1", "twice"),
        ("etcd://a:99999", "host:port"),
        ("etcd://" + ",".join(f"h{i}:1" for i in range(17)), "too many"),
    ],
)
def test_a_bad_url_of_a_coordinator_is_refused(url, message):
    """The error shows the right form."""
    with pytest.raises(InvalidRequestError, match=message):
        open_remote(url, random.Random(1))


async def test_members_report_their_versions():
    """A silent member is left out."""
    async with playing(3) as (coordinator, members):
        members[0].answers["status"] = etcd.StatusResponse(header=header(), version="3.4.23")
        members[1].answers["status"] = NO_LEADER
        members[2].answers["status"] = etcd.StatusResponse(header=header(), version="3.6.9")
        versions = await coordinator.versions()
        assert versions == ["3.4.23", "3.6.9"]
        warning = warning_of(versions)
        assert warning.startswith("a member of etcd has version 3.4.23: ")
        assert "3.4.42, 3.5.28, 3.6.9 or newer" in warning


async def test_a_user_that_may_not_ask_for_the_status_is_told_what_to_do():
    """Some releases of etcd want an administrator. The error is no passing one."""
    async with playing(2) as (coordinator, members):
        for member in members:
            member.answers["status"] = GRPCError(Status.PERMISSION_DENIED, "etcdserver: permission denied")
        for ask in (coordinator.size, coordinator.versions):
            with pytest.raises(UnavailableError, match="grant the role to etcd_user") as caught:
                await ask()
            assert not caught.value.retriable
        members[1].answers["status"] = etcd.StatusResponse(header=header(), version="3.6.12")
        assert await coordinator.versions() == ["3.6.12"]


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("3.3.27", True),
        ("3.4.41", True),
        ("3.4.42", False),
        ("3.5.27", True),
        ("3.5.28", False),
        ("3.6.0-rc.1", True),
        ("v3.6.9", False),
        ("3.7.0", False),
        ("4.0.0", False),
        ("not decided", False),
        ("", False),
    ],
)
def test_outdated_versions_of_etcd_are_known(version, expected):
    """They can answer with outdated keys after a pause."""
    assert is_affected(version) == expected
    assert bool(warning_of([version])) == expected


# ---------------------------------------------------------------- etcd's quota


GIB = 1024**3


@pytest.mark.ci
async def test_the_size_of_etcd_is_that_of_its_fullest_member():
    """One member at its quota stops all changes. A silent member is left out."""
    async with playing(3) as (coordinator, members):
        members[0].answers["status"] = None
        members[1].answers["status"] = etcd.StatusResponse(
            db_size=GIB, db_size_in_use=300, db_size_quota=4 * GIB
        )
        members[2].answers["status"] = etcd.StatusResponse(
            db_size=2 * GIB, db_size_in_use=200, db_size_quota=4 * GIB
        )
        assert await coordinator.size() == Size(200, 4 * GIB, 2 * GIB)
        members[1].answers["status"] = etcd.StatusResponse(
            db_size=GIB, db_size_in_use=300, db_size_quota=4 * GIB, errors=["memberID:7 alarm:NOSPACE "]
        )
        assert (await coordinator.size()).is_refusing
        for member in members:
            member.answers["status"] = GRPCError(Status.UNAVAILABLE, "")
        with pytest.raises(UnavailableError):
            await coordinator.size()


@pytest.mark.parametrize(("file_bytes", "quota_bytes"), [(GIB, 2 * GIB), (3 * GIB, 8 * GIB)])
def test_a_member_without_a_quota_in_its_status_has_the_default(file_bytes, quota_bytes):
    """etcd before 3.6 doesn't report its quota. A file beyond the default must have a larger one."""
    assert size_of(etcd.StatusResponse(db_size=file_bytes)).quota_bytes == quota_bytes
