"""The kinds of files in a data folder, what damage to each may cost, and the kinds of damage."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from damage.history import MONTHS, TIMES, Key

from tallymark_runtime.disk import RealDisk
from tallymark_store.checkpoints import checkpoint
from tallymark_store.checkpoints.listed_files import ListedFiles
from tallymark_store.fold.files import cell_months

Finder = Callable[[Path, int], list[Path]]  # from a data folder and a partition


class Kind(NamedTuple):
    """A kind of file."""

    find: Finder  # the first of its files is damaged
    needed_by: Callable[[Key], bool] = lambda key: False  # the calls of its partition that may be refused
    stops: str = ""  # what the damage may stop: the "partition" or the "store"
    is_mapped: bool = False


def _named(pattern: str) -> Finder:
    return lambda data, partition: sorted(data.glob(pattern.format(f"p-{partition:04d}")))


def _listed(prefix: str, *, cells_of: tuple[bool, str] | None = None) -> Finder:
    """Find a checkpoint's files. `cells_of`: whether the cells are periods, and their month."""

    def find(data: Path, partition: int) -> list[Path]:
        folder = data / f"store/checkpoints/p-{partition:04d}"
        manifest = checkpoint.load_manifest(RealDisk(folder))
        names = [name for name in checkpoint.files_of(manifest) if name.startswith(prefix)]
        if cells_of is not None:
            key = cell_months.key_of(cells_of[0], int(TIMES[cells_of[1]].timestamp()) * 10**9)
            files = ListedFiles(RealDisk(folder), manifest)
            return [folder / name for name in names if files.named(name).month == key]
        return [folder / name for name in (names if prefix == checkpoint.IDS else reversed(names))]

    return find


def _of_month(month: str, *whats: str) -> Callable[[Key], bool]:
    """The open bill has the adjustments of closed months, so it needs their files too."""
    return lambda key: (key.month == month and key.what in whats) or key[::2] == ("bill", "today")


def _asks(*whats: str) -> Callable[[Key], bool]:
    return lambda key: key.what in whats


_PERIODS = ("bill", "total", "balance", "event")
KINDS = {
    "month": Kind(_listed(f"month-{MONTHS['old']}"), _of_month("old", "bill", "balance", "event")),
    "texts": Kind(_listed(f"texts-{MONTHS['old']}"), _of_month("old", "bill", "balance", "event")),
    "old periods": Kind(
        _listed("cells-", cells_of=(True, "old")), _of_month("old", *_PERIODS), is_mapped=True
    ),
    "old days": Kind(
        _listed("cells-", cells_of=(False, "old")), _of_month("old", "days", *_PERIODS), is_mapped=True
    ),
    "present periods": Kind(
        _listed("cells-", cells_of=(True, "today")),
        _of_month("today", "take", "repeat", "days", *_PERIODS),
        is_mapped=True,
    ),
    "ids": Kind(_listed("ids-"), _asks("event", "repeat", "take"), is_mapped=True),
    "dimensions": Kind(
        _listed("dimensions-"), _asks("days", "bill", "event", "repeat", "take"), is_mapped=True
    ),
    "alerts": Kind(_listed("alerts-"), _asks("alerts")),
    "state": Kind(_listed("state-"), stops="partition"),
    "manifest": Kind(_named("store/checkpoints/{}/MANIFEST"), stops="partition"),
    "raw events": Kind(_named("store/archive/{}/events-*"), _asks("events")),
    "archive manifest": Kind(_named("store/archive/{}/MANIFEST.json"), _asks("events")),
    "wal-start": Kind(_named("store/checkpoints/wal-start")),
    "wal-start-copy": Kind(_named("store/checkpoints/wal-start-copy")),
    "CAPACITY": Kind(_named("store/CAPACITY")),
    "log": Kind(_named("store/wal/*.seg"), stops="store"),
    "REPLICAS": Kind(_named("store/REPLICAS"), stops="store"),
    "CLUSTER": Kind(_named("store/CLUSTER"), stops="store"),
    "coordinator": Kind(_named("coordinator/coordinator.state"), stops="store"),
}

# A store on etcd keeps a copy of the coordinator's records instead.
CLUSTER_KINDS = {name: kind for name, kind in KINDS.items() if name != "coordinator"} | {
    "COORDINATOR": Kind(_named("store/COORDINATOR"), stops="store")
}

DAMAGES = ("missing", "cut", "first bit", "middle bit", "last bit", "stale", "foreign")


def damage(file: Path, how: str, *, stale: list[Path], foreign: list[Path]) -> None:
    """Damage a file in place, as `cp` would. `stale` and `foreign` have files to copy over it."""
    data = file.read_bytes()
    if how == "missing":
        file.unlink()
    elif how == "cut":
        file.write_bytes(data[: len(data.rstrip(b"\0")) // 2])
    elif how.endswith("bit"):
        used = len(data.rstrip(b"\0"))  # the log and REPLICAS are allocated in advance
        position = {"first bit": 0, "middle bit": used // 2, "last bit": used - 1}[how]
        with file.open("r+b") as target:
            target.seek(position)
            target.write(bytes([data[position] ^ 1]))
    else:
        others = [path.read_bytes() for path in (stale if how == "stale" else foreign)]
        # A kind that is never rewritten has no earlier version; another file of its kind stands in.
        others += [path.read_bytes() for path in foreign]
        file.write_bytes(next(other for other in others if other != data))
