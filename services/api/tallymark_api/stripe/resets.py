"""Decides from a subscription's invoices whether a reset of its anchor has credited the unused time. Pure.

Stripe credits that time unless `proration_behavior` is `none`, and only the invoices show which it was
(https://docs.stripe.com/billing/subscriptions/billing-cycle#changing).
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_api.stripe.objects import Invoice


def stays_paid(invoices: Sequence[Invoice], reset_s: int) -> bool:
    """Return whether the customer has paid for the rest of the period that a reset cuts short.

    That is so if the reset has brought no credit, and some price's latest line for that time is a paid
    charge. An earlier change of price leaves a credit for the old price and a charge for the new one. A pause
    leaves only credits, and a metered or a free price no charge. The invoices must have all their lines.
    """
    lines = [
        (line, invoice.status == "paid")
        for invoice in invoices
        for line in invoice.lines.data
        if line.period.start <= reset_s < line.period.end
    ]
    credited = [line for line, _ in lines if line.amount < 0]
    if any(one.period.start == reset_s for one in credited):
        return False
    return any(
        is_paid
        and line.amount > 0
        and line.period.start < reset_s
        and not any(one.price == line.price and one.period.start > line.period.start for one in credited)
        for line, is_paid in lines
    )
