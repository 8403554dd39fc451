"""Selects what `tallymark cluster restore` restores: a full backup, or a moment of a continuous backup.

It only reads the target.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import moments, states
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.increments import Contents, Increment
from tallymark_node.backup.continuous.moments import Moment
from tallymark_node.backup.continuous.replay import READS_MAX, load_base
from tallymark_node.backup.erasures import erasures_in
from tallymark_node.backup.history import cluster_backups, readable_backups
from tallymark_node.backup.layout import Backup, DamagedObjectError
from tallymark_node.backup.restore import Increments
from tallymark_node.backup.revocations import LaterState
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, RemoteProtocolError
from tallymark_protocol.periods.instants import rfc3339
from tallymark_runtime.data_format import LaterFormatError
from tallymark_runtime.object_stores.targets import ConditionalTarget, Target
from tallymark_runtime.recovery import encryption
from tallymark_store.dedicated_threads import DedicatedThreads


class Selected(NamedTuple):
    """A state to restore."""

    backup: Backup
    increments: Increments | None = None
    next_ns: int | None = None  # the time of the next kept moment


class Selector:
    """The states in a target. Call `load` first. Calls raise TallymarkError and OSError.

    Attributes:
        numbers: of the full backups.
        head: the newest increment, if it is readable. Under scheduled backups, it has no state.
        last: the newest readable moment.
        problem: why the target's newest state can't be read; None if it can.
    """

    def __init__(self, target: Target, chain: Chain | None) -> None:
        self.numbers = layout.numbers(target)
        self.head: Increment | None = None
        self.last: Moment | None = None
        self.problem: DamagedObjectError | LaterFormatError | None = None
        self._target = target
        self._chain = chain
        self._tried = 0  # the number of the selected increment

    async def load(self) -> None:
        """Find the newest moment."""
        if self._chain is None or not (number := await self._chain.newest_number()):
            return
        try:
            self.last = await moments.last_readable(self._chain, number)
            self.head = await self._chain.read(number)
        except (DamagedObjectError, LaterFormatError) as error:
            self.problem = error  # the full backups are still restorable

    async def first(self) -> Moment | None:
        """Return the oldest kept moment."""
        return await moments.oldest(self._chain, self.last.number) if self._chain and self.last else None

    async def newest(self) -> Selected:
        """Select the newest state. Never falls back to an older state."""
        if self._newer_backup():
            return Selected(layout.load_newest(self._target, self.numbers))
        if self.problem is not None:
            self._tried = self.last.number if self.last else 0
            raise self.problem
        if self.last is None:
            return Selected(layout.load_newest(self._target, self.numbers))
        return await self._select(self.last, None)

    async def at(self, time_ns: int, *, now_ns: int) -> Selected:
        """Select the last moment at or before a time."""
        first, asked = await self.first(), rfc3339(time_ns)
        others = "select a full backup with --backup N (--list shows them)"
        if self._chain is None or first is None or self.last is None:
            raise self.problem or NotFoundError(
                f"--at needs a continuous backup, and there is none: {others}"
            )
        if time_ns < first.cut_ns:
            raise NotFoundError(f"{asked} isn't kept: the oldest moment is --at {rfc3339(first.cut_ns)}")
        if time_ns > max(now_ns, self.last.cut_ns):
            raise InvalidRequestError(f"{asked} is in the future: give the time with its zone, or omit --at")
        before, after = await moments.around(self._chain, time_ns, first, self.last)
        if before.cut_ns < time_ns:
            has_hole = self.problem is not None if after is None else after.number > before.number + 1
            if has_hole:
                self._tried = before.number
                await self._chain.read(before.number + 1)  # raises, unless scheduled backups began there
            if has_hole or (after is None and self._newer_backup()):
                raise NotFoundError(
                    f"the continuous backup wasn't running at {asked}: give --at {rfc3339(before.cut_ns)}, "
                    f"or {others}"
                )
        return await self._select(before, None if after is None else after.cut_ns)

    async def _select(self, moment: Moment, next_ns: int | None) -> Selected:
        assert self._chain is not None, "it has a moment"
        self._tried = moment.number
        keys, problem = await states.keys_at(self._chain, moment)
        if problem:
            raise DamagedObjectError(problem)
        backup = await load_base(self._chain, moment.contents)
        return Selected(backup, Increments(self._chain, moment, keys), next_ns)

    def _newer_backup(self) -> Backup | None:
        if self.head is not None and self.head.contents is None:
            newest = next(readable_backups(self._target), None)
            if newest and self.last and newest.number > self.last.contents.base.backup:
                return newest
        return None if self.last is None else states.backup_after(self._target, self.last)

    async def later_state(self, selected: Selected, secrets: Sequence[str]) -> LaterState | None:
        """Return the newest state of the selected cluster; None if that is the selected state."""
        cluster, last = selected.backup.cluster, self.last
        if self._chain and last and last.contents.cluster.lasting_id == cluster.lasting_id:
            newest = self._newer_backup()
        elif self.head is not None:  # scheduled backups have one writer, so its new histories count too
            own = (
                one for one in readable_backups(self._target) if one.cluster.lasting_id == cluster.lasting_id
            )
            last, newest = None, next(own, None)
        else:
            last, newest = None, next(cluster_backups(self._target, cluster.cluster_id), None)
        try:
            if newest is not None and newest.number != selected.backup.number:
                items = layout.load_items(self._target, newest)
                items = encryption.reveal(items, secrets, newest.cluster.cluster_id, [])
                return LaterState(newest.taken_ns, items, *erasures_in(self._target, newest))
            if newest is None and self._chain and last and last.number != self._tried:
                return await states.later_state(self._chain, last, secrets)
        except RemoteProtocolError as error:
            self.problem = DamagedObjectError(error.message)
        return None

    def check_secret(self, selected: Selected, secrets: Sequence[str]) -> None:
        """Refuse a wrong secret as a start does, even if nothing is encrypted: a rehearsal must show it."""
        newest = None if self.head is None else self.head.contents
        contents = selected.increments.last.contents if selected.increments else newest
        if contents and contents.cluster == selected.backup.cluster and not _has_secret(contents, secrets):
            raise InvalidRequestError(
                f"the backup is encrypted with {'another' if secrets else 'a'} cluster secret: give that "
                "secret in TALLYMARK_CLUSTER_SECRET. If it is lost, restore with --without-secrets"
            )

    def writer_to_replace(self, selected: Selected, secrets: Sequence[str]) -> str | None:
        """Return the writer after which the restored server can begin a new history; None if it can't."""
        is_damaged = self.head is None and isinstance(self.problem, DamagedObjectError)
        head = self.last.increment if is_damaged and self.last else self.head
        if head is None or (contents := head.contents) is None:
            return None if head is None else head.writer
        is_own = contents.cluster.lasting_id == selected.backup.cluster.lasting_id
        return head.writer if is_own and _has_secret(contents, secrets) else None

    async def way_out(self, error: DamagedObjectError) -> str:
        """Return which moment can be restored in place of the selected one; "" if none was selected."""
        return await states.way_out(self._chain, self._tried, error) if self._chain and self._tried else ""


def _has_secret(contents: Contents, secrets: Sequence[str]) -> bool:
    return contents.secret_proof in [encryption.proof(one, contents.cluster.cluster_id) for one in secrets]


@contextlib.contextmanager
def selector_of(target: Target) -> Iterator[Selector]:
    """Yield the loaded selector of a target. No event loop may be running."""
    with contextlib.closing(DedicatedThreads(READS_MAX, "bucket")) as threads:
        selector = Selector(target, Chain(target, threads) if isinstance(target, ConditionalTarget) else None)
        asyncio.run(selector.load())
        yield selector
