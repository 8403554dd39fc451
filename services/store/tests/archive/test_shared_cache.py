"""Which entries caches with a common budget keep."""

from __future__ import annotations

import gc

import pytest

from tallymark_store.archive.shared_cache import CacheBudget, SharedCache


def test_the_least_recently_used_entry_goes() -> None:
    """The entry may be in any cache of the budget."""
    budget = CacheBudget(10)
    one: SharedCache[str] = SharedCache(budget)
    other: SharedCache[str] = SharedCache(budget)
    one.put("a", "A", 4)
    other.put("a", "B", 4)
    assert one.get("a") == "A"
    one.put("c", "C", 4)
    assert (one.get("a"), one.get("c"), other.get("a")) == ("A", "C", None)
    assert budget.size == 8
    other.put("d", "D", 100)  # larger than the budget: the last one stays
    assert (len(one), other.get("d"), budget.size) == (0, "D", 100)


def test_removed_entries_free_the_budget() -> None:
    """A replaced entry frees its part, too."""
    budget = CacheBudget(10)
    shelf: SharedCache[str] = SharedCache(budget)
    for name in "abc":
        shelf.put(name, name, 3)
    shelf.put("a", "again", 2)
    assert budget.size == 8
    shelf.drop_all_except({"a", "b"})
    assert ("c" in shelf, budget.size) == (False, 5)
    shelf.drop(["a", "never"])
    assert (len(shelf), budget.size, len(budget.order)) == (1, 3, 1)


@pytest.mark.ci
def test_entries_go_with_their_cache() -> None:
    """Other caches get their part of the budget."""
    budget = CacheBudget(10)
    gone: SharedCache[set[int]] = SharedCache(budget)
    gone.put("a", {1}, 9)
    del gone
    gc.collect()
    left: SharedCache[str] = SharedCache(budget)
    left.put("b", "B", 9)
    assert (left.get("b"), budget.size) == ("B", 9)
