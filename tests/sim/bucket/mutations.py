"""Deliberate defects of the continuous backup."""

from __future__ import annotations

import asyncio
from typing import Any

from tallymark_alerts.senders.runs.dispatch import Dispatch
from tallymark_node.backup.continuous import copier, expiry, increments, questions, start
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.copier import Copier
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.increments import Increment
from tallymark_node.backup.continuous.upkeep import Upkeep
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.recovery import encryption
from tallymark_store.replicas.log_feed import LogFeed

from ..mutation import Mutation, Patch
from .simulation import Options


def _commit_before_the_upload() -> list[Patch]:
    def on_synced(self: LogFeed, ends: Any) -> None:
        if ends:
            self._on_change()
            self._store.replicating.synced(ends)

    return [(LogFeed, "_on_synced", on_synced)]


def _stop_without_the_last_records() -> list[Patch]:
    real = Copier._add_increment

    async def add_increment(self: Copier, starts: Any) -> None:
        if self._is_stopping:
            cut = self._feed.cut()._replace(ends=self.contents.ends)
            self._feed.cut = lambda: cut
            self._is_finishing = True
        await real(self, starts)

    return [(Copier, "_add_increment", add_increment)]


def _copy_too_rarely() -> list[Patch]:
    real = Copier.__init__

    def init(self: Copier, config: Any, *args: Any, **options: Any) -> None:
        real(self, config._replace(interval_s=4 * config.interval_s), *args, **options)

    return [(Copier, "__init__", init)]


def _taken_number(*, is_own: bool) -> list[Patch]:
    async def add(self: Chain, increment: Increment) -> bool:
        name = increments.name_of(increment.number)
        return await self.request(self.target.add_exclusively, name, increments.encode(increment)) or is_own

    return [(Chain, "add", add)]


def _serve_an_old_copy() -> list[Patch]:
    return [(FolderMark, "contains", lambda *_: True), (Copier, "_check_folder", lambda _: None)]


def _report_before_the_upload() -> list[Patch]:
    async def wait_backed_up(_: Dispatch) -> bool:
        return True

    return [(Dispatch, "wait_backed_up", wait_backed_up)]


def _expire_claims() -> list[Patch]:
    async def without_claims(_: Chain, numbers: list[int]) -> set[int]:
        return set(numbers)

    return [(expiry, "_without_claims", without_claims)]


def _expire_kept_moments() -> list[Patch]:
    real = expiry.find_expired
    return [(expiry, "find_expired", lambda *args, now_ns, **_: real(*args, oldest_ns=now_ns, now_ns=now_ns))]


def _restore_deleted_keys() -> list[Patch]:
    real = Increment.apply_keys

    def apply_keys(self: Increment, keys: dict[bytes, KeyValue]) -> None:
        before = dict(keys)
        real(self, keys)
        keys.update(before | keys)

    return [(Increment, "apply_keys", apply_keys)]


async def _nothing(*_: Any) -> None:
    pass


async def _for_ever(*_: Any) -> None:
    await asyncio.Event().wait()


def _answer_only_once_serving() -> list[Patch]:
    real = questions.Answerer._answer

    async def answer(self: questions.Answerer, writer: Any) -> None:
        if writer.newest.number != writer.newest.claim:
            await real(self, writer)

    return [(questions.Answerer, "_answer", answer)]


def _deploys(*fates: str, **others: Any) -> Options:
    return _runs("failed_deployment", "always", fates=fates, **others)


def _runs(episode: str, waits: Any, **others: Any) -> Options:
    usual = {"count": 1, "gaps": False, "expiry": False, "sender": False, "pause_s": 0.2, "restores": 0}
    return Options(episodes=(episode,), waits=waits, **usual | others)


ALL = [
    Mutation(
        "commit_before_the_upload",
        "BUCKET-2",
        _runs("lost_disk", "always", restores=3),
        _commit_before_the_upload,
    ),
    Mutation("copy_too_rarely", "BUCKET-1", _runs("lost_disk", "never", restores=6), _copy_too_rarely),
    Mutation(
        "stop_without_the_last_records",
        "BUCKET-1",
        _runs("clean_stop", "never"),
        _stop_without_the_last_records,
    ),
    Mutation(
        "replace_a_silent_server",
        "BUCKET-3",
        _runs("deployment", "never"),
        lambda: [(start.Start, "_is_free", lambda *_: True)],
    ),
    Mutation(
        "report_before_the_upload",
        "BUCKET-3",
        _runs("sleeper", "never", sender=True),
        _report_before_the_upload,
    ),
    Mutation(
        "ignore_a_lost_race", "BUCKET-4", _runs("two_starts", "never"), lambda: _taken_number(is_own=True)
    ),
    Mutation("serve_an_old_copy", "BUCKET-", _runs("old_snapshot", "always"), _serve_an_old_copy),
    Mutation("expire_claims", "BUCKET-4", _runs("sleeper", "never", expiry=True), _expire_claims),
    Mutation(
        "answer_stale_reads", "BUCKET-4", _runs("sleeper", "always"), lambda: [(copier, "STALE_S", 1e6)]
    ),
    Mutation(
        "give_up_after_a_lost_answer",
        "BUCKET-5",
        _runs("trouble", "never"),
        lambda: _taken_number(is_own=False),
    ),
    Mutation(
        "keep_the_whole_log",
        "BUCKET-5",
        _runs("long_outage", "never", gaps=True),
        lambda: [(LogFeed, "release_if_above", lambda *_: False)],
    ),
    Mutation(
        "upload_plain_secrets",
        "BUCKET-6",
        _runs("crash", "never"),
        lambda: [(encryption, "seal", lambda items, *_: items)],
    ),
    Mutation(
        "ignore_a_wrong_secret",
        "BUCKET-6",
        _runs("wrong_secret", "always"),
        lambda: [(start, "check_secret", lambda *_: None)],
    ),
    Mutation("expire_kept_moments", "BUCKET-6", _runs("trouble", "never", expiry=True), _expire_kept_moments),
    Mutation("restore_deleted_keys", "BUCKET-7", _runs("trouble", "never"), _restore_deleted_keys),
    Mutation(
        "claim_without_a_dry_run",
        "BUCKET-9",
        _deploys("mistake"),
        lambda: [(start.Start, "_dry_run_on", _nothing)],
    ),
    Mutation(
        "take_over_without_a_file",
        "BUCKET-9",
        _deploys("lacking", count=2, gaps=True, parts=True),
        lambda: [(start.Start, "_wait_stored_again", _nothing)],
    ),
    Mutation(
        "wait_for_a_dead_successor",
        "BUCKET-10",
        _deploys("at_the_claim"),
        lambda: [(questions, "wait_silent", _for_ever)],
    ),
    Mutation(
        "answer_only_once_serving", "BUCKET-10", _deploys("slow", pause_s=2.0), _answer_only_once_serving
    ),
    Mutation(
        "stop_without_a_look",
        "BUCKET-11",
        _runs("lost_object", "never"),
        lambda: [(Upkeep, "check_complete", _nothing)],
    ),
]
