"""The JSON document for a load and its staged versions."""

from __future__ import annotations

from typing import Literal

import msgspec

from tallymark import Load
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import MetricCode, Timestamp


class VersionOut(msgspec.Struct, frozen=True, kw_only=True):
    """A staged version of a load, which doesn't count yet."""

    code: str
    created_at: Timestamp
    # False if the file is still being stored or was interrupted. An incomplete version can't be applied.
    is_complete: bool


class LoadOut(msgspec.Struct, frozen=True, kw_only=True):
    """A load.

    Send its events with `code` as their metric. Querying that metric returns the totals of this load only.
    """

    name: str
    metric: MetricCode
    state: Literal["staged", "applied", "reverted"]
    code: str
    is_replaced: bool  # Whether a staged version waits to replace the applied one.
    created_at: Timestamp
    changed_at: Timestamp | None
    applied_code: str = ""  # The code of the version that was applied last; empty if none was applied.
    versions: list[VersionOut] = []  # The staged versions, the oldest first.


def load_out(load: Load) -> LoadOut:
    """Return a load as documents have it."""
    return convert(LoadOut, load, state=load.state.value)
