"""Implements the coordinator port on etcd's v3 API.

This module translates the port's operations into etcd calls. Its watches survive the loss of an etcd member.
All keys of a cluster share one prefix, so several clusters can use the same etcd.

A watch is one gRPC stream to one member. When the stream ends for any reason, a new stream starts on the next
member, at the revision after the last event, so no event is lost or duplicated. etcd sends all changes of a
revision in one message unless fragmentation is requested, so an item never contains a partial revision.

After a long time without events, the next member would have to read all history since the last event, or
would find it compacted. The watch therefore requests progress notifications: after every ten minutes without
an event, etcd reports the revision that the watch has reached, and the next stream starts after that
revision.

etcd accepts a watch that starts exactly at the compacted revision, although deletions at that revision may be
lost. A watch that needs history therefore starts one revision earlier, which etcd rejects in that case, and
discards the extra events.

etcd's lease TTLs are whole seconds, with a minimum of 1.5 election timeouts (two seconds by default); a
shorter or fractional TTL is rounded up. A holder that relies on the requested TTL stops early, never late.
`lease_keepalive` returns the actual TTL.

A deposed etcd leader that was paused may renew a lease that its successor lets expire. A renewal therefore
counts only after the same member responds to a request that needs a quorum, in the same Raft term.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Final

from grpclib.client import Channel, Stream
from grpclib.const import Cardinality, Status
from grpclib.exceptions import GRPCError, StreamTerminatedError

from tallymark_protocol import limits
from tallymark_protocol.errors import (
    InvalidRequestError,
    NotFoundError,
    RemoteProtocolError,
    TallymarkError,
    UnavailableError,
)
from tallymark_runtime.coordinator.etcd_endpoints import (
    ATTEMPT_S,
    METADATA,
    OPEN,
    Endpoint,
    Endpoints,
    EtcdAccess,
    isolated,
    probe,
)
from tallymark_runtime.coordinator.etcd_translation import (
    FOREIGN_ERRORS,
    Keys,
    check_changes,
    error_of,
    revision_of,
    size_of,
)
from tallymark_runtime.coordinator.port import (
    CompactedError,
    Compare,
    Coordinator,
    Get,
    KeyValue,
    Operation,
    RangeResult,
    Size,
    TxnResult,
    WatchEvent,
)
from tallymark_runtime.coordinator.state import check_limits
from tallymark_runtime.generated import etcdserverpb as etcd

PREFIX: Final = b"tallymark/"

_PAGE_KEYS: Final = 500  # per answer, because decoding one blocks the event loop
_DENIED: Final = "permission denied"  # etcd's words for a right that its user lacks
_LISTINGS_MAX: Final = 5  # attempts at one list
_KEEPALIVE_ATTEMPT_S: Final = 0.5  # short: a second attempt must fit into a lease of two seconds


class EtcdCoordinator(Coordinator):
    """A coordinator in an etcd cluster.

    Reads, watches, lease grants and renewals go on at the next member until `timeout_s` has passed without an
    answer. A change is sent once, to a member that has just shown that it works: UnavailableError leaves open
    whether it took effect. If the answer to a grant is lost, the granted lease runs out.

    Args:
        addresses: "host:port" of one or more members.
        rng: chooses the first member, and the jitter of attempts.
        prefix: the prefix of all of the cluster's keys in etcd.
        timeout_s: for every operation; for watches, the longest time without a member that serves them.
        access: how to get into etcd.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        rng: random.Random,
        prefix: bytes = PREFIX,
        timeout_s: float = 5.0,
        access: EtcdAccess = OPEN,
    ) -> None:
        self._keys = Keys(prefix)
        self._probe = probe(prefix)
        self._endpoints = Endpoints(addresses, rng=rng, timeout_s=timeout_s, prefix=prefix, access=access)

    @property
    def endpoint(self) -> str:
        """The address of the member that is asked next."""
        return self._endpoints.current.address

    # ------------------------------------------------------------ reading

    async def get(self, key: bytes) -> KeyValue | None:
        """Read one key; see the port."""
        response = await self._range(etcd.RangeRequest(key=self._keys.outer(key)))
        return self._keys.item(response.kvs[0]) if response.kvs else None

    async def range(self, prefix: bytes) -> RangeResult:
        """Read a prefix; see the port. Many keys are read in pages, all at the revision of the first."""
        for _ in range(_LISTINGS_MAX):
            try:
                return await self._list(prefix)
            except CompactedError:
                continue  # history was compacted while the pages were read: begin again
        raise UnavailableError("etcd's history is compacted faster than it can be read")

    async def _list(self, prefix: bytes) -> RangeResult:
        start, end = self._keys.span(prefix)
        items: list[KeyValue] = []
        revision = 0  # 0: the current revision
        while True:
            request = etcd.RangeRequest(key=start, range_end=end, limit=_PAGE_KEYS, revision=revision)
            response = await self._range(request)
            revision = revision or revision_of(response.header)
            items.extend(self._keys.item(kv) for kv in response.kvs)
            if not response.more:
                return RangeResult(items, revision)
            if not response.kvs:
                raise RemoteProtocolError("etcd answered with an empty page though it has more keys")
            start = response.kvs[-1].key + b"\0"

    async def _range(self, request: etcd.RangeRequest) -> etcd.RangeResponse:
        return await self._endpoints.repeat(lambda c: etcd.KvStub(c).range(request, metadata=METADATA))

    async def _revision(self) -> int:
        """Return the revision that etcd's quorum is at."""
        request = etcd.RangeRequest(key=self._keys.prefix, count_only=True)
        return revision_of((await self._range(request)).header)

    # ------------------------------------------------------------ changes

    async def txn(
        self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = ()
    ) -> TxnResult:
        """Execute a transaction; see the port. A transaction that only reads is repeated like a read."""
        check_limits(compares, success, failure)
        for branch in (success, failure):
            check_changes(branch)
        request = self._keys.txn(compares, success, failure)

        async def ask(channel: Channel) -> etcd.TxnResponse:
            return await etcd.KvStub(channel).txn(request, metadata=METADATA)

        if all(isinstance(operation, Get) for operation in (*success, *failure)):
            response = await self._endpoints.repeat(ask)
        else:
            response = await self._endpoints.once(ask)
        operations = success if response.succeeded else failure
        results = self._keys.results(operations, response.responses)
        return TxnResult(response.succeeded, revision_of(response.header), results)

    # ------------------------------------------------------------ leases

    async def lease_grant(self, ttl_s: float) -> int:
        """Make a lease; see the port. Its ttl is rounded up to whole seconds, and to etcd's minimum."""
        if not 0 < ttl_s <= limits.COORDINATOR_LEASE_SECONDS_MAX:
            raise InvalidRequestError(
                f"a lease's ttl must be above 0 and at most {limits.COORDINATOR_LEASE_SECONDS_MAX} s"
            )
        request = etcd.LeaseGrantRequest(ttl=math.ceil(ttl_s))
        response = await self._endpoints.repeat(
            lambda c: etcd.LeaseStub(c).lease_grant(request, metadata=METADATA)
        )
        if response.id <= 0 or response.error:
            raise RemoteProtocolError(f"etcd granted no lease: {response.error or response.id}")
        return response.id

    async def lease_keepalive(self, lease: int) -> float:
        """Renew a lease; see the port. Returns etcd's ttl, which may be longer than the one asked for."""
        response = await self._endpoints.repeat(
            lambda c: _keep_alive(c, lease, self._probe), attempt_s=min(_KEEPALIVE_ATTEMPT_S, ATTEMPT_S)
        )
        if response.ttl <= 0:
            raise NotFoundError(f"lease {lease} doesn't exist (any more)")
        return float(response.ttl)

    async def lease_revoke(self, lease: int) -> None:
        """End a lease; see the port."""
        request = etcd.LeaseRevokeRequest(id=lease)
        await self._endpoints.once(lambda c: etcd.LeaseStub(c).lease_revoke(request, metadata=METADATA))

    # ------------------------------------------------------------ watching

    async def watch(self, prefix: bytes, from_revision: int = 0) -> AsyncIterator[list[WatchEvent]]:
        """Iterate over changes; see the port."""
        loop = asyncio.get_running_loop()
        following = from_revision if from_revision > 0 else await self._revision() + 1
        failures = 0
        deadline = 0.0  # when to give up; valid during failures
        for attempt in itertools.count():
            endpoint = self._endpoints.current
            try:
                if attempt > 0:
                    await self._check_history(endpoint, following)
                async with contextlib.aclosing(self._watch_on(endpoint, prefix, following)) as batches:
                    async for events, told_revision in batches:
                        failures = 0
                        following = max(following, told_revision + 1)
                        if events:
                            yield events
            except UnavailableError as error:
                self._endpoints.check_open()
                if not error.retriable:
                    raise
                failures += 1
                if failures == 1:
                    deadline = loop.time() + self._endpoints.timeout_s
                elif loop.time() >= deadline:
                    raise
            self._endpoints.rotate(endpoint)
            await self._endpoints.back_off(failures)

    async def _check_history(self, endpoint: Endpoint, following: int) -> None:
        """Check that etcd hasn't lost history: after a restore from a backup it counts its revisions anew.

        A watch from a future revision would miss all events until then.

        Raises:
            CompactedError: etcd has lost events that this watch had already given.
        """
        answer = await endpoint.call(
            lambda channel: etcd.KvStub(channel).range(endpoint.probe, metadata=METADATA), ATTEMPT_S
        )
        revision = revision_of(answer.header)
        if revision < following - 1:
            raise CompactedError(
                f"etcd is at revision {revision}, before {following - 1}: it has lost some of its history",
                details={"compact_revision": following - 1},
            )

    async def _watch_on(
        self, endpoint: Endpoint, prefix: bytes, following: int
    ) -> AsyncGenerator[tuple[list[WatchEvent], int]]:
        """Watch on one member.

        Yield an empty list when the watch is ready, then lists of changes, which may be empty. With each list
        comes the revision up to which all changes were given.

        Raises:
            CompactedError: the member no longer has some of the changes.
            UnavailableError: the member can't be reached, or ended the watch.
        """
        for start in (following, max(following - 1, 1)):
            async with _WatchStream(endpoint, *self._keys.span(prefix), start) as stream:
                if start == following and stream.revision >= following > 1:
                    continue  # the watch needs history: see the module's docstring
                yield [], following - 1
                while True:
                    response = await stream.receive()
                    if not response.events:
                        yield [], revision_of(response.header)  # a progress notification
                        continue
                    events = [self._keys.event(event) for event in response.events]
                    wanted = [event for event in events if event.item.mod_revision >= following]
                    if wanted:
                        yield wanted, wanted[-1].item.mod_revision

    # ------------------------------------------------------------ the members

    async def size(self) -> Size:
        """Return how much etcd holds; see the port.

        The fullest member counts, because its quota stops all changes.
        """
        return max(map(size_of, await self._statuses()), key=lambda size: (size.is_refusing, size.file_bytes))

    async def versions(self) -> list[str]:
        """Return the versions of the members that answer at once. Raises UnavailableError if none does."""
        return [answer.version for answer in await self._statuses()]

    async def _statuses(self) -> list[etcd.StatusResponse]:
        """Ask the members for their status.

        Raises:
            UnavailableError: none answers at once; or (not retriable) etcd's user may not ask.
        """
        try:
            return await self._endpoints.each(lambda c: etcd.MaintenanceStub(c).status(etcd.StatusRequest()))
        except UnavailableError as error:
            if error.retriable or _DENIED not in error.message:
                raise
            raise UnavailableError(
                f"{error.message}: can't check whether etcd is nearly full or has a known bug. etcd 3.5.28 "
                "to 3.5.31, and 3.6 before "
                "3.6.12, report their status only to users with the role `root`: update etcd, or grant the "
                "role to etcd_user",
                retriable=False,
            ) from error

    async def close(self) -> None:
        """Close the connections; see the port. Leases run on."""
        await self._endpoints.close()


async def _keep_alive(
    channel: Channel, lease: int, probing: etcd.RangeRequest
) -> etcd.LeaseKeepAliveResponse:
    async with channel.request(
        "/etcdserverpb.Lease/LeaseKeepAlive",
        Cardinality.STREAM_STREAM,
        etcd.LeaseKeepAliveRequest,
        etcd.LeaseKeepAliveResponse,
        metadata=METADATA,
    ) as stream:
        await stream.send_message(etcd.LeaseKeepAliveRequest(id=lease), end=True)
        response = await stream.recv_message()
    if response is None:
        raise EOFError("the stream ended without an answer")
    # The header was made before the renewal, by the member asked.
    confirmed = await etcd.KvStub(channel).range(probing, metadata=METADATA)
    if response.header is None or confirmed.header is None or response.header.raft_term <= 0:
        raise EOFError("the answer has no header")
    if response.header.raft_term != confirmed.header.raft_term:
        raise GRPCError(Status.UNAVAILABLE, "the leader changed during a renewal")
    return response


class _WatchStream:
    """One watch on one member, for `async with`.

    Attributes:
        revision: the member's revision when it had made the watch, or a later one.
    """

    def __init__(self, endpoint: Endpoint, key: bytes, end: bytes, start_revision: int) -> None:
        self.revision = 0
        self._endpoint = endpoint
        self._request = etcd.WatchRequest(
            create_request=etcd.WatchCreateRequest(
                key=key, range_end=end, start_revision=start_revision, progress_notify=True
            )
        )
        self._channel: Channel
        self._stream: Stream[etcd.WatchRequest, etcd.WatchResponse]

    async def __aenter__(self) -> _WatchStream:
        self._channel = self._endpoint.channel()
        self._stream = self._channel.request(
            "/etcdserverpb.Watch/Watch",
            Cardinality.STREAM_STREAM,
            etcd.WatchRequest,
            etcd.WatchResponse,
            metadata=METADATA,
        )
        await self._stream.__aenter__()
        self._endpoint.hold()
        try:
            async with asyncio.timeout(ATTEMPT_S):
                await isolated(self._stream.send_message(self._request))
                created = await isolated(self._stream.recv_message())
            self._check(created)
            assert created is not None, "checked"
            self.revision = revision_of(created.header)
            if not created.created:
                raise RemoteProtocolError("etcd sent an unexpected response to a new watch")
            if not self._endpoint.uses(self._channel):
                # A connection that is dropped while it is made is never closed, and the watch would wait for
                # ever.
                raise ConnectionAbortedError("the connection was dropped")
        except FOREIGN_ERRORS as error:
            reason = self._reason(error)
            await self._close()
            raise reason from error
        except BaseException:
            await self._close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._close()

    async def _close(self) -> None:
        self._endpoint.release(self._channel)
        # An error resets the stream; without one grpclib would wait for the stream's end.
        reason = asyncio.CancelledError()
        await self._stream.__aexit__(type(reason), reason, None)

    async def receive(self) -> etcd.WatchResponse:
        """Wait for changes. An answer without changes gives the revision up to which there were none.

        Raises:
            CompactedError: etcd no longer has some of the requested changes.
            UnavailableError: the watch has ended.
        """
        try:
            response = await isolated(self._stream.recv_message())
        except FOREIGN_ERRORS as error:
            raise self._reason(error) from error
        self._check(response)
        assert response is not None, "checked"
        return response

    def _reason(self, error: BaseException) -> TallymarkError:
        """Return the `TallymarkError` for a foreign error."""
        if isinstance(error, StreamTerminatedError):
            # etcd resets a stream right after the status that says why. grpclib has both, and raises the
            # reset.
            try:
                self._stream._maybe_raise()  # noqa: SLF001
            except GRPCError as status:
                error = status
        return error_of(error, self._endpoint.address)

    def _check(self, response: etcd.WatchResponse | None) -> None:
        if response is None:
            raise UnavailableError(f"etcd at {self._endpoint.address} ended a watch")
        self._endpoint.heard()
        if response.compact_revision > 0:
            raise CompactedError(
                f"etcd's history begins after revision {response.compact_revision}",
                details={"compact_revision": response.compact_revision},
            )
        if response.canceled:
            raise UnavailableError(
                f"etcd at {self._endpoint.address} ended a watch: "
                f"{response.cancel_reason or 'no reason given'}"
            )
