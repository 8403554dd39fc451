"""`client.senders`: managing the jobs that report usage to Stripe's billing meters or an HTTPS endpoint."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterable, Mapping
from decimal import Decimal
from functools import partial
from typing import Final

import msgspec

from tallymark.answers.results import from_message, wide
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark.reading.alerts import accounts_of
from tallymark_protocol import limits
from tallymark_protocol.definitions.senders import Late, uninvoiced_code
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, ServerError
from tallymark_protocol.messages import (
    CustomersResult,
    SenderBacklog,
    SenderCreate,
    SenderCustomers,
    SenderDelete,
    SenderInfo,
    SenderList,
    SenderPause,
    SenderResume,
    SenderSettle,
    SendersResult,
    SenderUpdate,
)
from tallymark_protocol.periods.boundaries import Period, from_ns
from tallymark_protocol.periods.instants import Instant, instant_of_argument
from tallymark_protocol.values.scale import in_units


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """Usage that a sender has not reported, or that is on no invoice."""

    amount: int | Decimal  # in the metric's units
    accounts: int  # the number of accounts affected
    examples: list[str]  # some of those accounts, with the cause if the endpoint refused them
    largest: list[tuple[str, int | Decimal]] = []  # up to ten accounts with their amounts, the largest first


_NOTHING: Final = Backlog(amount=0, accounts=0, examples=[])


class Unclear(msgspec.Struct, frozen=True, kw_only=True):
    """A report that the endpoint may or may not have received.

    Check the endpoint, then call `senders.settle`.
    """

    identifier: str  # the report's identifier at the endpoint
    account: str
    period: Period  # the time range of the reported usage
    amount: int | Decimal  # in the metric's units
    planned_at: dt.datetime  # shortly before the first delivery attempt


class Sender(msgspec.Struct, frozen=True, kw_only=True):
    """A sender's configuration, and its backlog as of `checked_at`."""

    id: str
    kind: str  # "stripe" or "cloudevents"
    url: str
    metric_code: str
    event_name: str  # the Stripe meter's event name, or the CloudEvents type
    name: str
    account_ids: list[int]  # the accounts whose usage is reported; empty for all
    accounts: list[str]  # the same accounts, as they were given to `create`
    start: dt.datetime  # usage before this time isn't reported
    created_at: dt.datetime
    ledger_code: str  # the code of the metric that holds the sender's report log
    report_time: str  # whether reports are stamped with the "end" or the "start" of their hour
    in_units: bool = False  # whether reports have decimal values, rather than scaled integers
    paused: str  # why the sender is paused; "" if it is running
    last_error: str  # "" if the endpoint accepted the last report
    owner: str  # the alerts instance that runs the sender
    checked_at: dt.datetime | None  # when the backlog was last computed; None if never
    behind: Backlog  # all usage still to be reported, including `unknown`, `refused` and `shared`
    unknown: Backlog  # usage of accounts without a Stripe customer
    refused: Backlog  # usage of accounts whose reports the endpoint refused, or accepted and later rejected
    expired: Backlog  # usage that is too old to report: invoice it manually
    unclear: list[Unclear]  # the first reports with an unknown outcome
    unclear_count: int  # the number of all reports with an unknown outcome
    # Warnings that don't stop reporting, such as that the Stripe key may not query which reports were
    # rejected later.
    notes: list[str]
    shared: Backlog = _NOTHING  # usage of accounts that share their Stripe customer; a part of `behind`
    withheld: Backlog = _NOTHING  # overage under a hard limit or in a trial, which is never reported
    # Usage that was reported, and is on no invoice of Stripe: invoice it manually.
    uninvoiced: Backlog = _NOTHING
    late: Late | None = None  # what becomes of usage that has missed its invoice; None: not stated, so "list"
    # Credits that exceed their period's usage, and wait for more usage. Negative, and no part of `behind`.
    waiting_credit: Backlog = _NOTHING
    unreported: Backlog = _NOTHING  # `expired`, `unknown`, `refused` and `shared` together, each unit once

    @property
    def uninvoiced_code(self) -> str:
        """The code of the metric that has `uninvoiced` by account, time and reason.

        Its first event creates it.
        """
        return uninvoiced_code(self.id)


class AsyncSenders:
    """Server jobs that report usage to Stripe or to a URL: `client.senders`.

    Every call takes `timeout`, in seconds. It raises `UnavailableError` or `BackpressureError` if the service
    doesn't respond in time (call again), and `InvalidRequestError` if the request can never succeed.
    """

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client
        self._call = client._call_alerts

    async def _change[
        Change: (SenderCreate, SenderUpdate, SenderPause, SenderResume, SenderDelete, SenderCustomers)
    ](self, message: Change, timeout: float | None) -> Sender:
        """Make a change, unless others have changed the sender since this call began to try."""

        async def attempt(ask: Ask) -> Sender:
            return _single(await ask(await _dated(ask, message), SendersResult))

        return await change(self._client, attempt, timeout, role="alerts")

    async def create(
        self,
        metric_code: str,
        *,
        secret: str = "",
        kind: str | None = None,
        url: str = "",
        event_name: str = "",
        name: str = "",
        account_ids: Iterable[Account] | Account | None = None,
        start: Instant | None = None,
        report_time: str | None = None,
        in_units: bool = False,
        late: Late | None = None,
        timeout: float | None = None,
        _is_from_file: bool = False,
    ) -> Sender:
        """Create a sender that reports a metric's usage hour by hour, each unit exactly once, and return it.

        Repeating the call returns the existing sender, and updates its `secret`, `report_time` and `late` if
        they differ. A sender that is deleted and created again reports nothing twice. With a `start` before
        the deletion, it also misses nothing.

        Args:
            metric_code: a COUNT or SUM metric.
            secret: the Stripe secret key. For another URL, a bearer token or "". The service never returns
                it.
            kind: "stripe" or "cloudevents". None means CloudEvents if `url` is given, and Stripe otherwise.
            url: where to send reports; "" uses Stripe's address.
            event_name: the Stripe meter's event name, or the CloudEvents type; "" uses the metric's code.
            name: a different name creates a separate sender with its own report log, for example for a second
                Stripe account.
            account_ids: report only these accounts, by name or number; None or empty reports all.
            start: report usage from the start of the hour that contains this instant; None means now.
            report_time: "end" stamps reports with the last second of their hour, "start" with the first. None
                keeps an existing sender's setting, and means "end" for a new sender.
            in_units: report decimal values to Stripe, such as 12.5. Otherwise Stripe receives scaled
                integers: 1250 with two decimals. The choice can't change for a meter, because the meter's
                price depends on it.
            late: for Stripe only. "next_invoice" puts usage and corrections that have missed their invoice
                on the next invoice, and "list" lists them as `uninvoiced`. None keeps an existing sender's
                setting, and a new sender lists them.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no metric has this code.
            AlreadyExistsError: a sender to the same meter exists for different accounts.
            ServerError: the service runs an older release, which created the sender but ignored
                `report_time` or `late`.
        """
        wished = accounts_of(account_ids)
        accounts = [
            await self._client.account_number(account, timeout=timeout, registers=True) for account in wished
        ]
        message = SenderCreate(
            kind or ("cloudevents" if url else "stripe"),
            metric_code,
            url,
            secret,
            event_name,
            name,
            accounts,
            [str(account) for account in wished],
            0 if start is None else instant_of_argument(start),
            report_time=report_time or "",
            in_units=bool(in_units),
            late=late,
            is_from_file=_is_from_file,
        )
        made = await self._change(message, timeout)
        if in_units and not made.in_units and made.kind == "stripe":
            await self.delete(made.id, timeout=timeout)
            raise ServerError(
                "the service is of an earlier release, which reports only scaled integers: upgrade it first"
            )
        if report_time and made.report_time != report_time:
            raise ServerError(
                f"the service is of an earlier release, whose reports carry the {made.report_time} of their "
                "hour: upgrade it first"
            )
        if late and made.late != late:
            raise ServerError(
                "the service is of an earlier release, which only lists late usage: upgrade it first"
            )
        return made

    async def update(self, sender_id: str, *, late: Late | None, timeout: float | None = None) -> Sender:
        """Set `late` of a sender to Stripe, as in `create`, and return the sender. None removes the setting.

        Usage that is already listed as `uninvoiced` or `expired` stays listed.

        Raises:
            NotFoundError: no sender has this id.
        """
        return await self._change(SenderUpdate(sender_id, late), timeout)

    async def list(self, *, timeout: float | None = None) -> list[Sender]:
        """Return all senders, oldest first."""
        result = await self._call(SenderList(), SendersResult, timeout)
        return [sender_of(info) for info in result.senders]

    async def get(self, sender_id: str, *, timeout: float | None = None) -> Sender:
        """Return a sender and its backlog.

        Raises:
            NotFoundError: no sender has this id.
        """
        for sender in await self.list(timeout=timeout):
            if sender.id == sender_id:
                return sender
        raise NotFoundError(f"no sender has the id {sender_id!r:.80}")

    async def pause(self, sender_id: str, *, timeout: float | None = None) -> Sender:
        """Stop a sender's reports until `resume` is called, and return the sender.

        Raises:
            NotFoundError: no sender has this id.
        """
        return await self._change(SenderPause(sender_id), timeout)

    async def resume(
        self, sender_id: str, *, start: Instant | None = None, timeout: float | None = None
    ) -> Sender:
        """Resume a paused sender, retry refused accounts immediately, and return the sender.

        With `start`, the sender skips all usage before that instant. `start` is required after the cluster
        was restored from a backup.

        Raises:
            NotFoundError: no sender has this id.
        """
        since = 0 if start is None else instant_of_argument(start)
        return await self._change(SenderResume(sender_id, since, order=self._client._next_order()), timeout)

    async def delete(self, sender_id: str, *, timeout: float | None = None) -> None:
        """Delete a sender. Its report log remains as a record of what was reported.

        Raises:
            NotFoundError: no sender has this id.
        """

        async def attempt(ask: Ask) -> None:
            await delete(ask, await _dated(ask, SenderDelete(sender_id)), SendersResult)

        await change(self._client, attempt, timeout, role="alerts")

    async def settle(
        self, sender_id: str, identifier: str, *, taken: bool, timeout: float | None = None
    ) -> Sender:
        """Record whether the endpoint has a report (`taken`), and return the sender.

        A missing report's usage is sent again. Check the endpoint first: if it does have the report,
        `taken=False` makes the usage count twice. An accepted report can also be missing, for example when
        Stripe rejects it later.

        Raises:
            NotFoundError: there is no such sender or report.
            InvalidRequestError: the sender is still determining the outcome itself.
            AlreadyExistsError: the report is already recorded as missing.
        """
        return _single(await self._call(SenderSettle(sender_id, identifier, taken), SendersResult, timeout))

    async def set_customers(self, customers: Mapping[Account, str], *, timeout: float | None = None) -> int:
        """Map accounts to Stripe customer ids for all senders, and return how many accounts have a mapping.

        An id of "" removes the account's mapping. An account whose name starts with `cus_` is that customer,
        and needs no mapping.

        Raises:
            InvalidRequestError: `customers` is empty.
        """
        return await self._set_customers(customers, timeout, is_followed=False)

    async def _set_customers(
        self, customers: Mapping[Account, str], timeout: float | None, *, is_followed: bool
    ) -> int:
        if not customers:
            raise InvalidRequestError("there are no customers to store")
        names = [account for account in customers if isinstance(account, str)]
        numbers = await self._client._registered(names, timeout) if names else {}
        listed = [
            (numbers[account] if isinstance(account, str) else account, customer)
            for account, customer in customers.items()
        ]
        count = 0
        most = limits.SENDER_CUSTOMERS_CALL_MAX
        for first in range(0, len(listed), most):
            message = SenderCustomers(dict(listed[first : first + most]), is_followed=is_followed)
            count = await change(self._client, partial(_store_customers, message), timeout, role="alerts")
        return count

    async def customers(self, *, timeout: float | None = None) -> dict[int, str]:
        """Return the stored Stripe customer ids, by account number."""
        result = await self._call(SenderCustomers(), CustomersResult, timeout)
        return result.customers


async def _dated[
    Change: (SenderCreate, SenderUpdate, SenderPause, SenderResume, SenderDelete, SenderCustomers)
](ask: Ask, message: Change) -> Change:
    """Return a message that changes only what nobody else changes from here on."""
    known: SendersResult = await ask(SenderList(), SendersResult)
    return msgspec.structs.replace(message, as_of=known.revision)


async def _store_customers(message: SenderCustomers, ask: Ask) -> int:
    result: CustomersResult = await ask(await _dated(ask, message), CustomersResult)
    return result.count


def sender_of(info: SenderInfo) -> Sender:
    """Read a sender from a message."""

    def amount(value: int) -> int | Decimal:
        return value if info.decimals is None else in_units(value, info.decimals)

    def backlog(found: SenderBacklog) -> Backlog:
        return Backlog(
            amount=amount(wide(found.amount)),
            accounts=found.accounts,
            examples=found.examples,
            largest=[(account, amount(wide(value))) for account, value in found.largest],
        )

    return from_message(
        Sender,
        info,
        accounts=info.accounts or [str(account) for account in info.account_ids],
        start=from_ns(info.start_ns),
        created_at=from_ns(info.created_at_ns),
        checked_at=from_ns(info.checked_ns) if info.checked_ns else None,
        behind=backlog(info.behind),
        unknown=backlog(info.unknown),
        refused=backlog(info.refused),
        expired=backlog(info.expired),
        shared=backlog(info.shared),
        withheld=backlog(info.withheld),
        uninvoiced=backlog(info.uninvoiced),
        unreported=backlog(info.unreported),
        waiting_credit=backlog(info.waiting_credit),
        unclear=[
            Unclear(
                identifier=one.identifier,
                account=one.account,
                period=Period(one.start_ns, one.end_ns),
                amount=amount(one.amount),
                planned_at=from_ns(one.planned_ns),
            )
            for one in info.unclear
        ],
    )


def _single(result: SendersResult) -> Sender:
    if not result.senders:
        raise ServerError("the service's response contains no sender")
    return sender_of(result.senders[0])
