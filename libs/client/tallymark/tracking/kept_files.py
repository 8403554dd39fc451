"""Kept entries: those that the server has refused for a cause that can pass.

`tallymark outbox resend` sends them again. All three clients write the same files (`file_names`), with a JSON
value on each line. An event is an array, so that it takes about as much space as it did in its segment.
Fields at the end are left out if they have their defaults::

    [account, metric, value, id, time, properties, operation, when it was tracked]

Python gives times in nanoseconds, and an id of another type than text as `{"hex": …}`. JavaScript and Go give
the values and times that they would send by HTTP, and the last field in seconds. An errand is an object.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Any

import msgspec

from tallymark.tracking.entries import Entry, ModelSettlement, Refund, Settlement, Tracked
from tallymark_protocol.model import OperationType


def line_of(entry: Entry) -> bytes:
    """Return an entry's line."""
    if not isinstance(entry, Tracked):
        return msgspec.json.encode(entry) + b"\n"
    event_id = entry.id if isinstance(entry.id, str) else {"hex": entry.id.hex()}
    fields = [entry.account, entry.metric, entry.value, event_id, entry.time_ns]
    rest, defaults = [entry.properties, entry.operation, entry.tracked_ns], [{}, 0, entry.time_ns]
    while rest and rest[-1] == defaults[len(rest) - 1]:
        rest.pop()
    return msgspec.json.encode([*fields, *rest]) + b"\n"


class _Line(msgspec.Struct, array_like=True):
    account: int | str
    metric: str
    value: int | str
    id: str | dict[str, str]
    time_ns: int | None
    properties: dict[str, str] = {}
    operation: OperationType = OperationType.NONE
    tracked_ns: int = 0


def entry_in(line: bytes) -> Entry:
    """Return the entry of a line that Python has written. Raises ValueError."""
    if not line.startswith(b"["):
        errand: Entry = msgspec.json.decode(line, type=Settlement | ModelSettlement | Refund)
        return errand
    one = msgspec.json.decode(line, type=_Line)
    event_id: Any = one.id if isinstance(one.id, str) else bytes.fromhex(one.id.get("hex", "none"))
    tracked_ns = one.tracked_ns or one.time_ns or 0
    return Tracked(
        tracked_ns, one.account, one.metric, one.value, one.time_ns, one.properties, one.operation, event_id
    )


def append(folder: Path, suffix: str, lines: bytes, file_bytes: int, unique: str) -> None:
    """Append lines to the newest file with a suffix, or to a new one if that has `file_bytes`.

    Raises OSError. Processes share the files, so short-lived workers don't leave one each.
    """
    if newest := max(folder.glob(f"refused-*{suffix}"), default=None):
        with (
            contextlib.suppress(FileNotFoundError),
            open(os.open(newest, os.O_RDWR | os.O_APPEND), "r+b", 0) as file,
        ):
            size = file.seek(0, os.SEEK_END)
            if (
                0 < size < file_bytes
                and os.pread(file.fileno(), 1, size - 1) == b"\n"
                and file.write(lines) == len(lines)
            ):
                newest.stat()  # the command renames a file before it reads it, and may have missed the lines
                return
    path = folder / f"refused-{time.time_ns() // 10**6}-{unique}{suffix}"
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as new:
        new.write(lines)
