"""Keeps the store's copy of the coordinator's records current, and never replaces it with an older state.

Each save has three steps. The store increments its `Saved.number` at the coordinator, writes the file, and
then sets `Saved.revision`, for which the callers of changes wait. If the coordinator's number is lower than
the number that the store last set, the coordinator has lost its state, and the store stops.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_runtime.cluster.catalog import Catalog
from tallymark_runtime.cluster.records import CLUSTER, EPOCH_BASE, RECOVERY, EpochBase, decode_value
from tallymark_runtime.coordinator import Compare, Coordinator, Get, KeyValue, Put, Target, as_read
from tallymark_runtime.disk import Disk, DiskError
from tallymark_runtime.recovery import encryption
from tallymark_runtime.recovery.kinds import AWAITED, is_copied, kind_of
from tallymark_runtime.recovery.records import (
    HOW_TO_RECOVER,
    Saved,
    generation_of,
    recovery_in,
    saved_key,
)
from tallymark_runtime.system.tasks import wait_event
from tallymark_store.coordinator_copy.file import Copy, read_copy, write_copy
from tallymark_store.coordinator_copy.outdated import mark_if_outdated
from tallymark_store.engine.ports import Ports

_log = logging.getLogger(__name__)

DELAY_S: Final = 1.0  # the pause between checks of the coordinator, and between saves that nobody awaits
LOST: Final = (
    "the coordinator has lost its state, or was restored from a snapshot: the store's copy of its records "
    f"is newer; {HOW_TO_RECOVER}"
)


class _RecordWatch(Catalog):
    """A watch on all of the coordinator's records. Calls `on_change` for each change that stores copy."""

    def __init__(self, coordinator: Coordinator, on_change: Callable[[KeyValue], None]) -> None:
        super().__init__(coordinator, b"")
        self._on_change = on_change

    def on_put(self, item: KeyValue) -> None:
        if is_copied(item):
            self._on_change(item)

    on_delete = on_put


class CopyKeeper:
    """Keeps the store's copy up to date. Call `start`, then `run`, and finally `close`.

    Args:
        node_id: the store's id.
        ports: the store's I/O and clock.
        disk: the store's folder.
        failed: is set when the coordinator has lost its state.

    Attributes:
        is_lost: whether the keeper has set `failed` because a recovery is needed.
    """

    def __init__(self, node_id: str, ports: Ports, disk: Disk, failed: asyncio.Event) -> None:
        self.is_lost = False
        self._node_id = node_id
        self._key = saved_key(node_id)
        self._ports = ports
        self._disk = disk
        self._failed = failed
        self._records = _RecordWatch(ports.coordinator, self._on_change)
        self._has_changes = False  # whether some change isn't in the file yet
        self._is_awaited = asyncio.Event()  # set if a caller may be waiting until an unsaved change is saved
        self._generation = 0
        self._number = 0  # the last `Saved.number` that this store set
        self._secrets: list[str] = []  # the cluster secrets with which the file was written
        self._has_warned = False

    def _on_change(self, item: KeyValue) -> None:
        self._has_changes = True
        if kind_of(item.key) in AWAITED:
            self._is_awaited.set()

    async def start(self) -> None:
        """Load the coordinator's records, and start watching them.

        Raises:
            UnavailableError: the coordinator lost its state while the store was starting.
            DiskError: the file can't be read.
        """
        await self._records.start()
        self._generation = generation_of(recovery_in(self._records.items()))
        self._number = _decode_saved(self._records.item(self._key)).number
        # Ignore damage: `StoreRecovery` has already reported it.
        copy = await self._ports.offload(read_copy, self._disk, lambda _: None)
        if copy is not None and copy.is_ahead_of(self._generation, self._number):
            await mark_if_outdated(self._ports.coordinator, copy)
            raise UnavailableError(LOST, retriable=False)

    async def close(self) -> None:
        """Stop following the coordinator."""
        await self._records.close()

    async def run(self) -> None:
        """Save changes until the coordinator loses its state, or a recovery begins."""
        while True:
            await wait_event(self._is_awaited, DELAY_S)
            try:
                if not await self._save_if_changed():
                    return
            except (TallymarkError, DiskError) as error:
                _log.warning("the coordinator's records can't be copied yet: %s", error)
                self._has_changes = True
                self._is_awaited.set()
                await asyncio.sleep(DELAY_S / 5)

    async def _save_if_changed(self) -> bool:
        """Write the file if it is out of date.

        Returns False if the keeper must stop, because the coordinator lost its state or is being recovered.
        """
        coordinator, known = self._ports.coordinator, self._records.revision
        now = await coordinator.txn([], [Get(self._key), Get(RECOVERY), Get(CLUSTER)])
        saved_items, recoveries, clusters = now.results
        saved_item, recovery = next(iter(saved_items), None), recovery_in(recoveries)
        saved = _decode_saved(saved_item)
        if recovery is not None and not recovery.is_done:
            return False  # the process restarts, and then takes part in the recovery
        if generation_of(recovery) > self._generation:
            _log.critical("the coordinator was recovered without this store, which has to start again")
            self._failed.set()
            return False
        is_behind = (generation_of(recovery), saved.number) < (self._generation, self._number)
        if is_behind or now.revision < known or not clusters:
            _log.critical("%s", LOST)
            self.is_lost = True
            try:
                saved_copy = await self._ports.offload(read_copy, self._disk, lambda _: None)
                await mark_if_outdated(coordinator, saved_copy)
            finally:
                self._failed.set()
            return False
        secrets = list(self._ports.secrets())
        if not self._has_changes and secrets == self._secrets:
            return True
        self._has_changes = False
        self._is_awaited.clear()
        copy = self._current_copy(saved.number + 1)
        unchanged = [as_read(self._key, saved_item), as_read(RECOVERY, next(iter(recoveries), None))]
        if not (
            await coordinator.txn(unchanged, [self._put_saved(Saved(copy.number, saved.revision))])
        ).succeeded:
            raise UnavailableError("the store's record at the coordinator has just changed")
        self._number = copy.number
        await self._ports.offload(write_copy, self._disk, copy, secrets)
        self._secrets = secrets
        claimed = Compare(
            self._key, Target.VALUE, "=", self._put_saved(Saved(copy.number, saved.revision)).value
        )
        await coordinator.txn([claimed], [self._put_saved(Saved(copy.number, copy.revision))])
        if not secrets and not self._has_warned and encryption.count(copy.items):
            self._has_warned = True
            _log.warning(
                "the store has no cluster secret, so a loss of etcd would lose webhooks, senders and "
                "customer tokens: set cluster_secret_file"
            )
        return True

    def _put_saved(self, saved: Saved) -> Put:
        return Put(self._key, msgspec.msgpack.encode(saved))

    def _current_copy(self, number: int) -> Copy:
        records = self._records
        base = records.item(EPOCH_BASE)
        return Copy(
            items=[item for item in records.items() if is_copied(item)],
            generation=self._generation,
            revision=records.revision,
            newest_uid=records.revision + (0 if base is None else decode_value(EpochBase, base).base),
            number=number,
            node_id=self._node_id,
        )


def _decode_saved(item: KeyValue | None) -> Saved:
    return Saved() if item is None else decode_value(Saved, item)
