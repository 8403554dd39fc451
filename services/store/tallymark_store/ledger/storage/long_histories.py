"""Keeps the long subscription histories that have changed lately in decoded form, with their bookmarks.

A further change of such a history decodes nothing, and encodes only what it adds. This is a cache:
`Subscriptions` has every history in encoded form too.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.ledger.rules.bookmarks import Bookmarked, with_end
from tallymark_store.ledger.rules.facts import Fact
from tallymark_store.ledger.rules.phases import Phase

MEMORY_BYTES_MAX: Final = by_memory(4 * MIB, 16 * MIB)  # of one ledger; the latest history may exceed it
_ITEM_BYTES: Final = 300  # a decoded phase or fact, or a step in the bookmarks of one feature
_SHORT_ARRAY_MAX: Final = 15  # MessagePack has a one-byte header for an array of up to so many items

_encode: Final = msgspec.msgpack.Encoder().encode


class EncodedLists[Item]:
    """An account's phases or facts by group of plans, both decoded and encoded.

    Attributes:
        lists: by group. A change replaces the mapping.
    """

    def __init__(self, lists: Mapping[str, list[Item]], decoder: msgspec.msgpack.Decoder[list[Item]]) -> None:
        self.lists = {group: Bookmarked(items) for group, items in lists.items()}
        self._decoder = decoder
        self._encoded = {group: _encode(items) for group, items in lists.items()}

    def __len__(self) -> int:
        return sum(map(len, self.lists.values()))

    def replace_end(self, group: str, length: int, items: Sequence[Item]) -> dict[str, msgspec.Raw]:
        """Replace what follows a group's first `length` items. Return the encoded lists of all groups."""
        former, added = self.lists.get(group, Bookmarked()), _encode(items)
        kept = _without_header(self._encoded.get(group, _array_header(0)), len(former))
        dropped = _without_header(_encode(former[length:]), len(former) - length)
        self._encoded[group] = b"".join(
            (
                _array_header(length + len(items)),
                kept[: len(kept) - len(dropped)],
                _without_header(added, len(items)),
            )
        )
        # Decode the new items, so that they equal those of a replica without this cache in every type.
        self.lists = {**self.lists, group: with_end(former, length, self._decoder.decode(added))}
        return {name: msgspec.Raw(one) for name, one in self._encoded.items()}


def _array_header(length: int) -> bytes:
    if length <= _SHORT_ARRAY_MAX:
        return bytes([0x90 + length])
    return struct.pack(">BH", 0xDC, length) if length < 2**16 else struct.pack(">BI", 0xDD, length)


def _without_header(array: bytes, length: int) -> memoryview:
    return memoryview(array)[len(_array_header(length)) :]


class LongHistory(msgspec.Struct):
    """The timelines and the facts of one account."""

    timelines: EncodedLists[Phase]
    facts: EncodedLists[Fact]
    feature_count: int  # the most features that one of its phases has
    memory_bytes: int = 0  # as of the last `LongHistories.keep`


class LongHistories:
    """The long histories of one ledger. The least recently changed history is evicted first."""

    def __init__(self) -> None:
        self.memory_bytes = 0
        self._by_account: dict[int, LongHistory] = {}  # in the order of their last changes

    def get(self, account: int) -> LongHistory | None:
        """Return an account's history, if it is kept."""
        return self._by_account.get(account)

    def keep(self, account: int, history: LongHistory) -> None:
        """Keep a history that is new or has changed."""
        self.drop(account)
        # A phase has a step for each feature, and another one if the step is prorated.
        items = len(history.facts) + len(history.timelines) * (1 + 2 * history.feature_count)
        history.memory_bytes = _ITEM_BYTES * items
        self.memory_bytes += history.memory_bytes
        while self._by_account and self.memory_bytes > MEMORY_BYTES_MAX:
            self.drop(next(iter(self._by_account)))
        self._by_account[account] = history

    def drop(self, account: int) -> None:
        """Forget an account's history, if it is kept."""
        if (history := self._by_account.pop(account, None)) is not None:
            self.memory_bytes -= history.memory_bytes
