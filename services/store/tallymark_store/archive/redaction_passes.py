"""Chooses the next file of an archive to redact, so that erasures finish while new ones keep coming. Pure.

Each erasure makes all files due again. A **pass** therefore takes each file once, and a rest follows it. An
erasure is finished only if a store finds no file that is half rewritten.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallymark_store.queries.scan.archived_files import ArchiveFile

_REST_PER_WORK: Final = 3
_REST_NS_MAX: Final = 15 * 10**9


class RedactionPasses:
    """The passes over one archive."""

    def __init__(self) -> None:
        self._clean_below: int | None = None  # the running pass takes files up to this; None: none runs
        self._began_ns = self._rested_ns = 0  # in monotonic time

    def next_file(self, due: Sequence[ArchiveFile], now_ns: int) -> ArchiveFile | None:
        """Return which of the files that lack an erasure to redact now, if any."""
        if self._clean_below is None:
            if not due or now_ns < self._rested_ns:
                return None
            self._clean_below, self._began_ns = max(file.clean_below for file in due), now_ns
        found = next((file for file in due if file.clean_below <= self._clean_below), None)
        if found is None:
            rest_ns = min(_REST_PER_WORK * (now_ns - self._began_ns), _REST_NS_MAX) if due else 0
            self._clean_below, self._rested_ns = None, now_ns + rest_ns
        return found
