"""Tracks the leaders that don't respond to the tail: another instance may then have newer alerts."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

LOST_S: Final = 5.0  # a leader without an answer for so long is lost; longer than a failover


class LostLeaders:
    """Since when leaders haven't answered, by partition. The tail writes it."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}  # on the loop's clock

    def add(self, partition: int) -> None:
        """Note that a partition's leader doesn't answer."""
        self._since.setdefault(partition, asyncio.get_running_loop().time())

    def remove(self, partition: int) -> bool:
        """Note that a partition's leader has answered; return whether it had failed to."""
        return self._since.pop(partition, None) is not None

    def has_any(self, partitions: Iterable[int]) -> bool:
        """Return whether the leader of one of these partitions doesn't answer."""
        return any(partition in self._since for partition in partitions)

    def is_lost(self, partition: int) -> bool:
        """Return whether a partition's leader has been silent for so long that others may know more."""
        since = self._since.get(partition)
        return since is not None and asyncio.get_running_loop().time() - since > LOST_S
