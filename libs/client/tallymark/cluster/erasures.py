"""Erasing accounts: a part of `client.accounts`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final

import msgspec

from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol.errors import InvalidRequestError, erased_account
from tallymark_protocol.messages import AccountErase, ErasureGet, ErasureList, ErasuresResult, Message
from tallymark_protocol.values.account_names import account_of
from tallymark_protocol.values.identifiers import check_account_id

_POLL_S: Final = 0.5  # between two questions while a caller waits for an erasure


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The erasure of an account."""

    account_id: int  # the number under which the account's totals stay
    requested_ns: int
    finished_ns: int | None  # when a call found that nothing is left; None: no call has found that
    left: tuple[str, ...]  # sentences that say where something is left

    @property
    def is_finished(self) -> bool:
        """Whether nothing is left of the account but its totals."""
        return self.finished_ns is not None


class AsyncErasureCalls:
    """The calls of `client.accounts` that erase accounts. They need the right `manage`, for all accounts and metrics."""

    _client: AsyncCalls

    async def erase(self, account: Account, *, wait: float = 0.0, timeout: float | None = None) -> Erasure:
        """Erase an account for good: its name, and the ids and properties of its events. Its totals stay under its number.

        When the call returns, the account has no name and takes no events. The cluster clears its files by itself, also after a crash;
        `is_finished` of the result says whether that is done. The same call again changes nothing.

        Args:
            account: its name, also a forgotten one, or its number.
            wait: seconds for which to wait until nothing is left.
            timeout: seconds for each call to the service, retries included.

        Raises:
            NotFoundError: no account has or had this name.
            InvalidRequestError: an account that is joined into this account has to be erased or separated first.
            UnavailableError: the service couldn't answer in time. The erasure may have begun: call again.
        """
        deadline = _deadline(wait)
        try:
            (found,) = await self._erasures(AccountErase(_text(account)), timeout)
        finally:
            if isinstance(account, str):
                self._client._names.numbers.pop(account, None)
        return await self._awaited(found, deadline, timeout)

    async def erasure(self, account: Account, *, wait: float = 0.0, timeout: float | None = None) -> Erasure:
        """Return what is left of an erased account. The arguments are those of `erase`.

        Raises:
            NotFoundError: nobody has erased the account.
        """
        deadline = _deadline(wait)
        (found,) = await self._erasures(ErasureGet(_text(account)), timeout)
        return await self._awaited(found, deadline, timeout)

    async def erasures(self, *, timeout: float | None = None) -> list[Erasure]:
        """Return all erasures, the oldest first. The list asks no store: `erasure` says what is left of an unfinished one."""
        return await self._erasures(ErasureList(), timeout)

    async def _awaited(self, found: Erasure, deadline: float, timeout: float | None) -> Erasure:
        loop = asyncio.get_running_loop()
        while not found.is_finished and loop.time() < deadline:
            await asyncio.sleep(min(_POLL_S, deadline - loop.time()))
            (found,) = await self._erasures(ErasureGet(str(found.account_id)), timeout)
        return found

    async def _erasures(self, question: Message, timeout: float | None) -> list[Erasure]:
        result: ErasuresResult = await self._client._call_new(question, ErasuresResult, timeout)
        return [
            Erasure(
                account_id=one.account_id,
                requested_ns=one.requested_ns,
                finished_ns=one.finished_ns or None,
                left=tuple(one.left),
            )
            for one in result.erasures
        ]


@contextlib.contextmanager
def unless_erased() -> Iterator[None]:
    """End a block that lists an account's events if the account was erased: work for all accounts goes on with the next one."""
    try:
        yield
    except InvalidRequestError as error:
        if erased_account(error) is None:
            raise


def _text(account: Account) -> str:
    if not isinstance(account, str):
        return str(check_account_id(account))
    return str(account_of(account))


def _deadline(wait: float) -> float:
    if isinstance(wait, bool) or not isinstance(wait, int | float) or not wait >= 0:
        raise InvalidRequestError(f"wait is a number of seconds from 0 on, not {wait!r:.40}")
    return asyncio.get_running_loop().time() + wait
