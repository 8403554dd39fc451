"""The JSON document for a load and its staged versions."""

from __future__ import annotations

from typing import Literal

import msgspec

from tallymark import Load
from tallymark_protocol.periods.instants import rfc3339, to_ns


class VersionOut(msgspec.Struct, frozen=True, kw_only=True):
    """A staged version of a load, which doesn't count yet."""

    code: str
    created_at: str
    # False if the file is still being stored or was interrupted. An incomplete version can't be applied.
    is_complete: bool


class LoadOut(msgspec.Struct, frozen=True, kw_only=True):
    """A load.

    Send its events with `code` as their metric. Querying that metric returns the totals of this load only.
    """

    name: str
    metric: str
    state: Literal["staged", "applied", "reverted"]
    code: str
    is_replaced: bool  # Whether a staged version waits to replace the applied one.
    created_at: str
    changed_at: str | None
    applied_code: str = ""  # The code of the version that was applied last; empty if none was applied.
    versions: list[VersionOut] = []  # The staged versions, the oldest first.


def load_out(load: Load) -> LoadOut:
    """Return a load as documents have it."""
    return LoadOut(
        name=load.name,
        metric=load.metric_code,
        state=load.state.value,
        code=load.code,
        is_replaced=load.is_replaced,
        created_at=rfc3339(to_ns(load.created_at)),
        changed_at=None if load.changed_at is None else rfc3339(to_ns(load.changed_at)),
        applied_code=load.applied_code,
        versions=[
            VersionOut(code=one.code, created_at=rfc3339(to_ns(one.created_at)), is_complete=one.is_complete)
            for one in load.versions
        ],
    )
