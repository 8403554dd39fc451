"""Chooses the next archive file to scan for expired events. Pure."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tallymark_store.archive import retention
from tallymark_store.queries.scan.archived_files import ArchiveFile


class RetentionPlan:
    """Tracks which files of one archive need a scan under the current retention rules.

    Attributes:
        rules: by metric uid, which events are to be dropped.
    """

    def __init__(self) -> None:
        self.rules: dict[int, retention.Rule] = {}
        self._clean: set[str] = set()  # names of the files known to have no expired events
        # Names of the files with expired events whose rewrite failed for lack of disk space.
        self._lacked_space: set[str] = set()
        self._due: dict[str, retention.Due] = {}  # by file name: scan times for the next manifest to record

    def set_rules(self, rules: dict[int, retention.Rule]) -> None:
        """Adopt new rules. If they differ, every file must be considered again."""
        if rules != self.rules:
            self.rules, self._clean, self._lacked_space = rules, set(), set()

    def next_file_to_scan(self, files: Sequence[ArchiveFile], *, is_remote: bool) -> ArchiveFile | None:
        """Return a remote or a local file that may have expired events, or None.

        Files whose rewrite failed for lack of disk space come last, smallest first.
        """
        if not self.rules:
            return None
        postponed = []
        for file in files:
            if file.name in self._clean or file.is_remote != is_remote:
                continue
            if file.name in self._lacked_space:
                postponed.append(file)
                continue
            due = self._due.get(file.name, file.due)
            if retention.may_have_expired_events(msgspec.structs.replace(file, due=due), self.rules):
                return file
            self._clean.add(file.name)
        return min(postponed, key=lambda file: file.bytes, default=None)

    def lacked_space(self, file: ArchiveFile) -> bool:
        """Return whether rewriting the file failed for lack of disk space."""
        return file.name in self._lacked_space

    def record_no_space(self, file: ArchiveFile, rules: dict[int, retention.Rule]) -> None:
        """Record that rewriting a file under these rules failed for lack of disk space."""
        if rules is self.rules:
            self._lacked_space.add(file.name)

    def record_nothing_expired(self, file: ArchiveFile, rules: dict[int, retention.Rule]) -> None:
        """Record that a file has no events that expire under these rules."""
        if rules is self.rules:
            self._clean.add(file.name)

    def record_next_scan(self, file: ArchiveFile, due: retention.Due) -> None:
        """Record when a file is due for its next scan.

        A restart before the next manifest is written only costs one extra scan.
        """
        self._due[file.name] = due

    def with_scan_times(self, files: Sequence[ArchiveFile]) -> tuple[ArchiveFile, ...]:
        """Return the files for the next manifest, with the scan times recorded since the last manifest."""
        return tuple(
            msgspec.structs.replace(file, due=self._due[file.name]) if file.name in self._due else file
            for file in files
        )

    def clear_scan_times(self) -> None:
        """Forget the recorded scan times, which the manifest on disk now has."""
        self._due.clear()
