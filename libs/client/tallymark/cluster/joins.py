"""The calls of `client.accounts` that bill one account's usage to another account, and undo that."""

from __future__ import annotations

import datetime as dt

from tallymark.cluster.operations import AsyncOperations
from tallymark.connections.account_numbers import Account
from tallymark.connections.amounts import (
    units_if_quick,
)
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol.amounts import HasAmounts, ScaledInt, with_decimals
from tallymark_protocol.messages import JoinInfo, JoinList, JoinRequest, JoinsResult, SeparateRequest
from tallymark_protocol.periods.instants import from_ns
from tallymark_protocol.wire.codec import decode


class Join(HasAmounts, frozen=True, kw_only=True):
    """The most recent join of an account into another account."""

    account: str  # the joined account's name, or its number as text
    account_id: int
    into: str  # the account that is billed for both
    into_id: int
    is_joined: bool  # False if the accounts were separated again
    changed_at: dt.datetime  # when the accounts were joined or separated
    # By feature, the credits that this change moved, as scaled integers; None while they are still moving.
    credits: dict[str, ScaledInt] | None


class AsyncJoinCalls:
    """The calls of `client.accounts` that join accounts.

    Joins are operations: they continue on the server after a timeout.
    """

    _client: AsyncCalls
    _operations: AsyncOperations

    async def join(
        self, account: Account, *, into: Account, move_credits: bool = True, timeout: float | None = None
    ) -> Join:
        """Bill an account's usage to another account in all unsealed periods, and return the `Join`.

        Events stay stored under the account to which they were sent. Totals, rankings, exports and statements
        of `into` include both accounts, and show no usage for `account`. Limits and alerts remain separate.
        The call is idempotent.

        Args:
            account: the name or number of the account to join.
            into: the account that is billed for both.
            move_credits: whether to move the remainder of the account's one-time grants to `into`.
            timeout: how many seconds to wait while the operation makes no progress.

        Raises:
            NotFoundError: one of the names belongs to no account.
            InvalidRequestError: the join would form a chain, the account is joined into a different account,
                or an account is erased.
            UnavailableError: the call timed out. If the server received the operation, it finishes it in the
                background.
        """
        number, other = [await self._client._registered_number(one, timeout) for one in (account, into)]
        return await self._run(
            JoinRequest(number, other, await self._changes(number, timeout), move_credits), timeout
        )

    async def separate(
        self, account: Account, *, move_credits: bool = True, timeout: float | None = None
    ) -> Join:
        """Undo an account's join, in all periods that aren't sealed, and return the updated `Join`.

        With `move_credits`, the remainder of the credits that the join moved is moved back. The call is
        idempotent.

        Raises:
            NotFoundError: the account was never joined.
            UnavailableError: as for `join`.
        """
        number = await self._client._registered_number(account, timeout)
        return await self._run(
            SeparateRequest(number, await self._changes(number, timeout), move_credits), timeout
        )

    async def joins(self, *, timeout: float | None = None) -> list[Join]:
        """Return the active joins, and the separations whose credits are still to move back.

        They are sorted by the joined account's number.
        """
        found = await self._client._call_new(JoinList(), JoinsResult, timeout)
        joins = [_join_of(info, {}) for info in found.joins if info.is_joined or info.moved is None]
        return await self._with_decimals(joins, timeout)

    async def _changes(self, number: int, timeout: float | None) -> int:
        """Return how often an account was joined or separated.

        A request names that, so that a late one undoes nothing newer.
        """
        found = await self._client._call_new(JoinList(number), JoinsResult, timeout)
        return next((info.changes for info in found.joins), 0)

    async def _run(self, request: JoinRequest | SeparateRequest, timeout: float | None) -> Join:
        status = await self._operations._run(request, timeout)
        join = _join_of(decode(JoinInfo, status.result), status.names)
        return (await self._with_decimals([join], timeout))[0]

    async def _with_decimals(self, joins: list[Join], timeout: float | None) -> list[Join]:
        codes = {code for join in joins for code in join.credits or ()}
        units = await units_if_quick(self._client, codes, timeout) if codes else {}
        return with_decimals(joins, {code: unit.decimals for code, unit in units.items()})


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
