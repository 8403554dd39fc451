"""Copies a running server's changes to its bucket, one increment at a time.

An increment is cut without an `await`: the synced ends of the logs, and the coordinator's written keys. Its
records are read from the log on disk, so a slow bucket costs no memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, NamedTuple

import google_crc32c

from tallymark_node.backup.continuous import increments
from tallymark_node.backup.continuous.chain import in_order
from tallymark_node.backup.continuous.claims import ReplacedError, Writer
from tallymark_node.backup.continuous.increments import Base, Contents, Increment, Part, Records, WriterState
from tallymark_node.backup.continuous.mender import check_new_base, lacking_in
from tallymark_node.backup.layout import Backup, DamagedObjectError
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_runtime.cluster.move_switch import OF_NODES
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.coordinator import KeyValue, MemoryCoordinator
from tallymark_runtime.coordinator.state import Image, items_under
from tallymark_runtime.disk import DiskError
from tallymark_runtime.object_stores.targets import write_object
from tallymark_runtime.recovery import encryption
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_runtime.system.tasks import stop_tasks, wait_event
from tallymark_store.engine.ports import Offload
from tallymark_store.replicas.log_feed import LogFeed, LogRange
from tallymark_store.wal import DamagedError

_log = logging.getLogger(__name__)

SPACING_S: Final = 0.1  # the least time between two increments, which bounds the cost of requests
IDLE_LOOK_S: Final = 60.0  # between an idle server's looks whether it was replaced
WAITING_LOOK_S: Final = 1.0  # the same with `backup_wait`
STALE_S: Final = 5.0  # with `backup_wait`, the store refuses all calls after this time without contact
INLINE_BYTES: Final = MIB  # more records than this go into parts
PART_BYTES: Final = 4 * MIB
BACKLOG_BYTES_MAX: Final = by_memory(128 * MIB, 1024 * MIB)  # of log that is kept only for the bucket
_UPLOADS_MAX: Final = by_memory(2, 8)
_TICK_S: Final = 1.0
_RETRY_S_MAX: Final = 2.0
_LOG_DAMAGE_ADVICE: Final = (
    "Nothing is copied until a full backup succeeds. If none does within minutes, restart the server: the "
    "start says how to restore the bucket's data"
)
_NO_CONTACT: Final = "the bucket of backup_url doesn't answer, and backup_wait is set"


class CopierConfig(NamedTuple):
    """The settings of a `Copier`."""

    cluster: Cluster
    node_id: str
    waits: bool  # `backup_wait`
    interval_s: float  # `backup_interval_s`
    secrets: Callable[[], Sequence[str]]  # returns the cluster secrets; the first is for encrypting
    backlog_bytes_max: int = BACKLOG_BYTES_MAX


class Copier:
    """Copies one store and its coordinator. Call `start`, and at the end `finish` and `close`.

    Attributes:
        writer: has the newest increment.
        ended: set when the server must stop serving; `error` says why.
        problem: why the last request to the bucket has failed; "" if it hasn't.
        log_damage: a sentence for the operator if a record that the bucket lacks is damaged; else "".
        on_refusal: hears why the store refuses all calls, and "" while it serves.
        early_s: by how much `backup_interval_s` is shortened.
    """

    def __init__(
        self,
        config: CopierConfig,
        writer: Writer,
        feed: LogFeed,
        coordinator: MemoryCoordinator,
        *,
        clock: Clock,
        offload: Offload,
    ) -> None:
        self.writer = writer
        self.ended = asyncio.Event()
        self.error: TallymarkError | None = None
        self.problem = self.log_damage = ""
        self.on_refusal: Callable[[str], None] = lambda _: None
        self.early_s = 0.0
        self._config = config
        self._feed = feed
        self._coordinator = coordinator
        self._clock = clock
        self._offload = offload
        self._loop = asyncio.get_running_loop()
        self._tasks: list[asyncio.Task[None]] = []
        self._wake = asyncio.Event()  # set when an increment may have become due
        self._progress = asyncio.Event()  # set and replaced after each increment
        # The server's changes are counted: `_copied` <= `_changes`, and `_awaited` <= `_changes`.
        self._changes = self._awaited = 1
        self._copied = 0
        # Times of the event loop's clock.
        self._uncut_s: float | None = self._loop.time()  # of the first change after the last cut
        self._uncopied_s: float | None = self._uncut_s  # of the first change that the bucket lacks
        self._cut_s = -math.inf
        self._contact_s = self._loop.time()  # the bucket was this writer's at that time
        self._keys = _copied_keys(coordinator.image())  # as the coordinator has written them
        self._revision = coordinator.revision
        self._incarnation = coordinator.image().incarnation
        self._bucket_keys: dict[bytes, KeyValue] | None = None  # as the bucket has them; None: unknown
        self._full: tuple[Backup, int] | None = None  # a new full backup, and the increment before it
        self._taking: asyncio.Task[Backup] | None = None
        self._serials = itertools.count()
        self._is_stopping = self._is_finishing = False

    # ------------------------------------------------------------ state

    @property
    def contents(self) -> Contents | None:
        """The state that the bucket has of this cluster, if it has any."""
        found = self.writer.newest and self.writer.newest.contents
        return found if found and found.cluster == self._config.cluster else None

    @property
    def has_gap(self) -> bool:
        """Whether the next increment needs a full backup first. False before the claim."""
        if self.writer.newest is None:
            return False
        if self.contents is None or self.log_damage or self.writer.newest.follows_damage:
            return True
        return not self._feed.has(_offsets(self.contents))

    @property
    def has_lost_files(self) -> bool:
        """Whether an operator has accepted the loss of a file, which no increment records."""
        return self._feed.damage.has_lost_files()

    @property
    def behind_s(self) -> float:
        """The age of the oldest change that the bucket lacks; 0 if it has all."""
        return 0.0 if self._uncopied_s is None else self._loop.time() - self._uncopied_s

    async def wait_copied(self, timeout_s: float | None = None) -> bool:
        """Have all committed changes copied soon. Return whether the bucket has them in time."""
        wanted = self._awaited = self._changes
        self._wake.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._copied < wanted and self.error is None:
                    await self._progress.wait()
        return self._copied >= wanted

    async def rebase(
        self, take: Callable[[], Coroutine[Any, Any, Backup]], *, is_base_damaged: bool = False
    ) -> Backup:
        """Take a full backup, and make it the base of later increments. One call at a time, after the claim.

        Raises:
            UnavailableError: the bucket didn't keep up with the log, the backup would lack a file that the
                bucket can rebuild, or the copier has ended.
            Exception: as `take`.
        """
        assert self.writer.newest is not None, "only the bucket's writer takes full backups"
        if not is_base_damaged:
            await self._check_new_base(self._feed.damage.names())
        after = self.writer.newest.number
        if self.has_gap:
            self._feed.keep([end.offset for end in self._feed.cut().ends])
        taking = self._taking = asyncio.create_task(take())
        await asyncio.gather(taking, return_exceptions=True)
        if not taking.cancelled():
            backup = taking.result()
            if not is_base_damaged:
                await self._check_new_base(lacking_in(backup))
            self._full = (backup, after)
            self._on_change()
            self._awaited = self._changes
            self._wake.set()
            while self._full is not None and self.error is None:
                await self._progress.wait()
            if self.contents is not None and self.contents.base.taken_ns == backup.taken_ns:
                return backup
        raise UnavailableError("the full backup was given up, because the bucket didn't keep up with the log")

    async def _check_new_base(self, lacking: set[tuple[int, str]]) -> None:
        if self.contents is not None and not self.has_gap:
            await check_new_base(self.writer.chain, self.contents, lacking)

    # ------------------------------------------------------------ start and end

    def start(self) -> None:
        """Begin to copy.

        Raises:
            ReplacedError: the folder lacks data that the bucket has.
        """
        self._feed.attach(self._on_change)
        self._check_folder()
        self._coordinator.before_visible = self._on_written
        works = (self._copy, self._watch_successors, self._watch_backlog, self._watch_secret)
        self._tasks = [asyncio.create_task(self._ending_on_error(work)) for work in works]

    def begin_stop(self) -> None:
        """Copy each change at once from now on, and don't let the server's stop wait for a lost bucket."""
        self._is_stopping = True
        self._wake.set()

    async def finish(self, timeout_s: float) -> bool:
        """Copy everything, and tell the bucket that this writer has stopped. Return whether that worked.

        No role that acknowledges changes may run any more.
        """
        self.begin_stop()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._feed.wait_synced()  # ASYNC events are acknowledged before their sync
                self._is_finishing = True
                self._on_change()
                return await self.wait_copied()
        return False

    async def close(self) -> None:
        """Stop copying."""
        if not self._has_stopped:
            self._end(UnavailableError("the server is stopping"))
        await stop_tasks(*self._tasks, self._taking)

    @property
    def _has_stopped(self) -> bool:
        return self.writer.newest is not None and self.writer.newest.state is WriterState.STOPPED

    def _end(self, error: TallymarkError) -> None:
        if self.error is None:
            self.error, self.writer.has_ended = error, True
            self._refuse(error.message)
            self.ended.set()
            self._notify()
            for task in (*self._tasks, self._taking):
                if task is not None:
                    task.cancel()

    def _refuse(self, reason: str) -> None:
        self._feed.refuse(reason)
        self.on_refusal(reason)

    async def _ending_on_error(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await work()
        except TallymarkError as error:
            self._end(error)
        except Exception as error:
            _log.exception("the continuous backup has failed")
            self._end(UnavailableError(f"the continuous backup has failed: {error!r}"))

    def _check_folder(self) -> None:
        """Refuse a folder whose files are older than its mark, such as a copy that was made file by file."""
        contents = self.contents
        if contents is None:
            return
        if self._feed.contradicts(contents.ends) or self._revision < contents.revision:
            self.writer.mark.clear()
            raise ReplacedError(
                "the folder has lost data that the bucket of backup_url has. To restore that data, start "
                f"with TALLYMARK_BACKUP_REPLACES={self.writer.name}"
            )
        self._feed.keep(_offsets(contents))

    # ------------------------------------------------------------ changes

    def _on_change(self) -> None:
        self._changes += 1
        if self._uncut_s is None:
            self._uncut_s = self._loop.time()
            if self._uncopied_s is None:
                self._uncopied_s = self._uncut_s
            self._wake.set()

    async def _on_written(self, image: Image) -> None:
        """Note the coordinator's new state. With `backup_wait`, return only once the bucket has it."""
        keys, self._revision = _copied_keys(image), image.revision
        if keys == self._keys or self._has_stopped:
            return
        if self.error is None:
            self._keys = keys
            self._on_change()
            if not self._feed.holds_commits or await self.wait_copied() or self._has_stopped:
                return
        assert self.error is not None, "only an error ends the wait"
        raise UnavailableError(self.error.message)

    def _notify(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()

    # ------------------------------------------------------------ copying

    async def _copy(self) -> None:
        if self.writer.newest is None:
            await self._with_retries(self.writer.claim)
            self._check_folder()
        while not self._has_stopped:
            await self._with_retries(self._do_next)
        self._feed.detach()
        self._copied = self._changes
        self._notify()

    async def _with_retries(self, attempt: Callable[[], Coroutine[Any, Any, object]]) -> None:
        pause_s = SPACING_S
        while True:
            try:
                await attempt()
            except (OSError, DiskError, DamagedObjectError) as error:
                if not self.problem:
                    _log.warning("the backup is falling behind: %s", error)
                self.problem = str(error) or type(error).__name__
            else:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _RETRY_S_MAX)

    async def _do_next(self) -> None:
        """Add an increment, look whether the writer was replaced, or wait until either may be due."""
        self._wake.clear()
        config, now_s, starts = self._config, self._loop.time(), self._starts()
        if starts is not None and self._copied < self._changes:
            is_urgent = config.waits or self._is_stopping or self._awaited > self._copied
            due_s = self._cut_s + max(SPACING_S, 0.0 if is_urgent else config.interval_s - self.early_s)
            if now_s >= due_s:
                await self._add_increment(starts)
                return
        else:
            due_s = self._contact_s + (WAITING_LOOK_S if config.waits else IDLE_LOOK_S)
            if now_s >= due_s or self.problem:  # full backups wait until the problem has ended
                await self.writer.check_next_number()
                self._on_contact(now_s)
                return
        await wait_event(self._wake, max(due_s - now_s, 0.001))

    def _starts(self) -> list[int] | None:
        """Return the offsets at which the next increment's records begin; None if it needs a full backup."""
        if self.contents is not None and not self.has_gap:
            return _offsets(self.contents)
        if self._full is not None:
            starts = [partition.end for partition in self._full[0].partitions]
            if self._feed.has(starts):
                return starts
            self._full = None
            self._notify()
        return None

    def _on_contact(self, began_s: float) -> None:
        self._contact_s = began_s
        if self._loop.time() - began_s < STALE_S:
            self._refuse("")
        if self.problem:
            _log.info("the bucket of backup_url answers again")
            self.problem = ""

    async def _add_increment(self, starts: Sequence[int]) -> None:
        config, previous = self._config, self.writer.newest
        assert previous is not None, "claimed before"
        # The cut.
        self._feed.holds_commits = config.waits
        cut, keys, changes, full = self._feed.cut(), self._keys, self._changes, self._full
        revision, cut_ns, base = self._revision, self._clock.now_ns(), self._next_base(previous)
        serving = WriterState.WAITING if config.waits else WriterState.AHEAD
        state = WriterState.STOPPED if self._is_finishing else serving
        ranges = self._feed.ranges(starts, cut, PART_BYTES)
        self._cut_s, self._uncut_s = self._loop.time(), None
        try:
            records, parts = await self._read_records(previous.number + 1, ranges)
        except DamagedError as error:
            if config.waits:
                raise  # a full backup would wait for commits, and commits for the full backup
            _log.warning("the backup goes on with a full backup: %s", error.message)
            self._full = None
            if self._feed.has(starts):  # otherwise the log has only dropped the record
                self.log_damage = f"{error.message}. {_LOG_DAMAGE_ADVICE}"
            self._notify()
            return
        secret, cluster_id = config.secrets()[0], config.cluster.cluster_id
        proof, before = encryption.proof(secret, cluster_id), None if full else self.contents
        known = self._bucket_keys if before is not None and before.secret_proof == proof else None
        changed = (
            [] if known is keys else [item for key, item in keys.items() if (known or {}).get(key) != item]
        )
        size = sum(one.size for one in ranges) + sum(len(item.value) for item in changed)
        size = 0 if before is None else before.bytes_after_base + size
        count = 0 if before is None else before.records_after_base + sum(one.rows.shape[1] for one in ranges)
        part_count = len(parts) + (0 if previous.contents is None else previous.contents.part_count)
        increment = Increment(
            number=previous.number + 1,
            writer=previous.writer,
            state=state,
            claim=previous.claim,
            previous_claim=previous.previous_claim,
            contents=Contents(
                config.cluster,
                config.node_id,
                proof,
                cut_ns,
                revision,
                cut.ends,
                base,
                size,
                count,
                part_count,
                self._incarnation,
            ),
            has_all_keys=known is None,
            keys=tuple(encryption.seal(changed, secret, cluster_id)),
            deleted_keys=() if known is None or known is keys else tuple(sorted(known.keys() - keys.keys())),
            records=records,
            parts=parts,
        )
        began_s = self._loop.time()
        # The number may be taken by an attempt whose answer was lost, so every attempt has the same bytes.
        await self._with_retries(lambda: self.writer.add(increment))
        self._bucket_keys, self._copied, self._uncopied_s = keys, changes, self._uncut_s
        if full is not None:
            self._full, self.log_damage = None, ""
        self._on_contact(began_s)
        self._feed.on_copied(cut)
        self._notify()

    def _next_base(self, previous: Increment) -> Base:
        if self._full is None:
            assert self.contents is not None, "there is no gap"
            return self.contents.base
        backup, after = self._full
        return Base(
            backup.number, backup.taken_ns, backup.format_version, previous.number if self.has_gap else after
        )

    async def _read_records(
        self, number: int, ranges: Sequence[LogRange]
    ) -> tuple[tuple[Records, ...], tuple[Part, ...]]:
        """Return an increment's records, or upload them as parts. Raises DamagedError, DiskError, OSError."""
        if sum(one.size for one in ranges) <= INLINE_BYTES:
            return await self._offload(
                lambda: tuple(Records(one.partition, one.read()) for one in ranges)
            ), ()
        watching = asyncio.create_task(self._ending_on_error(self._watch_next_number))
        try:
            async with in_order((self._upload(number, one) for one in ranges), _UPLOADS_MAX) as parts:
                return (), tuple([part async for part in parts])
        finally:
            await stop_tasks(watching)

    async def _upload(self, number: int, records: LogRange) -> Part:
        chain, serial = self.writer.chain, next(self._serials)
        data: bytes = await self._offload(records.read)
        name = increments.part_name(number, self.writer.name, serial)
        await self._with_retries(lambda: chain.request(write_object, chain.target, name, data))
        return Part(records.partition, serial, len(data), google_crc32c.value(data))

    # ------------------------------------------------------------ watching

    async def _watch_next_number(self) -> None:
        """Keep contact while parts are uploaded, so that a long upload isn't taken for an outage."""
        while self._config.waits:
            await asyncio.sleep(WAITING_LOOK_S)
            with contextlib.suppress(OSError):
                began_s = self._loop.time()
                await self.writer.check_next_number()
                if not self.problem:
                    self._on_contact(began_s)

    async def _watch_successors(self) -> None:
        """Look for a request to stop, while increments follow each other too closely for a claim."""
        seen = self.writer.newest
        while True:
            await asyncio.sleep(WAITING_LOOK_S if self._config.waits else STALE_S)
            if seen is not self.writer.newest and not self._has_stopped:
                seen = self.writer.newest
                with contextlib.suppress(OSError):
                    await self.writer.check_not_asked_to_stop()

    async def _watch_secret(self) -> None:
        """Have the keys encrypted with a new cluster secret, even if nothing else changes."""
        secret = self._config.secrets()[0]
        while True:
            await asyncio.sleep(_TICK_S)
            if secret != (secret := self._config.secrets()[0]):
                self._on_change()

    async def _watch_backlog(self) -> None:
        while not self._has_stopped:
            if self._feed.holds_commits:
                if self._loop.time() - self._contact_s >= STALE_S:
                    if self._is_stopping:
                        raise UnavailableError(_NO_CONTACT)
                    self._refuse(_NO_CONTACT)
            elif self._feed.release_if_above(self._config.backlog_bytes_max):
                _log.warning(
                    "the bucket of backup_url is too far behind, so the log isn't kept for it any more: the "
                    "backup may have to go on with a full backup"
                )
                if self._taking is not None:
                    self._taking.cancel()  # it keeps the log too
            await asyncio.sleep(_TICK_S)


def _offsets(contents: Contents) -> list[int]:
    return [end.offset for end in contents.ends]


def _copied_keys(image: Image) -> dict[bytes, KeyValue]:
    """Return the keys that a restore brings back. It recreates the keys about nodes."""
    keys = {item.key: item for item in image.items if not item.lease}
    for prefix in OF_NODES:  # a test of each key would take most of the time of a change
        for item in items_under(image.items, prefix):
            keys.pop(item.key, None)
    return keys
