"""Disks that lose power at a chosen call: for tests that try every step."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

# The calls that change a disk's content. A power cut at any other call has the effect of a cut at the next
# change.
CHANGES = frozenset({"create", "write", "write_sync", "sync", "truncate", "rename", "remove", "sync_dir"})


class CrashAt(Exception):
    """Raised at the step at which the power goes."""


class CountingDisk:
    """A disk that loses power at its n-th call, of the folders and files it gives, too; `counted` names the
    calls.
    """

    def __init__(self, disk: Any, calls: list[int], counted: Container[str] | None = None) -> None:
        self._disk = disk
        self._calls = calls
        self._counted = counted

    def __getattr__(self, name: str) -> Any:
        inner = getattr(self._disk, name)
        if not callable(inner):
            return inner

        def call(*args: Any, **kwargs: Any) -> Any:
            if self._counted is None or name in self._counted:
                self._calls[0] -= 1
            if self._calls[0] < 0:
                raise CrashAt
            found = inner(*args, **kwargs)
            if name in ("create", "open", "at"):
                return CountingDisk(found, self._calls, self._counted)
            return found

        return call
