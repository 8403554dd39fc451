"""Tells refunded credits from disputed ones, so that no credit is listed as both (ADR 64). Pure.

The ledger has every lowering of a paid grant: a refund, a lost dispute, and a change by hand while a dispute
is open. Acme uses 900 of 1,000 credits, gets 20% back, and the business loses a dispute over 30%.
The ledger has 400, of which the dispute lists 300.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from tallymark import Period
from tallymark.answers.results import wide
from tallymark_api.stripe.disputes import DisputedCredits
from tallymark_protocol.messages import RefundedCredits


class Refunds:
    """The refunded credits of one feature."""

    def __init__(self) -> None:
        self._lowerings: list[tuple[str, int]] = []  # the account's name, and the time
        self._amounts: list[int] = []  # of each lowering
        # The indexes of the lowerings, by account and grant, and by hashed payment.
        self._indexes: dict[tuple[int, int] | str, list[int]] = defaultdict(list)

    def add(self, account: str, account_id: int, refunded: RefundedCredits) -> None:
        """Add a lowering from the ledger."""
        for key in ((account_id, refunded.grant), refunded.payment):
            self._indexes[key].append(len(self._amounts))
        self._lowerings.append((account, refunded.time_ns))
        self._amounts.append(wide(refunded.amount))

    def leave_out(self, dispute: DisputedCredits) -> None:
        """Remove the credits that a dispute lists, from the lowerings that are nearest to it in time."""
        keys: list[tuple[int, int] | str] = [*dispute.grants, dispute.payment]
        own = {index for key in keys for index in self._indexes.get(key, ())}
        refunded_at_stripe = (dispute.used or 0) - dispute.disputed
        left = min(dispute.disputed, max(sum(self._amounts[one] for one in own) - refunded_at_stripe, 0))
        for index in sorted(own, key=lambda one: abs(self._lowerings[one][1] - dispute.changed_ns)):
            part = min(left, self._amounts[index])
            self._amounts[index] -= part
            left -= part

    def by_account(self, period: Period) -> Counter[str]:
        """Return what was refunded in a period."""
        found = Counter[str]()
        for (account, time_ns), amount in zip(self._lowerings, self._amounts, strict=True):
            if amount and period.start_ns <= time_ns < period.end_ns:
                found[account] += amount
        return found
