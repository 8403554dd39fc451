"""Wires the continuous backup to a server with one process.

`opened` comes before the server opens its folder, and `ContinuousBackup.copying` between the start of the
store and the start of the roles that callers reach.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Final

from tallymark_node.backup.continuous import questions
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.claims import ReplacedError, Writer
from tallymark_node.backup.continuous.copier import BACKLOG_BYTES_MAX, Copier, CopierConfig
from tallymark_node.backup.continuous.directory import DataDirectory, finish_restore
from tallymark_node.backup.continuous.folder_history import cluster_in
from tallymark_node.backup.continuous.folder_repair import FolderRepair
from tallymark_node.backup.continuous.former_archives import delete_former
from tallymark_node.backup.continuous.full_backups import FullBackups
from tallymark_node.backup.continuous.increments import WriterState
from tallymark_node.backup.continuous.mender import Mender
from tallymark_node.backup.continuous.new_history import end_old_history
from tallymark_node.backup.continuous.port import CopierPort
from tallymark_node.backup.continuous.replay import READS_MAX
from tallymark_node.backup.continuous.start import BehindError, DryRun, Options, Start
from tallymark_node.backup.store_restore import DOWNLOADS_MAX
from tallymark_node.config import Settings
from tallymark_node.data_folder import BACKUP_LOCK, holds_store, store_folder
from tallymark_node.protection import Protection, cluster_secrets
from tallymark_node.roles import folder_in_use
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_runtime.cluster.records import read_cluster
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.coordinator.local import read_image
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import DiskError, RealDisk
from tallymark_runtime.object_stores.targets import ConditionalTarget, FolderTarget, without_secrets
from tallymark_runtime.object_stores.urls import open_conditional_target
from tallymark_runtime.system.clock import Clock, RealClock
from tallymark_runtime.system.randomness import new_random
from tallymark_runtime.system.stop_deadline import before_exit, is_stopping, postpone
from tallymark_runtime.system.tasks import stop_tasks
from tallymark_store.dedicated_threads import DedicatedThreads
from tallymark_store.engine.ports import Offload
from tallymark_store.replicas.log_feed import LogFeed

_log = logging.getLogger(__name__)

_DISK_THREADS: Final = 2
_REPORT_S: Final = 15.0
# A stop has 15 seconds, of which the roles take up to 2.5.
_STOP_S: Final = 12.0
_CHECK_FRACTION: Final = 0.75  # of that time; the rest is for the last increment
_NOT_FINISHED: Final = (
    "the bucket of backup_url may lack the last changes, which are only in the data folder: keep the folder, "
    "and start the server on it again"
)
_NOT_RESTORABLE: Final = (
    "the bucket of backup_url may lack data that the data folder has: keep the folder, and start the server "
    "on it again"
)


class ContinuousBackup:
    """The backup of a folder that is fit to be served.

    Attributes:
        ending: set when the process must end. Leaving `copying` then raises the reason.
        follows_repair: whether this start has tried a repair, so that another start would do no better.
        copier, full_backups, port: exist during `copying`.
    """

    copier: Copier
    full_backups: FullBackups
    port: CopierPort

    def __init__(self, writer: Writer, offload: Offload, *, clock: Clock, rng: random.Random) -> None:
        self.ending = asyncio.Event()
        self.follows_repair = False
        self._mender: Mender | None = None  # with `backup_wait`: otherwise a start may need the operator
        # A signal doesn't cut the start short while only the folder has some of the data.
        is_copied = writer.newest is not None and writer.newest.state is WriterState.STARTING
        self._allow_exit: Callable[[], None] = (lambda: None) if is_copied else postpone(_NOT_FINISHED)
        self._writer = writer
        self._offload = offload
        self._clock = clock
        self._rng = rng

    def failure(self) -> str:
        """Return why only a restart cures the server; "" if a restart wouldn't, or isn't needed."""
        if self.ending.is_set():
            return self.port.refusal
        is_curable = self._mender is not None and self._mender.needs_restart and not self.follows_repair
        return (
            "a start must repair its folder from the bucket" if is_curable and not self.port.refusal else ""
        )

    @contextlib.asynccontextmanager
    async def copying(
        self, settings: Settings, feed: LogFeed, coordinator: MemoryCoordinator, protection: Protection
    ) -> AsyncIterator[None]:
        """Copy the server's changes. Other roles may run only within the block.

        Raises:
            TallymarkError: the server was replaced, or its stop couldn't be written to the bucket.
        """
        config = CopierConfig(
            cluster=await read_cluster(coordinator),
            node_id=settings.node_id,
            waits=settings.backup_wait,
            interval_s=settings.backup_interval_s,
            secrets=protection.secrets,
            backlog_bytes_max=min(BACKLOG_BYTES_MAX, settings.log_bytes_max // 4 or BACKLOG_BYTES_MAX),
        )
        clock, claim = self._clock, self._writer.newest
        copier = self.copier = Copier(
            config, self._writer, feed, coordinator, clock=clock, offload=self._offload
        )
        self.full_backups = FullBackups(
            copier,
            coordinator,
            secrets=config.secrets,
            keep_days=settings.backup_keep_days,
            clock=clock,
            rng=self._rng,
        )
        self.port = CopierPort(config, copier, self.full_backups)
        copier.start()
        tasks = [asyncio.create_task(self.full_backups.run()), asyncio.create_task(self._on_end(config))]
        mender = Mender(self._writer.chain, feed.damage, lambda: copier.contents)
        tasks.append(asyncio.create_task(mender.run()))
        self._mender = mender if config.waits else None
        if settings.archive_url:
            tasks.append(asyncio.create_task(delete_former(settings, copier, coordinator)))
        try:
            if config.waits or (claim is not None and claim.state is WriterState.STARTING):
                while not await copier.wait_copied(_REPORT_S) and copier.error is None:
                    reason = copier.problem or self.full_backups.problem or "the upload is still running"
                    _log.warning("the server can't serve until the bucket has its data: %s", reason)
            if copier.error is None:
                self._allow_exit = postpone(_NOT_FINISHED)
                yield
        finally:
            problem = await self._finish()
            error = copier.error
            await stop_tasks(*tasks)
            await copier.close()
        if isinstance(error, ReplacedError):
            raise error
        if error is not None:
            raise UnavailableError(error.message, retriable=False)
        if problem:
            raise UnavailableError(problem, retriable=False)

    async def _finish(self) -> str:
        """Copy the last changes. Return why the bucket may not restore the folder; "" if it does."""
        copier, loop = self.copier, asyncio.get_running_loop()
        stop_s = before_exit(_STOP_S) if copier.problem else _STOP_S  # a lost bucket isn't worth waiting for
        end_s = loop.time() + stop_s
        copier.begin_stop()
        lack = await self.full_backups.complete(stop_s * _CHECK_FRACTION)
        if not await copier.finish(end_s - loop.time()):
            return f"{_NOT_FINISHED} ({copier.problem or 'the bucket is too slow'})"
        if lack:
            return f"{_NOT_RESTORABLE} ({lack})"
        self._allow_exit()
        return ""

    async def _on_end(self, config: CopierConfig) -> None:
        await self.copier.ended.wait()
        if config.waits and isinstance(self.copier.error, ReplacedError):
            # If the process ended, its host might start it on an empty disk, which would take the bucket.
            _log.warning("%s: this server refuses all calls while that one lives", self.copier.error.message)
            self._allow_exit()  # it has nothing left to copy
            await questions.wait_silent(self._writer.chain, self._rng)
            _log.warning("the server that took over is silent: exiting, so that a restart restores the data")
        self.ending.set()


@contextlib.asynccontextmanager
async def opened(
    settings: Settings, report: Callable[[str], None], dry_run: DryRun
) -> AsyncIterator[ContinuousBackup]:
    """Make the data folder fit to be served, which may restore it, or wait for another server's stop.

    Raises:
        TallymarkError, DiskError: why the server can't start.
    """
    secrets = cluster_secrets(settings)
    target, path = open_target_of(settings), Path(settings.data_dir)
    with contextlib.ExitStack() as stack:
        lock_folder(stack, settings)
        requests = stack.enter_context(contextlib.closing(DedicatedThreads(READS_MAX, "bucket")))
        offload = stack.enter_context(contextlib.closing(DedicatedThreads(_DISK_THREADS, "backup")))
        finish_restore(path)
        chain = Chain(target, requests)
        options = Options(
            settings.backup_wait,
            settings.backup_replaces,
            lambda: secrets,
            settings.wal_segment_bytes,
            DOWNLOADS_MAX,
            is_stopping,
        )
        repair = FolderRepair(path, chain, options, report)
        await repair.run()
        directory = DataDirectory(path, _stored_image(settings), report, chain, waits=options.waits)
        start = Start(
            chain,
            directory,
            options,
            rng=new_random(),
            offload=offload,
            report=report,
            dry_run=dry_run,
        )
        stack.enter_context(_answering(questions.Answerer(Chain(target, _at_once), lambda: start.writer)))
        try:
            writer = await start.run()
            await end_old_history(settings, writer, cluster_in(directory.image()), report)
        except BehindError as error:
            raise BehindError(f"{error.message}. {await directory.save_for_successor()}") from None
        except OSError as error:
            raise cannot_start(settings, error) from error
        directory.warn_of_set_aside()
        report(f"backing up to {without_secrets(settings.backup_url)} as {writer.name}")
        backup = ContinuousBackup(writer, offload, clock=RealClock(), rng=new_random())
        backup.follows_repair = repair.has_tried
        try:
            yield backup
        except ReplacedError as error:  # the store and the coordinator are closed by now
            if settings.backup_wait and is_stopping():
                report("stopped: another server has taken over, with all that this server has acknowledged")
                return
            report(f"warning: {error.message}: saving the later events, as any start on this folder does")
            advice = await directory.save_for_successor()
            raise UnavailableError(f"{error.message}. {advice}", retriable=False) from None


@contextlib.contextmanager
def _answering(answerer: questions.Answerer) -> Iterator[None]:
    """Answer other servers from a thread, because a recovery blocks the event loop."""
    ended = threading.Event()

    def answer() -> None:
        with asyncio.Runner() as runner:
            while not ended.wait(questions.ASK_S):
                runner.run(answerer.look())

    threading.Thread(target=answer, name="bucket-answers", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


async def _at_once[T](call: Callable[..., T], *args: object) -> T:
    return call(*args)


def open_target_of(settings: Settings) -> ConditionalTarget:
    """Open `backup_url`. Raises InvalidRequestError if the settings allow no backup there."""
    if not cluster_secrets(settings):
        raise InvalidRequestError(
            "backup_url needs the cluster secret, which encrypts your other secrets in the bucket: set "
            "TALLYMARK_CLUSTER_SECRET, and keep a copy of it. `openssl rand -hex 32` makes a good secret. "
            "To restore, give the secret that the backup was made with"
        )
    target, path = open_conditional_target(settings.backup_url), Path(settings.data_dir)
    if isinstance(target, FolderTarget):
        _check_backup_folder(target.root, path)
    return target


def lock_folder(stack: contextlib.ExitStack | contextlib.AsyncExitStack, settings: Settings) -> None:
    """Keep a second start on the data folder from taking the bucket. Raises UnavailableError."""
    disk = RealDisk(Path(settings.data_dir))
    try:
        disk.lock(BACKUP_LOCK)
    except DiskError:
        raise folder_in_use(settings) from None
    stack.callback(disk.unlock)


def cannot_start(settings: Settings, error: Exception) -> UnavailableError:
    """Return the error of a start that needs its bucket."""
    return UnavailableError(
        f"the server can't start without its backup at {without_secrets(settings.backup_url)}: {error}",
        retriable=False,
    )


def _check_backup_folder(folder: Path, data_dir: Path) -> None:
    if folder.resolve().is_relative_to(data_dir.resolve()):
        raise InvalidRequestError(
            "backup_url lies in the data folder, and would be lost with it: choose a bucket such as "
            "s3://bucket/folder, or a folder on another disk"
        )
    if not folder.parent.is_dir() and not holds_store(store_folder(data_dir, 1)):
        # The backup's disk may not be mounted, so the backup isn't known to be empty.
        raise InvalidRequestError(
            f"backup_url lies in {folder.parent}, which doesn't exist: mount or create it. A bucket's URL "
            "starts with s3://, gs:// or abfs://"
        )


def _stored_image(settings: Settings) -> Image | None:
    """Read the coordinator's state. Opening the coordinator would give the folder this release's format."""
    try:
        return read_image(Path(settings.data_dir) / "coordinator")
    except UnavailableError:
        raise folder_in_use(settings) from None
