"""BUCKET-6 in the runs whose days last seconds: expiry, and the mending of an object or a file."""

from __future__ import annotations

from typing import Any

from tallymark_node.backup import layout, pruning
from tallymark_node.backup.continuous import full_backups, increments, upkeep
from tallymark_store.partition.folder import folder

from ..mutation import Patch
from ..world.loop import SECOND, SimulationError
from .servers import Server

DAY_NS = 4 * SECOND  # servers keep one day
SHORT_DAYS: list[Patch] = [
    (upkeep, "DAY_NS", DAY_NS),
    (upkeep, "FIRST_LOOK_S", 1.0),
    (upkeep, "LOOK_S", 2.0),
    (pruning, "UNLISTED_NS", DAY_NS),
    (full_backups, "AGE_NS_MAX", DAY_NS),
]
_PATIENCE_S = 120


def check_upkeep(run: Any, server: Server) -> None:
    """Damage an archive file or its object, and wait until the healthy server has looked after everything."""
    objects, written = run.bucket.target.objects, [one.increment for one in run.bucket.versions]
    backup = layout.decode_manifest(objects[layout.manifest_name(written[-1].contents.base.backup)])
    files = [(part.partition, file) for part in backup.partitions for file in part.archive_files]
    if files:
        number, file = run.rng.choice(files)
        disk, intact = server.disk.at("archive").at(folder(number)), objects[file.object]
        if file.name in disk.list() and run.rng.random() < 0.5:
            disk.flip_bit(file.name, file.bytes // 2)
            server.verify_files()

            def is_mended() -> bool:
                return file.name not in disk.list() or disk.open(file.name).map().tobytes() == intact

            _expect(run, is_mended, f"the file {file.name} isn't mended")
            run.counts["mended_files"] += 1
        else:
            objects[file.object], run.bucket.rotten = intact[::-1], {file.object: intact}
            _expect(run, lambda: objects.get(file.object, intact) == intact, f"{file.object} stays damaged")
            run.bucket.rotten = {}
            run.counts["mended_objects"] += 1
    old = {increments.name_of(one.number) for one in written if one.number != one.claim}
    old |= {layout.manifest_name(one.contents.base.backup) for one in written if one.contents}
    _expect(run, lambda: old <= run.bucket.deleted, "old increments or full backups aren't deleted")


def _expect(run: Any, condition: Any, failure: str) -> None:
    for _ in range(_PATIENCE_S):
        if condition():
            return
        run.wait(1)
    raise SimulationError(f"BUCKET-6: {failure}")
