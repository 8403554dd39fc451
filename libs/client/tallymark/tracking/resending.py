"""Sends the kept entries of an outbox again, for `tallymark outbox resend`.

It deletes only stored entries, and those of erased accounts.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from tallymark.answers.failures import unknown_metric
from tallymark.tracking import file_names
from tallymark.tracking.batches import Batches
from tallymark.tracking.calls import AsyncTrackCalls
from tallymark.tracking.entries import Entry, Refund, Tracked
from tallymark.tracking.queues import BATCH_EVENTS_MAX
from tallymark_framing.system_calls import sync_file
from tallymark_protocol.errors import NotFoundError, Reason, TallymarkError

_RESENDING: Final = "resending"  # in place of the cause, so that no client appends to the file

Reader = Callable[[str, bytes], Entry]
"""Returns the entry of a line that a client of some language has written.

Raises ValueError, or the server's error for the entry.
"""


class Resent(NamedTuple):
    """What became of an outbox's kept entries."""

    stored: int
    kept: Counter[tuple[str, str]]  # by cause and message
    of_others: Counter[str]  # by label, the entries for other clusters
    labels: list[str]  # of the client's own cluster


async def labels_of(client: AsyncTrackCalls) -> list[str]:
    """Return the labels of the files for a client's cluster; the first one is for new files."""
    cluster = (await client._topology(None)).cluster
    return [
        *([file_names.cluster_label(cluster)] if cluster else []),
        *map(file_names.address_label, client._addresses),
    ]


async def resend(client: AsyncTrackCalls, folder: Path, read: Reader) -> Resent:
    """Send the kept entries that are for the client's cluster.

    Raises:
        TallymarkError: the server is away, or the key may store nothing. No entry is lost.
        OSError: the folder can't be used, or another resend is running on it.
    """
    with _alone_in(folder):
        return await _resend(client, folder, read)


@contextlib.contextmanager
def _alone_in(folder: Path) -> Iterator[None]:
    """Lock a folder against other resends: each would write the lines that stay again."""
    import fcntl

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OSError("another resend is running on it") from None
        yield
    finally:
        os.close(descriptor)


async def _resend(client: AsyncTrackCalls, folder: Path, read: Reader) -> Resent:
    labels, kept, of_others = await labels_of(client), Counter[tuple[str, str]](), Counter[str]()
    batches, stored = Batches(client, client._track_options.wall_ns, gives_up=True), 0
    for with_refunds in (False, True):  # a refund follows its take, whichever file has that
        for path, name in _kept_files(folder):
            with contextlib.suppress(FileNotFoundError):  # the file has given way to new events
                if name["label"] not in labels:
                    of_others[name["label"]] += 0 if with_refunds else path.read_bytes().count(b"\n")
                elif not with_refunds or name["cause"] == _RESENDING:
                    file = _ClaimedFile(path, kept)
                    stored += await file.send(batches, read, with_refunds=with_refunds)
                    file.replace()
    return Resent(stored, kept, of_others, labels)


def _kept_files(folder: Path) -> list[tuple[Path, re.Match[str]]]:
    return [
        (path, name) for path in sorted(folder.iterdir()) if (name := file_names.KEPT.fullmatch(path.name))
    ]


class _ClaimedFile:
    """A kept file under a name to which no client appends.

    `kept` counts the lines that stay, by cause and message.
    """

    def __init__(self, path: Path, kept: Counter[tuple[str, str]]) -> None:
        self._stem, _, self._language, self._label, _ = path.name.split(".")
        self._folder = path.parent
        self._path = path.rename(self._new_path(_RESENDING))
        self._owner = self._path.stat()
        self._lines = self._path.read_bytes().splitlines()
        self._kept = kept
        self._rest = defaultdict[str, list[bytes]](list)  # by cause

    def _new_path(self, cause: str) -> Path:
        began = "-".join(self._stem.split("-")[:2])
        return self._folder / f"{began}-{os.urandom(8).hex()}.{cause}.{self._language}.{self._label}.jsonl"

    def _keep(self, line: bytes, cause: str, message: str) -> None:
        if cause == "account_erased":
            message += ", so its events are deleted"
        else:
            self._rest[cause].append(line)
        self._kept[cause, message] += 1

    async def send(self, batches: Batches, read: Reader, *, with_refunds: bool) -> int:
        """Send the entries, and return how many are stored."""
        stored = 0
        for first in range(0, len(self._lines), BATCH_EVENTS_MAX):
            entries: list[Entry] = []
            lines: dict[int, bytes] = {}  # by the identity of each entry
            for line in self._lines[first : first + BATCH_EVENTS_MAX]:
                try:
                    entry = read(self._language, line)
                except NotFoundError as error:
                    self._keep(line, "unknown_metric", error.message)
                except ValueError, TallymarkError:
                    self._keep(
                        line, "invalid_argument", "the line is damaged, or its value doesn't suit its metric"
                    )
                else:
                    if isinstance(entry, Refund) and not with_refunds:
                        self._rest[_RESENDING].append(line)
                    else:
                        entries.append(entry)
                        lines[id(entry)] = line
            refused = await batches.store(entries)
            stored += len(entries) - len(refused)
            for one in refused:
                message = one.message
                if one.reason is Reason.UNKNOWN_METRIC and isinstance(one.entry, Tracked):
                    message = unknown_metric(one.entry.event().metric_code).message
                self._keep(lines[id(one.entry)], one.cause, message)
        return stored

    def replace(self) -> None:
        """Replace the file by files of the lines that stay."""
        for cause, lines in self._rest.items():
            with open(
                self._new_path(cause), "xb", opener=lambda name, flags: os.open(name, flags, 0o600)
            ) as file:
                with contextlib.suppress(PermissionError):  # root leaves the file to the application's user
                    os.fchown(file.fileno(), self._owner.st_uid, self._owner.st_gid)
                file.write(b"\n".join([*lines, b""]))
                file.flush()
                sync_file(file.fileno())
        self._path.unlink(missing_ok=True)
