"""Where the judge behaves differently for records that follow rules version 1 (`fold.rules`)."""

from __future__ import annotations

from tallymark_store.fold.rules import FIRST, LogRules


def renews_ids(rules: LogRules, offset: int) -> bool:
    """Return whether a repeated event id in the record at `offset` is remembered for another full window.

    Under version 1 the window counts from the stored event only.
    """
    return offset >= rules.ordered_from


def digest_includes_rules(rules: LogRules) -> bool:
    """Return whether a partition's digest includes its rules.

    For a log without RULES records it doesn't, so that the digest matches that of older releases.
    """
    return rules != FIRST
