"""The archives' remote storage: one place for all processes. No process may delete another one's objects.

Each process reaches it through its own `SimTarget`, which fails now and then, and may end the process at any
change, as its disk may. Committed objects stay, whatever happens to the process.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator
from typing import Any

from tallymark_runtime.object_stores.targets import MemoryTarget, Writer

from .disk import Gate


class SimTarget:
    """One process life's access to remote storage.

    Args:
        remote: the remote storage's objects.
        gate: the process's gate.
        rng: draws the failures.
        failing: the fraction of calls that fail.
    """

    def __init__(self, remote: MemoryTarget, gate: Gate, rng: random.Random, failing: float) -> None:
        self._remote = remote
        self._gate = gate
        self._rng = rng
        self._failing = failing

    def _call(self, function: Callable[..., Any], *args: Any, changes: bool = False) -> Any:
        if self._rng.random() < self._failing:
            raise OSError("the archive's remote storage doesn't answer")
        if changes:
            self._gate.pass_change()
        return function(*args)

    def size(self, name: str) -> int | None:
        found: int | None = self._call(self._remote.size, name)
        return found

    def create(self, name: str) -> Writer:
        return _SimWriter(self, self._call(self._remote.create, name))

    def read(self, name: str) -> Iterator[bytes]:
        yield from self._call(self._remote.read, name)

    def names(self, folder: str) -> list[str]:
        found: list[str] = self._call(self._remote.names, folder)
        return found

    def readable_names(self, folder: str, among: Collection[str] | None = None) -> list[str]:
        found: list[str] = self._call(self._remote.readable_names, folder, among)
        return found

    def delete(self, name: str) -> None:
        self._call(self._remote.delete, name, changes=True)


class _SimWriter:
    def __init__(self, target: SimTarget, inner: Writer) -> None:
        self._target = target
        self._inner = inner

    def write(self, data: bytes) -> None:
        self._target._call(self._inner.write, data)

    def commit(self) -> None:
        self._target._call(self._inner.commit, changes=True)

    def abort(self) -> None:
        self._inner.abort()
