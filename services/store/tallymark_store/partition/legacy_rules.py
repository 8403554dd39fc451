"""What the judge does differently for a log, or a part of it, that follows rules version 1 (`fold.rules`)."""

from __future__ import annotations

from tallymark_store.fold.rules import FIRST, LogRules


def renews_ids(rules: LogRules, offset: int) -> bool:
    """Return whether a repeated event id in the record at `offset` is remembered for another full window.

    Under version 1 the window counts from the stored event only.
    """
    return offset >= rules.ordered_from


def are_in_digest(rules: LogRules) -> bool:
    """Return whether a partition's digest includes its rules.

    A log without RULES records keeps the digest that the releases before these records compute.
    """
    return rules != FIRST
