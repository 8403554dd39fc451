"""Takes a cut of a running cluster: the coordinator's keys, and partition states consistent with them.

A cut takes three steps::

    read the coordinator's keys
    have all leaders pin their partitions, at nearly the same moment (`tallymark_store.replicas.backups`)
    read the keys again

The keys define which metrics and features exist and which loads count, and leaders copy these definitions
into their logs. If no such key changed between the two reads, no pinned log is ahead of the keys. A log may
lag behind the keys: the restored server's leaders then write the missing definitions, as after any period
without a leader. If a key changed, the cut starts over. The cut also starts over if a partition changed its
leader, because the old leader might lack events that the new leader acknowledged.

A `PinSet` lasts until it is released. Reading may take hours, and every piece reflects the moment of the cut.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from tallymark_protocol.errors import ErrorCode, ServerError, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    BackupFile,
    BackupPiece,
    BackupPlan,
    ErasureTimes,
    StoreBackup,
    StoreBackupRead,
    StoreFiledErasures,
)
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.auth.access import OUTDATED
from tallymark_runtime.catalogs.erasures import ERASURES, FILED
from tallymark_runtime.catalogs.joins import JOINS
from tallymark_runtime.catalogs.operations import RECORDS, OperationRecord
from tallymark_runtime.catalogs.plans import PLANS
from tallymark_runtime.catalogs.zones import ZONE_DATA
from tallymark_runtime.cluster.catalog import readable
from tallymark_runtime.cluster.records import (
    CLUSTER,
    EPOCH_BASE,
    FEATURES,
    FORMER_SOURCES,
    LEADERS,
    LOADS,
    METRICS,
    NODES,
    SOURCES,
    UNITS,
    Leader,
    Node,
    decode_value,
    leader_key,
)
from tallymark_runtime.coordinator import Coordinator, KeyValue
from tallymark_runtime.network.peer import PeerClient

PIECE_BYTES: Final = 1024 * 1024
# The interval between keep-alive requests. A store releases a pin set that is idle for too long.
KEEP_ALIVE_S: Final = 30.0
_UNANSWERED_MAX: Final = 4  # unanswered keep-alives after which the pin set counts as lost
_RELEASE_S: Final = 2.0  # the timeout for releasing a pin set
_LEGACY_PIN_SETS_MAX: Final = 16  # the most that a store of an earlier release holds at once
# The keys that determine what is counted. ZONE_DATA is included because the metrics' clock changes must match
# it: with another version, a store with an older `tzdata` package would undo those changes.
_DEFINITION_KEYS: Final = (
    METRICS,
    UNITS,
    SOURCES,
    FORMER_SOURCES,
    FEATURES,
    PLANS,
    LOADS,
    JOINS,
    CLUSTER,
    EPOCH_BASE,
    ZONE_DATA,
)


class UnstableClusterError(UnavailableError):
    """The cut failed although all servers respond. A retry may succeed."""


class PinSet:
    """A handle on the state of one partition, which a store has pinned for reading.

    Args:
        number: the partition's number.
        peer: the connection to the store.
        plan: describes what the store has pinned.
        is_listed: whether the plan already lists the checkpoint's files, as plans of earlier releases do.
        timeout_s: the timeout of each call.

    Attributes:
        lost: why the store dropped the pin set; None if the pin set is believed to be intact.
    """

    def __init__(
        self, number: int, peer: PeerClient, plan: BackupPlan, *, is_listed: bool, timeout_s: float
    ) -> None:
        self.number = number
        self.plan = plan
        self.is_listed = is_listed
        self.lost: TallymarkError | None = None
        self._peer = peer
        self._timeout_s = timeout_s
        self._has_log = False
        self._unanswered = 0  # consecutive keep-alives without a response
        self._has_ended = False

    async def read(self, name: str, position: int, *, skip: int = 0) -> BackupPiece:
        """Read a piece of a file, or of the log if `name` is "".

        Raises:
            UnavailableError: the store can't be reached. If the error isn't retriable, the pin set is lost.
            TallymarkError: any other error of the store.
        """
        call = StoreBackupRead(self.plan.token, name, position, PIECE_BYTES, skip)
        return await self._peer.call(call, BackupPiece, timeout_s=self._timeout_s)

    async def list_checkpoint(self) -> list[BackupFile]:
        """Return the checkpoint's files, which the store first reads for their checksums.

        Raises as `read`.
        """
        plan = self.plan
        if not self.is_listed:
            call = StoreBackup(self.number, token=plan.token, is_kept=True)
            plan = await self._peer.call(call, BackupPlan, timeout_s=self._timeout_s)
        return [file for file in plan.files if file.kind == "checkpoint"]

    async def filed_erasures(self) -> dict[int, int]:
        """Return by account when the partition's filed erasures were requested. Raises as `read`.

        They are those of now, which may be more than the pinned state has.
        """
        found: dict[int, int] = {}
        question = StoreFiledErasures(self.number)
        while True:
            page = await self._peer.call(question, ErasureTimes, timeout_s=self._timeout_s)
            found.update(zip(page.account_ids, page.requested_ns, strict=True))
            if len(page.account_ids) < question.limit:
                return found
            question = StoreFiledErasures(self.number, (page.requested_ns[-1], page.account_ids[-1]))

    async def release_log(self) -> None:
        """Tell the store that the partition's log has been read.

        A store's partitions share one log, so a pin on any partition's log keeps the store from dropping it.
        """
        self._has_log = True
        await self.keep_alive()

    async def keep_alive(self) -> bool:
        """Read one byte to keep the pin set alive. Return whether the store responds and still has it."""
        if self._has_ended:
            return False
        call = StoreBackupRead(self.plan.token, "", self.plan.log_start, 1, has_log=self._has_log)
        try:
            await self._peer.call(call, BackupPiece, timeout_s=self._timeout_s)
        except UnavailableError as error:
            self._unanswered += 1
            if not error.retriable or self._unanswered >= _UNANSWERED_MAX:
                self.lost = error
            return False
        except TallymarkError:
            pass  # the store is alive, and the next read reports the same error
        self._unanswered = 0
        return True

    async def end(self) -> None:
        """Release the pin set. Otherwise the store would keep its files on disk for minutes."""
        if not self._has_ended:
            self._has_ended = True
            with contextlib.suppress(TallymarkError):
                call = StoreBackupRead(self.plan.token, "", 0, 0)
                await self._peer.call(call, BackupPiece, timeout_s=_RELEASE_S)


class Cut(NamedTuple):
    """A cluster's coordinator keys, and the partition states that are consistent with them."""

    items: list[KeyValue]  # the coordinator's keys, except those that have a lease
    revision: int  # the coordinator's revision
    pin_sets: list[PinSet]  # by partition
    data_format: int = 0  # the latest format of any store; 0: no store names its format

    def check(self) -> None:
        """Raise the error of any pin set that was lost: a backup without all partitions is useless."""
        for pin_set in self.pin_sets:
            if pin_set.lost is not None:
                raise pin_set.lost


class Cutter:
    """Takes cuts of a cluster. Call `close` at the end.

    Args:
        coordinator: the cluster's coordinator.
        rng: generates the tokens of pin sets, and the jitter for reconnecting.
        digests: whether stores report a digest of each partition's state, which briefly pauses the partition.
        timeout_s: the timeout of each call.
    """

    def __init__(
        self, coordinator: Coordinator, rng: random.Random, *, digests: bool, timeout_s: float
    ) -> None:
        self._coordinator = coordinator
        self._rng = rng
        self._digests = digests
        self._timeout_s = timeout_s
        self._peers: dict[str, PeerClient] = {}

    async def close(self) -> None:
        """Close the connections."""
        for peer in self._peers.values():
            await peer.close()

    @contextlib.asynccontextmanager
    async def cut(self, partition_count: int) -> AsyncIterator[Cut]:
        """Take a cut, and keep its partitions pinned for the duration of the block.

        Raises:
            UnstableClusterError: a key changed during the cut, or a partition has no leader.
            ServerError: a store of an earlier release can't pin so many partitions.
            TallymarkError: any other error of a store or the coordinator.
        """
        # The backup gets the keys of this first read, so that the cursors of webhooks are never ahead of the
        # alerts in the logs.
        before = await self._coordinator.range(b"")
        pin_sets = await self._pin_all(_leaders(before.items, partition_count))
        keeping = asyncio.get_running_loop().create_task(_keep_alive(pin_sets))
        try:
            after = await self._coordinator.range(b"")
            changed = first_change(before.items, after.items)
            if changed:
                raise UnstableClusterError(
                    "no backup was made: metrics, loads, features, operations or leaders changed during "
                    "every attempt to "
                    f"read the partitions, most recently the key {changed!r}; try again when there are fewer "
                    "changes"
                )
            # The partitions may have the erasures that were requested between the reads.
            keys = {item.key: item for item in after.items if item.key.startswith(ERASURES)}
            keys |= {item.key: item for item in before.items if not item.lease and item.key != OUTDATED}
            lasting = [keys[key] for key in sorted(keys)]
            yield Cut(lasting, after.revision, pin_sets, _data_format(before.items))
        finally:
            keeping.cancel()
            await asyncio.gather(*(pin_set.end() for pin_set in pin_sets))

    async def _pin_all(self, leaders: list[str]) -> list[PinSet]:
        """Pin all partitions concurrently. `leaders` has the address of each partition's leader."""
        answers = await asyncio.gather(
            *(self._pin(number, address, len(leaders)) for number, address in enumerate(leaders)),
            return_exceptions=True,
        )
        pin_sets = [answer for answer in answers if isinstance(answer, PinSet)]
        if len(pin_sets) == len(leaders):
            return pin_sets
        await asyncio.gather(*(pin_set.end() for pin_set in pin_sets))
        counts = Counter(leaders)
        for pin_set in pin_sets:
            address = leaders[pin_set.number]
            if pin_set.is_listed and counts[address] > _LEGACY_PIN_SETS_MAX:
                raise ServerError(
                    f"the store {address} runs an earlier release, which can't pin all {counts[address]} "
                    "partitions that "
                    "it leads at once: finish the upgrade, or back up with that release's own command"
                )
        raise next(answer for answer in answers if isinstance(answer, BaseException))

    async def _pin(self, number: int, address: str, partition_count: int) -> PinSet:
        if address not in self._peers:
            self._peers[address] = PeerClient(address, rng=self._rng, software="tallymark cluster backup")
        peer, token = self._peers[address], f"{self._rng.getrandbits(128):032x}"
        plan = await peer.call(
            StoreBackup(number, digest=self._digests, token=token, data_format=DATA_FORMAT),
            BackupPlan,
            timeout_s=self._timeout_s * partition_count,  # a store may pin them one at a time
        )
        return PinSet(number, peer, plan, is_listed=plan.token != token, timeout_s=self._timeout_s)


def first_change(before: list[KeyValue], after: list[KeyValue]) -> str:
    """Return the first key of a definition or a leader that differs between two reads, or "".

    A new operation is a change too: the partitions might contain some of its steps, and nobody would finish
    it after a restore. An erasure needs only its own record, unless it has been filed already.
    """

    def seen(items: list[KeyValue]) -> set[tuple[bytes, int]]:
        counting = {
            (item.key, item.mod_revision) for item in items if item.key.startswith((*_DEFINITION_KEYS, FILED))
        }
        return counting | {
            (item.key, item.create_revision) for item in items if item.key.startswith((LEADERS, RECORDS))
        }

    def is_of_erasure(key: bytes) -> bool:
        record = readable(OperationRecord, items[key]) if key.startswith(RECORDS) else None
        return record is not None and record.entry.kind == "erase"

    items = {item.key: item for item in (*before, *after)}
    changed = (key for key, _ in seen(before) ^ seen(after) if not is_of_erasure(key))
    return min(changed, default=b"").decode(errors="replace")


def _leaders(items: list[KeyValue], partition_count: int) -> list[str]:
    """Return the address of each partition's leader. Raises UnsettledError, RemoteProtocolError."""
    found = {item.key: item for item in items if item.key.startswith(LEADERS)}
    for number in range(partition_count):
        if leader_key(number) not in found:
            raise UnstableClusterError(
                f"partition {number} has no leader, so no backup was made: see `tallymark cluster status` "
                "and the "
                "stores' logs for the cause",
                code=ErrorCode.NOT_LEADER,
            )
    return [decode_value(Leader, found[leader_key(number)]).address for number in range(partition_count)]


def _data_format(items: list[KeyValue]) -> int:
    """Return the latest format of any registered store. Raises RemoteProtocolError."""
    nodes = [decode_value(Node, item) for item in items if item.key.startswith(NODES)]
    return max((node.data_format for node in nodes), default=0)


async def _keep_alive(pin_sets: list[PinSet]) -> None:
    while True:
        await asyncio.sleep(KEEP_ALIVE_S)
        await asyncio.gather(*(pin_set.keep_alive() for pin_set in pin_sets))
