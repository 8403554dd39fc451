"""The calls of `client.accounts` that erase an account's personal data and report the progress."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import Final

import msgspec

from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, erased_account
from tallymark_protocol.messages import AccountErase, ErasureGet, ErasureList, ErasuresResult, Message
from tallymark_protocol.values.account_names import account_of
from tallymark_protocol.values.identifiers import check_account_id

_POLL_S: Final = 0.5  # between two questions while a caller waits for an erasure


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of an account's erasure."""

    account_id: int  # the number under which the account's totals remain
    requested_ns: int  # when the erasure was requested, in nanoseconds since the Unix epoch
    finished_ns: int | None  # when a call first found the erasure complete; None until then
    left: tuple[str, ...]  # readable descriptions of where data remains
    # True if `erase` took effect, but the server's continuous backup didn't get the change in time.
    lacks_backup: bool = False

    @property
    def is_finished(self) -> bool:
        """Whether only the account's totals remain."""
        return self.finished_ns is not None


class AsyncErasureCalls:
    """The calls of `client.accounts` that erase accounts.

    They need the `manage` right for all accounts and metrics.
    """

    _client: AsyncCalls

    async def erase(self, account: Account, *, wait: float = 0.0, timeout: float | None = None) -> Erasure:
        """Permanently erase an account's name and its events' ids and properties. Return the progress.

        The totals remain under the account's number. When the call returns, the account has no name and
        accepts no events. The cluster cleans its files in the background, and resumes after a crash. The
        result's `is_finished` says whether that is done. The call is idempotent, and needs the `manage` right
        for all accounts and metrics.

        Args:
            account: the account's name, even a forgotten one, or its number.
            wait: how many seconds to wait for the erasure to finish.
            timeout: in seconds, for each request, including retries.

        Raises:
            NotFoundError: no account has or had this name.
            InvalidRequestError: another account is joined into this account, and must be erased or separated
                first.
            UnavailableError: the service didn't respond in time. The erasure may have started: call again.
        """
        deadline = _deadline(wait)
        try:
            (found,) = await self._erasures(AccountErase(_text(account)), timeout)
        finally:
            if isinstance(account, str):
                self._client._names.numbers.pop(account, None)
        return await self._awaited(found, deadline, timeout)

    async def erasure(self, account: Account, *, wait: float = 0.0, timeout: float | None = None) -> Erasure:
        """Return the progress of an account's erasure. The arguments are as for `erase`.

        Raises:
            NotFoundError: the account was never erased.
        """
        deadline = _deadline(wait)
        (found,) = await self._erasures(ErasureGet(_text(account)), timeout)
        return await self._awaited(found, deadline, timeout)

    async def erasures(self, *, timeout: float | None = None) -> list[Erasure]:
        """Return all erasures, oldest first.

        This doesn't check the stores: call `erasure` for an unfinished erasure's progress.
        `timeout` holds for each page of the list.
        """
        return [one async for page in self._erasure_pages(timeout) for one in erasures_in(page)]

    async def _erasure_pages(self, timeout: float | None = None) -> AsyncIterator[ErasuresResult]:
        after = None
        while True:
            question = ErasureList(limits.ERASURES_PAGE_MAX, after)
            page = await self._client._call_new(question, ErasuresResult, timeout)
            yield page
            if (after := page.following) is None:
                return

    async def _awaited(self, found: Erasure, deadline: float, timeout: float | None) -> Erasure:
        loop = asyncio.get_running_loop()
        while not found.is_finished and loop.time() < deadline:
            await asyncio.sleep(min(_POLL_S, deadline - loop.time()))
            ask = AccountErase if found.lacks_backup else ErasureGet  # only the first waits for the backup
            (found,) = await self._erasures(ask(str(found.account_id)), timeout)
        return found

    async def _erasures(self, question: Message, timeout: float | None) -> list[Erasure]:
        return erasures_in(await self._client._call_new(question, ErasuresResult, timeout))


def erasures_in(result: ErasuresResult) -> list[Erasure]:
    """Return the erasures of an answer."""
    return [
        Erasure(
            account_id=one.account_id,
            requested_ns=one.requested_ns,
            finished_ns=one.finished_ns or None,
            left=tuple(one.left),
            lacks_backup=result.lacks_backup,
        )
        for one in result.erasures
    ]


@contextlib.contextmanager
def unless_erased() -> Iterator[None]:
    """End a block that lists an account's events if the account was erased.

    Work for all accounts then continues with the next account.
    """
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
        raise InvalidRequestError(f"wait must be a non-negative number of seconds, not {wait!r:.40}")
    return asyncio.get_running_loop().time() + wait
