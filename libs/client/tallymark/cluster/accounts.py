"""`client.accounts`: listing and forgetting account names, and setting billing days."""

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


class NamedAccount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, repr_omit_defaults=True):
    """An account's name and number."""

    account: str  # the account's name
    account_id: int  # the number under which the account's usage is stored
    # True if `forget` took effect, but the server's continuous backup didn't get the change in time.
    lacks_backup: bool = False


class AsyncAccounts(AsyncJoinCalls, AsyncErasureCalls):
    """Account names, billing days, joins and erasures: `client.accounts`.

    A named account is listed from its first event onwards. Every call takes `timeout`, in seconds, and raises
    `UnavailableError` if the service doesn't respond in time.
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
        """Set an account's billing day and time zone, and return the resulting `Billing`.

        Limits, exports, and the current and last billing period then follow the account's billing months. The
        first billing day takes effect immediately: the first month ends on that day. A later change takes
        effect when the current billing month ends. The call is idempotent.

        Args:
            account: the account's name or number.
            day: the day of the month, 1 to 31, on which billing months start at 00:00. Shorter months use
                their last day. An account that keeps its day also keeps the time of day that a subscription's
                anchor has set.
            time_zone: an IANA name, such as "Europe/Berlin".
            since: a date in that zone from which the first billing day applies, instead of now. This shifts
                past months, so it is refused if the account used a feature in them.
            timeout: in seconds, including retries.

        Raises:
            InvalidRequestError: the day or the time zone is invalid, or the billing day can't apply from
                `since`.
        """
        if not isinstance(time_zone, str):
            raise InvalidRequestError(
                f"time_zone is an IANA name such as 'Pacific/Auckland', not {time_zone!r:.40}"
            )
        terms = check_billing_day(day), time_zone, None if since is None else local_period(since, since)
        number = await self._client.account_number(account, timeout=timeout, registers=True)
        call = BillingSet(number, *terms, self._client._next_order())
        result = await self._call(call, BillingResult, timeout)
        self._client._keep_names([account])
        return billing_of(result)

    async def billing(
        self, account: Account, *, at: Instant | None = None, timeout: float | None = None
    ) -> Billing | None:
        """Return an account's billing day, time zone and current billing month; None without a billing day.

        With `at`, the result has the billing month that contains that instant.
        """
        asked = BillingGet(
            await self._client._number_to_read(account, timeout),
            None if at is None else instant_of_argument(at),
        )
        found = await self._call(asked, BillingResult, timeout)
        return billing_of(found) if found.day else None

    async def list(self, *, prefix: str = "", timeout: float | None = None) -> AsyncIterator[NamedAccount]:
        """Iterate over the accounts whose names start with `prefix`, in byte order of the names.

        `timeout` applies per page.
        """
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
        """Return up to `limit` accounts whose names start with `prefix` and sort after the name `after`."""
        found = await self._client._call_new(AccountList(prefix, after, limit), AccountsResult, timeout)
        return [NamedAccount(account=info.account, account_id=info.account_id) for info in found.accounts]

    async def forget(self, name: str, *, timeout: float | None = None) -> NamedAccount:
        """Remove an account's name, and return the account. Its usage remains under its number.

        The name disappears from responses immediately, and from logs, checkpoints and backups as they are
        replaced. If new events arrive under the name, it maps to the same number again. `erase` removes more
        data, and permanently.

        Raises:
            NotFoundError: no account has this name.
        """
        try:
            result = await self._client._call_new(AccountForget(name), AccountsResult, timeout)
        finally:
            self._client._names.numbers.pop(name, None)  # the next event registers the name again
        if not (found := result.accounts):
            raise NotFoundError(f"no account has the name {name!r:.80}")
        return NamedAccount(
            account=found[0].account, account_id=found[0].account_id, lacks_backup=result.lacks_backup
        )
