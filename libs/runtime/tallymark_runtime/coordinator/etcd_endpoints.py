"""Connections to etcd's members: member selection, failover and deadlines.

This module owns endpoint rotation, deadlines and the mapping of foreign errors; it knows nothing about keys.
One member is `current` and receives all new calls. A call that gets no response makes the next member
current. Every call has its own deadline, because a paused process accepts connections but never responds.

There are three call modes:

- `repeat` is for idempotent calls. Each attempt has a short timeout, and a failed attempt is retried on the
  next member.
- `once` is for mutations. The member must have shown within the last second that it can reach a quorum; the
  request is then sent once. If no response arrives, the mutation may have taken effect.
- `hold` is for watches, and for the duration of a mutation. The member is probed every second. If it doesn't
  respond, its connection is closed, which ends all calls on that connection.

When a connection is lost, grpclib wakes the call by cancelling its task, and never uncancels the task. A
later `asyncio.timeout` in the same task would mistake its own expiry for a cancellation. `isolated` therefore
runs every call in a separate task.
"""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, NamedTuple

from grpclib.client import Channel
from grpclib.const import Status
from grpclib.events import SendRequest
from grpclib.events import listen as grpc_listen
from grpclib.exceptions import GRPCError
from h2.exceptions import H2Error

from tallymark_framing.addresses import split_address
from tallymark_protocol.errors import ErrorCode, TallymarkError, UnavailableError
from tallymark_runtime.coordinator.etcd_translation import FOREIGN_ERRORS, NoLeaderError, error_of
from tallymark_runtime.generated import etcdserverpb as etcd
from tallymark_runtime.system.tasks import stop_tasks

# A member without a leader refuses instead of waiting, and ends its watches.
METADATA: Final = (("hasleader", "true"),)

ATTEMPT_S: Final = 1.0  # one attempt of a call that may be repeated
_FRESH_S: Final = 1.0  # how long an answer proves that a member is alive
_PULSE_TIMEOUT_S: Final = 1.5  # how long a member may take to give a sign of life
_IMPATIENT_S: Final = 0.1  # a call that is cancelled after that long counts as unanswered
_BACK_OFF_S: Final = 0.02  # after each member has failed once; doubled up to ...
_BACK_OFF_MAX_S: Final = 0.5
_AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"


class EtcdAccess(NamedTuple):
    """How a client gets into etcd.

    Attributes:
        context: encrypts the connections, and may have a certificate; None: they aren't encrypted.
        user: of etcd; "" where etcd asks for none.
        password: the user's.
    """

    context: ssl.SSLContext | None = None
    user: str = ""
    password: str = ""


OPEN: Final = EtcdAccess()


def probe(prefix: bytes) -> etcd.RangeRequest:
    """Return the smallest request that needs the quorum; a user of etcd may read the prefix."""
    return etcd.RangeRequest(key=prefix or b"\0", count_only=True)


async def isolated[T](call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of grpclib's in a task of its own; cancelling the caller cancels it."""
    caller = asyncio.current_task()
    assert caller is not None, "a coroutine runs in a task"
    cancelled_before = caller.cancelling()
    try:
        return await asyncio.get_running_loop().create_task(call)
    except asyncio.CancelledError:
        if caller.cancelling() > cancelled_before:
            raise
        # Nobody cancelled the caller: this is grpclib's cancellation, which has left grpclib's own guard.
        raise ConnectionAbortedError("the connection was lost") from None
    except BaseException:
        if caller.cancelling() > cancelled_before:
            raise asyncio.CancelledError from None
        raise


def closed_error() -> UnavailableError:
    """Return the error of an operation on a coordinator that is closed."""
    return UnavailableError("the coordinator is closed", code=ErrorCode.CLOSED, retriable=False)


class Endpoint:
    """One member of etcd.

    Args:
        address: "host:port".
        prefix: of the cluster's keys.
        access: how to get in.

    Attributes:
        address: "host:port".
        probe: see `probe`.
    """

    def __init__(self, address: str, prefix: bytes, access: EtcdAccess) -> None:
        self.address = address
        self.probe = probe(prefix)
        self._access = access
        self._token = ""  # proves the user; "" before the first call
        self._host, self._port = split_address(address)
        self._channel: Channel | None = None
        self._answered_at = float("-inf")  # when it last answered, in the loop's time
        self._proven_at = float("-inf")  # when it last answered a request that needs the quorum
        self._held = 0  # running streams and changes
        self._pulse: asyncio.Task[None] | None = None  # asks for signs of life while a stream or change runs
        self._closed = False

    def channel(self) -> Channel:
        """Return the connection, which is made with its first call.

        Raises:
            UnavailableError: the endpoint is closed.
        """
        if self._closed:
            raise closed_error()
        if self._channel is None:
            self._channel = Channel(self._host, self._port, ssl=self._access.context)
            self._token = ""
            if self._access.user:
                grpc_listen(self._channel, SendRequest, self._prove_user)
        return self._channel

    async def _prove_user(self, event: SendRequest) -> None:
        """Add the user's token to a request; get it first where there is none."""
        if event.method_name == _AUTHENTICATE:
            return
        if not self._token:
            request = etcd.AuthenticateRequest(name=self._access.user, password=self._access.password)
            self._token = (await etcd.AuthStub(self.channel()).authenticate(request)).token
        event.metadata["token"] = self._token

    async def call[T](self, ask: Callable[[Channel], Coroutine[Any, Any, T]], timeout_s: float) -> T:
        """Send the member a request that needs the quorum.

        Raises:
            TallymarkError: the request failed.
        """
        began_at = asyncio.get_running_loop().time()
        try:
            answer = await self.ask(ask, timeout_s)
        except UnavailableError:
            self._proven_at = float("-inf")
            raise
        self._proven_at = began_at
        return answer

    async def prove(self, timeout_s: float) -> None:
        """Make sure that the member reached a quorum within the last second.

        Raises:
            UnavailableError: the member doesn't reach a quorum.
        """
        if asyncio.get_running_loop().time() - self._proven_at > _FRESH_S:
            await self.call(
                lambda channel: etcd.KvStub(channel).range(self.probe, metadata=METADATA), timeout_s
            )

    async def ask[T](self, ask: Callable[[Channel], Coroutine[Any, Any, T]], timeout_s: float) -> T:
        """Send the member a request that it may answer without the quorum.

        Raises:
            TallymarkError: the request failed.
        """
        channel = self.channel()
        try:
            async with asyncio.timeout(timeout_s):
                answer = await isolated(ask(channel))
        except FOREIGN_ERRORS as error:
            if isinstance(error, TimeoutError):
                self.suspect()
            elif isinstance(error, H2Error):
                self.drop()  # its state is unknown after this error
            elif isinstance(error, GRPCError) and error.status is Status.UNAUTHENTICATED:
                self._token = ""  # it has run out, or the member was started again
            raise error_of(error, self.address) from error
        finally:
            self._settle(channel)
        self._answered_at = asyncio.get_running_loop().time()
        return answer

    def uses(self, channel: Channel) -> bool:
        """Return whether a connection is still the endpoint's, and was not dropped while it was made."""
        return self._channel is channel

    def _settle(self, channel: Channel) -> None:
        """Close a connection that was dropped while calls were running on it or it was being made."""
        if self._channel is not channel:
            channel.close()

    def hold(self) -> None:
        """Note a long call, and ask for signs of life while it runs."""
        self._held += 1
        self.suspect()

    def release(self, channel: Channel) -> None:
        """Note the end of a long call on a connection."""
        assert self._held > 0, "every release follows a hold"
        self._held -= 1
        self._settle(channel)

    def heard(self) -> None:
        """Note that a stream brought data."""
        self._answered_at = asyncio.get_running_loop().time()

    def suspect(self) -> None:
        """Ask for a sign of life, because the member may have fallen silent."""
        if self._pulse is None and not self._closed:
            self._pulse = asyncio.get_running_loop().create_task(self._feel_pulse())

    async def _feel_pulse(self) -> None:
        """Ask for signs of life at least once, and while long calls run.

        Close a connection that gives none.
        """
        loop = asyncio.get_running_loop()
        pulse = etcd.RangeRequest(key=self.probe.key, count_only=True, serializable=True)
        try:
            while True:
                if loop.time() - self._answered_at >= _FRESH_S:
                    try:
                        # A member without a leader still lives, so this request needs no leader.
                        await self.ask(lambda channel: etcd.KvStub(channel).range(pulse), _PULSE_TIMEOUT_S)
                    except TallymarkError:
                        self.drop()
                if not self._held:
                    return
                await asyncio.sleep(_FRESH_S)
        finally:
            self._pulse = None

    def drop(self) -> None:
        """Close the connection. Its calls and streams fail, and the next call makes a new one."""
        self._proven_at = float("-inf")
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    async def close(self) -> None:
        """Close the connection for good."""
        self._closed = True
        await stop_tasks(self._pulse)
        self.drop()


class Endpoints:
    """All members of an etcd cluster.

    Args:
        addresses: "host:port" of one or more members.
        rng: chooses the first member, and the jitter of waiting.
        timeout_s: for every operation, all its attempts together.
        prefix: of the cluster's keys.
        access: how to get in.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        rng: random.Random,
        timeout_s: float,
        prefix: bytes = b"",
        access: EtcdAccess = OPEN,
    ) -> None:
        assert addresses, "an etcd cluster has a member"
        self._endpoints = [Endpoint(address, prefix, access) for address in addresses]
        self._rng = rng
        self._index = rng.randrange(len(self._endpoints))
        self._closed = False
        self.timeout_s = timeout_s

    @property
    def current(self) -> Endpoint:
        """The member to ask.

        Raises:
            UnavailableError: the endpoints are closed.
        """
        self.check_open()
        return self._endpoints[self._index]

    def check_open(self) -> None:
        """Raise UnavailableError if the endpoints are closed."""
        if self._closed:
            raise closed_error()

    def rotate(self, failed: Endpoint) -> None:
        """Make another member current, unless another one is already."""
        if self._endpoints[self._index] is failed:
            self._index = (self._index + 1) % len(self._endpoints)

    async def back_off(self, failures: int) -> None:
        """Wait before the next attempt, if each member has failed since the last wait.

        Args:
            failures: how many attempts have failed so far, this one included.
        """
        rounds, rest = divmod(failures, len(self._endpoints))
        if rest == 0:
            limit_s = min(_BACK_OFF_S * 2 ** min(rounds, 10), _BACK_OFF_MAX_S)
            await asyncio.sleep(limit_s * self._rng.uniform(0.5, 1.0))

    async def repeat[T](
        self, ask: Callable[[Channel], Coroutine[Any, Any, T]], *, attempt_s: float = ATTEMPT_S
    ) -> T:
        """Ask until an answer comes or time is up. For calls that may be executed twice.

        Args:
            ask: the call.
            attempt_s: how long an attempt may take. It doubles after each round in which all members failed,
                as the answer itself may take long.

        Raises:
            TallymarkError: the answer is an error, or no answer came.
        """
        attempts = 0

        async def attempt(endpoint: Endpoint, left_s: float) -> T:
            nonlocal attempts
            rounds = attempts // len(self._endpoints)
            attempts += 1
            return await endpoint.call(ask, min(attempt_s * 2 ** min(rounds, 10), left_s))

        return await self._repeat(attempt)

    async def each[T](self, ask: Callable[[Channel], Coroutine[Any, Any, T]]) -> list[T]:
        """Ask every member at the same time for data that it has without the quorum.

        Members without an answer are left out.

        Raises:
            UnavailableError: no member answered.
        """
        self.check_open()
        answers = await asyncio.gather(
            *(endpoint.ask(ask, ATTEMPT_S) for endpoint in self._endpoints), return_exceptions=True
        )
        found: list[T] = []
        errors: list[TallymarkError] = []
        for answer in answers:
            if isinstance(answer, TallymarkError):
                errors.append(answer)
            elif isinstance(answer, BaseException):
                raise answer
            else:
                found.append(answer)
        if not found:
            raise errors[0]
        return found

    async def once[T](self, ask: Callable[[Channel], Coroutine[Any, Any, T]]) -> T:
        """Find a member that reaches a quorum, then ask it, once.

        Raises:
            UnavailableError: no answer came; the change may have taken effect.
            TallymarkError: the answer is an error.
        """

        async def prove(endpoint: Endpoint, left_s: float) -> Endpoint:
            await endpoint.prove(min(ATTEMPT_S, left_s))
            return endpoint

        deadline = asyncio.get_running_loop().time() + self.timeout_s
        failures = 0
        while True:
            endpoint = await self._repeat(prove, deadline)
            left_s = max(deadline - asyncio.get_running_loop().time(), 0.001)
            channel = endpoint.channel()
            endpoint.hold()
            try:
                return await endpoint.call(ask, left_s)
            except NoLeaderError:
                if asyncio.get_running_loop().time() >= deadline:
                    raise
                self.rotate(endpoint)
                failures += 1
            except UnavailableError as error:
                self.check_open()
                if error.retriable:
                    self.rotate(endpoint)
                raise
            finally:
                endpoint.release(channel)
            await self.back_off(failures)

    async def _repeat[T](
        self, attempt: Callable[[Endpoint, float], Coroutine[Any, Any, T]], deadline: float | None = None
    ) -> T:
        loop = asyncio.get_running_loop()
        if deadline is None:
            deadline = loop.time() + self.timeout_s
        failures = 0
        while True:
            endpoint = self.current
            began_at = loop.time()
            try:
                return await attempt(endpoint, max(deadline - began_at, 0.001))
            except asyncio.CancelledError:
                # The caller's deadline may have been shorter than the attempt's. The next call goes to
                # another member.
                if loop.time() - began_at > _IMPATIENT_S:
                    endpoint.suspect()
                    self.rotate(endpoint)
                raise
            except UnavailableError as error:
                self.check_open()
                if not error.retriable or loop.time() >= deadline:
                    raise
            self.rotate(endpoint)
            failures += 1
            await self.back_off(failures)

    async def close(self) -> None:
        """Close all connections. Running calls fail."""
        self._closed = True
        for endpoint in self._endpoints:
            await endpoint.close()
