"""Turns the lines of unpaid invoices into usage of senders and accounts, each unit once (ADR 64).

A sender lists the usage of a waived invoice as `dropped`, so that part of a line doesn't count again. If the
customer pays such an invoice after the sender has forgotten it, the part is **paid after all**.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Final, NamedTuple

from tallymark import AsyncClient, NotFoundError, Period
from tallymark.cluster.senders import Sender
from tallymark_api.stripe.records import Debtor, MeteredLine, UnpaidInvoice
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.values.money import divided

_DROPPED: Final = {"reason": "dropped"}


class _Source(NamedTuple):
    """A sender and an account whose reports a line may have."""

    sender: Sender
    account: int | None  # None: the customer has no account, for example after an erasure


class UnpaidUsage:
    """The usage on unpaid invoices in a period. Amounts are scaled integers of the senders' metrics.

    Args:
        client: calls the cluster.
        period: in which an invoice was given up, or in which the usage lies that is paid after all.

    Attributes:
        places: the decimals of each sender's metric.
        unpaid: by sender and account.
        paid_after_all: the same, of the usage that the sender still lists.
    """

    def __init__(self, client: AsyncClient, period: Period) -> None:
        self.places: dict[str, int] = {}
        self.unpaid: dict[str, Counter[int | None]] = defaultdict(Counter)
        self.paid_after_all: dict[str, Counter[int | None]] = defaultdict(Counter)
        self._client, self._period = client, period
        self._senders: list[Sender] = []
        self._with_dropped: dict[str, set[int]] = {}  # the accounts, by sender

    def add_sender(self, sender: Sender, places: int) -> None:
        """Add a sender to Stripe, before any invoice."""
        self._senders.append(sender)
        self.places[sender.id] = places

    async def add(self, debtors: Iterable[Debtor]) -> None:
        """Add the invoices of some customers. Raises TallymarkError."""
        for debtor in debtors:
            for invoice in filter(self._is_selected, debtor.invoices):
                for line in invoice.lines:
                    if sources := self._sources_of(debtor, line):
                        await self._add_line(invoice, line, sources)

    def _is_selected(self, invoice: UnpaidInvoice) -> bool:
        if invoice.status == "paid" or invoice.given_up_s is None:
            return True
        return self._period.start_ns <= invoice.given_up_s * SECOND_NS < self._period.end_ns

    def _sources_of(self, debtor: Debtor, line: MeteredLine) -> list[_Source]:
        accounts: Sequence[int | None] = debtor.accounts or [None]
        return [
            _Source(sender, account)
            for sender in self._senders
            for account in accounts
            if sender.event_name == line.event_name
        ]

    async def _add_line(self, invoice: UnpaidInvoice, line: MeteredLine, sources: list[_Source]) -> None:
        start_ns, end_ns = line.start_s * SECOND_NS, line.end_s * SECOND_NS
        dropped = [self._reported(one, await self._dropped(one, start_ns, end_ns)) for one in sources]
        rest = line.quantity - sum(dropped)
        if invoice.status != "paid":
            if rest > 0:
                await self._divide(rest, sources, Period(start_ns, end_ns))
        elif rest <= 0:  # the sender lists all of the line, and perhaps reports that came too late for it
            await self._add_paid(line.quantity, sources, Period(start_ns, end_ns))

    async def _add_paid(self, quantity: Decimal, sources: list[_Source], span: Period) -> None:
        """Add the period's part of a line that is paid after all. The line has the earliest usage."""
        for one in sources:
            most = self._scaled(one, quantity)
            before, until_end, whole = [
                min(await self._dropped(one, span.start_ns, min(end_ns, span.end_ns)), most)
                for end_ns in (self._period.start_ns, self._period.end_ns, span.end_ns)
            ]
            self.paid_after_all[one.sender.id][one.account] += until_end - before
            quantity -= self._reported(one, whole)

    async def _divide(self, quantity: Decimal, sources: list[_Source], span: Period) -> None:
        """Add a line's quantity. Several senders or accounts share it by what they have used in its span."""
        weights = [0] * len(sources)
        for index, one in enumerate(sources if len(sources) > 1 else ()):
            found = await self._client.query(one.account, one.sender.ledger_code, span, alone=True)
            weights[index] = max(int(self._reported(one, found.value.sum).scaleb(self._places_max)), 0)
        if not any(weights):
            weights[0] = 1
        parts = divided(int(quantity.scaleb(self._places_max)), weights)
        for one, part in zip(sources, parts, strict=True):
            self.unpaid[one.sender.id][one.account] += self._scaled(
                one, Decimal(part).scaleb(-self._places_max)
            )

    async def _dropped(self, source: _Source, start_ns: int, end_ns: int) -> int:
        """Return what a sender lists as `dropped` for an account in a span."""
        sender, client = source.sender, self._client
        if sender.id not in self._with_dropped:
            totals = client.list_totals(
                sender.uninvoiced_code, (0, TIME_END_NS), filters=_DROPPED, alone=True
            )
            try:
                self._with_dropped[sender.id] = {one.account_id async for one in totals}
            except NotFoundError:  # the first entry creates the list
                self._with_dropped[sender.id] = set()
        if source.account not in self._with_dropped[sender.id] or end_ns <= start_ns:
            return 0
        span = Period(start_ns, end_ns)
        found = await client.query(source.account, sender.uninvoiced_code, span, filters=_DROPPED, alone=True)
        return max(found.value.sum, 0)

    @property
    def _places_max(self) -> int:
        """The most decimals that Stripe gets from a sender."""
        return max(map(self._places_of, self._senders))

    def _places_of(self, sender: Sender) -> int:
        return self.places[sender.id] if sender.in_units else 0

    def _reported(self, source: _Source, amount: int) -> Decimal:
        return Decimal(amount).scaleb(-self._places_of(source.sender))

    def _scaled(self, source: _Source, quantity: Decimal) -> int:
        return round(quantity.scaleb(self._places_of(source.sender)))
