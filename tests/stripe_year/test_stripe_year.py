"""Stripe's invoices, the senders' lists, the hard limits and `check revenue` equal the count; and the count
finds what is wrong.
"""

from collections import Counter

import pytest

from tallymark_node.stand_in.cycles import DAY_S, month_after

from .count import Billed, Count, Usage
from .credits import Payment
from .revenue import beyond_payments, cause_differences
from .run import STEP_MAX_S, run

GAMES = (
    *("gamed trials", "upgrades on the last day", "jobs that cost more than was left", "disputes lost"),
    *("floods", "pauses", "units of disputed_credits", "units of uninvoiced"),
    *("units of refunded_credits", "units of unpaid_invoices"),
)


@pytest.mark.release
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize("seed", range(1, 5), ids="seed{}".format)
async def test_a_thousand_customers_are_served_and_billed_as_stripe_has_them_for_14_months(seed):
    """Each seed has a quarter of the customers, because all of them on one server take two hours.

    The last seed lacks the safe settings, so its gamers must succeed.
    """
    is_safe = seed < 4
    differences, figures, _ = await run(250, 14, seed, by_hand=8, is_safe=is_safe)
    assert differences == []
    assert (figures["units beyond trials and payments"] == 0) == is_safe
    assert figures["units of open_debt" if is_safe else "units of over_hard_limit"]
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
        *GAMES,
        "units of trial_overage",
    ):
        assert figures[name] >= 25, name


@pytest.mark.long
async def test_a_few_customers_are_served_and_billed_as_stripe_has_them():
    differences, figures, _ = await run(10, 2, seed=2, step_s=STEP_MAX_S, close_after_days=3)
    assert differences == []
    assert min(figures["overage invoiced"], figures["takes allowed"], figures["takes refused"]) > 0
    assert [name for name in (*GAMES, "units of open_debt") if not figures[name]] == []


@pytest.mark.long
async def test_all_overage_is_invoiced_by_stripe_or_left_to_invoice_by_hand_or_listed():
    differences, figures, _ = await run(2, 3, seed=2, step_s=STEP_MAX_S, by_hand=3)
    assert differences == []
    assert min(figures["overage invoiced"], figures["overage by hand"], figures["adjustments by hand"]) > 0
    assert min(figures[name] for name in ("cents refunded", "corrections of paid credits")) > 0


def starts(second_s):
    return [0, *(month_after(second_s, months) for months in range(3))]


def subscriber(*usage, second_s=31 * DAY_S, is_safe=True, later_status="active"):
    """Return the count of a subscriber of 5,000 calls and 100 exports, whose second period begins at
    `second_s`.
    """
    count = Count(is_safe=is_safe)
    for start_s in starts(second_s):
        period = {"current_period_start": start_s, "current_period_end": month_after(start_s)}
        items = [{"price": {"id": "price_pro_month"}, "quantity": 1, **period}, {"id": "si_1", **period}]
        subscription = {
            "id": "sub_1",
            "status": later_status if start_s else "active",
            "billing_cycle_anchor": start_s,
            "items": {"data": items},
        }
        count.note({"created": start_s, "data": {"object": subscription}})
    count.usage = list(usage)
    return count


def differences(*usage, invoiced=(), listed=(), lost=(), second_s=31 * DAY_S, is_safe=False, **more):
    count = subscriber(*usage, second_s=second_s, is_safe=is_safe, **more)
    count.lost = list(lost)
    invoices = [
        Billed("api", start_s, start_s + 1, amount)
        for start_s, amount in zip(starts(second_s), invoiced, strict=False)
    ]
    return count.differences(invoices, [Billed("api", 0, 3_600, amount) for amount in listed], Counter())


def test_the_count_finds_overage_that_is_lost_doubled_moved_or_listed_without_a_cause():
    used = Usage(9, "api", 5_010, 9)
    assert differences(used, invoiced=[10]) == []
    for invoiced, listed in (([9], []), ([11], []), ([0, 10], []), ([6], [4])):
        assert differences(used, invoiced=invoiced, listed=listed)
    for disturbed, second_s in ((used, DAY_S), (used._replace(arrived_s=32 * DAY_S), 31 * DAY_S)):
        assert differences(disturbed, invoiced=[6], listed=[4], second_s=second_s) == []
        assert differences(disturbed, invoiced=[6], listed=[3], second_s=second_s)


def test_the_count_excuses_a_wrong_take_only_for_15_minutes_after_a_lost_webhook():
    takes = [Usage(1_000, "exports", amount, 1_000, True) for amount in (100, 1)]
    assert differences(takes[0]) == differences(*takes, lost=[101]) == []
    assert differences(*takes) == differences(*takes, lost=[100]) != []
    assert differences(takes[0]._replace(was_allowed=False))


def test_the_count_wants_late_usage_and_voids_on_the_next_invoice():
    late = Usage(9, "api", 5_010, 32 * DAY_S)
    for status in ("active", "unpaid"):
        assert differences(late, invoiced=[0, 10], is_safe=True, later_status=status) == []
        assert differences(late, listed=[10], is_safe=True, later_status=status)
    usage = Usage(9, "api", 5_010, 9, voided_s=32 * DAY_S), Usage(33 * DAY_S, "api", 5_030, 33 * DAY_S)
    assert differences(*usage, invoiced=[10, 20], is_safe=True) == []
    assert differences(*usage, invoiced=[10, 30], listed=[-10], is_safe=True)


def test_the_count_covers_an_unpaid_period_once_it_is_paid():
    second_s = 31 * DAY_S
    refused = Usage(second_s + 9, "exports", 1, second_s + 9, False)
    count = subscriber(refused, Usage(second_s + 9, "api", 5_010, second_s + 9), later_status="unpaid")
    assert (count.judge("api").covered, count.judge("api").due.total()) == (0, 0)
    invoice = {"created": second_s, "parent": {"subscription_details": {"subscription": "sub_1"}}}
    count.note_paid(invoice, second_s + DAY_S)
    assert count.differences([Billed("api", second_s, second_s + 1, 10)], [], Counter()) == []
    count.usage.append(refused._replace(time_s=second_s + DAY_S))
    assert count.differences([Billed("api", second_s, second_s + 1, 10)], [], Counter())


def test_the_count_lets_a_credit_wait_for_a_period_with_usage():
    """With a first period of one day, the credit is that of a period which was cut short."""
    for second_s in (31 * DAY_S, DAY_S):
        *_, third_s, fourth_s = starts(second_s)
        voided = Usage(9, "api", 5_010, 9, voided_s=third_s + DAY_S)
        usage, terms = (
            (voided, Usage(fourth_s, "api", 5_030, fourth_s)),
            {"second_s": second_s, "is_safe": True},
        )
        assert differences(*usage, invoiced=[10, 0, 0, 20], **terms) == []
        assert differences(*usage, invoiced=[10, 0, 0, 30], **terms)


@pytest.mark.parametrize(("is_safe", "left"), [(True, 100 - 30), (False, 500)])
def test_the_count_starts_a_yearly_allowance_in_a_trial_unused_unless_the_plan_is_prorated(is_safe, left):
    count, period = Count(is_safe=is_safe), {"current_period_start": 0, "current_period_end": 14 * DAY_S}
    for time_s, price in ((0, "price_pro_month"), (DAY_S, "price_annual_year")):
        items = {"data": [{"price": {"id": price}, "quantity": 1, **period}]}
        trial = {"id": "sub_1", "status": "trialing", "billing_cycle_anchor": 14 * DAY_S, "items": items}
        count.note({"created": time_s, "data": {"object": trial}})
    too_much = Usage(2 * DAY_S, "exports", 501, 2 * DAY_S, True)
    count.usage = [Usage(9, "exports", 30, 9, True), too_much]
    assert count.judge("exports").wrong == [(too_much, left)]


def test_the_count_gives_each_unpaid_unit_one_cause():
    """A pack pays a debt of 30, covers 20 more, and loses its dispute."""
    count = subscriber(Usage(1, "exports", 130, 1), Usage(3, "exports", 20, 3))
    count.payments = [Payment(2, "cs_1", 1, 1_000, 0, 0), Payment(4, "cs_1", 1, 1_000, 1_000, 0)]

    def found(debt, disputed):
        listed = Counter({("exports", "open_debt"): debt, ("exports", "disputed_credits"): disputed})
        return len(list(cause_differences(count, [], listed, Counter())))

    assert [found(30, 20), found(0, 50), found(30, 50), found(29, 20)] == [0, 2, 2, 2]


def test_the_count_finds_an_allowance_that_is_larger_than_its_payment():
    tenth = [{"amount": 900, "pricing": {"price_details": {"price": "price_pro_month"}}}]
    counts = [subscriber(Usage(1, "exports", amount, 1, True)) for amount in (10, 11, 100)]
    assert [beyond_payments(count, "exports", tenth) for count in counts] == [0, 1, 90]
