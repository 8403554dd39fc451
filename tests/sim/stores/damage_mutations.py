"""Deliberate defects in how a store treats damage. Each must break the invariant that is named."""

from __future__ import annotations

import contextlib
from typing import Any

from tallymark_store import startup
from tallymark_store.archive import listing
from tallymark_store.archive.archives import Archives
from tallymark_store.engine.damage import Damage
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.dedup import IdFile
from tallymark_store.replication.replica import Replica

from ..mutation import Mutation, Patch
from ..world.faults import DAMAGE_FILE
from ..world.loop import SECOND
from .simulation import Options


def _take_unchecked_ids_for_new() -> list[Patch]:
    original = IdFile.judge

    def judge(self: IdFile, *args: Any) -> None:
        with contextlib.suppress(FileDamagedError):
            original(self, *args)

    return [(IdFile, "judge", judge), (IdFile, "unreadable_keys", lambda *_: [])]


def _record_file_damage_for_good() -> list[Patch]:
    def confirm(self: Damage, partition: Any) -> None:
        replica = self._replicas[partition.partition]
        self._replicating.call(partition.partition, replica.declare_damaged, "a file is damaged")

    return [(Damage, "confirm", confirm)]


def _lift_final_verdicts() -> list[Patch]:
    def revise_verdicts(file: Any, *_: Any) -> None:
        file.states.update({number: state.as_undamaged() for number, state in file.states.items()})

    return [(startup, "_revise_verdicts", revise_verdicts)]


def _rebuild_no_damaged_member() -> list[Patch]:
    return [(Replica, "rebuild_damaged_member", lambda *_: None)]


def _discard_the_archive_at_once() -> list[Patch]:
    return [(Archives, "_is_log_complete", lambda *_: True)]


def _keep_only_listed_files() -> list[Patch]:
    return [(listing, "intact_file", lambda *_: None)]


def _options(*kinds: str, **more: Any) -> Options:
    plain = {"recycle": True, "spills": True, "retains": False, "remote": False, "renews": False}
    return Options(
        **plain
        | {"kinds": kinds, "nodes": 1, "partitions": 1, "mean_ms": 150, "safety_ns": 4 * SECOND}
        | more
    )


_LOSING = _options(nodes=3, loses=True, spills=False, chunks=60)

ALL = [
    Mutation(
        "take_unchecked_ids_for_new", "DEDUP-1", _options(DAMAGE_FILE, chunks=80), _take_unchecked_ids_for_new
    ),
    Mutation("record_file_damage_for_good", "LIVE-1", _options(DAMAGE_FILE), _record_file_damage_for_good),
    Mutation("lift_final_verdicts", "DAMAGE-4", _options("wipe", "kill", nodes=3), _lift_final_verdicts),
    Mutation(
        "rebuild_no_damaged_member", "DAMAGE-5", _options(DAMAGE_FILE, nodes=3), _rebuild_no_damaged_member
    ),
    Mutation("discard_the_archive_at_once", "ARCHIVE-2", _LOSING, _discard_the_archive_at_once),
    Mutation("keep_only_listed_files", "ARCHIVE-2", _LOSING, _keep_only_listed_files),
]
