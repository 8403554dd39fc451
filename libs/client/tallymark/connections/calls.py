"""`AsyncCalls`, the base class of all client calls: connection checks, deadlines and account number lookup.

Each higher subpackage adds its calls by subclassing a class of a lower subpackage. `AsyncClient` is the final
subclass, and creates the objects that these classes use.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Collection, Iterable, Sequence
from numbers import Real
from typing import Any, Final, Protocol

from tallymark import hosts
from tallymark.connections.account_numbers import Account, NameCache
from tallymark.connections.deferred_names import DeferredNames
from tallymark.connections.gateways import Gateways, Role, backoff_seconds
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.limits import ACCOUNT_NAMES_CALL_MAX
from tallymark_protocol.messages import (
    AccountNumbers,
    AccountNumbersResult,
    CallOrder,
    FeatureUnit,
    Message,
    Topology,
)
from tallymark_protocol.values.account_names import account_of, account_to_read, plain_number
from tallymark_protocol.values.identifiers import check_account_id, partition_of

TIMEOUT_SECONDS_MAX: Final = 86_400.0
_NUMBERS: Final = (float, int, Real)  # the abstract class is slow to ask


class Follower(Protocol):
    """The reader of a subscription, which its client stops."""

    def stop(self, end: TallymarkError) -> None:
        """Stop reading."""

    async def stopped(self) -> None:
        """Wait until the reader has ended."""


class AsyncCalls:
    """The client state and helpers that every call uses."""

    _gateways: Gateways
    _names: NameCache
    _deferred_names: DeferredNames
    _awaits_names = False  # as in `internal.node_client`
    _sibling: AsyncCalls | None = None  # likewise; it asks for the numbers of this client's accounts
    _is_application: bool  # False for Tallymark's own programs, which convert amounts themselves
    _units: dict[str, tuple[FeatureUnit, float]]  # for `AmountWarning`, by feature; each with its expiry
    _rng: random.Random
    _loop: asyncio.AbstractEventLoop | None  # None before connect, after a fork, and between two loops
    _timeout: float  # the default of all calls, in seconds
    _how_to_connect: str
    _closed: bool
    # Whether a call needs no `connect` before it: after a fork, or with tracked events.
    _connects_itself: bool
    _readers: set[Follower]  # of the open subscriptions
    _order = CallOrder()  # of the last change that has one

    def _open(self) -> None:
        """Start connecting, on the running loop."""
        raise NotImplementedError

    def _drop_loop(self) -> None:
        """Forget the tasks and connections of the client's loop, which is closed."""
        raise NotImplementedError

    def _ready(self) -> asyncio.AbstractEventLoop:
        """Check that the client can be used, and return its loop."""
        loop = asyncio.get_running_loop()
        if self._closed:
            raise closed()
        hosts.notice_fork()
        if self._loop is not None and self._loop.is_closed():
            self._drop_loop()
        if self._loop is None:
            if not self._connects_itself:
                raise InvalidRequestError(f"the client isn't connected: {self._how_to_connect}")
            self._open()  # each call waits for a connection within its timeout, as after a lost one
        elif self._loop is not loop:
            raise InvalidRequestError("the client belongs to another event loop: make one per loop")
        return loop

    def _deadline(self, timeout: float | None) -> float:
        """Check that the client can be used, and return a new call's deadline on the loop's clock."""
        loop = self._loop
        if self._closed or loop is not asyncio.get_running_loop():
            loop = self._ready()
        seconds = self._timeout if timeout is None else timeout
        if not isinstance(seconds, _NUMBERS) or not seconds >= 0:  # NaN is no number from 0
            raise InvalidRequestError(f"timeout must be a number of seconds from 0, not {seconds!r:.40}")
        return loop.time() + min(seconds, TIMEOUT_SECONDS_MAX)

    def _server_ns(self) -> int:
        return self._gateways.now_ns()

    async def account_number(
        self, account: Account, *, timeout: float | None = None, registers: bool = False
    ) -> int:
        """Return the number under which an account's usage is stored. A name without usage also has a number.

        Args:
            account: an account name. A number is returned unchanged.
            timeout: in seconds, including retries.
            registers: whether to register a new name, so that `accounts.list` includes it.

        Raises:
            InvalidRequestError: the account is neither a valid number nor a valid name.
            UnavailableError: no response within the timeout; call again.
        """
        return await self._look_up(account, timeout, registers=registers)

    def _payer_number(self, account: Account, timeout: float | None) -> Awaitable[int]:
        """Register an account that is about to pay. A server whose memory is full still accepts its name."""
        return self._look_up(account, timeout, registers=True, pays=True)

    async def _look_up(
        self, account: Account, timeout: float | None, *, registers: bool, pays: bool = False
    ) -> int:
        if not isinstance(account, str):
            return check_account_id(account)
        loop = self._ready()
        deadline = self._deadline(timeout)
        attempt = 0
        earlier: TallymarkError | None = None
        while True:
            try:
                return await self._names.number_of(
                    account, deadline, registers=registers, pays=pays, earlier=earlier
                )
            except TallymarkError as error:
                earlier = error
                attempt += 1
                pause = backoff_seconds(attempt, self._rng)
                if not error.retriable or loop.time() + pause >= deadline:
                    raise
            await asyncio.sleep(pause)

    def _keep_names(self, accounts: Iterable[Account]) -> None:
        """Register the names again that were looked up on an earlier connection.

        Call this when data is stored under their numbers: a restore may have lost the names meanwhile.
        """
        known = self._names.numbers
        self._deferred_names.register(
            str.encode(one).decode()
            for one in accounts
            if isinstance(one, str) and one not in known and plain_number(one) is None
        )

    async def _number_of(self, account: Account, timeout: float | None) -> int:
        if not isinstance(account, str):
            return check_account_id(account)
        return await self.account_number(account, timeout=timeout)

    def _number_to_read(self, account: Account, timeout: float | None) -> Awaitable[int]:
        return self._number_of(account_to_read(account), timeout)

    async def _registered_number(self, account: Account, timeout: float | None) -> int:
        """Return an account's number.

        Raises NotFoundError for a name that no account has: it may be misspelt.
        """
        number = await self.account_number(account, timeout=timeout)
        is_name = isinstance(account, str) and plain_number(account) is None
        if (
            is_name
            and (await self._call(AccountNumbers([str(account)]), AccountNumbersResult, timeout)).unregistered
        ):
            raise NotFoundError(f"no account has the name {account!r:.80}")
        return number

    async def _registered_names(self, texts: Iterable[str]) -> list[str]:
        """Return the texts that are names of accounts, as far as the key may know those accounts."""
        names, found = [*filter(_is_name, texts)], []
        for start in range(0, len(names), ACCOUNT_NAMES_CALL_MAX):
            part = names[start : start + ACCOUNT_NAMES_CALL_MAX]
            try:
                result = await self._call(AccountNumbers(part), AccountNumbersResult, None)
            except NotAllowedError:
                for name in part if len(part) > 1 else ():
                    found += await self._registered_names([name])
                continue
            unknown = {*result.unregistered, *result.refused}
            for position in (at for item in result.unanswered for at in item.positions):
                try:
                    await self._registered_number(part[position], None)  # it waits for a leader
                except NotFoundError:
                    unknown.add(position)
            found += [name for position, name in enumerate(part) if position not in unknown]
        return found

    async def _topology(self, timeout: float | None) -> Topology:
        """Wait for a gateway, and return what it has told about the cluster."""
        deadline = self._deadline(timeout)  # it may open the connections
        await self._gateways.wait_up(deadline)
        topology = self._gateways.topology
        assert topology is not None, "a gateway has answered"
        return topology

    async def _partitions(self, account: int | None, timeout: float | None) -> Sequence[int]:
        """Return the partition of an account; for None, all partitions."""
        count = (await self._topology(timeout)).partition_count
        return range(count) if account is None else [partition_of(account, count)]

    async def _check_unmoved(
        self, partitions: Sequence[int], account: int | None, timeout: float | None
    ) -> None:
        """Check that `_partitions` still returns the partitions that were asked.

        Otherwise their responses lack accounts, or have some twice.
        """
        if await self._partitions(account, timeout) != partitions:
            raise UnavailableError(
                "the cluster has moved to more partitions meanwhile: begin again", code=ErrorCode.CHANGED
            )

    async def _registered(self, names: Collection[str], timeout: float | None) -> dict[str, int]:
        """Register names of accounts, and return their numbers."""
        refused, error = await self._names.learn(names, self._deadline(timeout))
        if error is not None:
            raise error
        if refused:
            first = next(iter(refused.values()))
            raise InvalidRequestError(first.message, details={"reason": first.reason})
        return {name: self._names.numbers[name] for name in names}

    async def _call[Result: Message](
        self, message: Message, kind: type[Result], timeout: float | None
    ) -> Result:
        return await self._gateways.call(message, kind, self._deadline(timeout))

    async def _call_new[Result: Message](
        self, message: Message, kind: type[Result], timeout: float | None, role: Role = "ingest"
    ) -> Result:
        """Make a call that servers of older releases don't know."""
        return await self._call_new_until(message, kind, self._deadline(timeout), role)

    async def _call_new_until[Result: Message](
        self, message: Message, kind: type[Result], deadline: float, role: Role = "ingest"
    ) -> Result:
        try:
            return await self._gateways.call(message, kind, deadline, role=role)
        except InvalidRequestError as error:
            if error.code != ErrorCode.MALFORMED:
                raise
            text = f"the server is too old for this call ({message.__struct_config__.tag}): update the server"
            raise InvalidRequestError(text, code=ErrorCode.UNSUPPORTED_VERSION) from error

    def _next_order(self) -> CallOrder:
        self._order = CallOrder(self._order.client or self._rng.getrandbits(63), self._order.sequence + 1)
        return self._order

    async def _call_alerts[Result: Message](
        self, message: Message, kind: type[Result], timeout: float | None
    ) -> Result:
        return await self._gateways.call(message, kind, self._deadline(timeout), role="alerts")

    def _is_overloaded(self) -> bool:
        """Return whether a step of storing events may still pause because of overload."""
        sibling = self._sibling
        return self._gateways.is_overloaded() or (sibling is not None and sibling._is_overloaded())

    async def _call_until(
        self, message: Message, kind: type[Any], deadline: float, earlier: TallymarkError | None
    ) -> Any:
        return await self._gateways.call(message, kind, deadline, earlier=earlier)


def _is_name(text: str) -> bool:
    try:
        return isinstance(account_of(text), str)
    except InvalidRequestError:
        return False


async def some_at_once[T](calls: Iterable[Awaitable[T]], most: int = 4) -> list[T]:
    """Return the answers to calls, of which a few are under way at a time.

    No call is begun after one has failed.
    """
    waiting, answers = iter(enumerate(calls)), {}
    errors: list[Exception] = []

    async def work() -> None:
        while not errors and (found := next(waiting, None)) is not None:
            try:
                answers[found[0]] = await found[1]
            except Exception as error:
                errors.append(error)

    await asyncio.gather(*(work() for _ in range(most)))
    if errors:
        raise errors[0]
    return [answers[number] for number in sorted(answers)]


def closed() -> UnavailableError:
    """Return the error for a closed client."""
    return UnavailableError("the client is closed", code=ErrorCode.CLOSED, retriable=False)
