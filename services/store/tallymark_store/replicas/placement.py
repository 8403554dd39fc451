"""Makes this store host the partitions that are assigned to it.

A new cluster has no assignments, and its partitions have no founding members. Every store writes both as soon
as enough stores and replicas are registered, so any store can complete what another store started
(`tallymark_runtime.cluster.placement`).
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.cluster.placement import establish_assignments, found_partitions
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.disk import DiskError
from tallymark_runtime.system.tasks import wait_event
from tallymark_store.replicas.hosted import HostedReplicas
from tallymark_store.replication.background import Background
from tallymark_store.replication.coordination import Coordination

_log = logging.getLogger(__name__)

RETRY_S: Final = 0.2  # seconds between two attempts


class Placement:
    """Makes this store host the partitions that are assigned to it.

    Attributes:
        is_complete: every partition is assigned and founded.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        coordination: Coordination,
        copies: HostedReplicas,
        *,
        partition_count: int,
        replication_factor: int,
    ) -> None:
        self.is_complete = False
        self._coordinator = coordinator
        self._coordination = coordination
        self._copies = copies
        self._partition_count = partition_count
        self._replication_factor = replication_factor
        self._assigned: dict[int, int] = {}  # by partition, the revision of the last handled assignment
        self._background = Background()

    async def run(self) -> None:
        """Watch the assignments, and host each newly assigned partition. Runs until it is cancelled."""
        changed = self._coordination.changed
        try:
            while not self.is_complete:
                changed.clear()
                try:
                    await self._establish_partitions()
                except (TallymarkError, DiskError) as error:
                    _log.warning("the assigned partitions could not be hosted yet: %s", error)
                if not changed.is_set():
                    await wait_event(changed, RETRY_S)
            while True:
                changed.clear()
                try:
                    # Each partition gets its own task, so that a blocked partition doesn't delay the others.
                    for number in self._newly_assigned():
                        self._background.spawn(self._host(number))
                except TallymarkError as error:
                    _log.warning("an assignment could not be read: %s", error)
                await changed.wait()
        finally:
            self._background.cancel()

    async def _host(self, number: int) -> None:
        """Host a partition, and retry until that succeeds."""
        while True:
            try:
                await self._copies.host(number)
            except (TallymarkError, DiskError) as error:
                _log.warning("partition %d could not be hosted yet: %s", number, error)
                await asyncio.sleep(RETRY_S)
            else:
                return

    def _newly_assigned(self) -> list[int]:
        """Return the partitions whose assignments to this store are new since the last call."""
        assigned = self._coordination.own_assignments()
        found = [number for number, revision in assigned.items() if self._assigned.get(number) != revision]
        self._assigned = assigned
        return found

    async def _establish_partitions(self) -> None:
        """Write the assignments and founding members that can be written now. Raises TallymarkError."""
        if not await establish_assignments(
            self._coordinator, self._partition_count, self._replication_factor
        ):
            return
        await self._coordination.catch_up_on_assignments()
        assigned = self._coordination.own_assignments()
        await asyncio.gather(*(self._copies.host(number) for number in assigned))
        self._assigned = assigned
        if not await found_partitions(self._coordinator, self._partition_count):
            await self._coordination.catch_up_on_foundings()
            self.is_complete = True
            self._coordination.changed.set()  # an assignment may have changed meanwhile
