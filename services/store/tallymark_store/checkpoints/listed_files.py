"""Opens and verifies the files that a checkpoint's manifest lists, each as its kind of `ImmutableFile`."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from tallymark_runtime.disk import Disk
from tallymark_store.checkpoints import checkpoint, container
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.fold.files.alert_files import AlertFile
from tallymark_store.fold.files.cell_files import SpilledFile
from tallymark_store.fold.files.dimension_files import DimensionFile
from tallymark_store.fold.files.month_files import MonthFile, UnidentifiedMonthFile
from tallymark_store.fold.month_records import TEXT_KINDS, RecordKind
from tallymark_store.immutable_files import FileDamagedError, FileEntry, ImmutableFile
from tallymark_store.partition.dedup import IdFile

_MONTH_IN_NAME: Final = re.compile(rf"({checkpoint.MONTH}|{checkpoint.TEXTS})(\d{{4}})-(\d\d)-")


class StateFile(ImmutableFile):
    """A checkpoint's state file. Its header has the checksum of the checksums of all parts."""

    HEAD_BYTES = container.HEAD_BYTES

    @property
    def contents(self) -> str:
        """What the file holds, for messages."""
        return "the checkpoint's state"

    def _check_blocks(self) -> None:
        with self.reading() as file:
            try:
                container.check(file.read, file.size())
            except container.ContainerError as error:
                raise self.damage(str(error)) from None


class ListedFiles:
    """The files of one manifest in a folder. No file is opened for reading yet (`ImmutableFile.open`).

    For a file without an entry, each method reads the header, and raises as the constructor of
    `ImmutableFile`.
    """

    def __init__(self, folder: Disk, manifest: Manifest) -> None:
        self._folder = folder
        self._manifest = manifest

    def _arguments(self, name: str) -> tuple[Disk, int, str, FileEntry | None]:
        return self._folder, self._manifest.partition, name, self._manifest.entries.get(name)

    def state(self) -> StateFile:
        """Return the state file."""
        return StateFile(*self._arguments(self._manifest.state_file))

    def ids(self, listed: checkpoint.IdRange) -> IdFile:
        """Return a file of event ids."""
        name, start, end = listed
        file = IdFile(*self._arguments(name))
        if (file.start, file.end) != (start, end):
            raise file.damage(f"it holds the ids of the offsets [{file.start}, {file.end})", 0)
        return file

    def cells(self, name: str) -> SpilledFile:
        """Return a cell file."""
        return SpilledFile(*self._arguments(name))

    def alerts(self, name: str) -> AlertFile:
        """Return an alert file."""
        return AlertFile(*self._arguments(name))

    def month(self, name: str) -> MonthFile:
        """Return a month file. If only its name tells its month, the file is unidentified."""
        named = _MONTH_IN_NAME.match(name)
        if named is None or name in self._manifest.entries:
            return MonthFile(*self._arguments(name))
        month, has_texts = 12 * int(named[2]) + int(named[3]) - 1, named[1] == checkpoint.TEXTS
        try:
            file = MonthFile(*self._arguments(name))
            if (file.month, file.kinds[0] in TEXT_KINDS) == (month, has_texts):
                return file
        except FileDamagedError:
            pass
        kinds = [
            kind
            for kind in RecordKind
            if kind < RecordKind.EARLIER_BILL and (kind in TEXT_KINDS) == has_texts
        ]
        return UnidentifiedMonthFile(self._folder, self._manifest.partition, name, month, kinds)

    def dimensions(self) -> DimensionFile | None:
        """Return the dimension file, if there is one."""
        name = self._manifest.dimension_file
        return DimensionFile(*self._arguments(name)) if name else None

    def named(self, name: str) -> ImmutableFile:
        """Return any listed file."""
        manifest = self._manifest
        if name == manifest.state_file:
            return self.state()
        for listed in manifest.id_files:
            if listed[0] == name:
                return self.ids(listed)
        if name == manifest.dimension_file:
            return DimensionFile(*self._arguments(name))
        if name in manifest.month_files:
            return self.month(name)
        return self.cells(name) if name in manifest.cell_files else self.alerts(name)


def verified(folder: Disk, manifest: Manifest, skipped: Collection[str] = ()) -> Manifest:
    """Verify every byte of a manifest's files, except `skipped`. Return the manifest with their entries.

    Raises:
        FileDamagedError: a file is damaged.
        DiskError: the disk can't be read.
    """
    files = ListedFiles(folder, manifest)
    names = [name for name in checkpoint.files_of(manifest) if name not in skipped]
    return checkpoint.with_entries(manifest, {name: files.named(name).verify() for name in names})
