"""Limits how often each account's customer changes its caps, apart from all other callers (ADR 44). Pure."""

from __future__ import annotations

from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import BackpressureError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_store.calls.call_orders import LatestCalls

_HOUR_NS: Final = 3_600 * SECOND_NS
_ORDERED_MAX: Final = 64  # calls of one customer whose order is remembered


class Customer:
    """What one customer has done in the hour from its first call.

    Attributes:
        latest: its calls, which push out no other caller's.
        written_bytes: of its log records.
    """

    def __init__(self, end_ns: int, latest: LatestCalls) -> None:
        self.end_ns = end_ns
        self.latest = latest
        self.calls = 0
        self.written_bytes = 0


class CustomerCalls:
    """The customers that have called one store in the last two hours. A new leader begins a new hour."""

    def __init__(self) -> None:
        self._customers: dict[int, Customer] = {}  # by account, in the order of their hours

    def admit(self, account: int, now_ns: int, *, removes: bool = False) -> Customer:
        """Count a call. Raises BackpressureError, which isn't retriable: the wait outlasts any call.

        A removal is never refused, or a cap could block the account for an hour. It writes only if a cap was
        set.
        """
        customers = self._customers
        while customers and next(iter(customers.values())).end_ns + _HOUR_NS <= now_ns:
            del customers[next(iter(customers))]
        customer = customers.get(account)
        if customer is None or customer.end_ns <= now_ns:
            latest = LatestCalls(_ORDERED_MAX) if customer is None else customers.pop(account).latest
            customer = customers[account] = Customer(now_ns + _HOUR_NS, latest)
        if not removes and (
            customer.calls >= limits.CUSTOMER_CHANGES_MAX
            or customer.written_bytes >= limits.CUSTOMER_CHANGES_BYTES_MAX
        ):
            wait_s = -(-(customer.end_ns - now_ns) // SECOND_NS)
            raise BackpressureError(
                f"the customer has changed its caps too often in this hour: try again in {wait_s:,} seconds",
                retriable=False,
                details={"retry_after_ms": 1_000 * wait_s},
            )
        customer.calls += 1
        return customer
