"""The accounts of a cluster: their names, and their billing days."""

from __future__ import annotations

import datetime as dt
from collections.abc import AsyncIterator, Sequence
from typing import Final

import msgspec

from tallymark.answers.feature_usage import Billing, billing_of
from tallymark.cluster.erasures import AsyncErasureCalls
from tallymark.cluster.joins import AsyncJoinCalls
from tallymark.cluster.operations import AsyncOperations
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import (
    AccountForget,
    AccountList,
    AccountsResult,
    BillingGet,
    BillingResult,
    BillingSet,
)
from tallymark_protocol.periods.instants import Instant, instant_of_argument
from tallymark_protocol.periods.names import check_billing_day, local_period

_PAGE: Final = 1_000


class NamedAccount(msgspec.Struct, frozen=True, kw_only=True):
    """An account with a name."""

    account: str  # the name
    account_id: int  # the number under which the account's usage lies


class AsyncAccounts(AsyncJoinCalls, AsyncErasureCalls):
    """The accounts: `client.accounts`. An account with a name is listed from its first event on.

    Every call takes `timeout`, in seconds, and raises `UnavailableError` if the service couldn't answer within it.
    """

    def __init__(self, client: AsyncCalls, operations: AsyncOperations) -> None:
        self._operations = operations
        self._client = client
        self._call = client._call

    async def set_billing(
        self,
        account: Account,
        *,
        day: int,
        time_zone: str,
        since: dt.date | str | None = None,
        timeout: float | None = None,
    ) -> Billing:
        """Give an account months of its own, which limits, the current and the last period, and exports go by.

        An account's first billing day holds at once: its first month ends on that day. A change holds from the end of the running
        month on. The same call again changes nothing.

        Args:
            account: its number or its name.
            day: on which its months begin at 00:00, 1 to 31; in a shorter month the last day.
            time_zone: an IANA name.
            since: a date in that zone from which on the first billing day holds, in place of now. This moves months that are over,
                so it is refused once the account has used a feature in them.
            timeout: seconds, retries included.

        Raises:
            InvalidRequestError: there is no such day or zone, or the billing day can't hold from `since` on.
        """
        if not isinstance(time_zone, str):
            raise InvalidRequestError(
                f"time_zone is an IANA name such as 'Pacific/Auckland', not {time_zone!r:.40}"
            )
        terms = check_billing_day(day), time_zone, None if since is None else local_period(since, since)
        number = await self._client.account_number(account, timeout=timeout, registers=True)
        return billing_of(await self._call(BillingSet(number, *terms), BillingResult, timeout))

    async def billing(
        self, account: Account, *, at: Instant | None = None, timeout: float | None = None
    ) -> Billing | None:
        """Return an account's billing day and zone with its running month, or with the month of an instant; None where it has none."""
        asked = BillingGet(
            await self._client.account_number(account, timeout=timeout),
            None if at is None else instant_of_argument(at),
        )
        found: BillingResult = await self._call(asked, BillingResult, timeout)
        return billing_of(found) if found.day else None

    async def list(self, *, prefix: str = "", timeout: float | None = None) -> AsyncIterator[NamedAccount]:
        """Iterate over the accounts whose names begin with `prefix`, in the order of their names' bytes."""
        after = ""
        while True:
            found = await self.page(prefix=prefix, after=after, limit=_PAGE, timeout=timeout)
            for account in found:
                yield account
            if len(found) < _PAGE:
                return
            after = found[-1].account

    async def page(
        self, *, prefix: str = "", after: str = "", limit: int = _PAGE, timeout: float | None = None
    ) -> Sequence[NamedAccount]:
        """Return up to `limit` accounts whose names begin with `prefix` and come behind `after`."""
        found = await self._client._call_new(AccountList(prefix, after, limit), AccountsResult, timeout)
        return [NamedAccount(account=info.account, account_id=info.account_id) for info in found.accounts]

    async def forget(self, name: str, *, timeout: float | None = None) -> NamedAccount:
        """Forget a name, and return the account that had it. Its usage stays under its number.

        The name is gone from the service's answers at once; and from logs, checkpoints and backups as these are replaced.
        If events of the name come again, the account gets its number back. `erase` removes more, and for good.

        Raises:
            NotFoundError: no account has this name.
        """
        try:
            found = (await self._client._call_new(AccountForget(name), AccountsResult, timeout)).accounts
        finally:
            self._client._names.numbers.pop(name, None)  # the next event registers the name again
        if not found:
            raise NotFoundError(f"no account has the name {name!r:.80}")
        return NamedAccount(account=found[0].account, account_id=found[0].account_id)
