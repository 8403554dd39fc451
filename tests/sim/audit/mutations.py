"""Deliberate defects by which a retry forgets its first attempt.

The profile `audit` must notice each, by the rule that it breaks.
"""

from __future__ import annotations

from typing import Any

import msgspec

from tallymark_ingest.audit.log import AuditLog
from tallymark_ingest.operations import migration, month_close
from tallymark_runtime.server import audited_changes
from tallymark_store.calls.audited_changes import AuditedChanges

from ..calls.simulation import Options
from ..mutation import Mutation, Patch


async def _nothing(*_: Any) -> None:
    return


def _store_entries_after_the_answer() -> list[Patch]:
    return [(AuditedChanges, "ensure_audit_metric", _nothing)]


def _store_no_entry_for_a_repeated_grant() -> list[Patch]:
    return [(AuditLog, "unstored", _nothing)]


def _name_each_attempt_anew() -> list[Patch]:
    def entry_name(self: Any, change: Any, _actor: Any) -> str:
        return audited_changes.new_name(change.kind, self._rng)

    return [(audited_changes.AuditedCoordinator, "_entry_name", entry_name)]


def _count_only_answered_migration_steps() -> list[Patch]:
    original = migration._step

    async def step(run: Any, request: Any, state: Any, *, is_preview: bool) -> Any:
        after, size = await original(run, request, state, is_preview=is_preview)
        return msgspec.structs.replace(after, result=state.result) if is_preview else after, size

    return [(migration, "_step", step)]


def _count_only_answered_closing_steps() -> list[Patch]:
    return [(month_close, "_began_ns", lambda *_: {})]


ALL = [
    Mutation("store_entries_after_the_answer", "AUDIT-1", Options(), _store_entries_after_the_answer),
    Mutation(
        "store_no_entry_for_a_repeated_grant", "AUDIT-1", Options(), _store_no_entry_for_a_repeated_grant
    ),
    Mutation("name_each_attempt_anew", "AUDIT-1", Options(), _name_each_attempt_anew),
    Mutation(
        "count_only_answered_migration_steps", "AUDIT-2", Options(), _count_only_answered_migration_steps
    ),
    Mutation("count_only_answered_closing_steps", "AUDIT-2", Options(), _count_only_answered_closing_steps),
]
