"""The JSON document for an audit log entry."""

from __future__ import annotations

from typing import Literal

import msgspec

from tallymark_documents.fields.kinds import TextOrNull, Timestamp


class OperationOut(msgspec.Struct, frozen=True, kw_only=True):
    """An operation, or a change of a definition, a grant or a key."""

    name: str
    kind: str  # Such as `correct`, `grant` or `key_create`.
    state: Literal["running", "done", "failed"]
    requested_at: Timestamp | None
    finished_at: Timestamp | None
    key: TextOrNull  # The name of the caller's key; null if the caller sent none.
    accounts: list[str]  # Empty if no particular account is affected.
    metrics: list[str]
    subject: str  # Such as the name of a correction, a load or a key.
    reason: str
    error: TextOrNull  # Why the operation failed.
    done: int  # The completed units of work, out of `total`.
    total: int
    waits_for: TextOrNull  # Why a running operation makes no progress.
