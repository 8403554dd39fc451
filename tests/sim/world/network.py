"""The network: one-way links that lose, delay, double and reorder messages, and can be cut one by one.

A link is an ordered pair of names. Messages between stores are datagrams, because stores may rely on nothing
more. Requests of clients and to the coordinator are lost only if a link is cut; their senders simulate lost
connections themselves, by retrying under the same identity.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from .loop import MILLISECOND, World
from .trace import Trace


class Weather:
    """The network's behaviour. Each probability is for a single message."""

    def __init__(
        self,
        *,
        loss: float = 0.0,
        doubled: float = 0.0,
        slow: float = 0.0,
        delay_ns: tuple[int, int] = (MILLISECOND // 10, MILLISECOND),
        slow_ns: tuple[int, int] = (5 * MILLISECOND, 400 * MILLISECOND),
    ) -> None:
        self.loss = loss
        self.doubled = doubled
        self.slow = slow
        self.delay_ns = delay_ns
        self.slow_ns = slow_ns


class Network:
    """All links. `weather` may be replaced at any time."""

    def __init__(self, world: World, rng: random.Random, trace: Trace) -> None:
        self.weather = Weather()
        self.sent = 0
        self.lost = 0
        self._world = world
        self._rng = rng
        self._trace = trace
        self._cut: set[tuple[str, str]] = set()

    def cut(self, source: str, target: str) -> None:
        """Cut a link. Messages on their way are lost, too."""
        self._cut.add((source, target))

    def mend(self, source: str, target: str) -> None:
        """Take back `cut`."""
        self._cut.discard((source, target))

    def mend_all(self) -> None:
        """Take back every cut."""
        self._cut.clear()

    def is_open(self, source: str, target: str) -> bool:
        """Return whether the link is not cut."""
        return (source, target) not in self._cut

    def delay_ns(self) -> int:
        """Return how long a message takes."""
        weather, rng = self.weather, self._rng
        low, high = weather.slow_ns if weather.slow and rng.random() < weather.slow else weather.delay_ns
        return low + int(rng.random() * (high - low))

    def send(
        self, source: str, target: str, deliver: Callable[..., object], *args: Any, is_datagram: bool = True
    ) -> None:
        """Call `deliver(*args)` when the message arrives, if it does.

        A datagram may be lost or doubled by itself, any other message only if a link is cut.
        """
        self.sent += 1
        weather = self.weather
        if (source, target) in self._cut or (
            is_datagram and weather.loss and self._rng.random() < weather.loss
        ):
            self.lost += 1
            return
        self._world.after(self.delay_ns(), self._arrive, source, target, deliver, args)
        if is_datagram and weather.doubled and self._rng.random() < weather.doubled:
            self._world.after(self.delay_ns(), self._arrive, source, target, deliver, args)

    def _arrive(
        self, source: str, target: str, deliver: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        if (source, target) not in self._cut:
            deliver(*args)
        else:
            self.lost += 1
