"""Whether a store archives. A store with the archive off turns it on for its first erasure, while it runs (ADR 29)."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tallymark_store.archive.archiver import Archiver


class Archiving:
    """What the parts of a store know of its archive. `checkpoints.purging` alone changes it, and only turns things on.

    Attributes:
        archiver: None while there is no archive.
        drops_log: whether the log is dropped below the checkpoints, as far as the archive has its events, if there is one.
    """

    __slots__ = ("archiver", "drops_log")

    def __init__(self, archiver: Archiver | None = None, *, drops_log: bool = False) -> None:
        self.archiver = archiver
        self.drops_log = drops_log
