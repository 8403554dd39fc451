"""Finds the largest groups of spend among all partitions, without sending their values around. Pure.

A group may have spend in every partition, so no leader can leave one out. Each sends 16 bytes for each group:
a digest of its values, and its amount. The query node adds these up, and then asks for the rows of the
largest. Amounts only choose the groups, so a float's 15 digits suffice.

For a `limit`, each leader sends the rows of its own largest groups at once, and ranks only the omitted ones.
That is enough if each group has its spend in one partition, as members do.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
import numpy as np

from tallymark_protocol.totals.spend_rows import RowKey

_RANKED: Final = np.dtype([("digest", "<u8"), ("amount", "<f8")])
_MARGIN: Final = 1 - 1e-12  # for the rounding of floats
_encode: Final = msgspec.msgpack.Encoder().encode


def digest_of_group(account: int, group: tuple[str, ...]) -> int:
    """Return the number that stands for a group in all partitions."""
    return int.from_bytes(hashlib.blake2b(_encode((account, group)), digest_size=8).digest())


def ranking_of(amounts: Mapping[RowKey, int]) -> bytes:
    """Return a partition's ranking, given its rows without periods."""
    groups = ((digest_of_group(*key[1:]), float(amount)) for key, amount in amounts.items() if amount)
    return np.fromiter(groups, _RANKED).tobytes()


def largest_groups(rankings: Iterable[bytes], count: int) -> tuple[list[int], int]:
    """Return the digests of the `count` largest groups of all partitions, and the number of the others."""
    ranked = np.frombuffer(b"".join(rankings), _RANKED)
    digests, places = np.unique(ranked["digest"], return_inverse=True)
    largest = np.argsort(-np.bincount(places, ranked["amount"]), kind="stable")[:count]
    return digests[largest].tolist(), len(digests) - len(largest)


def lacks_large_group(sent: bytes, omitted: bytes, count: int) -> bool:
    """Return whether one of the `count` largest groups has spend that some leader has omitted.

    `sent` is the ranking of all leaders' rows, and `omitted` that of their other groups. A leader sends at
    least `count` rows before it omits any, so a group with spend in no other partition can't be missed.
    """
    ranked = np.frombuffer(omitted + sent, _RANKED)
    _, places, occurrences = np.unique(ranked["digest"], return_inverse=True, return_counts=True)
    amounts, incomplete = np.bincount(places, ranked["amount"]), places[: len(omitted) // _RANKED.itemsize]
    least = np.sort(amounts)[-count]
    return bool((amounts[incomplete[occurrences[incomplete] > 1]] >= least * _MARGIN).any())
