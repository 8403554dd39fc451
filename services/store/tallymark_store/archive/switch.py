"""Tracks whether a store archives.

A store with archiving disabled enables it at runtime for its first erasure (ADR 29).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver


class Archiving:
    """The store's shared, mutable record of whether it archives.

    Only `checkpoints.erasure_purge` changes it, and only ever turns settings on.

    Attributes:
        archiver: None while there is no archive.
        drops_log: whether the log is dropped below the checkpoints. With an archive, only archived records
            are dropped.
        has_erasure: whether an erasure requires this store and all other stores to archive.
    """

    __slots__ = ("archiver", "drops_log", "has_erasure")

    def __init__(
        self, archiver: Archiver | None = None, *, drops_log: bool = False, has_erasure: bool = False
    ) -> None:
        self.archiver = archiver
        self.drops_log = drops_log
        self.has_erasure = has_erasure
