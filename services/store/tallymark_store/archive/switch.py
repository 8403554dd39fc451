"""Tracks whether a store archives.

A store with archiving disabled enables it at runtime for its first erasure (ADR 29).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver


class Archiving:
    """What the parts of a store know of its archive.

    `checkpoints.erasure_purge` alone changes it, and only turns things on.

    Attributes:
        archiver: None while there is no archive.
        drops_log: whether the log is dropped below the checkpoints, as far as the archive has its events, if
            there is one.
        has_erasure: whether an erasure requires the archive, of this store and of all others.
    """

    __slots__ = ("archiver", "drops_log", "has_erasure")

    def __init__(
        self, archiver: Archiver | None = None, *, drops_log: bool = False, has_erasure: bool = False
    ) -> None:
        self.archiver = archiver
        self.drops_log = drops_log
        self.has_erasure = has_erasure
