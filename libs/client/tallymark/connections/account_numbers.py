"""Resolves account names to numbers, and caches the results.

A name's number never changes, so the client doesn't look it up for each event. But the cluster can lose a
name that the client has cached, when a caller forgets the name or the cluster is restored to an earlier
state. Only a lookup registers the name again. The client therefore clears its cache when it connects to
another gateway, and after `KEPT_SECONDS`. A call that outlasts its connection registers its names again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    Reason,
    TallymarkError,
    error_from_wire,
    sentence,
)
from tallymark_protocol.messages import AccountNumbers, AccountNumbersResult, Message
from tallymark_protocol.values.account_names import account_of
from tallymark_protocol.values.identifiers import check_account_id

KNOWN_MAX: Final = 1_000_000  # names that a client remembers; each takes about 150 bytes
KEPT_SECONDS: Final = 600.0  # for which a client remembers names

Account = int | str
"""An account: its number, 0 to 2^64-1, or its name."""

# The third argument is the deadline, on the loop's clock; the last one is the error of an earlier try.
Call = Callable[[Message, type[Any], float, TallymarkError | None], Awaitable[Any]]


class Refusal(NamedTuple):
    """Why a name has no number."""

    reason: Reason
    message: str  # a sentence


class Learned(NamedTuple):
    """What became of names that a client has asked for; the others are known now."""

    refused: dict[str, Refusal]
    error: TallymarkError | None  # why some names are still unknown


class NameCache:
    """The names that a client knows.

    Attributes:
        numbers: by name. Others may read it.
    """

    def __init__(self, call: Call) -> None:
        self.numbers: dict[str, int] = {}
        self._call = call
        self._kept_until = 0.0  # on the loop's clock

    def forget(self) -> None:
        """Forget all names."""
        self.numbers.clear()

    def expire(self) -> None:
        """Forget all names if the client has remembered the first of them for long."""
        if asyncio.get_running_loop().time() >= self._kept_until:
            self.numbers.clear()

    async def learn(
        self,
        names: Collection[str],
        deadline: float,
        earlier: TallymarkError | None = None,
        deferred: dict[str, int] | None = None,
    ) -> Learned:
        """Have names registered, and remember their numbers. Each partition is asked once.

        Args:
            names: of accounts.
            deadline: on the loop's clock.
            earlier: why the names are unknown after an earlier try; the cause, if the deadline cuts this try
                short.
            deferred: if given, the server may leave names unregistered, and their numbers go here.
        """
        refused: dict[str, Refusal] = {}
        asked: list[str] = []
        for name in names:
            try:
                account = account_of(name)
            except InvalidRequestError as error:
                refused[name] = Refusal(Reason.INVALID_ACCOUNT, error.message)
                continue
            if isinstance(account, int):
                self._remember(name, account)
            else:
                asked.append(name)
        last: TallymarkError | None = None
        for start in range(0, len(asked), limits.ACCOUNT_NAMES_CALL_MAX):
            part = asked[start : start + limits.ACCOUNT_NAMES_CALL_MAX]
            try:
                result = await self._ask(
                    AccountNumbers(part, registers=True, may_defer=deferred is not None), deadline, earlier
                )
            except TallymarkError as error:
                return Learned(refused, error)
            left = {position for item in result.unanswered for position in item.positions}
            if deferred is not None:
                deferred.update(
                    (part[position], result.numbers[position]) for position in result.unregistered
                )
                left.update(result.unregistered)
            if result.unanswered:
                last = _cause(result, earlier)
            for position, (name, number) in enumerate(zip(part, result.numbers, strict=True)):
                if position in result.refused:
                    refused[name] = _refusal(result, position, name)
                elif position not in left:
                    self._remember(name, number)
        return Learned(refused, last)

    async def number_of(
        self,
        account: Account,
        deadline: float,
        *,
        registers: bool = False,
        pays: bool = False,
        earlier: TallymarkError | None = None,
    ) -> int:
        """Return an account's number. An unregistered name has one, too, under which nothing is stored.

        Args:
            account: a number, which is returned, or a name.
            deadline: on the loop's clock.
            registers: whether to register a new name.
            pays: whether the account is about to subscribe, or to get paid credits.
            earlier: why an earlier try failed; the cause, if the deadline cuts this try short.

        Raises:
            InvalidRequestError: the account is neither a number nor a name.
            UnavailableError: the name's partition has no leader now, or didn't answer until the deadline.
        """
        if not isinstance(account, str):
            return check_account_id(account)
        known = self.numbers.get(account)
        if known is not None:
            return known
        found = account_of(account)
        if isinstance(found, int):
            return found
        result = await self._ask(AccountNumbers([account], registers, for_payers=pays), deadline, earlier)
        if result.unanswered:
            raise _cause(result, earlier)
        if result.refused:
            refusal = _refusal(result, 0, account)
            raise InvalidRequestError(refusal.message, details={"reason": refusal.reason})
        if not result.unregistered:
            self._remember(account, result.numbers[0])
        return result.numbers[0]

    async def _ask(
        self, question: AccountNumbers, deadline: float, earlier: TallymarkError | None = None
    ) -> AccountNumbersResult:
        try:
            result: AccountNumbersResult = await self._call(question, AccountNumbersResult, deadline, earlier)
        except InvalidRequestError as error:
            if error.code != ErrorCode.MALFORMED:
                raise
            text = (
                "the server is too old for accounts by name: update the server, or give the accounts' numbers"
            )
            raise InvalidRequestError(text, code=ErrorCode.UNSUPPORTED_VERSION) from error
        return result

    def _remember(self, name: str, number: int) -> None:
        if len(self.numbers) >= KNOWN_MAX:
            self.numbers.clear()
        if not self.numbers:
            self._kept_until = asyncio.get_running_loop().time() + KEPT_SECONDS
        self.numbers[name] = number


def _cause(result: AccountNumbersResult, earlier: TallymarkError | None) -> TallymarkError:
    """Return why names have no numbers yet.

    The last try before a deadline gives a store a few milliseconds. A store that didn't answer in them is no
    cause: the cause is the error of the try before.
    """
    wire = result.unanswered[0].error
    if wire.code == ErrorCode.TIMEOUT and earlier is not None:
        return earlier
    return error_from_wire(wire.code, wire.retriable, wire.message, wire.details)


def _refusal(result: AccountNumbersResult, position: int, name: str) -> Refusal:
    reason = Reason.MEMORY_FULL if position in result.memory_full else result.refused[position]
    if reason == Reason.INVALID_ACCOUNT:
        return Refusal(
            Reason.INVALID_ACCOUNT,
            f"account {name:.60} is the number of an account with a name: give the name",
        )
    text = sentence(reason, index=0, detail=name).removeprefix("event 0: ")
    return Refusal(Reason(reason), text)
