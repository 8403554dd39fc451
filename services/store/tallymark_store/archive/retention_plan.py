"""Chooses the next archive file to scan for expired events. Pure."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tallymark_store.archive import retention
from tallymark_store.queries.scan.archived_files import ArchiveFile


class RetentionPlan:
    """What is known of the files of one archive under the present retention rules.

    Attributes:
        rules: by metric uid, which events are to be dropped.
    """

    def __init__(self) -> None:
        self.rules: dict[int, retention.Rule] = {}
        self._clean: set[str] = set()  # names of files without such events
        # Of files with such events, and no room on the disk to write the rest.
        self._cramped: set[str] = set()
        self._due: dict[str, retention.Due] = {}  # by file name; the next manifest will have it

    def set_rules(self, rules: dict[int, retention.Rule]) -> None:
        """Follow other rules, under which every file has to be looked into again."""
        if rules != self.rules:
            self.rules, self._clean, self._cramped = rules, set(), set()

    def next_file(self, files: Sequence[ArchiveFile], *, is_remote: bool) -> ArchiveFile | None:
        """Return a file, in remote storage or not, that may hold events to be dropped; None for none.

        Files that the disk had no room for come last, the smallest one first.
        """
        if not self.rules:
            return None
        cramped = []
        for file in files:
            if file.name in self._clean or file.is_remote != is_remote:
                continue
            if file.name in self._cramped:
                cramped.append(file)
                continue
            due = self._due.get(file.name, file.due)
            if retention.is_due(msgspec.structs.replace(file, due=due), self.rules):
                return file
            self._clean.add(file.name)
        return min(cramped, key=lambda file: file.bytes, default=None)

    def is_cramped(self, file: ArchiveFile) -> bool:
        """Whether the disk had no room to write the rest of a file."""
        return file.name in self._cramped

    def found_no_room(self, file: ArchiveFile, rules: dict[int, retention.Rule]) -> None:
        """Note that the disk has no room for what these rules leave of a file."""
        if rules is self.rules:
            self._cramped.add(file.name)

    def found_clean(self, file: ArchiveFile, rules: dict[int, retention.Rule]) -> None:
        """Note that a file holds no event that these rules drop."""
        if rules is self.rules:
            self._clean.add(file.name)

    def found_due(self, file: ArchiveFile, due: retention.Due) -> None:
        """Note when to look into a file again.

        A restart before the next manifest only costs one more look.
        """
        self._due[file.name] = due

    def with_due(self, files: Sequence[ArchiveFile]) -> tuple[ArchiveFile, ...]:
        """Return the files of the next manifest, which say when to look into them again."""
        return tuple(
            msgspec.structs.replace(file, due=self._due[file.name]) if file.name in self._due else file
            for file in files
        )

    def published(self) -> None:
        """Forget what the manifest on the disk says by now."""
        self._due.clear()
