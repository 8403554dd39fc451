"""Stripe's invoices, the senders' lists and the hard limits equal the count; and the count finds what is
wrong.
"""

from collections import Counter

import pytest

from .count import Billed, Count, Usage
from .run import STEP_MAX_S, run

DAY_S = 86_400


@pytest.mark.release
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize("seed", range(1, 5), ids="seed{}".format)
async def test_a_thousand_customers_are_served_and_billed_as_stripe_has_them_for_14_months(seed):
    """Each seed has a quarter of the customers, because all of them on one server take two hours."""
    differences, figures, _ = await run(250, 14, seed)
    assert differences == []
    for name in (
        *(
            "yearly prices",
            "trials",
            "upgrades",
            "scheduled downgrades",
            "changes of seats",
            "second products",
        ),
        *(
            "changes to past_due",
            "changes to unpaid",
            "periods disturbed",
            "periods with overage",
            "webhooks lost",
        ),
        *("takes allowed", "takes refused", "overage listed", "short first periods"),
    ):
        assert figures[name] >= 25, name


@pytest.mark.long
async def test_a_few_customers_are_served_and_billed_as_stripe_has_them():
    differences, figures, _ = await run(4, 2, seed=1, step_s=STEP_MAX_S, close_after_days=3)
    assert differences == []
    assert min(figures["overage invoiced"], figures["takes allowed"], figures["takes refused"]) > 0


def differences(*usage, invoiced=(), listed=(), lost=(), second_s=30 * DAY_S):
    """Return the differences of a subscriber of 5,000 calls and 100 exports, whose second period begins at
    `second_s`.
    """
    count = Count()
    for start_s in (0, second_s):
        period = {"current_period_start": start_s, "current_period_end": start_s + 30 * DAY_S}
        items = [{"price": {"id": "price_pro_month"}, "quantity": 1, **period}, {"id": "si_1", **period}]
        subscription = {"id": "sub_1", "status": "active", "items": {"data": items}}
        count.note({"created": start_s, "data": {"object": subscription}})
    count.usage, count.lost = list(usage), list(lost)
    invoices = [
        Billed("api", start_s, start_s + 1, amount)
        for start_s, amount in zip((0, second_s), invoiced, strict=False)
    ]
    return count.differences(invoices, [Billed("api", 0, 3_600, amount) for amount in listed], Counter())


def test_the_count_finds_overage_that_is_lost_doubled_moved_or_listed_without_a_cause():
    used = Usage(9, "api", 5_010, 9)
    assert differences(used, invoiced=[10]) == []
    for invoiced, listed in (([9], []), ([11], []), ([0, 10], []), ([6], [4])):
        assert differences(used, invoiced=invoiced, listed=listed)
    for disturbed, second_s in ((used, DAY_S), (used._replace(arrived_s=31 * DAY_S), 30 * DAY_S)):
        assert differences(disturbed, invoiced=[6], listed=[4], second_s=second_s) == []
        assert differences(disturbed, invoiced=[6], listed=[3], second_s=second_s)


def test_the_count_excuses_a_wrong_take_only_for_15_minutes_after_a_lost_webhook():
    takes = [Usage(1_000, "exports", amount, 1_000, True) for amount in (100, 1)]
    assert differences(takes[0]) == differences(*takes, lost=[101]) == []
    assert differences(*takes) == differences(*takes, lost=[100]) != []
    assert differences(takes[0]._replace(was_allowed=False))
