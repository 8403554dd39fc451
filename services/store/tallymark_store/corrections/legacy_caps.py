"""Leaves the corrections from before rules version 13 out of the counts of caps, which they didn't change."""

from __future__ import annotations

from collections.abc import Iterable

from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.billing.correction_steps import Ints
from tallymark_store.fold.billing.corrections import NO_OFFSETS, Correction, sorted_difference


def skipped_by_caps(skipped: Ints, earlier: Iterable[Correction]) -> Ints:
    """Return the `skipped` offsets without those that the `earlier` corrections cover: caps count those."""
    return sorted_difference(skipped, sorted_distinct(NO_OFFSETS, *(one.covered for one in earlier)))
