"""Senders: usage that the cluster reports to Stripe's billing meters, or to any HTTPS address."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterable, Mapping
from decimal import Decimal
from functools import partial
from typing import TypeVar

import msgspec

from tallymark.answers.results import wide
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import AsyncCalls
from tallymark.reading.alerts import accounts_of
from tallymark_protocol import limits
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
)
from tallymark_protocol.periods.boundaries import Period, from_ns
from tallymark_protocol.periods.instants import Instant, instant_of_argument
from tallymark_protocol.values.scale import in_units

Change = TypeVar("Change", SenderCreate, SenderPause, SenderResume, SenderDelete, SenderCustomers)


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """Usage that wasn't reported."""

    amount: int | Decimal  # in the metric's units
    accounts: int
    examples: list[str]  # some of the accounts, refused ones with the cause


class Unclear(msgspec.Struct, frozen=True, kw_only=True):
    """A report that the endpoint may have or not: `settle` says which."""

    identifier: str  # under which the endpoint would have it
    account: str
    period: Period
    amount: int | Decimal
    planned_at: dt.datetime  # shortly before the first attempt


class Sender(msgspec.Struct, frozen=True, kw_only=True):
    """A sender, and how far it was behind at `checked_at`."""

    id: str
    kind: str  # "stripe" or "cloudevents"
    url: str
    metric_code: str
    event_name: str
    name: str
    account_ids: list[int]  # empty: all accounts
    accounts: list[str]  # the same accounts as they were named
    start: dt.datetime  # earlier usage isn't reported
    created_at: dt.datetime
    ledger_code: str  # the metric that has what was reported
    report_time: str  # which second of an hour its reports carry: "end" or "start"
    paused: str  # why nothing is sent; "" while it is
    last_error: str  # "" if the last report was taken
    owner: str  # the alerts instance that sends
    checked_at: dt.datetime | None  # None: not yet
    behind: Backlog  # all that is still to be reported, `unknown` and `refused` included
    unknown: Backlog  # of accounts without a customer
    refused: Backlog  # of accounts that the endpoint refuses, or has refused after it had taken their reports
    expired: Backlog  # too late to be reported: invoice it by hand
    unclear: list[Unclear]  # the first of them
    unclear_count: int
    notes: list[
        str
    ]  # what to know, though reports go on: such as that the key may not ask which of them were rejected later


class AsyncSenders:
    """The senders of a cluster: `client.senders`. Every call takes `timeout`, in seconds.

    Every call raises `UnavailableError` or `BackpressureError` if the service couldn't answer within the timeout (call again), and
    `InvalidRequestError` if the request can never succeed.
    """

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client
        self._call = client._call_alerts

    async def _change(self, message: Change, timeout: float | None) -> Sender:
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
        timeout: float | None = None,
    ) -> Sender:
        """Have a metric's usage reported, hour by hour, each unit once.

        The same call again returns the existing sender; with another `secret` or `report_time` it changes these. A sender that is created again after its
        deletion reports nothing twice; with a `start` before the deletion it leaves nothing out.

        Args:
            metric_code: a COUNT metric, of which counts are reported, or a SUM metric. Stripe takes whole numbers: of a metric with
                decimals it gets the stored ones, 1250 for 12.5 with two decimals.
            secret: Stripe's secret key; for another address a bearer token, or "". The service doesn't give it out again.
            kind: "stripe" or "cloudevents"; None: CloudEvents if there is a URL, else Stripe.
            url: where reports go; "": Stripe's address.
            event_name: that of Stripe's meter, or the type of CloudEvents; "": the metric's code.
            name: another name makes another sender with a ledger of its own, as for a second account at Stripe.
            account_ids: only usage of these accounts, by number or by name; None or empty: of all.
            start: report no earlier usage; the hour in which it lies is reported whole. None: now.
            report_time: the time that reports carry: "end" for the last second of their hour, "start" for the first one; None: the end, or
                as before.
            timeout: seconds, retries included.

        Raises:
            NotFoundError: there is no such metric.
            AlreadyExistsError: there is a sender to the same meter for other accounts.
            ServerError: the service is of an earlier release, and has created the sender with reports of the hour's end.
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
        )
        made = await self._change(message, timeout)
        if report_time and made.report_time != report_time:
            raise ServerError(
                f"the service is of an earlier release, whose reports carry the {made.report_time} of their hour: upgrade it first"
            )
        return made

    async def list(self, *, timeout: float | None = None) -> list[Sender]:
        """Return all senders, the oldest first."""
        result = await self._call(SenderList(), SendersResult, timeout)
        return [sender_of(info) for info in result.senders]

    async def get(self, sender_id: str, *, timeout: float | None = None) -> Sender:
        """Return a sender.

        Raises:
            NotFoundError: no sender has this id.
        """
        for sender in await self.list(timeout=timeout):
            if sender.id == sender_id:
                return sender
        raise NotFoundError(f"no sender has the id {sender_id!r:.80}")

    async def pause(self, sender_id: str, *, timeout: float | None = None) -> Sender:
        """Have a sender send nothing until it is resumed; raises NotFoundError."""
        return await self._change(SenderPause(sender_id), timeout)

    async def resume(
        self, sender_id: str, *, start: Instant | None = None, timeout: float | None = None
    ) -> Sender:
        """Have a paused sender go on, and try refused accounts again at once.

        With `start`, usage before it is left out from now on. A sender of a cluster that was restored from a backup needs one.

        Raises:
            NotFoundError: no sender has this id.
        """
        since = 0 if start is None else instant_of_argument(start)
        return await self._change(SenderResume(sender_id, since), timeout)

    async def delete(self, sender_id: str, *, timeout: float | None = None) -> None:
        """Delete a sender. Its ledger stays, as a record of what was reported.

        Raises:
            NotFoundError: no sender has this id.
        """

        async def attempt(ask: Ask) -> None:
            await delete(ask, await _dated(ask, SenderDelete(sender_id)), SendersResult)

        await change(self._client, attempt, timeout, role="alerts")

    async def settle(
        self, sender_id: str, identifier: str, *, taken: bool, timeout: float | None = None
    ) -> Sender:
        """Say whether the endpoint has a report. A report that the endpoint lacks is made anew.

        Ask the endpoint first: a report that it has all the same counts twice then. The endpoint may lack a report that it has taken, as
        where Stripe rejects it later.

        Raises:
            NotFoundError: there is no such sender, or no such report.
            InvalidRequestError: the sender still finds out by itself.
            AlreadyExistsError: the report is known to be missing.
        """
        return _single(await self._call(SenderSettle(sender_id, identifier, taken), SendersResult, timeout))

    async def set_customers(self, customers: Mapping[Account, str], *, timeout: float | None = None) -> int:
        """Store which Stripe customer accounts are, for all senders; "" for none any more. Return how many accounts have one.

        An account whose name begins with `cus_` is that customer, and needs nothing stored.
        """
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
            message = SenderCustomers(dict(listed[first : first + most]))
            count = await change(self._client, partial(_store_customers, message), timeout, role="alerts")
        return count

    async def customers(self, *, timeout: float | None = None) -> dict[int, str]:
        """Return the stored customers by account number."""
        result: CustomersResult = await self._call(SenderCustomers(), CustomersResult, timeout)
        return result.customers


async def _dated(ask: Ask, message: Change) -> Change:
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
        return Backlog(amount=amount(wide(found.amount)), accounts=found.accounts, examples=found.examples)

    return Sender(
        id=info.id,
        kind=info.kind,
        url=info.url,
        metric_code=info.metric_code,
        event_name=info.event_name,
        name=info.name,
        account_ids=info.account_ids,
        accounts=info.accounts or [str(account) for account in info.account_ids],
        start=from_ns(info.start_ns),
        created_at=from_ns(info.created_at_ns),
        ledger_code=info.ledger_code,
        report_time=info.report_time,
        paused=info.paused,
        last_error=info.last_error,
        owner=info.owner,
        checked_at=from_ns(info.checked_ns) if info.checked_ns else None,
        behind=backlog(info.behind),
        unknown=backlog(info.unknown),
        refused=backlog(info.refused),
        expired=backlog(info.expired),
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
        unclear_count=info.unclear_count,
        notes=info.notes,
    )


def _single(result: SendersResult) -> Sender:
    if not result.senders:
        raise ServerError("the service named no sender")
    return sender_of(result.senders[0])
