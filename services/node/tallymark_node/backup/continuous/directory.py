"""A real data directory, as the start of a server with a continuous backup needs it (`start.Directory`).

A restore works in the subfolder `.recovering`, renames it to `.recovered`, and moves its contents up. The
next start finishes a restore that got as far as the renaming, and discards any other.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.folder_history import cluster_in
from tallymark_node.backup.new_cluster import move_up
from tallymark_node.data_folder import (
    DRY_RUN,
    RECOVERED,
    RECOVERING,
    RESTORED_MOMENT,
    SET_ASIDE,
    holds_store,
    outbox_folder,
    store_folder,
)
from tallymark_runtime.coordinator.local import write_image
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import Disk, RealDisk

_DATA: Final = ("store", "coordinator")


def finish_restore(path: Path) -> None:
    """Move the files of a complete restore up, if a start was cut off before it had done so."""
    if (path / RECOVERED).exists():
        move_up(path / RECOVERED)


class DataDirectory:
    """The directory at `path`, whose coordinator has the state `image`.

    `report` takes sentences for the operator. `chain` is its bucket, and `waits` the setting `backup_wait`.
    """

    def __init__(
        self,
        path: Path,
        image: Image | None,
        report: Callable[[str], None],
        chain: Chain,
        *,
        waits: bool,
    ) -> None:
        self._chain = chain
        self._waits = waits
        self._path = path
        self._image = image
        self._aside: Path | None = None  # of the last `set_aside`
        self._report = report
        self._work = path / RECOVERING

    def has_data(self) -> bool:
        """Return whether it has a log, or a coordinator with a cluster."""
        return cluster_in(self._image) is not None or holds_store(store_folder(self._path, 1))

    def image(self) -> Image | None:
        """Return the state that its coordinator had before any restore."""
        return self._image

    def store(self) -> Disk:
        """Return the store's folder."""
        return RealDisk(store_folder(self._path, 1))

    def begin_restore(self) -> Disk:
        """Return an empty folder for the restored store."""
        if self._work.exists():
            shutil.rmtree(self._work)
        return RealDisk(store_folder(self._work, 1))

    @contextlib.contextmanager
    def scratch(self) -> Iterator[Disk]:
        """Make the folder of a dry run, and yield an empty folder in it."""
        folder = self._path / DRY_RUN
        shutil.rmtree(folder, ignore_errors=True)
        try:
            yield RealDisk(folder / "files")
        finally:
            shutil.rmtree(folder, ignore_errors=True)
            with contextlib.suppress(OSError):  # a restore has its files there
                self._work.rmdir()

    def publish(self, image: Image) -> None:
        """Make the restored data the directory's."""
        assert not self.has_data(), "a restore replaces no data"
        write_image(self._work / "coordinator", image)
        RealDisk(self._work).sync_dir()
        (self._path / RESTORED_MOMENT).unlink(missing_ok=True)  # it was about the former data
        for name in _DATA:
            if (self._path / name).exists():
                shutil.rmtree(self._path / name)
        self._work.rename(self._path / RECOVERED)
        RealDisk(self._path).sync_dir()
        finish_restore(self._path)

    def _next_aside(self) -> Path:
        earlier = (path.parent.name for path in self._path.glob(f"{SET_ASIDE}/*/store"))
        return self._path / SET_ASIDE / str(max(map(int, filter(str.isdecimal, earlier)), default=0) + 1)

    async def _save_lost(self, aside: Path) -> str:
        from tallymark_node.backup.continuous.set_aside.export import save_lost  # late: few starts need it

        return await save_lost(self._chain, self._path, aside, waits=self._waits)

    async def save_for_successor(self) -> str:
        """Save what the bucket lacks, and return how to bring it to the server that has the bucket."""
        advice, outbox = await self._save_lost(self._next_aside()), outbox_folder(self._path)
        if any(path.stat().st_size for path in outbox.glob("*-outbox*")):
            advice += (
                f". The gate's takes wait in {outbox}: move its files to the other server's {outbox.name}"
            )
        return advice

    def warn_of_set_aside(self) -> None:
        """Remind the operator of data that was set aside."""
        if any(self._path.glob(f"{SET_ASIDE}/*")):
            self._report(
                f"warning: {self._path / SET_ASIDE} has personal data and secrets, and no erasure reaches "
                "it: delete it once you have loaded what you need"
            )

    async def set_aside(self) -> None:
        """Move all data to a new subfolder. The gate's outbox stays, and the restored server sends it."""
        aside = self._next_aside()
        advice = await self._save_lost(aside)
        disk = RealDisk(aside)
        for name in _DATA:
            if (self._path / name).exists():
                (self._path / name).rename(aside / name)
        disk.sync_dir()
        RealDisk(self._path).sync_dir()
        self._image, self._aside = None, aside
        self._report(f"warning: the folder's earlier data is in {aside}. {advice}")

    def discard_aside(self) -> None:
        """Delete the data of the last `set_aside`, except what was exported from it."""
        from tallymark_node.backup.continuous.set_aside.export import CHANGES, SUMMARY

        if self._aside is None or not (self._aside / "lost" / SUMMARY).exists():
            return  # the export has failed
        if {path.name for path in (self._aside / "lost").iterdir()} <= {SUMMARY, CHANGES}:
            shutil.rmtree(self._aside)
        else:
            for name in _DATA:
                shutil.rmtree(self._aside / name, ignore_errors=True)
            (self._aside / "store").mkdir()  # it keeps the next export out of this folder
        self._report(f"deleted the earlier data in {self._aside}, because the bucket had all of it")
