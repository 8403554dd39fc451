"""Reads and writes one webhook's progress in the coordinator, on behalf of the webhook's owner.

Every write is a transaction that requires this instance's owner key and the progress from the previous write.
The progress therefore has a single writer: neither an owner that lost its lease nor the owner's own delayed
write can undo anything. The same transaction writes dead letters and deletes redelivery requests.

`write_quota` decides when the next write is allowed; until then the outbox accumulates changes. Redelivery
requests don't wait for a write: the outbox gets them at once (`grant`), and the coordinator keeps them until
a progress record that includes their deliveries is written.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import msgspec

from tallymark_alerts.webhooks import write_quota
from tallymark_alerts.webhooks.coordinator_records import (
    Place,
    Progress,
    RequestCatalog,
    letter_key,
    letters_prefix,
    owner_key,
    place_of,
    progress_key,
)
from tallymark_alerts.webhooks.outbox import Outbox, Unsaved
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Compare, Delete, Get, KeyValue, Put, Target, TxnResult, unchanged

if TYPE_CHECKING:
    from tallymark_alerts.webhooks.shared import Shared

_log = logging.getLogger(__name__)


RETRY_FIRST_S: Final = 0.1  # after a failed request to the coordinator or the stores
RETRY_MOST_S: Final = 5.0
_REQUESTS_MAX: Final = 50  # requests deleted in one transaction
# Failures of one write; then no more alerts are read until it succeeds, as all would be delivered again.
_STUCK_FAILURES: Final = 5
_FULL_S: Final = 30.0  # between two checks whether the coordinator has space


class LostError(TallymarkError):
    """This instance no longer owns the webhook."""


class ProgressWriter:
    """The progress of one webhook while this instance owns it. Call `load` first.

    Args:
        webhook_id: the webhook's id.
        owner_revision: the create revision of this instance's owner key.
        shared: the things that the instance's endpoints share.
        requests: the requests to owners.

    Attributes:
        is_stuck: whether the coordinator has refused a write for long.
    """

    def __init__(
        self, webhook_id: str, owner_revision: int, shared: Shared, requests: RequestCatalog
    ) -> None:
        self.is_stuck = False
        self._webhook_id = webhook_id
        self._owner_revision = owner_revision
        self._shared = shared
        self._requests = requests
        # The requests that the outbox has, with the revision of each.
        self._granted: dict[bytes, int] = {}
        self._using = asyncio.Lock()
        self._revision = 0  # the revision of the last written progress
        self._paid_ns = 0  # until when the written bytes are paid

    async def load(self) -> Progress:
        """Return the progress that the last owner wrote.

        It can't change, because this instance has the owner key.

        Raises:
            LostError: the webhook has no progress, because it is being deleted.
        """
        item = await self._patiently(lambda: self._shared.coordinator.get(progress_key(self._webhook_id)))
        if item is None:
            raise LostError(f"the webhook {self._webhook_id} has no progress")
        self._revision = item.mod_revision
        progress = decode_value(Progress, item)
        self._paid_ns = min(progress.paid_ns, self._shared.clock.now_ns() + write_quota.PAID_MOST_NS)
        return progress

    # ------------------------------------------------------------ when

    def wait_s(self) -> float:
        """Return how long the next write has to wait."""
        if not self._shared.database.fraction:
            return _FULL_S
        left_ns = self._paid_ns - self._shared.clock.now_ns()
        return max(left_ns / 1e9, 0.001) if left_ns > 0 else 0.0

    @property
    def may_write_last(self) -> bool:
        """Return whether the progress may be written now, a last time before the webhook is given up."""
        is_ahead = self._paid_ns - self._shared.clock.now_ns() > write_quota.AHEAD_NS
        return bool(self._shared.database.fraction) and not is_ahead

    # ------------------------------------------------------------ requests

    def asked(self) -> list[KeyValue]:
        """Return the requests that the coordinator still has."""
        return self._requests.of(self._webhook_id)

    async def grant(self, outbox: Outbox) -> bool:
        """Give the outbox the requests that it doesn't have yet. Return whether there were any."""
        async with self._using:
            return await self._grant(outbox)

    async def _grant(self, outbox: Outbox) -> bool:
        new = [item for item in self.asked() if self._granted.get(item.key) != item.mod_revision]
        if not new:
            return False
        prefix = letters_prefix(self._webhook_id)
        left = await self._patiently(lambda: self._shared.coordinator.range(prefix))
        now_ns = self._shared.clock.now_ns()
        places: list[Place] = []
        for item in new:
            self._granted[item.key] = item.mod_revision
            place = place_of(item.key)
            if place is not None:
                places.append(place)
        outbox.redeliver(places, len(left.items), now_ns)
        outbox.resume(now_ns)
        return True

    # ------------------------------------------------------------ writing

    async def write(self, outbox: Outbox) -> None:
        """Write the unsaved changes and delete the requests that they answer, in one transaction.

        Raises:
            LostError: the owner key or the progress is no longer this instance's.
        """
        async with self._using:
            await self._grant(outbox)
            # A request that has just come is in no progress yet, and would be lost if it were deleted now.
            asked = [item for item in self.asked() if self._granted.get(item.key) == item.mod_revision]
            if not outbox.is_unsaved and not asked:
                return
            unsaved = outbox.unsaved()
            # A letter and the request to redeliver it never exist together, so the transaction deletes the
            # request first.
            asked.sort(key=lambda item: place_of(item.key) not in unsaved.letters)
            asked = asked[:_REQUESTS_MAX]
            operations, paid_ns = self._operations(unsaved, asked)
            compares = [
                Compare(owner_key(self._webhook_id), Target.CREATE_REVISION, "=", self._owner_revision),
                Compare(progress_key(self._webhook_id), Target.MOD_REVISION, "=", self._revision),
                *(unchanged(item) for item in asked),
            ]
            read = [Get(owner_key(self._webhook_id)), Get(progress_key(self._webhook_id))]
            result = await self._commit(compares, operations, read)
            revision = result.revision
            if not result.succeeded:
                owner, progress = result.results
                if not owner or owner[0].create_revision != self._owner_revision:
                    raise LostError(f"the webhook {self._webhook_id} has another owner, or none")
                if progress and progress[0].mod_revision == self._revision:
                    # A request was repeated: read the requests again.
                    await self._patiently(self._requests.catch_up)
                    return
                # Either an attempt whose answer was lost has taken effect, or another instance has written.
                written = operations[0]
                assert isinstance(written, Put), "the progress comes first"
                if not progress or progress[0].value != written.value:
                    raise LostError(
                        f"the progress of the webhook {self._webhook_id} was written by another instance"
                    )
                revision = progress[0].mod_revision
            self._revision = revision
            self._paid_ns = paid_ns
            self._shared.counters.writes += 1
            outbox.saved(unsaved)
            for item in asked:
                self._granted.pop(item.key, None)
            if asked:  # wait until the catalog has seen the deletion, or they would be granted again
                await self._patiently(lambda: self._requests.wait_revision(revision))

    def _operations(self, unsaved: Unsaved, asked: list[KeyValue]) -> tuple[list[Put | Delete], int]:
        """Return a write's changes, the progress first, and the time until which its bytes are paid."""
        shared, key, now_ns = self._shared, progress_key(self._webhook_id), self._shared.clock.now_ns()
        others: list[Put | Delete] = [
            Put(letter_key(self._webhook_id, place), msgspec.msgpack.encode(letter))
            for place, letter in unsaved.letters.items()
        ]
        others += [Delete(item.key) for item in asked]
        # The time is part of the written bytes; any time of this century has the same size.
        draft = msgspec.structs.replace(unsaved.progress, paid_ns=now_ns)
        size_bytes = sum(map(write_quota.stored_bytes, [Put(key, msgspec.msgpack.encode(draft)), *others]))
        paid_ns = write_quota.paid_ns(
            now_ns=now_ns,
            before_ns=self._paid_ns,
            size_bytes=size_bytes,
            webhooks=shared.webhooks,
            fraction=shared.database.fraction
            or write_quota.LESS,  # the fraction is 0 if the database has become full during the write
        )
        paid_ns = max(paid_ns, now_ns + int(shared.save_interval_s * 1e9))
        progress = msgspec.structs.replace(draft, paid_ns=paid_ns)
        return [Put(key, msgspec.msgpack.encode(progress)), *others], paid_ns

    async def _commit(
        self, compares: list[Compare], operations: list[Put | Delete], read: list[Get]
    ) -> TxnResult:
        """Commit a transaction, however long that takes.

        Any error is retried: beginning anew would deliver the unwritten deliveries again, over and over.
        """
        failures = 0
        delay_s = RETRY_FIRST_S
        while True:
            try:
                result = await self._shared.coordinator.txn(compares, operations, read)
            except TallymarkError as error:
                failures += 1
                self._shared.counters.write_failures += 1
                self.is_stuck = failures >= _STUCK_FAILURES
                if not self._shared.backup.refusal:  # the backup logs that once
                    _log.warning(
                        "the progress of the webhook %s can't be written: %s", self._webhook_id, error
                    )
            else:
                self.is_stuck = False
                return result
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, RETRY_MOST_S)

    async def _patiently[T](self, ask: Callable[[], Awaitable[T]]) -> T:
        """Ask the coordinator until it answers. Raise an error that repeating can't cure."""
        delay_s = RETRY_FIRST_S
        while True:
            try:
                return await ask()
            except TallymarkError as error:
                if not error.retriable:
                    raise
                _log.info("the coordinator doesn't answer about the webhook %s: %s", self._webhook_id, error)
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, RETRY_MOST_S)
