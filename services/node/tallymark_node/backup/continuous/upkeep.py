"""Looks after a server's bucket: verifies what the newest state needs, and deletes what has expired.

    every look    reads the manifest and the new increments, and lists one folder of the objects
    once a day    deletes; lists all objects of the manifest, and reads a seventh of them
    at the stop   lists all objects of the manifest, and the increments; reads the newest increments

The object `upkeep.json` says what was done when, so a restart neither repeats nor postpones the work.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_node.backup import layout, requests
from tallymark_node.backup.continuous import expiry, increments
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.increments import PER_FOLDER, REPLACED, Increment
from tallymark_node.backup.layout import Backup, DamagedObjectError
from tallymark_node.backup.pruning import ServerRules, prune
from tallymark_node.backup.reuse import TURNS
from tallymark_node.backup.writer import ServerOptions
from tallymark_protocol.errors import RemoteProtocolError, TallymarkError, UnavailableError
from tallymark_runtime.object_stores.targets import write_object
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.memory import MIB

_log = logging.getLogger(__name__)

FIRST_LOOK_S: Final = 30.0  # after a start
LOOK_S: Final = 900.0
DAY_NS: Final = 86_400 * 10**9
RECORD: Final = "upkeep.json"
# The objects that are read on one day. The maximum bounds an idle server's requests.
_OBJECTS_MIN: Final = 32
_OBJECTS_MAX: Final = 400
_EXPIRIES_MAX: Final = 6  # attempts on one day
_NOTE_BYTES: Final = 256 * MIB  # are read between two notes of the progress
_STOP_READS_MAX: Final = 200  # of the increments that no look has read yet: a stop has only seconds
_READS_MAX: Final = 2  # increments at a time: the server has other work


class Newest(NamedTuple):
    """The newest state of a bucket, as its writer knows it."""

    increment: Increment  # with scheduled backups, the claim
    backup: int  # the number of its full backup
    taken_ns: int  # of that backup


class _Record(msgspec.Struct):
    expired_ns: int = 0  # when the last complete expiry began
    deleted_through: int = 0  # up to this number, only claims are left
    verified_ns: int = 0  # when the last daily verification ended
    last_object: str = ""  # the objects are read in the order of their names
    last_increment: int = 0  # the increments up to this number were read


class Upkeep:
    """Verification and expiry. The owner takes a full backup while `damage` is set.

    Attributes:
        damage: why the newest state may not be restorable; "" if no reason is known.
        damage_count: how often damage was found.
    """

    def __init__(self, chain: Chain, keep_days: int, clock: Clock, rng: random.Random) -> None:
        self.damage = ""
        self.damage_count = 0
        self._chain = chain
        self._keep_days = keep_days
        self._clock = clock
        self._rng = rng
        self._record = _Record()
        self._saved: bytes | None = None  # the record as the bucket has it; None: not read yet
        self._damaged_objects: set[str] = set()
        self._damaged_manifests: set[int] = set()
        self._known_count = 0  # `damage_count` when the last full backup began
        self._retry_ns = 0  # of a failed expiry, in monotonic time
        self._lack = ""
        self._failures: dict[str, str] = {}  # by kind of work

    @property
    def lacks_files(self) -> bool:
        """Whether the newest full backup was taken without some file, as far as is known."""
        return bool(self._lack)

    @property
    def problem(self) -> str:
        """A sentence for the operator; "" if all is well."""
        return self.damage or self._lack or next(iter(self._failures.values()), "")

    # ------------------------------------------------------------ full backups

    async def before_backup(self, newest: Newest | None, *, is_base: bool) -> ServerOptions:
        """Return what the next full backup may reuse. Raises OSError, LaterFormatError."""
        trusted = None
        if newest is not None:
            with self._noting_damage():
                trusted = await self._load(newest)
                if self.damage:  # whatever has hit one object may have hit others
                    await self._check_listed(sorted(trusted.objects))
        self._known_count = self.damage_count
        return ServerOptions(self._chain.offload, is_base, trusted, frozenset(self._damaged_objects))

    def after_backup(self, backup: Backup) -> None:
        """Note that the newest state builds on a new full backup."""
        self._lack = _lack_of(backup)
        if self._known_count == self.damage_count:
            self.damage = ""
            self._damaged_objects.clear()

    def note_lacking(self, objects: Sequence[str]) -> None:
        """Note the objects of the newest state that another server's start couldn't read."""
        self._damaged_objects.update(objects)
        with self._noting_damage():
            raise DamagedObjectError.of(min(objects, default=""), "can't be read by a starting server")

    async def check_complete(self, newest: Newest) -> None:
        """Set `damage` unless all objects of the newest state exist. Raises OSError, LaterFormatError."""
        with self._noting_damage():
            await self._check_listed(sorted((await self._load(newest)).objects))
            await self._check_increments_listed(newest.increment)
            if (contents := newest.increment.contents) is not None:
                last = newest.increment.number
                first = max(contents.base.after, self._record.last_increment, last - _STOP_READS_MAX) + 1
                await requests.for_each(self._chain.read, range(first, last + 1))

    # ------------------------------------------------------------ looks

    async def run(self, get_newest: Callable[[], Newest | None]) -> None:
        """Look after the bucket until cancelled. `get_newest` returns None while that isn't possible."""
        while True:
            await asyncio.sleep(FIRST_LOOK_S)
            if not self.damage and (newest := get_newest()):
                await self.look(newest)
                if not self.damage:
                    await asyncio.sleep(LOOK_S - FIRST_LOOK_S)

    async def look(self, newest: Newest) -> None:
        """Do the work that is due. Nothing is deleted unless the newest state seems intact."""
        if await self._attempt("the backup can't be verified", self._verify(newest)):
            if self._is_due(self._record.expired_ns) and self._clock.monotonic_ns() >= self._retry_ns:
                is_done = await self._attempt("old backups can't be deleted", self._expire(newest))
                self._retry_ns = 0 if is_done else self._clock.monotonic_ns() + DAY_NS // _EXPIRIES_MAX
            if self._is_due(self._record.verified_ns):
                await self._attempt("the backup's objects can't be read", self._verify_objects(newest))

    def _is_due(self, last_ns: int) -> bool:
        return abs(self._clock.now_ns() - last_ns) >= DAY_NS

    async def _attempt(self, failure: str, work: Awaitable[None]) -> bool:
        count = self.damage_count
        try:
            with self._noting_damage():
                await work
                await self._save()
        except Exception as error:
            _log.warning("%s: %s", failure, error, exc_info=not isinstance(error, TallymarkError | OSError))
            self._failures[failure] = f"{failure}: {error}"
            return False
        self._failures.pop(failure, None)
        return count == self.damage_count

    @contextlib.contextmanager
    def _noting_damage(self) -> Iterator[None]:
        try:
            yield
        except DamagedObjectError as error:
            if self.damage != (damage := f"{error.message}, so a new full backup is needed"):
                _log.warning("%s", damage)
                self.damage, self.damage_count = damage, self.damage_count + 1

    async def _save(self) -> None:
        if (data := layout.encode_checked(self._record)) != self._saved:
            await self._chain.request(write_object, self._chain.target, RECORD, data)
            self._saved = data

    # ------------------------------------------------------------ verification

    async def _load(self, newest: Newest) -> Backup:
        name = layout.manifest_name(newest.backup)
        data = await self._chain.request(b"".join, layout.read_pieces(self._chain.target, name))
        try:
            backup = layout.decode_manifest(data)
        except RemoteProtocolError:
            self._damaged_manifests.add(newest.backup)
            raise DamagedObjectError.of(name, "is damaged") from None
        if backup.taken_ns != newest.taken_ns:
            raise DamagedObjectError.of(name, "was replaced by another backup")
        return backup

    async def _verify(self, newest: Newest) -> None:
        chain, increment = self._chain, newest.increment
        if self._saved is None:
            found = await chain.request(layout.load_checked, chain.target, RECORD, _Record)
            if found and max(found.deleted_through, found.last_increment) <= increment.number:
                self._record = found  # otherwise the numbering has restarted
            self._saved = layout.encode_checked(self._record)
        backup = await self._load(newest)
        self._lack = _lack_of(backup)
        await self._delete_damaged_manifests(newest)
        objects = sorted(backup.objects)
        folder = layout.folder_of(self._rng.choice(objects))
        await self._check_listed([name for name in objects if layout.folder_of(name) == folder])
        await self._check_increments_listed(increment)
        if increment.contents is not None:
            await self._read_new_increments(increment.contents.base.after, increment.number)

    async def _check_increments_listed(self, last: Increment) -> None:
        """Check that the increments after the full backup exist, and so do their parts."""
        if last.contents is None:
            return
        chain, numbers = self._chain, range(last.contents.base.after + 1, last.number + 1)
        names: set[str] = set()
        for first in range(numbers[0] - numbers[0] % PER_FOLDER, numbers.stop, PER_FOLDER):
            folder = layout.folder_of(increments.name_of(first))
            listed = await chain.request(chain.target.readable_names, folder)
            names.update(f"{folder}/{name}" for name in listed)
        with_parts = {name.partition(".")[0] for name in names if "." in name}

        async def count_parts(number: int) -> int:
            name = increments.name_of(number)
            if name in names and name not in with_parts and number != numbers[0]:
                return 0
            increment = await chain.read(number)
            for part in increment.parts:
                if increments.part_name(number, increment.writer, part.serial) not in names:
                    await chain.read_part(increment, part)
            if number == numbers[0] and increment.contents is not None:
                return increment.contents.part_count  # with the parts of all earlier increments
            return len(increment.parts)

        if sum(await requests.for_each(count_parts, numbers)) < last.contents.part_count:
            raise DamagedObjectError("the parts of one of the backup's increments are missing")

    async def _read_new_increments(self, after: int, last: int) -> None:
        """Read the increments that are new, and the last."""
        chain, unread = self._chain, min(max(after, self._record.last_increment) + 1, last)

        async def read(number: int) -> None:
            increment = await chain.read(number)
            for part in increment.parts if number > self._record.last_increment else ():
                await chain.read_part(increment, part)

        await requests.for_each(read, range(unread, last + 1), _READS_MAX)
        self._record.last_increment = last

    async def _check_listed(self, objects: list[str]) -> None:
        chain, folders = self._chain, {layout.folder_of(name) for name in objects}
        if missing := set(objects) - await requests.list_objects(
            chain.target, folders, chain.offload, objects
        ):
            self._damaged_objects |= missing
            raise DamagedObjectError.of(min(missing), "is missing")

    async def _verify_objects(self, newest: Newest) -> None:
        chain, record, sizes = self._chain, self._record, (await self._load(newest)).objects
        names = sorted(sizes, key=lambda name: (name <= record.last_object, name))
        await self._check_listed(names)
        unnoted_bytes = 0
        for name in names[: min(max(len(names) // TURNS + 1, _OBJECTS_MIN), _OBJECTS_MAX)]:
            try:
                await requests.verify_object(
                    chain.target, name, sizes[name], layout.crc32c_of(name), chain.offload
                )
            except DamagedObjectError:
                self._damaged_objects.add(name)
                raise
            record.last_object, unnoted_bytes = name, unnoted_bytes + sizes[name]
            if unnoted_bytes >= _NOTE_BYTES:
                await self._save()
                unnoted_bytes = 0
        record.verified_ns = self._clock.now_ns()

    # ------------------------------------------------------------ expiry

    async def _expire(self, newest: Newest) -> None:
        chain, record, writer = self._chain, self._record, newest.increment.writer
        now_ns, keep_ns = self._clock.now_ns(), self._keep_days * DAY_NS
        asked_to_stop = await chain.request(chain.target.names, REPLACED)
        last = await chain.newest()
        if last is None or last.writer != writer:
            raise UnavailableError("another server has taken over the bucket")
        if earlier := [name for name in asked_to_stop if name != writer]:  # claims stop these writers
            await chain.request(chain.target.delete_all, REPLACED, earlier)
        expired = await expiry.find_expired(
            chain, newest.increment, record.deleted_through, oldest_ns=now_ns - keep_ns, now_ns=now_ns
        )
        await expiry.delete_increments(chain, expired.through, record.deleted_through, self._rng)
        record.deleted_through = max(record.deleted_through, expired.through)
        pruned = await prune(
            chain.target,
            newest.backup,
            keep_ns=keep_ns,
            now_ns=now_ns,
            rng=self._rng,
            server=ServerRules(expired.first_base),
            offload=chain.offload,
        )
        if pruned.problem:
            raise UnavailableError(pruned.problem)
        for number in pruned.broken_backups:
            _log.warning("the full backup %d lists an object that is missing", number)
        record.expired_ns = now_ns

    async def _delete_damaged_manifests(self, newest: Newest) -> None:
        """Delete the server's own damaged manifests once they are replaced: each would stop all pruning."""
        chain = self._chain
        for number in sorted(self._damaged_manifests - {newest.backup}):
            try:
                with contextlib.suppress(FileNotFoundError):
                    await chain.request(layout.load_manifest, chain.target, number)
            except RemoteProtocolError:
                await chain.request(chain.target.delete, layout.manifest_name(number))
            self._damaged_manifests.remove(number)


def _lack_of(backup: Backup) -> str:
    lacks = [f"the file {file.name} of partition {file.partition}: {file.reason}" for file in backup.lacking]
    lacks += [
        f"the archive of partition {part.partition}: {part.archive_problem}" for part in backup.incomplete
    ]
    return f"the newest full backup lacks {lacks[0]}" if lacks else ""
