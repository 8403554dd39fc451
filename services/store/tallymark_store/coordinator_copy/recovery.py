"""A starting store's part in a recovery of the coordinator.

Each store writes the definitions from its logs to the coordinator, describes its copy in an **offer**, and
waits. Once `next_step` chooses a store as the writer, that store merges the records, saves them as its copy,
and writes them back. It deletes the cluster key first and writes it last, so that no process mistakes a
partial set of records for a cluster. A writer that restarts writes its copy again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.cluster.records import CLUSTER, RECOVERY, Cluster, decode_value
from tallymark_runtime.coordinator import Compare, Delete, Get, KeyValue, Put, Target, unchanged
from tallymark_runtime.disk import Disk
from tallymark_runtime.recovery import encryption
from tallymark_runtime.recovery.erased import requested_in
from tallymark_runtime.recovery.kinds import AWAITED, DELAYED, is_copied
from tallymark_runtime.recovery.logged import Logged
from tallymark_runtime.recovery.merge import Merge
from tallymark_runtime.recovery.records import (
    LOGGED,
    NO_OWN_COPY,
    OFFERS,
    Offer,
    Recovery,
    Saved,
    generation_of,
    holders_of,
    missing_secret,
    next_step,
    offers_in,
    read_progress,
    recovery_in,
    regained,
    saved_key,
)
from tallymark_runtime.recovery.writing import put_all, write_records
from tallymark_store.cluster_id_file import check_cluster
from tallymark_store.coordinator_copy.file import Copy, read_copy, write_copy
from tallymark_store.coordinator_copy.keeper import LOST
from tallymark_store.engine.ports import Ports

_log = logging.getLogger(__name__)

_POLL_S: Final = 0.2
_NOTES_MAX: Final = 200  # notes in the recovery's record; the writer logs all of them


class StoreRecovery:
    """Compares a starting store's copy with the coordinator, and takes part in a recovery.

    The caller must hold the lock on the store's folder.

    Attributes:
        copy: the store's copy of the coordinator's records, or None.
    """

    def __init__(self, node_id: str, ports: Ports, disk: Disk) -> None:
        self.copy = read_copy(disk, ports.report)
        self._node_id = node_id
        self._ports = ports
        self._coordinator = ports.coordinator
        self._disk = disk
        self._reported_reason = ""

    async def is_due(self) -> bool:
        """Return whether a recovery is unfinished.

        Raises:
            UnavailableError: the coordinator has lost its state and no recovery has begun, or it has
                another cluster.
        """
        recovery, is_ahead = await self._compare_with_coordinator()
        if recovery is not None and not recovery.is_done:
            return True
        if is_ahead:
            if (item := await self._coordinator.get(CLUSTER)) is not None:
                check_cluster(self._disk, decode_value(Cluster, item))
            raise UnavailableError(LOST, retriable=False)
        return False

    async def _compare_with_coordinator(self) -> tuple[Recovery | None, bool]:
        read = await self._coordinator.txn([], [Get(RECOVERY), Get(saved_key(self._node_id))])
        recovery = recovery_in(read.results[0])
        number = decode_value(Saved, read.results[1][0]).number if read.results[1] else 0
        return recovery, self.copy is not None and self.copy.is_ahead_of(generation_of(recovery), number)

    async def find_cluster(self, *, has_data: bool) -> Cluster:
        """Return the cluster's constants during a recovery. An empty store waits for another store's offer.

        Raises:
            UnavailableError: neither the coordinator nor a store has the constants.
        """
        while self.copy is None:
            items = await read_progress(self._coordinator)
            known = [decode_value(Cluster, item) for item in items if item.key == CLUSTER]
            known += [offer.cluster for offer in offers_in(items)]
            if known:
                return known[0]
            if has_data:
                raise UnavailableError(NO_OWN_COPY, retriable=False)
            await self._report_and_wait("no store with data has started yet")
        return self.copy.cluster

    async def take_part(self, offer: Offer, logged: Logged) -> None:
        """Take part in the recovery until it is done.

        This method fills in the fields of `offer` that describe the store's copy.

        Raises:
            UnavailableError: the coordinator has lost its state again.
            DiskError: the copy can't be written.
        """
        key = OFFERS + self._node_id.encode()
        while True:
            try:
                items = await read_progress(self._coordinator)
                recovery = recovery_in(items)
                if recovery is None or recovery.is_done:
                    break
                record = next(item for item in items if item.key == RECOVERY)
                offered = next((one for one in offers_in(items) if one.node_id == self._node_id), None)
                if offered is None:
                    own = Put(key, msgspec.msgpack.encode(await self._with_copy_details(offer)))
                    await put_all(self._coordinator, [*logged.puts(), own], [unchanged(record)])
                elif offered.lacks_secret != self._lacks_secret():  # the store's secrets have changed
                    offered = msgspec.structs.replace(offered, lacks_secret=not offered.lacks_secret)
                    own = Put(key, msgspec.msgpack.encode(offered))
                    await put_all(self._coordinator, [own], [unchanged(record)])
                elif (step := next_step(recovery, items)).writer == self._node_id:
                    await self._write_back(record, offers_in(items), uses_copy=step.uses_copy)
                else:
                    await self._report_and_wait(step.waits or f"{step.writer} writes the records back")
            except UnavailableError as error:
                await self._report_and_wait(error.message)
        if recovery is None:
            raise UnavailableError(LOST, retriable=False)
        self._ports.report("the coordinator's records are recovered")

    async def _report_and_wait(self, reason: str) -> None:
        if reason != self._reported_reason:
            self._reported_reason = reason
            self._ports.report(f"the recovery waits: {reason}")
        await asyncio.sleep(_POLL_S)

    async def _with_copy_details(self, offer: Offer) -> Offer:
        if (copy := self.copy) is None:
            return offer
        return msgspec.structs.replace(
            offer,
            seen=max(offer.seen, copy.newest_uid),
            copied=(copy.generation, copy.revision),
            newest_uid=copy.newest_uid,
            is_ahead=(await self._compare_with_coordinator())[1],
            holders=holders_of(copy.items),
            lacks_secret=self._lacks_secret(),
        )

    def _lacks_secret(self) -> bool:
        copy = self.copy
        return copy is not None and encryption.is_sealed(
            encryption.reveal(copy.items, self._ports.secrets(), copy.cluster.cluster_id, [])
        )

    # ------------------------------------------------------------ the writer

    async def _write_back(self, record: KeyValue, offers: Sequence[Offer], *, uses_copy: bool) -> None:
        coordinator = self._coordinator
        recovery = msgspec.structs.replace(decode_value(Recovery, record), writer=self._node_id)
        # Each attempt rewrites the recovery's record, which fences off delayed transactions of earlier
        # attempts.
        claimed = await coordinator.txn(
            [unchanged(record)], [Put(RECOVERY, msgspec.msgpack.encode(recovery))]
        )
        if not claimed.succeeded:
            return
        fence = [Compare(RECOVERY, Target.MOD_REVISION, "=", claimed.revision)]
        present = (await coordinator.range(b"")).items
        copy = self._merge_records(recovery, offers, present, uses_copy=uses_copy)
        await self._ports.offload(write_copy, self._disk, copy, self._ports.secrets())
        self.copy = copy
        if any(item.key == CLUSTER for item in present):
            await put_all(coordinator, regained(present, copy.items), fence)
        deletes = [Delete(kind, is_prefix=kind.endswith(b"/")) for kind in AWAITED + DELAYED]
        if not (await coordinator.txn(fence, deletes)).succeeded:
            return
        await write_records(coordinator, [item for item in copy.items if item.key != CLUSTER], fence)
        notes = copy.notes[:_NOTES_MAX]
        if len(copy.notes) > len(notes):
            notes += (f"the log of the store {self._node_id} has {len(copy.notes) - len(notes)} more notes",)
        done = msgspec.structs.replace(recovery, is_done=True, notes=notes)
        for note in copy.notes:
            _log.warning("recovery: %s", note)
        last: list[Put | Delete] = [
            *(Put(CLUSTER, item.value) for item in copy.items if item.key == CLUSTER),
            Put(RECOVERY, msgspec.msgpack.encode(done)),
            Delete(OFFERS, is_prefix=True),
            Delete(LOGGED, is_prefix=True),
        ]
        await coordinator.txn(fence, last)

    def _merge_records(
        self, recovery: Recovery, offers: Sequence[Offer], present: list[KeyValue], *, uses_copy: bool
    ) -> Copy:
        """Return the records to write back, given the coordinator's present keys."""
        copy, now_ns = self.copy, self._ports.clock.now_ns()
        if copy is not None and (uses_copy or copy.generation == recovery.base):
            items = encryption.reveal(copy.items, self._ports.secrets(), copy.cluster.cluster_id, present)
            if encryption.is_sealed(items) and not recovery.without_secrets:
                raise UnavailableError(missing_secret([self._node_id]))
            merge = Merge(items, now_ns)
            merge.notes += copy.notes
        elif uses_copy:
            raise UnavailableError("this store's copy of the records is gone: recover again")
        else:
            merge = Merge(filter(is_copied, present), now_ns)
        logged = Logged(present)
        merge.take_logged(logged, max(offer.newest_uid for offer in offers))
        is_current = not recovery.without and all(offer.copied is not None for offer in offers)
        merge.take_erasures(logged, requested_in(present), is_current=is_current)
        if all(offer.copied is None for offer in offers):
            merge.distrust_access(recovery.keys)
        merge.drop_unreadable()
        merge.pause_senders()
        merge.notes += [
            f"the recovery went on without the store {name}, and lacks any change that no other store had "
            f"saved: `tallymark cluster replace {name}` moves its replicas"
            for name in sorted(set(recovery.without) - {offer.node_id for offer in offers})
        ]
        return Copy(
            items=merge.items,
            generation=recovery.base,
            revision=0,
            newest_uid=max(offer.newest_uid for offer in offers),
            notes=tuple(dict.fromkeys(merge.notes)),
        )
