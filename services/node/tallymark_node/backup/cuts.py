"""Takes a cut of a running cluster: the coordinator's keys, and partition states that are consistent with them.

A cut takes three steps::

    read the coordinator's keys
    have all leaders pin their partitions for reading, at nearly the same moment (`tallymark_store.replicas.backups`)
    read the keys again

The keys define which metrics and features exist and which loads count, and leaders copy these definitions
into their logs. If no such key changed between the two reads, no pinned log is ahead of the keys. A log may
lag behind the keys: the restored server's leaders then write the missing definitions, as after any period
without a leader. If a key changed, the cut starts over. The cut also starts over if a partition changed its
leader, because the old leader might lack events that the new leader acknowledged.

A pin (`PinSet`) lasts until it is released. Reading may take hours, and every piece reflects the moment of
the cut.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from tallymark_protocol.errors import ErrorCode, ServerError, TallymarkError, UnavailableError
from tallymark_protocol.messages import BackupFile, BackupPiece, BackupPlan, StoreBackup, StoreBackupRead
from tallymark_runtime.auth.access import OUTDATED
from tallymark_runtime.catalogs.joins import JOINS
from tallymark_runtime.catalogs.operations import RECORDS
from tallymark_runtime.catalogs.plans import PLANS
from tallymark_runtime.catalogs.zones import ZONE_DATA
from tallymark_runtime.cluster.records import (
    CLUSTER,
    EPOCH_BASE,
    FEATURES,
    FORMER_SOURCES,
    LEADERS,
    LOADS,
    METRICS,
    SOURCES,
    UNITS,
    Leader,
    decode_value,
    leader_key,
)
from tallymark_runtime.coordinator import Coordinator, KeyValue
from tallymark_runtime.network.peer import PeerClient

PIECE_BYTES: Final = 1024 * 1024
# Between two keep-alive requests: a store releases idle pins (`replicas.backups.TERMS`).
KEEP_S: Final = 30.0
_UNHEARD_MAX: Final = 4  # unanswered keep-alives, after which the store has released the pin
_RELEASE_S: Final = 2.0  # for telling a store that a partition was read
_LEGACY_PIN_SETS_MAX: Final = 16  # at a time, of a store whose release reads a checkpoint before it lends it
# Keys that say what counts. Metrics' clock changes go with the version of their time zone data: beside
# another version, a store with an older `tzdata` package would undo the changes.
_COUNTING: Final = (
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


class UnsettledError(UnavailableError):
    """The cut failed although all servers respond. A retry may succeed."""


class PinSet:
    """The state of one partition, which a store has pinned for reading.

    Args:
        number: the partition's number.
        peer: the store.
        plan: what the store has pinned.
        is_listed: whether the plan lists the checkpoint's files, as plans of earlier releases do.
        timeout_s: for each call.

    Attributes:
        lost: why the store dropped the pin; None if the pin is believed to be intact.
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
        self._unheard = 0  # questions in a row that the store hasn't answered
        self._has_ended = False

    async def read(self, name: str, position: int, *, skip: int = 0) -> BackupPiece:
        """Read a piece of a file, or of the log where `name` is "".

        Raises:
            UnavailableError: the store can't be reached; or, where that is not retriable, the loan is of no
                use any more.
            TallymarkError: whatever else the store says.
        """
        call = StoreBackupRead(self.plan.token, name, position, PIECE_BYTES, skip)
        return await self._peer.call(call, BackupPiece, timeout_s=self._timeout_s)

    async def list_checkpoint(self) -> list[BackupFile]:
        """Return the checkpoint's files, which the store reads first. Raises as `read`."""
        plan = self.plan
        if not self.is_listed:
            call = StoreBackup(self.number, token=plan.token, is_kept=True)
            plan = await self._peer.call(call, BackupPlan, timeout_s=self._timeout_s)
        return [file for file in plan.files if file.kind == "checkpoint"]

    async def release_log(self) -> None:
        """Tell the store that the log was read.

        Its partitions share a log, of which it can drop nothing before.
        """
        self._has_log = True
        await self.keep()

    async def keep(self) -> bool:
        """Ask the store for a byte, so that the loan doesn't end; return whether the store answers, and still lends."""
        if self._has_ended:
            return False
        call = StoreBackupRead(self.plan.token, "", self.plan.log_start, 1, has_log=self._has_log)
        try:
            await self._peer.call(call, BackupPiece, timeout_s=self._timeout_s)
        except UnavailableError as error:
            self._unheard += 1
            if not error.retriable or self._unheard >= _UNHEARD_MAX:
                self.lost = error
            return False
        except TallymarkError:
            pass  # whatever it is, the next read tells the same
        self._unheard = 0
        return True

    async def end(self) -> None:
        """Tell the store that it need not keep the state.

        Else it would do so for minutes, which takes room on its disk.
        """
        if not self._has_ended:
            self._has_ended = True
            with contextlib.suppress(TallymarkError):
                call = StoreBackupRead(self.plan.token, "", 0, 0)
                await self._peer.call(call, BackupPiece, timeout_s=_RELEASE_S)


class Cut(NamedTuple):
    """A cluster's coordinator keys, and the partition states that are consistent with them."""

    items: list[KeyValue]  # the coordinator's keys, without those that end with a lease
    revision: int  # of the coordinator
    pin_sets: list[PinSet]  # by partition

    def check(self) -> None:
        """See that all partitions are still lent: a backup that lacks one is of no use.

        Raises TallymarkError.
        """
        for pin_set in self.pin_sets:
            if pin_set.lost is not None:
                raise pin_set.lost


class Cutter:
    """Makes cuts. Close it at the end.

    Args:
        coordinator: of the cluster.
        rng: for the names of loans, and the jitter of reconnecting.
        digests: have the stores tell their states' digests, for which each partition stops a moment.
        timeout_s: for each call.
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
        """Make a cut, and have the stores keep it for the time of a block.

        Raises:
            UnsettledError: something has changed meanwhile, or a partition has no leader.
            ServerError: an earlier release of the store can't lend so many partitions.
            TallymarkError: whatever else a store or the coordinator says.
        """
        # The progress of webhooks must not be ahead of the alerts in the logs, so the backup gets these keys.
        before = await self._coordinator.range(b"")
        pin_sets = await self._borrow(_leaders(before.items, partition_count))
        keeping = asyncio.get_running_loop().create_task(_keep(pin_sets))
        try:
            after = await self._coordinator.range(b"")
            changed = first_change(before.items, after.items)
            if changed:
                raise UnsettledError(
                    "no backup was made: metrics, loads, features, operations or leaders changed during "
                    "every attempt to "
                    f"read the partitions, most recently the key {changed!r}; try again when there are fewer "
                    "changes"
                )
            lasting = [item for item in before.items if not item.lease and item.key != OUTDATED]
            yield Cut(lasting, after.revision, pin_sets)
        finally:
            keeping.cancel()
            await asyncio.gather(*(pin_set.end() for pin_set in pin_sets))

    async def _borrow(self, leaders: list[str]) -> list[PinSet]:
        """Have the stores at these addresses lend a partition each, all at the same moment."""
        answers = await asyncio.gather(
            *(self._ask(number, address, len(leaders)) for number, address in enumerate(leaders)),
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

    async def _ask(self, number: int, address: str, partition_count: int) -> PinSet:
        if address not in self._peers:
            self._peers[address] = PeerClient(address, rng=self._rng, software="tallymark cluster backup")
        peer, token = self._peers[address], f"{self._rng.getrandbits(128):032x}"
        plan = await peer.call(
            StoreBackup(number, digest=self._digests, token=token),
            BackupPlan,
            timeout_s=self._timeout_s * partition_count,  # a store may have to do them in turn
        )
        return PinSet(number, peer, plan, is_listed=plan.token != token, timeout_s=self._timeout_s)


def first_change(before: list[KeyValue], after: list[KeyValue]) -> str:
    """Return the first key that differs between two reads, of those that say what counts or who leads; "" for none.

    A new operation is a change, too: the partitions might have steps of it, which nobody would finish after a
    restore.
    """

    def seen(items: list[KeyValue]) -> set[tuple[bytes, int]]:
        counting = {(item.key, item.mod_revision) for item in items if item.key.startswith(_COUNTING)}
        return counting | {
            (item.key, item.create_revision) for item in items if item.key.startswith((LEADERS, RECORDS))
        }

    return min((key for key, _ in seen(before) ^ seen(after)), default=b"").decode(errors="replace")


def _leaders(items: list[KeyValue], partition_count: int) -> list[str]:
    """Return the address of each partition's leader. Raises UnsettledError, RemoteProtocolError."""
    found = {item.key: item for item in items if item.key.startswith(LEADERS)}
    for number in range(partition_count):
        if leader_key(number) not in found:
            raise UnsettledError(
                f"partition {number} has no leader, so no backup was made: see `tallymark cluster status` "
                "and the "
                "stores' logs for the cause",
                code=ErrorCode.NOT_LEADER,
            )
    return [decode_value(Leader, found[leader_key(number)]).address for number in range(partition_count)]


async def _keep(pin_sets: list[PinSet]) -> None:
    while True:
        await asyncio.sleep(KEEP_S)
        await asyncio.gather(*(pin_set.keep() for pin_set in pin_sets))
