"""Deliberate defects: each breaks one rule of the engine, and the simulator must notice it.

A mutation replaces methods of the real classes within a `with` block, so the product's code needs no
switches.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import msgspec
import numpy as np

from tallymark_store.archive import incoming_archive, local_files, remote_storage, uploader
from tallymark_store.archive import manifest as manifests
from tallymark_store.archive import merge as merging
from tallymark_store.calls.names import NameCalls
from tallymark_store.calls.reads import ReadCalls
from tallymark_store.checkpoints import loader, log_recycler
from tallymark_store.engine.control_records import ControlRecords
from tallymark_store.fold import Fold
from tallymark_store.fold.files.cell_files import SpilledFiles
from tallymark_store.fold.rules import FIRST, LogRules
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.storage.reservations import Reservations
from tallymark_store.ledger.storage.tables import SAVED_GRANT, Tables
from tallymark_store.ledger.updates import draws
from tallymark_store.partition import judge
from tallymark_store.partition.dedup import IdFile, WindowTimes
from tallymark_store.partition.outcomes import Outcomes
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas import snapshot_installer
from tallymark_store.replicas.hosted import HostedReplicas
from tallymark_store.replication import election, follower, leader
from tallymark_store.replication.driver import Replicating
from tallymark_store.replication.effects import Discarded, Role
from tallymark_store.replication.messages import Appended
from tallymark_store.replication.replica import Replica
from tallymark_store.replication.replica_state import ReplicaState
from tallymark_store.wal.group_scan import Scan

from ..mutation import Mutation, Patch
from . import archives
from .logbook import REPEAT
from .simulation import Options

ALL: list[Mutation] = []


def _mutation(
    what: str,
    *kinds: str,
    mean_ms: int = 300,
    reads: int = 5,
    chunks: int = 36,
    recycle: bool = False,
    retains: bool = False,
    remote: bool = False,
    spills: bool = False,
    renews: bool = False,
) -> Callable[[Callable[[], list[Patch]]], Callable[[], list[Patch]]]:
    def register(patches: Callable[[], list[Patch]]) -> Callable[[], list[Patch]]:
        name = patches.__name__
        options = Options(
            kinds=kinds,
            mean_ms=mean_ms,
            reads=reads,
            chunks=chunks,
            recycle=recycle,
            retains=retains,
            remote=remote,
            spills=spills,
            renews=renews,
        )
        ALL.append(Mutation(name, what, options, patches))
        return patches

    return register


# ---------------------------------------------------------------- epochs


@_mutation(
    "a replica obeys whoever speaks, whatever epoch it has promised",
    "storm",
    "end_lease",
    "stop",
    mean_ms=150,
)
def skip_the_epoch_check() -> list[Patch]:
    return [(ReplicaState, "may_promise", lambda self, epoch, instance: True)]


@_mutation(
    "promises are forgotten with the process", "kill", "power", "storm", "freeze", "isolate", "end_lease"
)
def forget_promises() -> list[Patch]:
    def persist(self: Replicating, number: int, state: Any) -> None:
        if (
            state is None
            or number not in self.file.states
            or self.file.states[number].copy_id != state.copy_id
        ):
            self.file.save(number, state)

    return [(Replicating, "persist", persist)]


@_mutation(
    "what a majority has is committed, whatever epoch wrote it last",
    "kill",
    "power",
    "isolate",
    "storm",
    "freeze",
)
def commit_stale_epochs() -> list[Patch]:
    original = leader.lead

    def lead(self: Any, granted: Any, now_ns: int) -> None:
        original(self, granted, now_ns)
        for progress in self.followers.values():
            progress.match_end = progress.next_offset
        start, self.start_offset = self.start_offset, -1
        leader._advance_commit(self, now_ns)
        self.start_offset = start

    return [(leader, "lead", lead)]


@_mutation("a restarted process goes on under the epoch of its earlier life", "kill", "power")
def resume_an_old_epoch() -> list[Patch]:
    original = election.tick_candidacy

    def tick(self: Any, now_ns: int) -> None:
        if (
            self.role is Role.FOLLOWER
            and self.key_holder == self.node_id
            and self.is_member
            and self.key_epoch
        ):
            epoch = self.key_epoch
            self.state = msgspec.structs.replace(self.state, promised=min(self.state.promised, epoch - 1))
            self.key_created(epoch, now_ns)
        original(self, now_ns)

    may_promise = ReplicaState.may_promise

    def obey(self: Any, epoch: int, instance: str) -> bool:
        return may_promise(self, epoch, instance) or epoch == self.state.promised

    return [(election, "tick_candidacy", tick), (ReplicaState, "may_promise", obey)]


@_mutation(
    "a candidate takes its own log for the most advanced one",
    "kill",
    "power",
    "isolate",
    "slow_disk",
    "storm",
)
def ignore_longer_logs() -> list[Patch]:
    original = election.on_promised

    def promised(self: Any, sender: str, message: Any, now_ns: int) -> None:
        original(self, sender, msgspec.structs.replace(message, log_end=0, tail=[], high_watermark=0), now_ns)

    return [(election, "on_promised", promised)]


# ---------------------------------------------------------------- durability


@_mutation("a follower acknowledges what it has not synced", "power", "kill_all", "slow_disk")
def acknowledge_before_sync() -> list[Patch]:
    def acknowledge(self: Any) -> None:
        if self.leader and self.verified_epoch == self.promised:
            self.send(
                self.leader,
                Appended(self.partition, self.promised, self.copy_id, self.verified_end, self.high_watermark),
            )

    original = follower.on_append

    def on_append(self: Any, sender: str, message: Any, records: Any, now_ns: int) -> None:
        original(self, sender, message, records, now_ns)
        if records and self.role is Role.FOLLOWER:
            follower.acknowledge(self)

    return [(follower, "acknowledge", acknowledge), (follower, "on_append", on_append)]


@_mutation("a leader counts its own copy before its sync", "power", "slow_disk", "isolate")
def count_own_unsynced() -> list[Patch]:
    original = leader._advance_commit

    def advance(self: Any, now_ns: int) -> None:
        durable, self.durable_end = self.durable_end, self.log.log_end
        try:
            original(self, now_ns)
        finally:
            self.durable_end = durable

    return [(leader, "_advance_commit", advance), (Replica, "appended", _appended_and_counted)]


_appended = Replica.appended


def _appended_and_counted(self: Any, now_ns: int) -> None:
    _appended(self, now_ns)
    leader._advance_commit(self, now_ns)


@_mutation("an answer is sent before its events are committed", "power", "isolate")
def answer_before_commit() -> list[Patch]:
    def hasty(original: Any) -> Any:
        def prepare(*args: Any, **options: Any) -> Any:
            prepared = original(*args, **options)
            return None if prepared is None else msgspec.structs.replace(prepared, commit_offset=0)

        return prepare

    return [(judge, name, hasty(getattr(judge, name))) for name in ("prepare", "prepare_fresh")]


@_mutation("a repeat is answered before its original is committed", "isolate", "slow_disk", "storm", "freeze")
def answer_repeats_before_commit() -> list[Patch]:
    original = judge.prepare

    def prepare(*args: Any, **options: Any) -> Any:
        prepared = original(*args, **options)
        return msgspec.structs.replace(prepared, commit_offset=0) if prepared.item is None else prepared

    return [(judge, "prepare", prepare)]


@_mutation(
    "a follower takes the leader's high watermark for its own log", "isolate", "storm", "freeze", "slow_disk"
)
def commit_what_is_not_verified() -> list[Patch]:
    original = follower.on_append

    def on_append(self: Any, sender: str, message: Any, records: Any, now_ns: int) -> None:
        if self.role is Role.FOLLOWER and self.may_promise(message.epoch, message.instance):
            self.commit(min(message.high_watermark, boundary(self, message.high_watermark)))
        original(self, sender, message, records, now_ns)

    def boundary(self: Any, offset: int) -> int:
        while offset > 0 and (offset > self.log.log_end or self.log.epoch_before(offset) < 0):
            offset -= 1
        return offset

    return [(follower, "on_append", on_append)]


# ---------------------------------------------------------------- the judge


@_mutation(
    "a new leader's dedup index lacks the suffix that is not committed yet",
    "kill",
    "power",
    "storm",
    "slow_disk",
)
def forget_ids_at_takeover() -> list[Patch]:
    original = Partition.judge_logged

    def judge_logged(self: Any, meta: Any, body: Any, columns: Any) -> None:
        with mock.patch.object(self.judged.dedup, "apply"):
            original(self, meta, body, columns)

    return [(Partition, "judge_logged", judge_logged)]


@_mutation("ids that are on disk only are not looked up", "kill", "power", "storm", spills=True)
def forget_spilled_ids() -> list[Patch]:
    return [(IdFile, "judge", lambda *_: None)]


@_mutation("a restart forgets the ids that are on disk only", "kill", "power", spills=True)
def forget_spilled_ids_at_start() -> list[Patch]:
    return [(loader, "_restore_ids", lambda *_: None)]


@_mutation("of two files of cells the older one counts", "kill", "power", spills=True)
def prefer_older_cells() -> list[Patch]:
    def add(self: Any, file: Any) -> None:
        self._set_files(sorted([*self.files, file], key=lambda one: one.month))

    return [(SpilledFiles, "add", add)]


@_mutation("a new leader has forgotten which chunks the suffix holds", "kill", "power", "storm", "slow_disk")
def forget_chunks_at_takeover() -> list[Patch]:
    original = Partition.judge_logged

    def judge_logged(self: Any, meta: Any, body: Any, columns: Any) -> None:
        with mock.patch.object(self.judged.windows, "insert"):
            original(self, meta, body, columns)

    return [(Partition, "judge_logged", judge_logged)]


@_mutation("ids of a truncated suffix stay in the index", "isolate", "freeze", "storm", "slow_disk")
def keep_truncated_ids() -> list[Patch]:
    original = Partition.demote

    def demote(self: Any) -> None:
        with mock.patch.object(self.judged.dedup, "truncate"):
            original(self)

    return [(Partition, "demote", demote)]


@_mutation(
    "chunks of a truncated suffix stay in the producer windows", "isolate", "freeze", "storm", "slow_disk"
)
def keep_truncated_chunks() -> list[Patch]:
    original = Partition.demote

    def demote(self: Any) -> None:
        with mock.patch.object(self.judged.windows, "truncate"):
            original(self)

    return [(Partition, "demote", demote)]


@_mutation(
    "a metric that was created again is taken for the one before", "kill", "power", "storm", renews=True
)
def miss_the_end_of_a_metric() -> list[Patch]:
    return [
        (ControlRecords, "on_metric_change", lambda self, record: None),
        (ControlRecords, "refresh_schemas", lambda self, partition: None),
    ]


# ---------------------------------------------------------------- copies and members


@_mutation(
    "a copy whose files are gone takes part as if nothing was wrong",
    "wipe",
    "kill_all",
    "power",
    "isolate",
    "slow_disk",
    mean_ms=200,
)
def vote_with_a_wiped_copy() -> list[Patch]:
    original = HostedReplicas._start_replica

    def add(self: Any, number: int, state: Any, founding: Any, damage: str) -> None:
        if damage:
            state = msgspec.structs.replace(state, is_damaged=False)
            self._store.replicating.persist(number, state)
        original(self, number, state, founding, "")

    return [(HostedReplicas, "_start_replica", add)]


@_mutation("a copy that was discarded keeps its id", "wipe", "kill_all", "power", "isolate", mean_ms=200)
def keep_the_copy_id() -> list[Patch]:
    def on_rebuild(self: Any, message: Any) -> None:
        if self.role is not Role.DAMAGED or message.copy_id != self.copy_id or message.epoch < self.promised:
            return
        self.state = msgspec.structs.replace(self.state, high_watermark=0)
        self.effects.append(Discarded(self.state.copy_id))
        self.role = Role.FOLLOWER
        self.high_watermark = self.durable_end = 0
        self.verified_epoch = self.verified_end = 0
        self.history = self.history[:1] if self.history and self.history[0].offset < 0 else []

    return [(follower, "on_rebuild", on_rebuild)]


@_mutation(
    "the quorum is that of the founding members, whatever the log says", "move", "wipe", "kill", "isolate"
)
def count_an_old_membership() -> list[Patch]:
    original = leader._advance_commit

    def advance(self: Any, now_ns: int) -> None:
        history, self.history = self.history, self.history[:1]
        try:
            original(self, now_ns)
        finally:
            self.history = history

    return [(leader, "_advance_commit", advance)]


@_mutation("a log that is cut below its recorded high watermark goes unnoticed", "rot", "power")
def truncate_below_the_high_watermark() -> list[Patch]:
    original = ReplicaState.truncate

    def truncate(self: Any, new_end: int, now_ns: int) -> bool:
        self.high_watermark = min(self.high_watermark, new_end)
        return original(self, new_end, now_ns)

    def promised(self: Any, sender: str, message: Any, now_ns: int) -> None:
        before(self, sender, msgspec.structs.replace(message, log_end=0, tail=[], high_watermark=0), now_ns)

    before = election.on_promised
    return [(ReplicaState, "truncate", truncate), (election, "on_promised", promised)]


@_mutation("bad bytes below the synced end are dropped as if they were a torn tail", "rot", "power")
def take_damage_for_tail() -> list[Patch]:
    return [(Scan, "_is_damage", lambda self, gap: False)]


# ---------------------------------------------------------------- dropped logs


@_mutation(
    "a snapshot is installed without the ids that it remembers",
    "wipe",
    "freeze",
    "kill",
    mean_ms=150,
    recycle=True,
)
def install_without_ids() -> list[Patch]:
    restore = snapshot_installer.restore

    def forgetful(partition: Any, *args: Any) -> None:
        with mock.patch.object(partition.judged.dedup, "load"):
            restore(partition, *args)

    return [(snapshot_installer, "restore", forgetful)]


@_mutation("the log is dropped past what checkpoints hold", "kill", "power", "kill_all", recycle=True)
def recycle_past_the_checkpoint() -> list[Patch]:
    return [(log_recycler, "recycle_floor", lambda indexes, needed, end: end)]


@_mutation("ids are remembered as far back as the log reaches", "kill", "freeze", recycle=True)
def forget_ids_with_the_log() -> list[Patch]:
    def floor(self: Any, index: Any, append_ns: int) -> int:
        return max(original(self, index, append_ns), index.log_start)

    original = WindowTimes.floor
    return [(WindowTimes, "floor", floor)]


@_mutation(
    "a repeat of what the log has dropped is answered as if all of it had been stored",
    "wipe",
    "freeze",
    "storm",
    "end_lease",
    mean_ms=150,
    chunks=200,
    recycle=True,
)
def forget_outcomes_with_the_log() -> list[Patch]:
    return [(Outcomes, "add_record", lambda self, base, append_ns, verdicts, originals: None)]


# ---------------------------------------------------------------- archives


@_mutation("the log is dropped past what the archive holds", "kill", "power", "checkpoint", recycle=True)
def recycle_past_the_archive() -> list[Patch]:
    def covered(self: Any, number: int) -> int:
        return self._manifests[number].offset if number in self._manifests else 0

    return [(log_recycler.Recycler, "_first_needed_offset", covered)]


@_mutation("a merged file lacks one of those that it replaces", "kill", "power", recycle=True)
def merge_without_the_last() -> list[Patch]:
    merge = merging.merge

    def lossy(disk: Any, files: Any, *args: Any) -> Any:
        return merge(disk, files[:-1] if len(files) > 2 else files, *args)

    return [(merging, "merge", lossy)]


@_mutation("a merge leaves one of its files listed under the range of all", "kill", "power", recycle=True)
def merge_doubles_a_range() -> list[Patch]:
    merge = merging.merge

    def doubled(disk: Any, files: Any, *args: Any) -> Any:
        return merge(disk, (files[0], *files), *args)

    return [(merging, "merge", doubled)]


@_mutation(
    "a snapshot is installed without all of its archive's files",
    "wipe",
    "freeze",
    "kill",
    mean_ms=150,
    recycle=True,
)
def install_without_archived_files() -> list[Patch]:
    complete = incoming_archive.mark_complete

    def fewer(disk: Any, manifest: Any) -> None:
        complete(disk, msgspec.structs.replace(manifest, files=manifest.files[1:]))

    return [(incoming_archive, "mark_complete", fewer)]


@_mutation("raw events are dropped that nobody writes down", "kill", "power", recycle=True, retains=True)
def drop_without_writing_down() -> list[Patch]:
    return [(manifests, "merge_dropped", lambda before, more: tuple(before))]


@_mutation(
    "a file is said to be in remote storage that never got there", "kill", "power", recycle=True, remote=True
)
def list_what_was_not_copied() -> list[Patch]:
    return [(remote_storage.RemoteStorage, "send", lambda self, source, folder, check: None)]


@_mutation("copies have one place in remote storage in common", "kill", "power", recycle=True, remote=True)
def use_one_remote_folder() -> list[Patch]:
    def shared(partition: int, copy_id: str) -> str:
        return f"p-{partition:04d}"

    return [(module, "remote_folder", shared) for module in (uploader, local_files, archives)]


# ---------------------------------------------------------------- totals


@_mutation(
    "what uncommitted records have used up stays used up",
    "isolate",
    "end_lease",
    "cut_one_way",
    "freeze",
    mean_ms=400,
    chunks=120,
)
def keep_lost_draws() -> list[Patch]:
    return [(Ledger, "roll_back", lambda _self, _applied: None)]


@_mutation(
    "a checkpoint has what uncommitted records have used up", "kill", "power", "checkpoint", recycle=True
)
def checkpoint_draws_ahead() -> list[Patch]:
    return [(Tables, "folded_grants", lambda self, _applied: self.grants.copy().view(SAVED_GRANT))]


@_mutation("refused events use grants up", "kill")
def draw_for_refused_events() -> list[Patch]:
    whole = draws.draw

    def draw(ledger: Ledger, data: Any, columns: Any, slots: Any, _verdicts: Any, *where: Any) -> None:
        whole(ledger, data, columns, slots, None, *where)

    return [(draws, "draw", draw)]


@_mutation("a new leader lacks what the end of its log has used up", "kill", "freeze", "end_lease", chunks=80)
def lead_without_the_last_draws() -> list[Patch]:
    whole = Partition.judge_logged

    def judge_logged(self: Partition, *record: Any) -> None:
        with mock.patch.object(Ledger, "apply"):
            whole(self, *record)

    return [(Partition, "judge_logged", judge_logged)]


@_mutation("events that come together take from the same room", "kill", chunks=80)
def take_side_by_side() -> list[Patch]:
    whole = judge.judge_takes

    def judge_takes(*payload: Any) -> Any:
        *rest, verdicts, keys, refused = payload
        rooms = []
        for event in range(len(verdicts)):
            alone = np.full(len(verdicts), REPEAT, np.uint8)
            alone[event] = verdicts[event]
            rooms.append(whole(*rest, alone, keys, refused)[event])
            verdicts[event] = alone[event]
        return rooms

    return [(judge, "judge_takes", judge_takes)]


@_mutation("the id of a refused event is taken", "kill", chunks=80)
def remember_refused_ids() -> list[Patch]:
    return [(judge, "_ids_of_accepted", lambda ids, _verdicts: ids)]


@_mutation("others take what is reserved", "kill", chunks=80)
def take_what_is_reserved() -> list[Patch]:
    return [(Reservations, "total", lambda *_: 0)]


@_mutation("what a fast host has added to a set can't be taken away at once", "kill", chunks=150)
def believe_fast_hosts() -> list[Patch]:
    tell: Any = Fold.rules.fset  # type: ignore[attr-defined]

    def believe(self: Fold, rules: LogRules) -> None:
        tell(self, FIRST)  # and so the core
        self._rules = rules

    return [(Fold, "rules", property(lambda self: self._rules, believe))]


@_mutation(
    "a name's number is answered before the record that registers the name is committed",
    "isolate",
    "kill",
    reads=300,
)
def answer_names_early() -> list[Patch]:
    numbers = NameCalls.numbers

    async def at_once(partition: Any, offset: int, generation: Any = None) -> None:
        pass

    async def early(self: NameCalls, call: Any) -> Any:
        with mock.patch.object(self._store, "wait_committed", at_once):
            return await numbers(self, call)

    return [(NameCalls, "numbers", early)]


# ---------------------------------------------------------------- reads


@_mutation(
    "a leader goes on whatever becomes of its lease", "isolate", "cut_from_etcd", reads=700, chunks=120
)
def outlive_the_lease() -> list[Patch]:
    return [
        (ReadCalls, "_check_lease", lambda self: None),
        (leader, "_hears_majority", lambda self, now_ns: True),
        (Replica, "lease_lost", lambda self, now_ns: None),
    ]
