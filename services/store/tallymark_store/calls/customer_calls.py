"""Rate-limits the changes that customers make to their own accounts' caps (ADR 44). Pure."""

from __future__ import annotations

from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import BackpressureError
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_store.calls.call_orders import LatestCalls

_HOUR_NS: Final = 3_600 * SECOND_NS
_ORDERED_MAX: Final = 64  # calls per customer whose order is remembered


class CustomerUsage:
    """One customer's usage of the rate limit, in the hour that began with its first call.

    Attributes:
        latest: the customer's own table of calls, so that it can't evict the calls of other callers.
        written_bytes: the size of the log records that the customer's calls wrote.
    """

    def __init__(self, end_ns: int, latest: LatestCalls) -> None:
        self.end_ns = end_ns
        self.latest = latest
        self.calls = 0
        self.written_bytes = 0


class CustomerCalls:
    """The customers that called this store in the last two hours. A change of leader resets the limits."""

    def __init__(self) -> None:
        self._customers: dict[int, CustomerUsage] = {}  # by account, ordered by `end_ns`

    def admit(self, account: int, now_ns: int, *, removes: bool = False) -> CustomerUsage:
        """Count a call against the limit, and return the customer's state.

        The removal of a cap is never refused, or the cap could block the account for an hour. A removal
        writes a record only if the cap was set.

        Raises:
            BackpressureError: the limit is reached. Not retriable, because the wait is longer than any call.
        """
        customers = self._customers
        while customers and next(iter(customers.values())).end_ns + _HOUR_NS <= now_ns:
            del customers[next(iter(customers))]
        customer = customers.get(account)
        if customer is None or customer.end_ns <= now_ns:
            latest = LatestCalls(_ORDERED_MAX) if customer is None else customers.pop(account).latest
            customer = customers[account] = CustomerUsage(now_ns + _HOUR_NS, latest)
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
