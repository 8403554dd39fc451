"""Which cached files go when there is no space."""

from __future__ import annotations

import random

from tallymark_store.archive.remote_cache import Cached, Key, RemoteCache
from tallymark_store.queries.scan.archived_files import ArchiveFile

SIZES = (10, 20, 30, 40, 50)


def cached(size: int) -> Cached:
    return Cached("there", ArchiveFile(f"{size}", 0, 1, 1, size, 0, 0, 0, is_remote=True))


def key(size: int) -> Key:
    return Key(0, f"{size}")


def test_the_least_recently_used_file_goes_first() -> None:
    """Only as many files go as have to, and no pinned one."""
    cache = RemoteCache(100)
    for size in SIZES:
        cache.add(key(size), cached(size))
    assert cache.bytes == 150
    cache.mark_used(key(10))
    assert [found for found, _ in cache.files_to_evict()] == [key(20), key(30)]
    cache.pin(key(20))
    assert [found for found, _ in cache.files_to_evict()] == [key(30), key(40)]
    cache.unpin(key(20))
    for found, _ in cache.files_to_evict():
        cache.forget(found)
    assert cache.bytes == 100
    assert cache.files_to_evict() == []
    assert [file.bytes for file in cache.files_in_folder("there")] == [40, 50, 10]
    assert cache.files_in_folder("elsewhere") == []


def test_the_cache_counts_the_bytes_of_its_files() -> None:
    """Files may be added twice, forgotten twice, and used when they are gone."""
    rng = random.Random(1)
    cache = RemoteCache(60)
    there: set[int] = set()
    for _ in range(2_000):
        size = rng.choice(SIZES)
        match rng.randrange(3):
            case 0:
                cache.add(key(size), cached(size))
                there.add(size)
            case 1:
                cache.forget(key(size))
                there.discard(size)
            case 2:
                cache.mark_used(key(size))
        assert cache.bytes == sum(there)
        assert {size for size in SIZES if key(size) in cache} == there
        left = cache.bytes - sum(found.file.bytes for _, found in cache.files_to_evict())
        assert left <= 60
