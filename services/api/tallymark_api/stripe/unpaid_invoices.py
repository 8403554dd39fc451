"""Keeps a record of each customer with usage on invoices that nobody pays (ADR 64).

An invoice is **unpaid** if it is void or uncollectible, or if it is open or a draft while its subscription is
unpaid or cancelled. It stays so until it is paid, even if the subscription becomes active again, because
Stripe doesn't retry it (https://docs.stripe.com/billing/subscriptions/overview).

The owner writes the records, and any instance can read them. Without a sender to Stripe, nothing is fetched.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from tallymark import AsyncClient
from tallymark_api import limits
from tallymark_api.stripe.objects import STOPPED, Invoice, Subscription
from tallymark_api.stripe.payers import Links
from tallymark_api.stripe.records import DAY_S, UNPAID, Debtor, MeteredLine, Mismatch, UnpaidInvoice
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Delete

if TYPE_CHECKING:
    from stripe.params import InvoiceListParams

    from tallymark_api.stripe.library import StripeReader

_GRACE_S: Final = 3_600  # for which a draft gets further usage, by default
_SETTLED_S: Final = 60  # after the end of a draft's grace, when it is fetched again
_NOTICED_S: Final = 30 * DAY_S  # within which a sender notices the payment of a waived invoice
_FORBIDDEN: Final = Mismatch(
    "refused",
    "the key may not read invoices, prices or meters, so usage on unpaid invoices isn't listed: give "
    "stripe_key these permissions, and run `tallymark check stripe --compare`",
)
_TOO_MANY: Final = Mismatch(
    "refused",
    f"over {limits.STRIPE_DEBTORS_MAX:,} customers have unpaid invoices, so the further ones aren't listed: "
    "look at the invoices at Stripe",
)
GAPS: Final = (_FORBIDDEN, _TOO_MANY)  # the mismatches which say that records are missing


class _ForbiddenError(Exception):
    """The key lacks a permission."""


async def debtors(coordinator: Coordinator) -> dict[bytes, Debtor]:
    """Return the records by their keys. Raises TallymarkError."""
    return {one.key: decode_value(Debtor, one) for one in (await coordinator.range(UNPAID)).items}


class UnpaidInvoices:
    """The unpaid invoices of one owner. `open` it first. Its methods raise TallymarkError.

    Calls for one customer must not overlap. The arguments are as for `Customers`.
    """

    def __init__(
        self,
        client: AsyncClient,
        reader: StripeReader,
        links: Links,
        coordinator: Coordinator,
        now_s: Callable[[], int],
        check_owner: Callable[[], None],
    ) -> None:
        self._client = client
        self._reader = reader
        self._links = links
        self._coordinator = coordinator
        self._now_s = now_s
        self._check_owner = check_owner
        self._debtors: dict[bytes, Debtor] = {}  # as they are stored
        self._fetching: set[str] = set()  # customers
        self._event_names: dict[str, str] = {}  # by price; empty for a price without a meter
        self._gaps: set[Mismatch] = set()  # since the last comparison began
        self._turn = asyncio.Lock()  # held while a record is written

    def __contains__(self, customer: str) -> bool:
        return customer in self._fetching or _key_of(customer) in self._debtors

    async def open(self) -> None:
        """Read the records."""
        self._debtors = await debtors(self._coordinator)

    def listed(self) -> list[Mismatch]:
        """Return why records are missing."""
        return [one for one in GAPS if one in self._gaps]

    def due(self) -> list[str]:
        """Return the customers with a draft whose usage has become final, which may have no event."""
        return [one.draft[0] for one in self._debtors.values() if one.draft and one.draft[1] <= self._now_s()]

    async def compare(self, customer: str) -> list[Mismatch]:
        """Fetch a customer's invoices, and store its record or delete it."""
        key = _key_of(customer)
        if key not in self._debtors and not await self._has_sender():
            return []
        self._fetching.add(customer)
        try:
            invoices = await self._fetch({"customer": customer})
            record = await self._record_of(customer, invoices, await self._reader.subscriptions(customer))
        except _ForbiddenError:
            self._gaps.add(_FORBIDDEN)
        else:
            await self._store(key, record)
        finally:
            self._fetching.discard(customer)
        return []

    async def changed(self, subscriptions: Mapping[str, Sequence[Subscription]]) -> list[str]:
        """Return the customers whose records differ from Stripe's lists of invoices, and prune the others.

        `subscriptions` are those that aren't cancelled, by customer.
        """
        self._gaps.clear()
        if not await self._has_sender():
            return []
        unlisted, found = dict(self._debtors), []
        try:
            for customer, invoices in (await self._list_unpaid()).items():
                former = unlisted.pop(_key_of(customer), Debtor())
                record = await self._record_of(customer, invoices, subscriptions.get(customer, ()))
                if _states(record) != _states(former) or (record.draft and not former.draft):
                    found.append(customer)
        except _ForbiddenError:
            self._gaps.add(_FORBIDDEN)
            return []
        for key, former in unlisted.items():
            if self._debtors.get(key) is former:  # or else it was fetched after the lists
                final = [one for one in former.invoices if one.status in {"void", "paid"}]
                await self._store(key, replace(former, invoices=[*filter(self._is_kept, final)]))
        return found

    async def _has_sender(self) -> bool:
        return any(one.kind == "stripe" for one in await self._client.senders.list())

    async def _fetch(self, params: InvoiceListParams) -> list[Invoice]:
        if (invoices := await self._reader.invoices(params)) is None:
            raise _ForbiddenError
        return invoices

    async def _list_unpaid(self) -> dict[str, list[Invoice]]:
        """Return by customer the invoices that aren't paid, reading the statuses in their order."""
        oldest_s, found = self._now_s() - limits.STRIPE_GIVEN_UP_DAYS * DAY_S, defaultdict(list)
        lists: list[InvoiceListParams] = [
            {"status": "draft"},
            {"status": "open"},
            {"status": "uncollectible"},
            {"status": "void", "created": {"gte": oldest_s}},
        ]
        for params in lists:
            for invoice in await self._fetch(params):
                if invoice.customer:
                    found[invoice.customer].append(invoice)
        return found

    async def _record_of(
        self, customer: str, invoices: Iterable[Invoice], subscriptions: Iterable[Subscription]
    ) -> Debtor:
        former, now_s = self._debtors.get(_key_of(customer), Debtor()), self._now_s()
        known = {one.digest for one in former.invoices}
        collected = {None, *(one.id for one in subscriptions if one.status not in STOPPED)}
        unpaid, final_times = [], []
        for invoice in invoices:
            is_stopped = invoice.subscription not in collected or _digest(invoice.id) in known
            if is_stopped and invoice.status == "draft" and (final_s := _final_s(invoice, now_s)):
                final_times.append(final_s)
            if not _is_unpaid(invoice, is_stopped=is_stopped) and not _is_paid_late(invoice):
                continue
            found = UnpaidInvoice(_digest(invoice.id), invoice.status or "", invoice.given_up_s, [])
            if self._is_kept(found) and (lines := await self._metered_lines(invoice)):
                unpaid.append(replace(found, lines=lines))
        accounts = sorted({*former.accounts, *await self._links.all_accounts_of(customer)}) if unpaid else []
        return Debtor(accounts, unpaid, (customer, min(final_times)) if final_times else None)

    def _is_kept(self, invoice: UnpaidInvoice) -> bool:
        oldest_s = self._now_s() - limits.STRIPE_GIVEN_UP_DAYS * DAY_S
        return invoice.status == "paid" or invoice.given_up_s is None or invoice.given_up_s >= oldest_s

    async def _metered_lines(self, invoice: Invoice) -> list[MeteredLine]:
        """Return an invoice's usage by meter and period. A graduated price has a line for each tier."""
        sums: dict[tuple[str, int, int], Decimal] = defaultdict(Decimal)
        for line in (await self._reader.with_all_lines(invoice)).lines.data:
            if line.price and line.units > 0 and (event_name := await self._event_name_of(line.price)):
                sums[event_name, line.period.start, line.period.end] += line.units
        return [MeteredLine(*place, quantity) for place, quantity in sums.items()]

    async def _event_name_of(self, price: str) -> str:
        if (name := self._event_names.get(price)) is None:
            if (name := await self._reader.event_name_of(price)) is None:
                raise _ForbiddenError
            if len(self._event_names) >= limits.STRIPE_LOOKUP_KEYS_MAX:
                del self._event_names[next(iter(self._event_names))]
            self._event_names[price] = name
        return name

    async def _store(self, key: bytes, record: Debtor) -> None:
        async with self._turn:
            self._check_owner()
            if not record.invoices and not record.draft:
                if key in self._debtors:
                    await self._coordinator.txn([], [Delete(key)])
                    del self._debtors[key]
            elif key not in self._debtors and len(self._debtors) >= limits.STRIPE_DEBTORS_MAX:
                self._gaps.add(_TOO_MANY)
            elif record != self._debtors.get(key):
                await self._coordinator.put(key, msgspec.msgpack.encode(record))
                self._debtors[key] = record


def _is_unpaid(invoice: Invoice, *, is_stopped: bool) -> bool:
    """Return whether nobody pays an invoice. A cancellation's last draft is still going to be collected."""
    if invoice.status == "draft":
        return is_stopped and not invoice.automatically_finalizes_at
    return invoice.status in {"void", "uncollectible"} or (is_stopped and invoice.status == "open")


def _is_paid_late(invoice: Invoice) -> bool:
    """Return whether an uncollectible invoice was paid so late that a sender may still list its usage."""
    paid_s, given_up_s = invoice.status_transitions.paid_at, invoice.given_up_s
    return paid_s is not None and given_up_s is not None and paid_s - given_up_s > _NOTICED_S


def _final_s(draft: Invoice, now_s: int) -> int:
    """Return when to fetch a draft again; 0 if it stays as it is."""
    final_s = (draft.automatically_finalizes_at or draft.created + _GRACE_S) + _SETTLED_S
    if final_s > now_s:
        return final_s
    return now_s + _SETTLED_S if draft.automatically_finalizes_at else 0  # Stripe is late


def _states(record: Debtor) -> Counter[tuple[bytes, str]]:
    return Counter((one.digest, one.status) for one in record.invoices if one.status != "paid")


def _digest(stripe_id: str) -> bytes:
    return hashlib.blake2b(stripe_id.encode(), digest_size=16).digest()


def _key_of(customer: str) -> bytes:
    return UNPAID + _digest(customer).hex().encode()
