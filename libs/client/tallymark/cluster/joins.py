"""Joined accounts."""

from __future__ import annotations

import datetime as dt
from typing import cast

import msgspec

from tallymark.answers.books import is_unknown_call
from tallymark.cluster import join_credits
from tallymark.connections.account_numbers import Account
from tallymark.connections.calling import AsyncCalls
from tallymark.reading.querying import AsyncQueryCalls
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.instants import from_ns
from tallymark_protocol.messages import (
    AccountJoin,
    AccountNumbers,
    AccountNumbersResult,
    AccountSeparate,
    JoinInfo,
    JoinList,
    JoinSettle,
    JoinsResult,
    JoinTerm,
    Message,
)


class Join(msgspec.Struct, frozen=True, kw_only=True):
    """The last join of an account into another one."""

    account: str  # the name, or the number as text
    account_id: int
    into: str  # the account that stays
    into_id: int
    is_joined: bool  # False: the accounts were separated again
    changed_at: dt.datetime  # when they were joined, or separated
    # By feature the credits that moved then, in stored values. None: the call was cut off, and has to be repeated to move them.
    credits: dict[str, int] | None


class AsyncJoinCalls:
    """The calls of `client.accounts` that join accounts. `timeout` holds for each of the steps of a call."""

    _client: AsyncCalls

    async def join(
        self, account: Account, *, into: Account, move_credits: bool = True, timeout: float | None = None
    ) -> Join:
        """Have an account's usage count for another account, in all periods that aren't sealed. A repeated call changes nothing.

        Events stay where they were sent. Totals, rankings, exports and statements of `into` add both accounts, and `account` has no
        usage of its own there. Limits and alerts stay with each account.

        Args:
            account: the account that is joined, by number or by name.
            into: the account that stays.
            move_credits: whether the rest of the account's grants that come once moves to `into`.
            timeout: seconds for each step, retries included.

        Raises:
            NotFoundError: no account has one of the names.
            InvalidRequestError: the join would make a chain, the account is joined into another one, or an account is erased.
            UnavailableError, OutcomeUnknownError: the join may be made, and credits may be in neither account: call again.
        """
        number, other = await self._known(account, timeout), await self._known(into, timeout)
        last = await self._last(number, timeout)
        grants = []
        if move_credits and (last is None or not last.is_joined):
            grants = await join_credits.credits_of(self._reader, number, timeout)
        asked = AccountJoin(number, other, 0 if last is None else last.changes, grants)
        return await self._settled(await self._changed(asked, timeout), timeout, insists=move_credits)

    async def separate(
        self, account: Account, *, move_credits: bool = True, timeout: float | None = None
    ) -> Join:
        """Undo the join of an account, in all periods that aren't sealed. A repeated call changes nothing.

        With `move_credits`, the rest of the credits that came with the join moves back.

        Raises:
            NotFoundError: the account was never joined.
            UnavailableError, OutcomeUnknownError: as `join`; call again.
        """
        number = await self._known(account, timeout)
        last = await self._last(number, timeout)
        if last is not None and not move_credits:
            await self._settled(last, timeout, insists=False)  # credits that are on their way arrive
        asked = AccountSeparate(number, 0 if last is None else last.changes, leaves_credits=not move_credits)
        return await self._settled(await self._changed(asked, timeout), timeout, insists=move_credits)

    async def joins(self, *, timeout: float | None = None) -> list[Join]:
        """Return the joins in force, and separations whose credits have yet to move back, by the numbers of the joined accounts."""
        found = await self._asked_joins(JoinList(), timeout)
        return [_join_of(info) for info in found if info.is_joined or info.moved is None]

    async def _terms(self, metric_code: str, timeout: float | None = None) -> list[JoinTerm]:
        """Return the ranges in which events of a metric count for other accounts. Sealed periods keep those of ended joins."""
        found: JoinsResult = await self._client._call(JoinList(None, metric_code), JoinsResult, timeout)
        return found.terms

    @property
    def _reader(self) -> AsyncQueryCalls:
        return cast("AsyncQueryCalls", self._client)

    async def _known(self, account: Account, timeout: float | None) -> int:
        """Return an account's number. A misspelt name must not become an account that gets usage and credits."""
        number = await self._client.account_number(account, timeout=timeout)
        if isinstance(account, str) and not account.isdecimal():
            found: AccountNumbersResult = await self._client._call(
                AccountNumbers([account]), AccountNumbersResult, timeout
            )
            if found.unregistered:
                raise NotFoundError(f"no account has the name {account!r:.80}")
        return number

    async def _last(self, number: int, timeout: float | None) -> JoinInfo | None:
        return next(iter(await self._asked_joins(JoinList(number), timeout)), None)

    async def _changed(self, asked: Message, timeout: float | None) -> JoinInfo:
        (found,) = await self._asked_joins(asked, timeout)
        return found

    async def _settled(self, info: JoinInfo, timeout: float | None, *, insists: bool) -> Join:
        """Move the credits of a join or a separation, unless an earlier call has. `insists` as in `join_credits.move`."""
        if info.moved is None:
            moved = await join_credits.move(self._reader, info, timeout, insists=insists)
            info = await self._changed(JoinSettle(info.account_id, info.changes, moved), timeout)
        return _join_of(info)

    async def _asked_joins(self, asked: Message, timeout: float | None) -> list[JoinInfo]:
        try:
            found: JoinsResult = await self._client._call(asked, JoinsResult, timeout)
        except InvalidRequestError as error:
            if is_unknown_call(error):
                raise UnavailableError(
                    "the server runs a release that doesn't join accounts: go on with the upgrade",
                    code=ErrorCode.UNSUPPORTED_VERSION,
                    retriable=False,
                ) from error
            raise
        return found.joins


def _join_of(info: JoinInfo) -> Join:
    return Join(
        account=info.account or str(info.account_id),
        account_id=info.account_id,
        into=info.into or str(info.into_id),
        into_id=info.into_id,
        is_joined=info.is_joined,
        changed_at=from_ns(info.changed_ns),
        credits=info.moved,
    )
