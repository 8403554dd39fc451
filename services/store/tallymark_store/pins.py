"""Pins, which protect a partition's files from removal while they are being read or written.

Pure. Normally the log below a checkpoint is dropped, and files that no manifest lists are removed.
A backup, an outgoing snapshot and a file that is still being written need such files for longer, so each
holds a pin. The checkpoints and the archives each have their own `Pins`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class _Pin(NamedTuple):
    partition: int
    log_start: int | None  # the log is kept from this offset on; None: the log isn't pinned
    files: frozenset[str]  # the names of the pinned files


class Pins:
    """The pins on a store's partitions.

    Any object can own a pin, and each owner has at most one.
    """

    def __init__(self) -> None:
        self._pins: dict[object, _Pin] = {}

    def pin(
        self, owner: object, number: int, files: Iterable[str] = (), *, log_start: int | None = None
    ) -> None:
        """Protect a partition's `files`, and its log from `log_start` on, until `unpin`."""
        self._pins[owner] = _Pin(number, log_start, frozenset(files))

    def unpin(self, owner: object) -> None:
        """Remove an owner's pin, if it has one."""
        self._pins.pop(owner, None)

    @contextlib.contextmanager
    def pinned(
        self, number: int, files: Iterable[str] = (), *, log_start: int | None = None
    ) -> Iterator[None]:
        """Hold a pin for the duration of a `with` block."""
        owner = object()
        self.pin(owner, number, files, log_start=log_start)
        try:
            yield
        finally:
            self.unpin(owner)

    def lowest_needed_offset(self, number: int, offset: int) -> int:
        """Return the lowest pinned offset of a partition's log, or `offset` if that is lower."""
        starts = [pin.log_start for pin in self._pins.values() if pin.partition == number]
        return min([offset, *(start for start in starts if start is not None)])

    def files(self, number: int) -> frozenset[str]:
        """Return the names of a partition's files that are pinned."""
        return frozenset().union(*(pin.files for pin in self._pins.values() if pin.partition == number))
