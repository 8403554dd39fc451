"""`client.caps`: setting the caps of single accounts, and reading how much of their caps they have used."""

from __future__ import annotations

import builtins

import msgspec

from tallymark.answers.caps import CapState, cap_state_of
from tallymark.cluster.conditional_updates import Ask, change
from tallymark.connections.account_numbers import Account
from tallymark.connections.amounts import (
    scaled,
)
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol.definitions.caps import check_cap, check_cap_code
from tallymark_protocol.errors import NotAllowedError
from tallymark_protocol.messages import CapList, CapSet, CapsResult
from tallymark_protocol.model import Cap
from tallymark_protocol.periods.instants import Instant, instant_of_argument
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.wire.codec import checked


class AsyncCaps:
    """The caps of accounts: `client.caps`.

    Caps for many accounts belong in a `Feature`, or in a plan's `Allowance`. Every call takes `timeout`, in
    seconds, and raises `UnavailableError` if the service doesn't respond in time.
    """

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client

    async def list(
        self,
        account: Account,
        feature: str | None = None,
        *,
        value: str | None = None,
        limit: int = 100,
        timeout: float | None = None,
    ) -> builtins.list[CapState]:
        """Return the caps that hold for an account, with what is used and left of each.

        Args:
            account: the account's name or number.
            feature: the feature's code; None means all features that the key covers.
            value: for caps with `per`, list only this value, such as one member.
            limit: for caps with `per`, the most values to list.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no feature has this code.
        """
        asked = CapList(await self._client._number_to_read(account, timeout), feature or "", value, limit)
        found = await self._client._call_new(checked(asked, "a list of caps"), CapsResult, timeout)
        return [*map(cap_state_of, found.caps)]

    async def set(
        self,
        account: Account,
        feature: str,
        cap: Cap,
        *,
        expires_at: Instant | None = None,
        by_customer: bool = False,
        timeout: float | None = None,
    ) -> builtins.list[CapState]:
        """Give an account a cap, in place of the feature's or the plan's cap with the same code.

        Return its caps of the feature. The cap keeps its count, unless it counts other usage or has other
        windows than before. The call is idempotent. A key without the `read` right gets an empty list.

        Args:
            account: the account's name or number.
            feature: the feature's code.
            cap: without an amount, it lifts the cap that it replaces.
            expires_at: when the former cap holds again; None means never.
            by_customer: set the cap as the customer's own, which holds besides all other caps and can't be
                higher than them. With a customer token, this is always so.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no feature has this code.
            InvalidRequestError: the cap is invalid, or the account has too many.
        """
        cap, timeout = await scaled(self._client, feature, cap, timeout)
        check_cap(cap)
        expires_ns = 0 if expires_at is None else max(instant_of_argument(expires_at), 1)
        try:
            number = await self._client.account_number(account, timeout=timeout, registers=True)
        except NotAllowedError:  # a customer token registers no name
            number = await self._client._number_of(account, timeout)
        return await self._change(CapSet(number, feature, cap.code, cap, expires_ns, by_customer), timeout)

    async def remove(
        self,
        account: Account,
        feature: str,
        code: str,
        *,
        by_customer: bool = False,
        temporary: bool = False,
        timeout: float | None = None,
    ) -> builtins.list[CapState]:
        """Remove a cap that `set` has given an account, and return its caps of the feature. Raises as `set`.

        With `temporary`, only a cap with `expires_at` ends, and the cap that it replaced holds again.
        """
        check_cap_code(code)
        number = await self._client._number_of(account, timeout)
        expires_ns = TIME_END_NS - 1 if temporary else 0
        return await self._change(CapSet(number, feature, code, None, expires_ns, by_customer), timeout)

    async def _change(self, call: CapSet, timeout: float | None) -> builtins.list[CapState]:
        async def attempt(_: Ask) -> CapsResult:
            asked = msgspec.structs.replace(checked(call, "a cap"), order=self._client._next_order())
            return await self._client._call_new(asked, CapsResult, timeout)

        return [*map(cap_state_of, (await change(self._client, attempt, timeout)).caps)]
