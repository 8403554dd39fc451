"""Starts a new history of a partition's log when its data may have been restored to an earlier state.

Other systems may have seen alerts and seals from the lost tail of such a log: receivers deduplicate alerts by
id, and subscribers have saved positions. A leader therefore writes a `BeginHistory` record before it accepts
its first event if:

- **the file RESTORED exists**. `tallymark cluster restore` creates it, and an operator may create it after a
  manual restore. The store creates it if the coordinator recorded a later start of this node than the disk
  did. An operator has to end such a restore. Until then, periods that were open at the end of the log are not
  sealed;
- **the store hosts the coordinator itself** and has the only replica. Nothing outside the data directory
  could reveal that it was restored from an earlier copy, so every start counts as a restore;
- **the epoch base was raised** after the last such record: the coordinator was restored, and knows nothing of
  later starts.

An empty log has no alerts that could be duplicated. RESTORED remains until the records of all partitions are
committed. It contains the name of the new history, which lets a restart after a crash recognise the records
that were already written.
"""

from __future__ import annotations

import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping

import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.engine.fold_scheduler import Folding
from tallymark_store.engine.progress import Progress
from tallymark_store.fold.rules import BeginHistory
from tallymark_store.partition.partition import Partition
from tallymark_store.wal import PartitionIndex
from tallymark_store.whole_files import read_file

_log = logging.getLogger(__name__)

NAME = "RESTORED"


class Restored(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of RESTORED. An empty file means that all partitions were restored."""

    history: int = 0  # the new history's name; 0: the store chooses a name at its next start
    ends: dict[int, int] = {}  # by partition: the append time of the restored log's last record


def new_history_name(rng: random.Random) -> int:
    """Return a random name for a history. It is never 0."""
    return rng.getrandbits(63) | 1


def write_restored_file(disk: Disk, restored: Restored) -> None:
    """Write RESTORED atomically and durably. Raises DiskError."""
    temporary = NAME + ".new"
    with contextlib.closing(disk.create(temporary)) as file:
        file.write_sync(0, [msgspec.json.encode(restored)])
    disk.rename(temporary, NAME)
    disk.sync_dir()


def read_restored_file(disk: Disk) -> Restored | None:
    """Read RESTORED. Return None if there is no such file.

    Raises:
        UnavailableError: the file's content is invalid.
        DiskError: the file can't be read.
    """
    try:
        data = read_file(disk, NAME)
    except FileMissingError:
        return None
    try:
        return msgspec.json.decode(data, type=Restored) if data.strip() else Restored()
    except msgspec.DecodeError as error:
        raise UnavailableError(
            f"the store's file {NAME} is invalid: {error}; empty the file if the data directory was "
            "restored, otherwise remove it",
            retriable=False,
        ) from error


class Histories:
    """Decides which partitions begin a new history.

    Create it at startup, before anything is written to the logs.

    `disk` is the store's folder, and `is_host` says whether the coordinator's state lies in the same data
    directory.

    Attributes:
        waiting: the partitions that RESTORED lists and whose `BeginHistory` record isn't committed yet.
    """

    def __init__(
        self,
        disk: Disk,
        logs: Mapping[int, PartitionIndex],
        *,
        partition_count: int,
        rng: random.Random,
        is_host: bool,
    ) -> None:
        self._disk = disk
        self._logs = logs
        self._rng = rng
        self._is_host = is_host
        self._had_records = frozenset(number for number, index in logs.items() if index.log_end > 0)
        found = read_restored_file(disk)
        self._restored = found or Restored()
        self._name = self._restored.history  # the name for new histories; 0: not chosen yet
        self.waiting = set(self._restored.ends)
        if found is not None and not found.history:
            self.record_restore(range(partition_count))

    def record_restore(self, numbers: Iterable[int]) -> None:
        """Record in RESTORED that these partitions' logs are from an earlier state. Raises DiskError."""
        ends = dict(self._restored.ends)
        for number in numbers:
            index = self._logs.get(number)
            ends.setdefault(number, 0 if index is None else index.last_append_ns())
        restored = Restored(self._restored.history or new_history_name(self._rng), ends)
        write_restored_file(self._disk, restored)
        self._restored, self._name = restored, restored.history
        self.waiting = set(ends)

    def next(
        self, partition: Partition, *, is_only_member: bool, epoch_base: int, now_ns: int
    ) -> BeginHistory | None:
        """Return the `BeginHistory` record that a new leader must write; None if no history begins."""
        number, known = partition.partition, partition.judged.rules
        if not is_only_member:
            self.waiting.discard(number)  # other replicas have the records that this log lacks
        restored_ns = self._restored.ends[number] if number in self.waiting else -1
        is_doubtful = self._is_host and is_only_member and number in self._had_records
        if restored_ns >= 0 or is_doubtful:
            if self._name and known.history == self._name:
                return None  # an earlier leadership has already written the record
        elif not known.history_epoch < epoch_base <= partition.epoch:
            return None
        self._name = self._name or new_history_name(self._rng)
        return BeginHistory(self._name, partition.judged.stamp(now_ns), partition.epoch, restored_ns)

    async def remove_file_when_committed(
        self,
        partitions: Mapping[int, Partition],
        folding: Folding,
        progress: Progress,
        offload: Callable[..., Awaitable[object]],
    ) -> None:
        """Remove RESTORED once the new histories' records are committed. Raises UnavailableError."""
        for number in sorted(self.waiting):
            while number in self.waiting:
                partition = partitions.get(number)
                if partition is not None and partition.error is None:
                    await folding.wait_applied(partition)
                    if partition.fold.rules.history == self._name:
                        self.waiting.discard(number)
                        break
                await progress.wait()
        try:
            await offload(self._disk.remove, NAME)
            await offload(self._disk.sync_dir)
        except DiskError as error:
            _log.warning("the file %s couldn't be removed, and stays until a later start: %s", NAME, error)
