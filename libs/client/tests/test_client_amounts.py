"""Every number of a public type is either in `in_units`, or known to be no amount of a feature."""

from decimal import Decimal
from typing import get_args

import msgspec

import tallymark
from tallymark_protocol.amounts import HasAmounts, ScaledFloat, ScaledInt, with_decimals

# Types whose numbers are those of metrics, events or the cluster.
OTHER_TYPES = """
    AlertThreshold Backfilled Backlog Billing Closed Correction Erasure Event LatestEvent LoadRepeats
    MetricSchema Operation Original Period Refused RefusedEvent Rejection Sender StoredEvent Totals Unclear
    Usage Webhook Late
"""
# Counts, ids, times, ranks and percentages.
OTHER_FIELDS = """
    account_id accounts accounts_over accounts_over_by_month accounts_refused alert_at_percent at_once
    attempts better change_count count days decimals event_offset events first_multiple from_version id
    into_id last_multiple markup markup_in_rates months out_already partition position quantity refusals
    retry_after scheduled share valid_days value_count version windows worse Customers.total
    closed_bills erased_accounts lowered_count InputWarning.indexes other_groups failures price_percent
    period_share priority
"""


def leaves(hint):
    if hint in (ScaledInt, ScaledFloat) or not get_args(hint):
        return [hint]
    return [leaf for argument in get_args(hint) for leaf in leaves(argument)]


def is_struct(hint):
    return isinstance(hint, msgspec.StructMeta) and ".messages" not in hint.__module__


def public_fields():
    """Yield the fields of the exported types and of all types within them."""
    kinds = [kind for name in tallymark.__all__ if is_struct(kind := getattr(tallymark, name))]
    for kind in kinds:
        for field in msgspec.structs.fields(kind):
            for leaf in leaves(field.type):
                yield kind, field.name, leaf
                if is_struct(leaf) and leaf not in kinds:
                    kinds.append(leaf)


def test_each_number_is_an_amount_or_listed():
    unmarked = [
        f"{kind.__name__}.{name}"
        for kind, name, leaf in public_fields()
        if leaf in (int, float)
        and kind.__name__ not in OTHER_TYPES.split()
        and {name, f"{kind.__name__}.{name}"}.isdisjoint(OTHER_FIELDS.split())
    ]
    assert not unmarked


def test_each_amount_is_in_units():
    for kind, name, leaf in public_fields():
        if leaf in (ScaledInt, ScaledFloat):
            result = with_decimals(kind(**dict.fromkeys(kind.__struct_fields__) | {name: 150}), 2)
            assert getattr(result.in_units, name) == Decimal("1.5"), (kind, name)
        elif is_struct(leaf) and issubclass(leaf, HasAmounts):
            assert issubclass(kind, HasAmounts), kind
