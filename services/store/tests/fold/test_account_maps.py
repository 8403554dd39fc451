"""An account map holds and encodes what a dictionary would, in a fraction of the memory."""

import random
import tracemalloc

import msgspec
import pytest

from tallymark_store.fold.tables import account_maps
from tallymark_store.fold.tables.account_maps import AccountMap

encode = msgspec.msgpack.encode


def as_map(values):
    kept = {account: msgspec.Raw(value) for account, value in values.items() if value is not None}
    return encode(kept) if kept else b""


@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_it_is_like_a_dictionary(seed, compresses, monkeypatch):
    monkeypatch.setattr(account_maps, "_RECENT_MAX", 3)
    monkeypatch.setattr(account_maps, "_BLOCK_ROWS", 4)
    rng, found, expected = random.Random(seed), AccountMap(compresses=compresses), {}
    accounts = [0, 2**64 - 1, *(rng.getrandbits(rng.choice((7, 16, 32, 64))) for _ in range(60))]
    for _ in range(300):
        if expected and rng.random() < 0.15:
            found.put(expected.popitem()[0], None)
        else:
            account = rng.choice(accounts)
            expected[account] = encode(rng.randbytes(rng.randrange(300)))
            found.put(account, expected[account])
        assert list(found.accounts) == list(expected)
        assert [found.get(one) for one in accounts] == [expected.get(one) for one in accounts]
        former = {one: rng.choice((None, encode("former"))) for one in expected if rng.random() < 0.1}
        assert found.encode(former) == as_map(expected | former)
    assert found.encode({}, lambda one: one % 2) == as_map(
        {one: expected[one] for one in expected if one % 2}
    )
    assert found.longest(3) == sorted(expected, key=lambda one: -len(expected[one]))[:3]
    assert found.memory_bytes < 2 * len(as_map(expected))


@pytest.mark.parametrize(("compresses", "bytes_max"), [(False, 125), (True, 20)])
def test_it_counts_its_memory(compresses, bytes_max):
    rng, found, value = random.Random(1), AccountMap(compresses=compresses), encode(bytes(100))
    accounts = [rng.getrandbits(64) for _ in range(66_000)]  # a map of so many has the longest head
    tracemalloc.start()
    try:
        for account in accounts:
            found.put(account, value)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.85 * used < found.memory_bytes < bytes_max * len(accounts)
    assert found.encode({}) == as_map(dict.fromkeys(accounts, value))
