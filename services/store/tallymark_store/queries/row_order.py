"""Sorts result rows: by bucket, then by dimension values.

Dimensions are compared in the order in which the query names them. Within a dimension, its values come first,
sorted by text, then events that lack the dimension, then events with an undeclared value.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping
from typing import Any, Final

from tallymark_store.queries.scan.scanned_metric import GroupKey

_SORT_BATCH: Final = 5_000  # items sorted at a time: one long sort would hold the GIL and block other threads


def in_result_order[T](totals: Mapping[tuple[int, GroupKey], T]) -> Iterator[tuple[tuple[int, GroupKey], T]]:
    """Yield totals by bucket and combination of dimension values, in the order of an answer's rows."""
    items = list(totals.items())
    pieces = [sorted(items[at : at + _SORT_BATCH], key=_sort_key) for at in range(0, len(items), _SORT_BATCH)]
    return heapq.merge(*pieces, key=_sort_key)


def _sort_key(item: tuple[tuple[int, GroupKey], Any]) -> tuple[int, GroupKey]:
    return item[0]
