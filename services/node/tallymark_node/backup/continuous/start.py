"""Decides at a server's start whether its folder is served, restored from the bucket, or refused.

    the folder                   the bucket                      the start
    is empty                     is empty                        begins a new server
    is empty                     has all that was acknowledged   restores
    is empty                     may lack acknowledged changes   waits; with `backup_replaces`, restores
    contains the newest increment, or the bucket has none        serves the folder
    was replaced while it had `backup_wait`                      sets the folder aside, and restores
    lacks the newest increment                                   refuses; with `backup_replaces`, sets the
                                                                 folder aside and restores
    was moved from the newest state                              serves the folder as a new history
    was made by `cluster restore`                                refuses; with `backup_replaces`, serves the
                                                                 folder as a new history
    is of another cluster                                        refuses

An unreachable bucket ends the start, unless the folder has written to a bucket before, and the server doesn't
wait for its bucket.

The claim comes last (ADR 84). Unless the folder is the newest writer's and has this release's format, the
server first makes a dry run of its start, on a copy.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import questions
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.claims import ClaimRule, ReplacedError, Writer
from tallymark_node.backup.continuous.folder_history import (
    cluster_in,
    has_earlier_format,
    has_only_waited,
    newest_despite_damage,
)
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.increments import Base, Contents, Increment, WriterState
from tallymark_node.backup.continuous.replay import Replay, load_base
from tallymark_node.backup.continuous.states import way_out
from tallymark_node.backup.history import is_foreign
from tallymark_node.backup.layout import DamagedObjectError
from tallymark_node.backup.new_cluster import NewCluster
from tallymark_node.backup.store_restore import StoreRestorer
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_protocol.periods.instants import rfc3339
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.disk import Disk
from tallymark_runtime.disk.copy_on_write import CopyOnWriteDisk
from tallymark_runtime.recovery import encryption
from tallymark_store.dedicated_threads import wait_despite_cancel
from tallymark_store.engine import histories
from tallymark_store.engine.ports import Offload

CONTACT_S: Final = 5.0  # a server that can serve without its bucket waits this long for it
POLL_S: Final = 2.0  # between two looks whether another server has stopped
_POLLS_PER_REPORT: Final = 30
_IS_ASKED: Final = "if the previous server still runs, it now mends the bucket, so deploy again in a minute"
VARIABLE: Final = "TALLYMARK_BACKUP_REPLACES"

# Starts and stops the server on a store's folder and a coordinator's state, and raises what a start would.
DryRun = Callable[[Disk, Image | None], Awaitable[None]]


class Directory(Protocol):
    """A data directory that no server uses. Calls raise OSError and DiskError."""

    def has_data(self) -> bool:
        """Return whether it has a log, or a coordinator with a cluster."""
        ...

    def image(self) -> Image | None:
        """Return its coordinator's state."""
        ...

    def store(self) -> Disk:
        """Return the store's folder."""
        ...

    def begin_restore(self) -> Disk:
        """Return an empty folder, which becomes the store's only with `publish`."""
        ...

    def scratch(self) -> contextlib.AbstractContextManager[Disk]:
        """Return an empty folder for the time of a block."""
        ...

    def publish(self, image: Image) -> None:
        """Make the restored folder the store's, and give the coordinator a state, both or neither."""
        ...

    async def set_aside(self) -> None:
        """Move all data out of the way, and tell the operator."""
        ...

    def discard_aside(self) -> None:
        """Delete the data of the last `set_aside`, except what was exported from it."""
        ...


class Options(NamedTuple):
    """The settings that a start needs."""

    waits: bool  # `backup_wait`
    replaces: str  # `backup_replaces`
    secrets: Callable[[], Sequence[str]]  # returns the cluster secrets; the first is for encrypting
    segment_bytes: int
    downloads_max: int = 1  # as in `StoreRestorer`
    is_stopping: Callable[[], bool] = bool  # says whether the process was told to stop


class BehindError(InvalidRequestError):
    """The folder lacks data that the bucket has."""


class _BucketChangedError(Exception):
    """The bucket changed between a decision and the claim, so the start decides again."""


class Start:
    """One start of a server. `offload` runs disk operations, and `report` tells the operator.

    Attributes:
        writer: the writer that is claiming the bucket, or has claimed it.
    """

    def __init__(
        self,
        chain: Chain,
        directory: Directory,
        options: Options,
        *,
        rng: random.Random,
        offload: Offload,
        report: Callable[[str], None],
        dry_run: DryRun,
    ) -> None:
        self.writer: Writer | None = None
        self._dry_run = dry_run
        self._has_reported = False  # whether it has told the previous server why it can't restore
        self._is_whole = False  # whether a restore has lacked no file
        self._chain = chain
        self._directory = directory
        self._options = options
        self._rng = rng
        self._offload = offload
        self._report = report

    async def run(self) -> Writer:
        """Make the folder fit to be served, and return its writer.

        The writer has claimed the bucket, unless the server may start without the bucket.

        Raises:
            TallymarkError: why the server must not start.
            OSError, DiskError: the bucket or the disk has failed.
        """
        try:
            return await self._run()
        except DamagedObjectError as error:
            advice = await way_out(self._chain, await self._chain.newest_number(), error)
            if self._has_reported:
                advice = f"{_IS_ASKED}. Otherwise {advice}"
            raise DamagedObjectError(f"{error.message}; {advice}") from None

    async def _run(self) -> Writer:
        is_spare = False  # whether the bucket has all that the folder's server has acknowledged
        if self._directory.has_data():
            try:
                return await self._with_data()
            except ReplacedError as error:
                newest = await self._chain.newest()
                if newest is None or newest.contents is None:
                    raise BehindError(error.message) from None
                mark, image = FolderMark(self._directory.store()), self._directory.image()
                is_spare = self._options.waits and await has_only_waited(self._chain, newest, mark, image)
                if not is_spare and newest.writer != self._options.replaces:
                    raise BehindError(error.message) from None
                await self._directory.set_aside()
        while True:
            with contextlib.suppress(_BucketChangedError):
                writer = await self._without_data(await self._wait_until_free())
                if is_spare and self._is_whole:
                    self._directory.discard_aside()  # or each failed deployment would leave a copy
                return writer

    def _new_writer(self, mark: FolderMark, rule: ClaimRule) -> Writer:
        name = f"writer-{self._rng.getrandbits(64):016x}"
        self.writer = Writer(self._chain, name, mark, rule, self._offload)
        return self.writer

    async def _dry_run_on(self, store: Disk, finish: Callable[[Disk], Image | None]) -> None:
        """Make a dry run on a copy of a store. `finish` may change the copy, and returns its state."""
        self._report("checking the start in a dry run, on a copy of the data")
        with self._directory.scratch() as scratch:
            copy = CopyOnWriteDisk(store, scratch)
            await self._dry_run(copy, await wait_despite_cancel(self._offload(finish, copy)))

    # ------------------------------------------------------------ a folder with data

    async def _with_data(self) -> Writer:
        mark = FolderMark(self._directory.store())
        cluster = cluster_in(image := self._directory.image())
        if cluster and not mark.exists and await self._chain.request(is_foreign, self._chain.target, cluster):
            raise of_another_server()
        # A restored folder first needs the bucket's erasures and revocations.
        is_restored = histories.NAME in self._directory.store().list()
        may_serve_alone = bool(mark.numbers) and not self._options.waits and not is_restored
        rule = partial(self._rule_with_data, cluster, mark, is_unmarked=not mark.exists)
        writer = self._new_writer(mark, rule)
        writer.read_newest = partial(newest_despite_damage, self._chain, mark, self._options.replaces)
        needs_dry_run = has_earlier_format(self._directory.store())
        if (is_restored or not mark.numbers) and (newest := await writer.read_newest()) is not None:
            rule(newest)
            needs_dry_run = True
        if needs_dry_run:
            await self._dry_run_on(self._directory.store(), lambda _: image)
        try:
            async with asyncio.timeout(CONTACT_S if may_serve_alone else None):
                await writer.claim()
        except (OSError, DamagedObjectError) as error:
            if not may_serve_alone:
                raise
            self._report(
                "warning: starting without the bucket of backup_url, so it is unchecked whether another "
                f"server has newer data: {str(error) or 'it does not answer'}"
            )
        return writer

    def _rule_with_data(
        self, cluster: Cluster | None, mark: FolderMark, newest: Increment | None, *, is_unmarked: bool
    ) -> WriterState:
        if newest is None:
            return WriterState.AHEAD
        contents = newest.contents
        if cluster is not None and contents is not None and cluster.lasting_id != contents.cluster.lasting_id:
            raise of_another_server()
        check_secret(contents, self._options.secrets())
        if cluster is not None and mark.contains(newest):
            is_copied = self._options.waits and newest.state is not WriterState.AHEAD
            return WriterState.STARTING if is_copied else WriterState.AHEAD
        is_new_history = is_unmarked and contents is not None and cluster not in {None, contents.cluster}
        if contents is not None and not is_new_history:
            raise ReplacedError(
                f"the bucket of backup_url has data that this folder lacks, up to {time_of(contents)}: the "
                "folder is an old copy, or another server has replaced this server. To serve the bucket's "
                f"data here, stop any other server, and start with {VARIABLE}={newest.writer}. The folder's "
                "data is then set aside. To serve the folder as it is, give it a new backup_url"
            )
        if newest.writer != self._options.replaces and not _was_moved_from(cluster, contents):
            raise InvalidRequestError(
                "the bucket of backup_url has another history than this folder. Give the folder a new "
                f"backup_url. Or stop any other server, and start with {VARIABLE}={newest.writer}: the "
                "folder's data then becomes the bucket's newest state"
            )
        return WriterState.AHEAD

    # ------------------------------------------------------------ an empty folder

    def _is_free(self, newest: Increment | None) -> bool:
        """Return whether an empty server may take the bucket. Raises InvalidRequestError if it never may."""
        if self._options.is_stopping():
            raise InvalidRequestError("stopped before the server took the bucket over: nothing was restored")
        if newest is None:
            if self._options.replaces:
                raise InvalidRequestError(
                    "backup_replaces names a writer, but there is no continuous backup at backup_url: check "
                    "the URL. To start a new, empty server there, remove backup_replaces"
                )
            return True
        check_secret(newest.contents, self._options.secrets())
        if newest.contents is None and newest.state is not WriterState.STARTING:
            raise _nothing_to_continue()
        return newest.state is not WriterState.AHEAD or newest.writer == self._options.replaces

    async def _wait_until_free(self) -> Increment | None:
        polls, reported = 0, ""
        while not self._is_free(newest := await self._chain.newest()):
            assert newest is not None and newest.contents is not None, "else it is free or refused"  # noqa: PT018
            if newest.writer != reported or polls % _POLLS_PER_REPORT == 0:
                self._report(
                    "warning: waiting, because the previous server still runs, or has crashed. It may "
                    "have data that the bucket lacks. The bucket has its data up to "
                    f"{time_of(newest.contents)}. If that server and its disk are gone, start with "
                    f"{VARIABLE}={newest.writer}"
                    + " (its present value names another writer)"
                    * bool(self._options.replaces)
                )
            polls, reported = polls + 1, newest.writer
            await asyncio.sleep(POLL_S)
        return newest

    def _rule_without_data(self, expected: Contents | None, newest: Increment | None) -> WriterState:
        found = None if newest is None else newest.contents
        if not self._is_free(newest) or (found and found.cluster) != (expected and expected.cluster):
            raise _BucketChangedError
        return WriterState.STARTING

    async def _without_data(self, newest: Increment | None) -> Writer:
        if newest is not None and newest.contents is not None:
            try:
                return await self._restore(newest, newest.contents)
            except DamagedObjectError as error:
                if not self._may_live(newest) or (self.writer is not None and self.writer.newest is not None):
                    raise
                objects = [error.details.get("object", "")]
                await questions.report_lacking(self._chain, newest.contents.base, objects, self._rng)
                self._has_reported = True
                raise
        full_backups = await self._chain.request(layout.numbers, self._chain.target)
        if newest is None and full_backups:
            raise _nothing_to_continue()
        writer = self._new_writer(FolderMark(self._directory.store()), partial(self._rule_without_data, None))
        await writer.claim()
        self._report("the folder and the bucket of backup_url are empty: starting a new server")
        return writer

    async def _restore(self, newest: Increment, contents: Contents) -> Writer:
        """Restore, make a dry run, claim, and catch up. The previous server serves until the claim."""
        self._report("restoring from the bucket of backup_url")
        backup = await load_base(self._chain, contents)
        disk = self._directory.begin_restore()
        writer = self._new_writer(FolderMark(disk), partial(self._rule_without_data, contents))
        new = NewCluster(contents.cluster, contents.node_id, self._rng, keeps_id=True)
        restorer = StoreRestorer(
            self._chain.target,
            backup,
            new.copy_ids,
            skips_damaged=True,
            downloads_max=self._options.downloads_max,
        )
        with contextlib.closing(new.open_log(disk, self._options.segment_bytes)) as wal:
            await wait_despite_cancel(self._offload(restorer.restore, disk, wal))
            if restorer.damaged_objects and self._may_live(newest):
                await self._wait_stored_again(contents.base, restorer.damaged_objects)
            replay = Replay(self._chain, contents, wal, self._offload)
            keys = await replay.up_to(newest)
            await self._dry_run_on(disk, partial(self._finish_copy, new, keys, contents))
            # The server that is being replaced refuses all calls during the last catching up.
            await _catch_up(replay, contents.base, await self._chain.newest())
            claim = await writer.claim()
            assert claim.contents is not None, "the rule has checked it"
            keys = await _catch_up(replay, contents.base, claim)
            new.end_log(disk, wal)
        self._directory.publish(self._image_of(new, keys, claim.contents))
        self._is_whole = not restorer.lacking
        writer.mark = FolderMark(self._directory.store())
        for file in restorer.lacking:
            self._report(f"warning: partition {file.partition} lacks the file {file.name}: {file.reason}")
        self._report(f"restored the data up to {time_of(claim.contents)}")
        return writer

    def _image_of(self, new: NewCluster, keys: list[KeyValue], contents: Contents) -> Image:
        keys = encryption.unseal(keys, self._options.secrets(), contents.cluster.cluster_id)
        revision, items = new.keys(keys, contents.revision)
        return Image(revision, 1, items)

    def _finish_copy(self, new: NewCluster, keys: list[KeyValue], contents: Contents, copy: Disk) -> Image:
        with contextlib.closing(new.open_log(copy, self._options.segment_bytes)) as wal:
            new.end_log(copy, wal)
        return self._image_of(new, keys, contents)

    def _may_live(self, newest: Increment) -> bool:
        return newest.state is not WriterState.STOPPED and newest.writer != self._options.replaces

    async def _wait_stored_again(self, base: Base, objects: set[str]) -> None:
        """Wait while the previous server lives, and may have the files of these objects.

        Raises:
            _BucketChangedError: it has taken a full backup, which has these files or lists them as lacking.
        """

        async def is_settled() -> bool:
            newest = await self._chain.newest()
            if newest is None or newest.contents is None or newest.contents.base != base:
                raise _BucketChangedError
            return not self._may_live(newest) or self._options.is_stopping()

        self._report(
            f"warning: the backup's object {min(objects)} is damaged or missing: asking the previous server "
            f"to store it again. If that server is silent for {questions.SILENCE_S:.0f} s, this one goes on"
        )
        await questions.report_lacking(self._chain, base, objects, self._rng)
        await questions.wait_silent(self._chain, self._rng, is_settled)


async def _catch_up(replay: Replay, base: Base, last: Increment | None) -> list[KeyValue]:
    """Go on with a replay that began at `base`, and return the keys. Raises _BucketChangedError."""
    if last is None or last.contents is None:
        raise _BucketChangedError
    try:
        return await replay.up_to(last)
    except RemoteProtocolError:
        if last.contents.base != base:  # a gap lies before the new base
            raise _BucketChangedError from None
        raise


def check_secret(contents: Contents | None, secrets: Sequence[str]) -> None:
    """Raise InvalidRequestError if none of the cluster secrets decrypts a state."""
    if contents is not None and not any(
        encryption.proof(secret, contents.cluster.cluster_id) == contents.secret_proof for secret in secrets
    ):
        raise of_another_secret()


def of_another_secret() -> InvalidRequestError:
    """Return the refusal of a wrong cluster secret."""
    return InvalidRequestError(
        "the backup at backup_url is encrypted with another cluster secret, and nothing was written "
        "there: give that secret in TALLYMARK_CLUSTER_SECRET"
    )


def time_of(contents: Contents) -> str:
    """Return the time of a state, for messages."""
    return rfc3339(contents.cut_ns - contents.cut_ns % 10**6)


def _was_moved_from(cluster: Cluster | None, contents: Contents | None) -> bool:
    """Return whether a cluster's last move began with exactly this state, so that it lacks nothing of it."""
    if cluster is None or contents is None or not cluster.moves:
        return False
    ends = tuple(end.offset for end in contents.ends)
    return cluster.moves[:-1] == contents.cluster.moves and cluster.moves[-1].ends == ends


def of_another_server() -> InvalidRequestError:
    """Return the refusal of another server's bucket."""
    return InvalidRequestError(
        "the bucket of backup_url has the backup of another server, and nothing was written there: give each "
        "server a backup_url of its own. To restore that backup, start on an empty folder"
    )


def _nothing_to_continue() -> InvalidRequestError:
    return InvalidRequestError(
        "the folder is empty, and the bucket of backup_url belongs to a server, but has no continuous backup "
        "of it. Run `tallymark cluster restore` with that URL first. For a new, empty server, choose another "
        "backup_url"
    )
