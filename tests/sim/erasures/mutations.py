"""Deliberate defects of erasures. The erasures' profile must notice each, by the invariant that is named."""

from __future__ import annotations

from typing import Any

from tallymark_ingest.accounts.erasure_progress import ErasureProgress
from tallymark_store.archive.redaction import Redactor
from tallymark_store.archive.uploader import Uploader
from tallymark_store.calls.erasures import ErasureCalls
from tallymark_store.checkpoints.erasure_purge import Purger
from tallymark_store.fold import erased_values
from tallymark_store.fold.erased_accounts import NOBODY, Erased
from tallymark_store.partition import erased_events
from tallymark_store.partition.partition import Partition

from ..calls.simulation import Options
from ..mutation import Mutation, Patch


def _log_late_events() -> list[Patch]:
    original = erased_events.redact_erased_events

    def redacted(erased: Any, payload: Any, columns: Any) -> Any:
        found = original(erased, payload, columns)
        return found and found._replace(built=found.built._replace(payload=payload, columns=columns))

    return [(erased_events, "redact_erased_events", redacted)]


def _forget_at_takeover() -> list[Patch]:
    original = Partition.begin_to_serve

    def begin_to_serve(self: Partition, epoch: int, now_ns: int) -> None:
        original(self, epoch, now_ns)
        self.judged.erased = NOBODY

    return [(Partition, "begin_to_serve", begin_to_serve), (ErasureCalls, "log_due", _always)]


def _pass_over_absent_stores() -> list[Patch]:
    original = ErasureProgress.left_in_stores

    async def left_in_stores(self: ErasureProgress, records: Any) -> list[str]:
        return [
            one
            for one in await original(self, records)
            if "is down" not in one and "doesn't answer" not in one
        ]

    return [(ErasureProgress, "left_in_stores", left_in_stores)]


async def _always(*_: Any) -> bool:
    return True


def _keep_values_of_free_dimensions() -> list[Patch]:
    return [(erased_values, "without_erased_values", lambda dimensions, *_: dimensions)]


def _take_old_segments_for_dropped() -> list[Patch]:
    return [(Purger, "_has_segment_up_to", lambda *_: False)]


def _leave_old_objects_in_the_bucket() -> list[Patch]:
    return [(Uploader, "has_no_stray_objects", lambda *_: True), (Uploader, "_remove_unlisted", _always)]


def _blank_declared_values() -> list[Patch]:
    return [(Redactor, "of", classmethod(lambda cls, erased, _: cls(erased, {})))]


def _file_without_times() -> list[Patch]:
    return [(Erased, "with_times", lambda self, _: self)]


ALL = [
    Mutation("pass_over_absent_stores", "ERASE-2", Options(), _pass_over_absent_stores),
    Mutation("log_late_events", "ERASE-2", Options(), _log_late_events),
    Mutation("forget_erasures_at_a_takeover", "ERASE-3", Options(), _forget_at_takeover),
    Mutation("keep_values_of_free_dimensions", "ERASE-2", Options(), _keep_values_of_free_dimensions),
    Mutation("take_old_segments_for_dropped", "ERASE-2", Options(), _take_old_segments_for_dropped),
    Mutation("leave_old_objects_in_the_bucket", "ERASE-2", Options(), _leave_old_objects_in_the_bucket),
    Mutation("blank_declared_values", "ERASE-1", Options(), _blank_declared_values),
    Mutation("file_without_times", "ERASE-4", Options(), _file_without_times),
]
