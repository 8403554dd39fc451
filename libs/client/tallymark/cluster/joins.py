"""Joined accounts."""

from __future__ import annotations

import datetime as dt

import msgspec

from tallymark.cluster.operations import AsyncOperations
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol.messages import JoinInfo, JoinList, JoinRequest, JoinsResult, SeparateRequest
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.wire.codec import decode


class Join(msgspec.Struct, frozen=True, kw_only=True):
    """The last join of an account into another one."""

    account: str  # the name, or the number as text
    account_id: int
    into: str  # the account that stays
    into_id: int
    is_joined: bool  # False: the accounts were separated again
    changed_at: dt.datetime  # when they were joined, or separated
    # By feature the credits that moved then, in stored values. None: they are still moving.
    credits: dict[str, int] | None


class AsyncJoinCalls:
    """The calls of `client.accounts` that join accounts. These are operations: `timeout` only ends the waiting."""

    _client: AsyncCalls
    _operations: AsyncOperations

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
            timeout: seconds without progress.

        Raises:
            NotFoundError: no account has one of the names.
            InvalidRequestError: the join would make a chain, the account is joined into another one, or an account is erased.
            UnavailableError: the server may have the operation, and then finishes it by itself.
        """
        number, other = [await self._client._registered_number(one, timeout) for one in (account, into)]
        return await self._run(
            JoinRequest(number, other, await self._changes(number, timeout), move_credits), timeout
        )

    async def separate(
        self, account: Account, *, move_credits: bool = True, timeout: float | None = None
    ) -> Join:
        """Undo the join of an account, in all periods that aren't sealed. A repeated call changes nothing.

        With `move_credits`, the rest of the credits that came with the join moves back.

        Raises:
            NotFoundError: the account was never joined.
            UnavailableError: as `join`.
        """
        number = await self._client._registered_number(account, timeout)
        return await self._run(
            SeparateRequest(number, await self._changes(number, timeout), move_credits), timeout
        )

    async def joins(self, *, timeout: float | None = None) -> list[Join]:
        """Return the joins in force, and separations whose credits have yet to move back, by the numbers of the joined accounts."""
        found: JoinsResult = await self._client._call_new(JoinList(), JoinsResult, timeout)
        return [_join_of(info, {}) for info in found.joins if info.is_joined or info.moved is None]

    async def _changes(self, number: int, timeout: float | None) -> int:
        """Return how often an account was joined or separated. A request names that, so that a late one undoes nothing newer."""
        found: JoinsResult = await self._client._call_new(JoinList(number), JoinsResult, timeout)
        return next((info.changes for info in found.joins), 0)

    async def _run(self, request: JoinRequest | SeparateRequest, timeout: float | None) -> Join:
        status = await self._operations._run(request, timeout)
        return _join_of(decode(JoinInfo, status.result), status.names)


def _join_of(info: JoinInfo, names: dict[int, str]) -> Join:
    return Join(
        account=info.account or names.get(info.account_id) or str(info.account_id),
        account_id=info.account_id,
        into=info.into or names.get(info.into_id) or str(info.into_id),
        into_id=info.into_id,
        is_joined=info.is_joined,
        changed_at=from_ns(info.changed_ns),
        credits=info.moved,
    )
