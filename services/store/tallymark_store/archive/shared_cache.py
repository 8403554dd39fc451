"""Caches that share one budget, so that memory use is bounded however many archives a store reads.

Each reader has its own `SharedCache`, keyed by file or by part of a file. When the budget for all caches of a
kind is exhausted, the least recently used entry of any of them is evicted. Code that is using the entry keeps
its reference; a later reader recreates it.

When the last reference to a cache is dropped, its entries are freed immediately. The budget notices this
later.
"""

from __future__ import annotations

import collections
import threading
import weakref
from collections.abc import Collection
from typing import Any


def file_part_key(file: str, number: int) -> str:
    """Return the name of the entry for a part of a file."""
    return f"{file} {number}"


class CacheBudget:
    """The size limit and the LRU order that all caches of one kind share.

    Any thread may use the object.

    Attributes:
        size_max: the limit for the total size. The most recently used entry stays, whatever its size.
        size: the current total size.
    """

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        self.size = 0
        self.lock = threading.Lock()  # guards the budget and all its caches
        # Maps (cache number, entry name) to the entry's cache and size, least recently used first.
        self.order: collections.OrderedDict[tuple[int, str], tuple[weakref.ref[SharedCache[Any]], int]] = (
            collections.OrderedDict()
        )
        self._caches = 0

    def next_cache_number(self) -> int:
        """Return the number of a new cache."""
        with self.lock:
            self._caches += 1
            return self._caches


class SharedCache[V]:
    """One reader's cache, limited by a shared budget. Any thread may use it."""

    def __init__(self, budget: CacheBudget) -> None:
        self._budget = budget
        self._number = budget.next_cache_number()
        self._entries: dict[str, V] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, name: str) -> V | None:
        """Return the entry of a file, if there is one, and count it as used."""
        with self._budget.lock:
            found = self._entries.get(name)
            if found is not None:
                self._budget.order.move_to_end((self._number, name))
            return found

    def put(self, name: str, entry: V, size: int) -> None:
        """Add or replace an entry, and evict other entries as needed."""
        budget = self._budget
        with budget.lock:
            removed = [self._remove(name)]
            self._entries[name] = entry
            budget.order[self._number, name] = (weakref.ref(self), size)
            budget.size += size
            while budget.size > budget.size_max and len(budget.order) > 1:
                (_, other), (cache, freed) = budget.order.popitem(last=False)
                budget.size -= freed
                holder = cache()
                if holder is not None:
                    removed.append(holder._entries.pop(other))
        del removed  # free the entries outside the lock, because unmapping is slow

    def drop(self, names: Collection[str]) -> None:
        """Remove the entries of some files."""
        with self._budget.lock:
            removed = [self._remove(name) for name in names]
        del removed

    def drop_all_except(self, names: Collection[str]) -> None:
        """Remove all entries except those of the named files and their parts."""
        self.drop([name for name in list(self._entries) if name.partition(" ")[0] not in names])

    def _remove(self, name: str) -> V | None:
        found = self._entries.pop(name, None)
        if found is not None:
            self._budget.size -= self._budget.order.pop((self._number, name))[1]
        return found
