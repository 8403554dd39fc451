"""Resolves account names by querying the leader of each name's partition.

An unresponsive partition delays only its own names: the response lists the unresolved names, and the caller
retries them.
"""

from __future__ import annotations

import asyncio
import builtins
import heapq
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from tallymark_protocol import limits
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    Reason,
    TallymarkError,
    UnavailableError,
    sentence,
    to_wire,
    verdict_for_clients,
)
from tallymark_protocol.messages import (
    AccountForget,
    AccountInfo,
    AccountList,
    AccountNumbers,
    AccountNumbersResult,
    AccountsResult,
    Call,
    NamesResult,
    StoreForgetName,
    StoreNameList,
    StoreNames,
    UnansweredNames,
)
from tallymark_protocol.values.account_names import (
    NAMED_MIN,
    encode_name,
    partition_of_name,
    partition_of_text,
)
from tallymark_protocol.values.identifiers import partition_of
from tallymark_runtime.server.handlers import handles

Ask = Callable[[int, Call, type[Any]], Awaitable[Any]]  # asks a partition's leader once


class AccountNames:
    """Answers the Account calls.

    Args:
        partition_count: of the cluster.
        ask: asks a partition's leader.
    """

    def __init__(self, partition_count: int, ask: Ask) -> None:
        self._partition_count = partition_count
        self._ask = ask

    @handles
    async def _forget(self, call: AccountForget) -> AccountsResult:
        partition = partition_of_name(encode_name(call.name), self._partition_count)
        forgotten: AccountsResult = await self.ask_leader(
            partition, StoreForgetName(partition, call.name), AccountsResult
        )
        return forgotten

    @handles
    async def numbers(self, call: AccountNumbers) -> AccountNumbersResult:
        """Return the numbers of names, each from the leader of its partition.

        Raises:
            InvalidRequestError: there are too many names, or a text isn't a valid name.
        """
        if len(call.names) > limits.ACCOUNT_NAMES_CALL_MAX:
            raise InvalidRequestError(
                f"{len(call.names)} names in one call: at most {limits.ACCOUNT_NAMES_CALL_MAX}",
                code=ErrorCode.TOO_LARGE,
            )
        by_partition: dict[int, list[int]] = {}  # positions by partition
        for position, name in enumerate(call.names):
            by_partition.setdefault(self._partition_of(name), []).append(position)
        questions = [
            StoreNames(
                partition,
                [call.names[position] for position in positions],
                call.registers,
                call.may_defer,
                call.for_payers,
            )
            for partition, positions in by_partition.items()
        ]
        answers = await asyncio.gather(
            *(self.ask_leader(question.partition, question, NamesResult) for question in questions),
            return_exceptions=True,
        )
        numbers = [0] * len(call.names)
        refused: dict[int, int] = {}
        unregistered: list[int] = []
        unanswered: list[UnansweredNames] = []
        for positions, answer in zip(by_partition.values(), answers, strict=True):
            if isinstance(answer, TallymarkError):
                unanswered.append(UnansweredNames(positions, to_wire(answer)))
            elif isinstance(answer, BaseException):
                raise answer
            else:
                for position, number in zip(positions, answer.numbers, strict=True):
                    numbers[position] = number
                refused.update((positions[index], reason) for index, reason in answer.refused.items())
                unregistered += [positions[index] for index in answer.unregistered]
        full = sorted(position for position, reason in refused.items() if reason == Reason.MEMORY_FULL)
        refused = {position: verdict_for_clients(reason) for position, reason in refused.items()}
        return AccountNumbersResult(numbers, refused, sorted(unregistered), unanswered, full)

    async def registered(self, names: list[str]) -> list[int]:
        """Register names, and return their numbers.

        Raises:
            TallymarkError: one of them can't be registered, at all or now.
        """
        found = await self.numbers(AccountNumbers(names, registers=True))
        for position, sent in found.refused.items():
            reason = Reason.MEMORY_FULL if position in found.memory_full else sent
            _, _, why = sentence(reason, index=position, detail=names[position]).partition(": ")
            raise InvalidRequestError(why, details={"reason": int(reason)})
        for missing in found.unanswered:
            raise UnavailableError(missing.error.message)
        return found.numbers

    @handles
    async def list(self, call: AccountList) -> AccountsResult:
        """Return named accounts of all partitions, in the order of their names' bytes.

        Raises TallymarkError.
        """
        pages = await asyncio.gather(
            *(
                self.ask_leader(
                    number, StoreNameList(number, call.prefix, call.after, call.limit), AccountsResult
                )
                for number in range(self._partition_count)
            )
        )
        merged = heapq.merge(*(page.accounts for page in pages), key=_name_bytes)
        return AccountsResult([account for account, _ in zip(merged, range(call.limit), strict=False)])

    def _partition_of(self, name: str) -> int:
        """Return a name's partition; for a number in text the partition of the number."""
        return partition_of_text(name, self._partition_count)

    async def names_of(self, numbers: Iterable[int]) -> dict[int, str]:
        """Return the names of accounts, where they have any.

        Only the stores keep them. Raises TallymarkError.
        """
        by_partition: dict[int, builtins.list[int]] = {}
        for number in sorted(set(numbers)):
            if number >= NAMED_MIN:
                by_partition.setdefault(partition_of(number, self._partition_count), []).append(number)
        step = limits.ACCOUNT_NAMES_CALL_MAX
        pages = await asyncio.gather(
            *(
                self.ask_leader(
                    partition, StoreNameList(partition, numbers=own[first : first + step]), AccountsResult
                )
                for partition, own in by_partition.items()
                for first in range(0, len(own), step)
            )
        )
        return {info.account_id: info.account for page in pages for info in page.accounts}

    async def ask_leader(self, partition: int, question: Call, kind: type[Any]) -> Any:
        """Ask a partition's leader about accounts, once.

        Raises TallymarkError, which is retriable if the leader has left.
        """
        try:
            return await self._ask(partition, question, kind)
        except UnavailableError as error:
            if error.code != ErrorCode.CLOSED:
                raise
            # The gateway has closed its connection to a store that left. The next leader can be asked.
            raise UnavailableError(f"the store that led partition {partition} has left") from error
        except InvalidRequestError as error:
            if error.code != ErrorCode.MALFORMED:
                raise
            raise UnavailableError(
                f"the store that leads partition {partition} doesn't support account names yet: finish the "
                "upgrade"
            ) from error


def _name_bytes(account: AccountInfo) -> bytes:
    return account.account.encode()
