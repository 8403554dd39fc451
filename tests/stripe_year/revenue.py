"""Holds the answer of `check revenue`, and the money on Stripe's invoices, to the count.

For each account and feature: served = covered by allowances and paid credits + on paid invoices + listed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from fractions import Fraction

from .count import Billed, Count
from .price_list import OFFERS, PRODUCTS, plan_of

CAUSES = (
    "trial_overage",
    "over_hard_limit",
    "open_debt",
    "uninvoiced",
    "unreported",
    "unpaid_invoices",
    "refunded_credits",
    "disputed_credits",
)


def answer_differences(answer: dict, *, is_safe: bool) -> Iterator[str]:
    """Yield what is wrong with the answer as a whole."""
    yield from (f"check revenue can't read {one}" for one in answer["unanswered"])
    if bool(answer["leaks"]) == is_safe:
        yield f"check revenue names these leaks: {answer['leaks']}"
    for row in answer["unpaid"] + answer["unchecked"]:
        amounts = [int(one["amount"]) for one in row["accounts"]]
        if (sum(amounts), len(amounts)) != (int(row["amount"]), row["account_count"]):
            yield f"a row isn't the sum of its accounts: {row}"
    yield from (
        f"other requests: {row}" for row in answer["unchecked"] if int(row["requests"]) != int(row["amount"])
    )


def listed_for(answer: dict, account: str) -> Counter[tuple[str, str]]:
    """Return an account's amounts by feature and cause."""
    found = Counter[tuple[str, str]]()
    for row in answer["unpaid"] + answer["unchecked"]:
        for one in row["accounts"]:
            if one["account"] == account:
                found[row["feature"], row["cause"]] += int(one["amount"])
    return found


def cause_differences(
    count: Count, invoiced: list[Billed], listed: Counter[tuple[str, str]], figures: Counter[str]
) -> Iterator[str]:
    """Yield where an account's causes, or their sum, differ from the count, and add to the figures."""
    for feature in PRODUCTS:
        judged, billed = count.judge(feature), sum(one.amount for one in invoiced if one.feature == feature)
        paid = sum(one.amount for one in invoiced if one.feature == feature and one.is_paid)
        own = {
            **judged.unpaid,
            "uninvoiced": judged.due.total() - billed,
            "unpaid_invoices": billed - paid,
            "unchecked": count.unchecked[feature],
        }
        for cause in (*CAUSES, "unchecked"):
            figures[f"units of {cause}"] += own.get(cause, 0)
            if own.get(cause, 0) != listed[feature, cause]:
                yield f"{feature}, {cause}: {own.get(cause, 0)} counted, {listed[feature, cause]} listed"
        served, unpaid = count.served(feature), sum(listed[feature, cause] for cause in CAUSES)
        figures.update({"units served": served, "units covered": judged.covered})
        if served != judged.covered + paid + unpaid:
            yield f"{feature}: {served} served, {judged.covered} covered, {paid} paid, {unpaid} listed"


def beyond_payments(count: Count, feature: str, paid_lines: Iterable[dict]) -> int:
    """Return what a customer of monthly prices got beyond its trials and the money of its paid invoices.

    This rule knows no periods: a cent buys the same part of a plan's allowance on any day. Stripe rounds
    each line by up to half a cent.
    """
    bought = Fraction(count.trial_allowances(feature))
    for line in paid_lines:
        price = line["pricing"]["price_details"]["price"]
        if "quantity_decimal" in line:  # a metered price, at a cent for a unit
            bought += line["amount"] * (f"_{feature}_" in price)
        else:
            offer = OFFERS[plan_of(price)]
            bought += (line["amount"] + Fraction(1, 2)) * offer.amounts.get(feature, 0) / offer.cents
    return max(count.served(feature) - int(bought), 0)
