"""Deliberate defects of operations.

The profile `operations` must notice each, by the rule that the defect breaks.
"""

from __future__ import annotations

import contextlib
from typing import Any

import msgspec

from tallymark.cluster.operations import AsyncOperations
from tallymark_alerts.senders.usage import ClusterUsage
from tallymark_ingest.operations import runner
from tallymark_ingest.operations.run import Run
from tallymark_node.backup.restore import Restorer
from tallymark_runtime.catalogs.operations import RECORDS

from ..calls.simulation import Options
from ..mutation import Mutation, Patch


def _take_no_operation_over() -> list[Patch]:
    original = runner.Runner._claim_and_run

    async def claim_and_run(self: Any, name: str) -> bool:
        return (name in self._submitted or name.startswith("erase")) and await original(self, name)

    return [(runner.Runner, "_claim_and_run", claim_and_run)]


def _forget_the_load_after_a_takeover() -> list[Patch]:
    original = Run.saved

    def saved(self: Run, kind: Any) -> Any:
        state = original(self, kind)
        return msgspec.structs.replace(state, load_version="") if hasattr(state, "load_version") else state

    return [(Run, "saved", saved)]


def _export_between_two_steps() -> list[Patch]:
    return [(AsyncOperations, "_reading", lambda *_: contextlib.nullcontext())]


def _report_between_two_steps() -> list[Patch]:
    async def is_disturbed(*_: Any) -> bool:
        return False

    return [(ClusterUsage, "_is_disturbed", is_disturbed)]


def _restore_no_operation() -> list[Patch]:
    original = Restorer._stored_keys
    return [
        (
            Restorer,
            "_stored_keys",
            lambda self: [one for one in original(self) if not one.key.startswith(RECORDS)],
        )
    ]


_NO_BACKUP = Options(backup=False)
ALL = [
    Mutation("take_no_operation_over", "OP-1", _NO_BACKUP, _take_no_operation_over),
    Mutation("forget_the_load_after_a_takeover", "OP-2", _NO_BACKUP, _forget_the_load_after_a_takeover),
    Mutation("export_between_two_steps", "OP-2", _NO_BACKUP, _export_between_two_steps),
    Mutation("report_between_two_steps", "OP-3", _NO_BACKUP, _report_between_two_steps),
    Mutation("restore_no_operation", "OP-4", Options(backup=True), _restore_no_operation),
]
